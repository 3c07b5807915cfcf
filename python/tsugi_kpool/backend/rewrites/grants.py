"""What ``decisions.py`` allows each module to run. The forward of a swapped layer only looks it up here."""

import functools
import weakref
from collections.abc import Callable
from dataclasses import dataclass

from torch import Tensor, nn

from ..calls import CALLS
from ..plan import is_ordinary_call

#: Elements from which a rewrite pays off.
MIN_ELEMENTS = 2**14
#: Computes a module's forward for one tensor.
Compute = Callable[[nn.Module, Tensor], Tensor]


@dataclass(frozen=True)
class Grant:
    """A module's rewrite is equal to the function ``replaces``. RoPE and attention need no ``compute``."""

    replaces: Callable[..., object]
    compute: Compute | None = None


granted: weakref.WeakKeyDictionary[nn.Module, Grant] = weakref.WeakKeyDictionary()


def block_forward(plain: type[nn.Module]) -> Callable[..., object]:
    """Return the forward that replaces that of a layer with one input, such as a norm or an MLP."""

    @functools.wraps(plain.forward)
    def forward(self: nn.Module, *args: object, **kwargs: object) -> object:
        x = args[0] if len(args) == 1 and not kwargs else None
        if type(x) is Tensor and CALLS in self.__dict__ and is_ordinary_call() and x.numel() >= MIN_ELEMENTS:
            grant = granted.get(self)
            if grant is not None and grant.compute is not None and grant.replaces is plain.forward:
                return grant.compute(self, x)
        return plain.forward(self, *args, **kwargs)

    return forward
