"""The protocol that every rewrite of a layer follows."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeVar

from torch import nn

from ...core.refusal import Refusal
from ..base.rewrite import Forward, Rewrite
from ..probing.evidence import Candidate

#: What ``verify`` has learned about a layer, such as the formula of a norm.
Verdict = TypeVar("Verdict", covariant=True)


@dataclass(frozen=True, eq=False, kw_only=True)
class LayerRewrite(Rewrite[Callable[[Candidate], Verdict | Refusal], Callable[..., Refusal | None]]):
    """The steps of a layer's rewrite, in the order in which they run.

    1. ``use_backend`` calls ``matches`` on each module. For a match it calls ``install``, and then ``forward``.
    2. The first pass calls ``verify``, as does any pass after the model has changed. It never raises.
    3. Each call of the layer looks that verdict up, and asks ``decline`` about its own tensors.

    Attributes:
        forward: Builds the forward of the swapped class from this entry, the original class, and the forward to fall
            back to.
        install: Wraps a function that the layers of the original class call, unless it is wrapped already.
    """

    forward: Callable[[Rewrite, type[nn.Module], Forward], Forward]
    install: Callable[[Rewrite, type[nn.Module]], None] | None = None
