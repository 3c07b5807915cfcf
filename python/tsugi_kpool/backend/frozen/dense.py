"""Frozen linear layers and experts on the CPU, where the operators are faster than torch's matmul.

``use_backend`` runs these layers as a ``lora_linear`` of rank 0: layers without LoRA such as ``lm_head``, and the base layers of
LoRA layers for when no adapter is active. That covers

- bfloat16 and float16, if torch only emulates them or a native GEMM is faster;
- large float32 layers, which skip zero gradient rows and use an integer GEMM if torch's precision setting allows;
- bitsandbytes and GGUF layers (``quantized.py``).

Experts that ``experts.py`` cannot compute keep their forward. :class:`FastMatmulMode` then replaces the matmuls in it.

Without the native library, only the emulated dtypes are covered, and torch multiplies them in float32.
"""

from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.nn.functional as F
from peft.tuners.tuners_utils import BaseTunerLayer
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from ... import ops
from ...ops import autocast, lora
from ...ops.autograd import must_be_composed, wants_grad
from ...ops.frozen import EXACT, Dense, Precision
from ...ops.int8 import Passes, in_forward
from ..core.calls import CALLS
from ..core.plan import (
    BY_TORCH,
    FLOATS,
    Plan,
    compute_dtype,
    is_dense,
    is_linear,
    refuse_call,
    refuse_context,
    refuse_hooks,
    refuse_operands,
    weight_of,
)
from ..core.refusal import Refusal
from . import balancing, sparse_head, widened
from .expert_weight import is_grouped_fallback
from .quantized import (
    AMX,
    BUILD_INFO,
    HALF,
    INT8_KERNELS,
    KERNELS,
    QuantizedPlan,
    has_instructions,
    int8_passes,
    is_gguf,
    is_head,
    is_quantized,
    matmul_dtype,
    may_sample,
    quantized_logits,
    read_gguf,
    read_layout,
    setting_of_layer,
)
from .stored_weight import StoredWeight, is_stored

SLOW_DTYPES = frozenset(each for each in HALF if not has_instructions(each)) if KERNELS else widened.emulated_dtypes()
#: Weight elements and rows from which an operator call pays off against a vectorized matmul of torch's.
_MIN_ELEMENTS, _MIN_ROWS = 2**16, 32
_SPARSE = "; backward: sparse, with small gradients sampled"


def is_slow_in_torch(weight: Tensor) -> bool:
    return weight.is_cpu and weight.dtype in SLOW_DTYPES


def is_widened(base: nn.Module) -> bool:
    """Return whether torch multiplies by this layer's weight in float32, for lack of the native library."""
    return not ops.available() and is_linear(base) and bool(frozen_weights(base))


def uses_int16(dtype: torch.dtype) -> bool:
    """Return whether large frozen CPU matmuls of this dtype run on the int16 GEMM now."""
    return KERNELS.get(dtype, "").startswith("int16") and (dtype in HALF or _float32_precision() in ("tf32", "bf16"))


def uses_amx(dtype: torch.dtype) -> bool:
    """Return whether they run on the AMX GEMM, which takes precedence."""
    is_rounded = dtype is torch.float32 and _float32_precision() == "bf16"
    return KERNELS.get(torch.bfloat16 if is_rounded else dtype) == AMX


def _float32_precision() -> str:
    return torch._C._get_fp32_precision_getter("mkldnn", "matmul")


_float32_precision._dynamo_marked_constant = True  # type: ignore[attr-defined]


def can_gain(weight: Tensor) -> bool:
    """Return whether the operators can be faster than torch for a frozen matmul with this weight."""
    is_large = ops.available() and weight.is_cpu and weight.numel() >= _MIN_ELEMENTS
    has_kernel = weight.dtype is torch.float32 or weight.dtype in INT8_KERNELS or uses_amx(weight.dtype)
    return is_slow_in_torch(weight) or (is_large and has_kernel)


def gains_now(weight: Tensor) -> bool:
    """Return whether the matmul kernel itself is faster than torch's with the current settings."""
    return is_slow_in_torch(weight) or (can_gain(weight) and (uses_int16(weight.dtype) or uses_amx(weight.dtype)))


