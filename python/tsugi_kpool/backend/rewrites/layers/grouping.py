"""Groups the query, key and value projections of an attention layer (``backend/lora/linear.py``).

Which of them share an input depends on the layer, and on its call: think of cross attention. A probe runs the layer's
twin without data, and finds the projections that it calls in a row with one tensor.
"""

import contextlib
import functools
import itertools
from collections.abc import Callable, Collection, Hashable, Mapping

import torch
from torch import Tensor, nn

from ...core.refusal import Refusal
from ...lora.linear import SharedInput
from ..base.grants import verdict_of
from ..base.rewrite import NOT_NEEDED, Forward, Rewrite
from ..probing.evidence import Candidate
from ..probing.probe import run_probe
from ..probing.twin import LowRankLinear, TwinBuilder

_APART = Refusal("the layer does not call its projections in a row with one input")
_UNUSUAL = Refusal("that needs layers without hooks, with frozen weights and one trained LoRA adapter each")
#: The layers of a twin whose originals may have dropout.
_MAY_DRAW = (LowRankLinear, nn.modules.conv._ConvNd, nn.Embedding, nn.modules.dropout._DropoutNd)


class Groups:
    """The names of the projections that one layer calls together, for each form of call."""

    def __init__(self, names: Collection[str]):
        self._names = names
        self._by_form: dict[Hashable, list[str] | Refusal] = {}

    def of(self, module: nn.Module, args: tuple[object, ...], kwargs: Mapping[str, object]) -> list[str] | Refusal:
        values = [*args, *kwargs.values()]
        ids = [*map(id, values)]
        form = *kwargs, *map(type, values), *map(ids.index, ids)
        if form not in self._by_form:
            self._by_form[form] = run_probe(functools.partial(_find_group, self._names, module, args, kwargs))
        return self._by_form[form]


def verify(names: Collection[str], layer: Candidate) -> Groups | Refusal:
    """Each form of call is probed when it first occurs. Hooks do not matter, because a twin has none."""
    foreign = (layer.evidence.foreign_classes.get(type(each)) for each in (layer.module, *layer.module.children()))
    return next(filter(None, foreign), None) or Groups([name for name in names if name in layer.module._modules])


def decline(module: nn.Module) -> Refusal | None:
    """A training pass without gradients groups too, so that its dropout draws the same masks in any case."""
    return None if torch.is_grad_enabled() or module.training else NOT_NEEDED


def forward_of(
    rewrite: Rewrite[Callable[..., Groups | Refusal], Callable[..., Refusal | None]],
    plain: type[nn.Module],
    inner: Forward,
) -> Forward:
    def forward(self: nn.Module, *args: object, **kwargs: object) -> object:
        if rewrite.decline(self):
            return inner(self, *args, **kwargs)

        groups = verdict_of(rewrite, plain, self)
        names = groups if isinstance(groups, Refusal) else groups.of(self, args, kwargs)
        if isinstance(names, Refusal):
            rewrite.count(self, names)
            return inner(self, *args, **kwargs)

        shared = SharedInput(filter(None, map(self._modules.get, names)))
        try:
            with shared:
                return inner(self, *args, **kwargs)
        finally:  # checkpointing ends a recomputation with an exception
            if shared.candidates > 1 and torch.is_grad_enabled():
                rewrite.count(self, None if shared.is_grouped else _UNUSUAL)

    return forward


class _AllCalled(Exception):
    pass


def _find_group(
    names: Collection[str], module: nn.Module, args: tuple[object, ...], kwargs: Mapping[str, object]
) -> list[str] | Refusal:
    twin = TwinBuilder(device="meta").twin_of(module)
    calls: list[tuple[str, object]] = []

    def record(name: str, layer: nn.Module, inputs: tuple[object, ...]) -> None:
        calls.append((name, inputs[0] if name in names else object()))
        if {name for name, _ in calls}.issuperset(names):
            raise _AllCalled

    for name, layer in twin.named_modules():
        if name in names or isinstance(layer, _MAY_DRAW):
            layer.register_forward_pre_hook(functools.partial(record, name))

    # Whatever ends the twin's pass, the calls up to there are those of the layer.
    blank = functools.partial(_without_data, {})
    with torch.no_grad(), contextlib.suppress(Exception):
        twin.forward(*map(blank, args), **{name: blank(value) for name, value in kwargs.items()})

    runs = ([name for name, _ in run] for _, run in itertools.groupby(calls, lambda call: id(call[1])))
    return next((run for run in runs if len(run) == len(set(run)) > 1), _APART)


def _without_data(tensors: dict[int, Tensor], value: object) -> object:
    """Return an argument for the twin. Objects that it might change, such as a cache, become None."""
    if isinstance(value, Tensor):
        dtype = torch.float32 if value.is_floating_point() else value.dtype
        return tensors.setdefault(id(value), torch.empty(value.shape, dtype=dtype, device="meta"))
    if isinstance(value, tuple | list):
        return tuple(_without_data(tensors, each) for each in value)
    return value if isinstance(value, int | float | str) else None
