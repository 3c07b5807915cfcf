"""An entry of the table of rewrites (``table.py``), and the reasons that several entries give for declining a call."""

import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Generic, TypeVar

from torch import Tensor, nn

from ....ops.selftest import dtype_name
from ....util.warn import warn_user
from ...core.calls import CALLS, warned
from ...core.plan import device_type, refuse_call, refuse_device
from ...core.refusal import Refusal

Verify = TypeVar("Verify", bound=Callable[..., object], covariant=True)
Decline = TypeVar("Decline", bound=Callable[..., Refusal | None], covariant=True)
Forward = Callable[..., object]

#: The call has nothing that the rewrite could speed up, like dropout in evaluation. It is not counted.
NOT_NEEDED = Refusal("the call does not need it")
TOO_SMALL = Refusal("the input is too small to gain")
CAPTURED = Refusal("the pass is captured in a CUDA graph")
REPLICA = Refusal("the model is a replica of DataParallel")
OTHER_ARGUMENTS = Refusal("it is called with arguments that the probe has not covered")


@dataclass(frozen=True, eq=False)
class Rewrite(Generic[Verify, Decline]):
    """A replacement for code of a library.

    Attributes:
        name: What the report calls it.
        matches: Selects, by their names, the modules that it may apply to.
        verify: Shows that it equals the library's code. That depends on the model, and not on the data.
        decline: Returns why it leaves one call to the library, or None.
        expected_in: The families of transformers in which a refusal means that the library has changed.
    """

    name: str
    matches: Callable[[nn.Module], bool]
    verify: Verify
    decline: Decline
    expected_in: tuple[str, ...] = ()

    def count(self, module: nn.Module, reason: Refusal | None = None) -> None:
        """Count a call of a swapped module that ran this rewrite, or that fell back for this reason."""
        if reason != NOT_NEEDED and (calls := module.__dict__.get(CALLS)) is not None:
            calls.rewrites[self.name, reason] += 1

    def warn_if_expected(self, module: nn.Module, reason: Refusal) -> None:
        if family_of(module) in self.expected_in:
            warn_of_version(self.name, "transformers", reason)


def family_of(module: nn.Module) -> str:
    """Return the folder of transformers that defines this module's class, such as "llama", or an empty string."""
    path = type(module).__module__
    return path.split(".")[2] if path.startswith("transformers.models.") else ""


def warn_of_version(name: str, library: str, reason: Refusal) -> None:
    """Warn once that the installed version of a library has turned a rewrite off."""
    version = getattr(sys.modules.get(library), "__version__", "")
    message = (
        f"tsugi_kpool cannot use its rewrite {name!r} with {library} {version}: {reason}. The results are right, but "
        f"take longer. Upgrade tsugi-kpool, or try another version of {library}."
    )
    if message not in warned:
        warned.add(message)
        warn_user(message)


def no_kernel(family: str, *tensors: Tensor) -> Refusal:
    """Return why a family of kernels does not take these tensors."""
    first = tensors[0]
    dtypes = " with ".join(dict.fromkeys(dtype_name(each.dtype) for each in tensors))
    reason = refuse_call(first) or refuse_device(first, family)
    return reason or Refusal(f"no kernel for {dtypes} on {device_type(first)}")