def refuse_product(x: Tensor) -> Refusal | None:
    """Return why this input must be multiplied as torch does it, or None."""
    if ops.available():
        return refuse_context(x)
    return refuse_call(x) or (None if x.is_cpu and ops.is_eager() else BY_TORCH)


def frozen_weights(layer: nn.Module) -> list[Tensor]:
    """Return the weights of a plain linear layer or of MoE experts for which :func:`can_gain` holds."""
    if is_gguf(layer) or quantized_experts(layer) is not None:
        return []
    ndim = 2 if is_linear(layer) else 3 if is_experts(type(layer)) else None
    return [p for p in layer._parameters.values() if p is not None and p.ndim == ndim and can_gain(p)]


def quantized_experts(layer: nn.Module) -> StoredWeight | None:
    """Return the first weight of experts that stay in their blocks."""
    weights: list[Tensor | None] = [*layer._parameters.values()]
    return next((each for each in weights if is_stored(each) and each.ndim == 3), None)


def frozen_layers(model: nn.Module, name: str = "") -> Iterator[tuple[str, nn.Module]]:
    """Yield the layers that this module covers, by name. Inside PEFT's layers only the base layer counts."""
    has_blocks = is_quantized(model) or quantized_experts(model) is not None
    if frozen_weights(model) or (ops.available() and has_blocks and any(p.is_cpu for p in model.parameters())):
        yield name, model
        return
    if hasattr(model, "parameter_name"):  # lora.ParamWrapper intercepts how its base layer uses a parameter
        return
    for child, module in model.named_children():
        if child == "base_layer" or not isinstance(model, BaseTunerLayer):
            yield from frozen_layers(module, f"{name}.{child}" if name else child)


def kernel_name(dtype: torch.dtype, width: int, int8: str) -> str:
    """Name the kernels that multiply many tokens by a frozen CPU weight whose smaller size is ``width``."""
    in_float32 = "float32 GEMM" if ops.available() else "torch in float32"
    name = in_float32 if dtype in SLOW_DTYPES else "torch"
    if KERNELS.get(dtype, "").startswith("int16") and width >= BUILD_INFO["int16_min_width"]:
        hint = f'{BUILD_INFO["float32_kernel"]}; set_float32_matmul_precision("high") enables the int16 GEMM'
        name = KERNELS[dtype] if uses_int16(dtype) else hint
    if uses_amx(dtype) and width >= BUILD_INFO["int16_min_width"]:
        name = AMX
    if int8 == "off" or dtype not in INT8_KERNELS or width < BUILD_INFO["int8_min_width"]:
        return name
    return INT8_KERNELS[dtype] if int8 == "all" else f"{name}; backward: {INT8_KERNELS[dtype]}"


def kernel_of(layer: Any, dtype: torch.dtype, is_called: bool = False) -> str:
    """Name the kernel for a base layer's matmul in a model of this dtype. Empty if this module does not cover the layer."""
    if is_quantized(layer):
        blocks = read_layout(layer)
        if isinstance(blocks, Refusal):
            return f"{'torch' if is_gguf(layer) else 'bitsandbytes'}, because {blocks}" if layer.weight.is_cpu else ""
        compute, int8 = layer.__dict__.get("compute_dtype"), setting_of_layer(layer, layer.weight)
        kernel = kernel_name(compute if compute in HALF else dtype, min(blocks.sizes[:2]), int8)
        is_sparse = is_called and is_head(layer) and may_sample(blocks.sizes, matmul_dtype(layer, dtype), layer)
        return f"{blocks.format} decoded into {kernel}{_SPARSE * is_sparse}"
    if (experts := quantized_experts(layer)) is not None:
        kernel = _kernel_of_experts(experts, setting_of_layer(layer, experts))
        return f"{experts.format} decoded into {kernel}" if experts.is_cpu else ""
    weight = layer._parameters.get("weight") if is_linear(layer) else None
    weight = max(frozen_weights(layer), key=Tensor.numel, default=weight)
    if weight is None or not weight.is_cpu or weight.requires_grad or type(weight) not in (Tensor, nn.Parameter):
        return ""
    int8 = setting_of_layer(layer, weight) if weight.dtype in HALF or _float32_precision() == "bf16" else "off"
    if weight.ndim == 3:
        return _kernel_of_experts(weight, int8)
    name = kernel_name(weight.dtype, min(weight.shape), int8)
    is_sparse = is_called and is_head(layer) and has_sparse_backward(weight_of(layer), weight.dtype, layer)
    return name + _SPARSE * is_sparse


