"""Computes the matmuls in a layer's own code in float32 where the CPU emulates their dtype, as in eager attention.

The layer's code still runs, so this needs no probe.
"""

import dis
import functools
import inspect
from collections.abc import Callable, Mapping

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map_only
from transformers import PreTrainedModel

from .... import ops
from ...core.plan import compute_dtype, is_plain, original_class
from ...core.refusal import Refusal
from ...frozen import dense as frozen
from ...frozen import widened
from ..base.grants import verdict_of
from ..base.rewrite import NOT_NEEDED, Forward, Rewrite
from ..probing.evidence import Candidate
from ..probing.provenance import model_classes

_PRODUCTS = (torch.matmul, Tensor.matmul, Tensor.__matmul__, torch.bmm, Tensor.bmm, torch.mm, Tensor.mm)
#: These save their float32 operands.
_OTHERS = (torch.einsum, torch.baddbmm, Tensor.baddbmm, torch.addmm, F.linear, F.scaled_dot_product_attention)
_FUNCTIONS = frozenset({*_PRODUCTS, *_OTHERS})
_NAMES = frozenset({"@", *(function.__name__ for function in _FUNCTIONS)})


@functools.cache
def _names_in(cls: type) -> frozenset[str]:
    """Return the names and the operators that the methods of a model's class use."""
    names: set[str] = set()
    for base in model_classes(cls):
        for method in filter(inspect.isfunction, vars(base).values()):
            if code := getattr(inspect.unwrap(method), "__code__", None):
                names.update(code.co_names)
                if any(each.argrepr == "@" or "MATRIX" in each.opname for each in dis.get_instructions(code)):
                    names.add("@")
    return frozenset(names)


def has_matmuls(eager_attention: str, module: nn.Module) -> bool:
    """A checkpointed layer inside would be recomputed without this rewrite."""
    cls = original_class(module)
    if _names_in(cls).isdisjoint((*_NAMES, eager_attention)) or frozen.is_experts(cls):
        return False
    is_outer = any(hasattr(each, "gradient_checkpointing") for each in module.modules())
    return not (is_outer or isinstance(module, PreTrainedModel | nn.Linear | nn.Embedding))


def may_be_emulated(layer: Candidate) -> bool:
    """Without the native library, no pass is known to be on the CPU, so each call decides."""
    return bool(frozen.SLOW_DTYPES) and (layer.evidence.on_cpu or not ops.available())


def verify(layer: Candidate) -> Refusal | None:
    is_eager = getattr(vars(layer.module).get("config"), "_attn_implementation", None) == "eager"
    has_own = not _names_in(original_class(layer.module)).isdisjoint(_NAMES)
    return None if may_be_emulated(layer) and (is_eager or has_own) else NOT_NEEDED


def decline(*arguments: object) -> Refusal | None:
    x = next((each for each in arguments if isinstance(each, Tensor) and each.is_floating_point()), None)
    is_emulated = x is not None and x.is_cpu and compute_dtype(x) in frozen.SLOW_DTYPES
    return None if x is not None and is_emulated and x.shape[:-1].numel() >= widened.MIN_ROWS else NOT_NEEDED


def forward_of(rewrite: Rewrite, plain: type[nn.Module], inner: Forward) -> Forward:
    def forward(self: nn.Module, *args: object, **kwargs: object) -> object:
        if verdict_of(rewrite, plain, self) or rewrite.decline(*args, *kwargs.values()):
            return inner(self, *args, **kwargs)
        with _InFloat32(functools.partial(rewrite.count, self)):
            return inner(self, *args, **kwargs)

    return forward


class _InFloat32(TorchFunctionMode):
    def __init__(self, count: Callable[[], None]):
        super().__init__()
        self._count = count

    def __torch_function__(
        self,
        function: Callable[..., Tensor],
        types: object,
        args: tuple[Tensor, ...] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        kwargs = kwargs or {}
        if function not in _FUNCTIONS or (dtype := _emulated_dtype(args, kwargs)) is None:
            return function(*args, **kwargs)

        self._count()
        if len(args) >= 2 and not kwargs and all(getattr(each, "ndim", 0) >= 2 for each in args[:2]):
            operands = (None if each is None else each.to(dtype) for each in args)
            if function in _PRODUCTS or function is F.linear:
                return (widened.linear if function is F.linear else widened.matmul)(*operands)

        args, kwargs = tree_map_only(Tensor, lambda x: x.float() if x.is_floating_point() else x, (args, kwargs))
        with torch.autocast("cpu", enabled=False):
            return function(*args, **kwargs).to(dtype)


def _emulated_dtype(args: tuple[object, ...], kwargs: Mapping[str, object]) -> torch.dtype | None:
    """Return the dtype in which torch would compute this call, if the CPU emulates it."""
    leaves = tree_leaves((args, kwargs))
    tensors = [each for each in leaves if isinstance(each, Tensor) and each.is_floating_point()]
    has_output = "out" in kwargs or any(isinstance(each, torch.dtype) for each in leaves)
    if has_output or not all(is_plain(each) and each.is_cpu and not each.is_sparse for each in tensors):
        return None
    dtypes = set(map(compute_dtype, tensors))
    return dtypes.pop() if len(dtypes) == 1 and dtypes <= frozen.SLOW_DTYPES else None
