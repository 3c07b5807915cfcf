"""What ``decisions.py`` has found for each layer. The forward of a swapped layer only looks it up here."""

import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeVar, cast

from torch import Tensor, nn

from ...core.refusal import Refusal
from ...core.replay import repeated
from .arguments import bind, parameters_of
from .rewrite import NOT_NEEDED, OTHER_ARGUMENTS, TOO_SMALL, Forward, Rewrite

V = TypeVar("V")
#: Elements from which a rewrite pays off.
MIN_ELEMENTS = 2**14


@dataclass(frozen=True)
class Grant:
    """What the ``verify`` of each rewrite has returned for a layer whose class had the forward ``replaces``."""

    replaces: Forward
    #: By the rewrite's name.
    verdicts: dict[str, object]


granted: weakref.WeakKeyDictionary[nn.Module, Grant] = weakref.WeakKeyDictionary()


def verdict_of(
    rewrite: Rewrite[Callable[..., V | Refusal], Callable[..., Refusal | None]],
    plain: type[nn.Module],
    module: nn.Module,
) -> V | Refusal:
    """Return the verdict of the backbone's latest pass, or in a recomputation that of the forward pass."""
    grant = repeated((module, Grant), granted.get(module))
    if grant is None or grant.replaces is not plain.forward:
        return Refusal("the layer is called outside its model's forward")
    return cast(V | Refusal, grant.verdicts.get(rewrite.name, NOT_NEEDED))


def inherit_grant(copy: nn.Module, module: nn.Module) -> None:
    if grant := repeated((module, Grant), granted.get(module)):
        granted[copy] = grant


def refuse_size(x: Tensor) -> Refusal | None:
    return TOO_SMALL if x.numel() < MIN_ELEMENTS else None


def only_input(plain: type[nn.Module], args: tuple[object, ...], kwargs: dict[str, object]) -> Tensor | Refusal:
    """Return a call's first argument if all others have their defaults, or else a refusal."""
    if len(args) != 1 or kwargs:
        names = parameters_of(plain.forward)[:1]
        bound = bind(plain.forward, (None, *args), kwargs, ("self", *names))
        if isinstance(bound, Refusal) or not names:
            return OTHER_ARGUMENTS
        args = (bound[names[0]],)
    return args[0] if type(args[0]) is Tensor else Refusal("the input is not a plain tensor")


def block(
    compute: Callable[[V, nn.Module, Tensor], Tensor],
    without_kernel: Callable[[V, nn.Module, Tensor], Tensor] | None = None,
) -> Callable[..., Forward]:
    """Return the ``forward`` of an entry for a layer with one input, such as a norm or an MLP.

    Both functions, and the entry's ``decline``, take the verdict, the layer and its input. ``without_kernel`` computes
    a large call that was declined, in order to save memory all the same.
    """

    def build(
        rewrite: Rewrite[Callable[..., V | Refusal], Callable[..., Refusal | None]],
        plain: type[nn.Module],
        inner: Forward,
    ) -> Forward:
        def forward(self: nn.Module, *args: object, **kwargs: object) -> object:
            verdict = verdict_of(rewrite, plain, self)
            x = only_input(plain, args, kwargs)
            if isinstance(verdict, Refusal):
                rewrite.count(self, verdict)
            elif isinstance(x, Refusal):
                rewrite.count(self, x)
                if x == OTHER_ARGUMENTS:
                    rewrite.warn_if_expected(self, x)
            else:
                reason = rewrite.decline(verdict, self, x)
                rewrite.count(self, reason)
                if reason is None:
                    return compute(verdict, self, x)
                if without_kernel is not None and reason != TOO_SMALL:
                    return without_kernel(verdict, self, x)
            return inner(self, *args, **kwargs)

        return forward

    return build