def _kernel_of_experts(weight: Tensor, int8: str) -> str:
    """Where torch would multiply in bfloat16, experts use the kernels of float16 (``src/ops/experts/projection.rs``)."""
    is_replaced = weight.dtype is torch.bfloat16 and KERNELS.get(weight.dtype) == "torch" and uses_int16(torch.float16)
    return kernel_name(torch.float16 if is_replaced else weight.dtype, min(weight.shape[1:]), int8)


class FrozenPlan(Plan):
    """A call of a frozen linear layer. It is planned on every call, so the layer may be trained, moved or cast at any time."""

    __slots__ = ()
    op = "lora_linear"

    @classmethod
    def read(cls, layer: Any, args: tuple, kwargs: dict) -> Plan | Refusal:
        if is_gguf(layer):
            return QuantizedPlan.read(layer, args, kwargs)
        frozen = not (args or kwargs) and is_dense(layer, is_called=True) and can_gain(layer._parameters["weight"])
        return cls() if frozen else BY_TORCH

    def refuse(self, layer: nn.Module, x: Any) -> Refusal | None:
        weight = weight_of(layer)
        if refuse_hooks() or refuse_product(x) or refuse_operands(layer, x, weight) or x.shape[-1:] != weight.shape[1:]:
            return BY_TORCH
        if (
            x.dtype is weight.dtype
            and x.requires_grad
            and is_head(layer)
            and has_sparse_backward(weight, x.dtype, layer)
        ):
            return None
        cast = torch.get_autocast_dtype("cpu") if torch.is_autocast_enabled("cpu") else None
        if cast is not None and (INT8_KERNELS or cast in SLOW_DTYPES or uses_amx(cast)):
            return None  # as in a LoRA layer, so that a pass without gradients or adapters is rounded alike
        gains = weight.dtype in HALF or gains_now(weight) or x.requires_grad or in_forward(int8_passes(layer, x))
        if _is_too_small(x.shape[:-1].numel(), weight) or not gains:
            return BY_TORCH
        return None if x.dtype is weight.dtype or torch.is_autocast_enabled("cpu") else BY_TORCH

    def compute(self, layer: nn.Module, x: Tensor) -> Tensor:
        if is_head(layer):
            return head_product(x, weight_of(layer), layer._parameters["bias"], layer)
        return product(x, weight_of(layer), layer._parameters["bias"], int8_passes(layer, x))


def linear_forward(planned: Callable[[nn.Linear, Tensor], Tensor]) -> Callable[[nn.Linear, Tensor], Tensor]:
    """Return the forward of a frozen ``nn.Linear``. It does not even plan a call with a few float32 rows in inference."""

    def forward(self: nn.Linear, input: Tensor) -> Tensor:  # nn.Linear also takes its argument by this name
        is_traced = torch.compiler.is_compiling() or torch._C._get_tracing_state() or type(input) is not Tensor
        if is_traced:
            return planned(self, input)
        if input.is_cuda and balancing.current() is None:  # a GPU gains only in a pass in int8
            return nn.Linear.forward(self, input)
        if input.dtype is not torch.float32 or torch.is_autocast_enabled("cpu"):
            output = _trained_in_float32(self, input)
            return planned(self, input) if output is None else output
        if input.numel() >= _MIN_ROWS * self.in_features or input.requires_grad:
            return planned(self, input)

        if (calls := self.__dict__.get(CALLS)) is not None:
            calls.fallback[BY_TORCH.reason] += 1
        return nn.Linear.forward(self, input)

    return forward


def _trained_in_float32(layer: nn.Linear, x: Tensor) -> Tensor | None:
    """Compute a layer that is fully trained in a dtype that the CPU emulates, or return None for any other."""
    weight, bias = layer._parameters.get("weight"), layer._parameters.get("bias")
    if weight is None or not (weight.requires_grad and weight.is_cpu) or CALLS not in layer.__dict__:
        return None

    tensors = [each for each in (x, weight, bias) if each is not None]
    is_cast = torch.is_autocast_enabled("cpu")
    dtype = torch.get_autocast_dtype("cpu") if is_cast else x.dtype
    if dtype not in SLOW_DTYPES or any(each.dtype not in (FLOATS if is_cast else (dtype,)) for each in tensors):
        return None
    if x.shape[:-1].numel() < widened.MIN_ROWS or refuse_call(x) or not is_dense(layer, is_called=True, may_train=True):
        return None

    layer.__dict__[CALLS].fallback[BY_TORCH.reason] += 1
    return widened.linear(*(each.to(dtype) for each in tensors))


def _is_too_small(rows: int, weight: Tensor) -> bool:
    """Return whether calling an operator takes longer than torch's matmul with this [O, I] weight.

    If the rows are a slice, as for the last logits of a batch, torch copies a frozen 16-bit weight for each of them.
    """
    if weight.dtype in HALF and weight.numel() >= 2**18:
        return False
    return rows <= 1 if is_slow_in_torch(weight) else rows < _MIN_ROWS


def linear(x: Tensor, weight: Tensor) -> Tensor:
    """Compute ``F.linear(x, weight)`` with the faster implementation."""
    if weight.requires_grad or not gains_now(weight) or _is_too_small(x.shape[:-1].numel(), weight):
        return F.linear(x, weight)
    return product(x, weight)


def lora_linear(x: Tensor, *others: Any, int8: Passes) -> Tensor:
    """Like ``ops.lora_linear``, but allow the int8 GEMM in these passes."""
    if not isinstance(int8, str):  # which happens only in eager mode, and has no place in a schema
        operands: list[Any] = [x, *others[:4]]
        if torch.is_autocast_enabled("cpu"):
            operands = autocast.caster("cpu")(operands)
        return lora.lora_linear(*operands, *others[4:], int8=int8)  # type: ignore[misc]

    is_used = int8 == "all" or (int8 != "off" and x.requires_grad)
    return torch.ops.tsugi._lora_linear.default(x, *others, int8=int8) if is_used else ops.lora_linear(x, *others)


def product(x: Tensor, weight: Tensor, bias: Tensor | None = None, int8: Passes = "off") -> Tensor:
    """Compute x W^T + b as a ``lora_linear`` of rank 0."""
    if not ops.available():
        return _product_by_torch(x, weight, bias)
    outputs, inputs = weight.shape
    return lora_linear(x, weight, bias, [weight.new_empty(0, inputs)], [weight.new_empty(outputs, 0)], [0.0], int8=int8)


class NativeDense(Dense):
    """A dense weight that the operators multiply by."""

    __slots__ = ()

    def forward(self, x: Tensor, bias: Tensor | None = None, precision: Precision = EXACT) -> Tensor:
        return product(x, self.tensor, bias, precision.int8)

    def backward(self, grad: Tensor, precision: Precision = EXACT) -> Tensor:
        return grad @ self.tensor if must_be_composed(grad, None) else product(grad, self.tensor.mT)


def has_sparse_backward(weight: Tensor, dtype: torch.dtype, layer: nn.Module | None) -> bool:
    """Return whether a dense output layer may sample its gradient in this dtype."""
    is_rounded = dtype in HALF or _float32_precision() == "bf16"
    return is_rounded and may_sample(weight.shape, dtype, layer) and weight.stride(1) == 1


def head_product(x: Tensor, weight: Tensor, bias: Tensor | None, layer: nn.Module | None = None) -> Tensor:
    """Compute the logits of an output layer whose weight is frozen."""
    if x.is_cuda:  # where cuBLAS is the fastest, and a T4 lacks the LoRA kernels
        return F.linear(x, weight, bias)

    dtype = compute_dtype(x)
    if (blocks := read_gguf(weight)) is not None:
        if isinstance(blocks, Refusal) or not ops.available():
            return F.linear(x, weight, bias)
        return quantized_logits(x.to(dtype), blocks, None if bias is None else bias.to(dtype), layer)

    if not (has_sparse_backward(weight, dtype, layer) and wants_grad(x)) or wants_grad(bias):
        return product(x, weight, bias)
    matmul = sparse_head.Matmul(NativeDense(weight.to(dtype)), weight.shape, dtype)
    return sparse_head.linear(x.to(dtype), matmul, None if bias is None else bias.to(dtype))


def _product_by_torch(x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    dtype = compute_dtype(x)
    if dtype not in SLOW_DTYPES or x.shape[:-1].numel() < widened.MIN_ROWS:
        return F.linear(x, weight, bias)
    return widened.linear(x.to(dtype), weight.to(dtype), None if bias is None else bias.to(dtype))


def is_experts(cls: type) -> bool:
    """Return whether this is a transformers MoE experts class, which stores its weights as [E, p, q]."""
    named = cls.__name__.endswith("Experts") or hasattr(cls, "_apply_gate")
    return named and cls.__module__.startswith("transformers.models.")


class FastMatmulMode(TorchFunctionMode):
    """Routes matmuls with frozen weights to the operators where they are faster."""

    def __torch_function__(self, function: Callable, types: Any, args: tuple = (), kwargs: dict | None = None) -> Any:
        kwargs = kwargs or {}
        return fast(function)(*args, **kwargs) if len(args) >= 2 else function(*args, **kwargs)


def fast(function: Callable) -> Callable:
    """Return a faster equivalent of a torch matmul function, if any. Both operands must be passed positionally."""
    handler = _MATMULS.get(function, _grouped if is_grouped_fallback(function) else None)
    if handler is None:
        return function

    def matmul(x: Any, weight: Any, *args: Any, **kwargs: Any) -> Any:
        frozen = isinstance(weight, Tensor) and not (is_stored(weight) or weight.requires_grad) and gains_now(weight)
        if frozen and refuse_product(x) is None and x.dtype is weight.dtype and not torch.is_autocast_enabled("cpu"):
            result = handler(x, weight, *args, **kwargs)
            if result is not None:
                return result
        return function(x, weight, *args, **kwargs)

    return matmul


def _linear(x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor | None:
    if weight.ndim != 2 or x.shape[-1:] != weight.shape[1:]:
        return None
    return product(x, weight, bias) if is_slow_in_torch(weight) or x.shape[:-1].numel() >= _MIN_ROWS else None


def _matmul(x: Tensor, weight: Tensor, *others: Any, **named: Any) -> Tensor | None:
    if others or named:  # out= or out_dtype=
        return None
    if weight.ndim == 2:
        return _linear(x, weight.mT)
    if weight.ndim != 3 or x.ndim != 3 or x.shape[1] == 1 or not len(x) or (len(x), x.shape[2]) != weight.shape[:2]:
        return None
    return torch.stack([product(rows, one.mT) for rows, one in zip(x.unbind(), weight.unbind())])


def _grouped(x: Tensor, weight: Tensor, offs: Tensor | None = None, *others: Any, **named: Any) -> Tensor | None:
    """Multiply rows ``offs[e - 1]`` to ``offs[e]`` of x by W[e]. The remaining rows are zero."""
    if any(value is not None for value in (*others, *named.values())) or offs is None:
        return None
    if x.ndim != 2 or weight.ndim != 3 or x.shape[1] != weight.shape[1]:
        return None
    ends = offs.tolist()
    rows = [end - start for start, end in zip([0, *ends], [*ends, len(x)])]
    if _is_too_small(max(rows), weight[0]):
        return None
    *parts, rest = x.split(rows)
    products = [product(part, one.mT) for part, one in zip(parts, weight.unbind()) if len(part)]
    return torch.cat([*products, rest.new_zeros(len(rest), weight.shape[2])])


_MATMULS: dict[Any, Callable] = {
    F.linear: _linear,
    **dict.fromkeys((torch.matmul, Tensor.matmul, Tensor.__matmul__, torch.mm, torch.bmm), _matmul),
    torch._grouped_mm: _grouped,
}
