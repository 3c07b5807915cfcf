"""Checks every approximate operator of a step against float32, on the operands that it gets there.

Each has a fixed bound, so the code under test cannot widen it. The step then continues without the approximation. So
what is compared with PEFT has only the usual rounding, but still every fault of the code around the operators.
"""

import contextlib
import math
import threading
from collections.abc import Callable, Iterator, Sequence

import torch
import torch.nn.functional as F
from torch import Tensor
from torch._ops import OpOverload

from ...ops import autograd, int8_matmul
from ...ops.frozen import FrozenWeight
from ...ops.int8 import OnGpu
from ...ops.int8_matmul import Projection
from ..rewrites.base.arguments import Inputs
from .result import Comparison

_INT8, _OTHER_GEMM = "int8 GEMM", "frozen GEMM"
_EPILOGUE = "bias and adapter of an int8 GEMM"
_INT8_EXPERTS, _OTHER_EXPERTS = "int8 experts", "experts"
_SPARSE, _SCREENED = "sparse output layer", "screened logits"
_ATTENTION = "16-bit attention"
#: The relative errors up to which a call agrees.
_BOUNDS = {
    _INT8: 0.06,
    _OTHER_GEMM: 0.02,
    _EPILOGUE: 0.02,
    _INT8_EXPERTS: 0.08,
    _OTHER_EXPERTS: 0.03,
    _SPARSE: 0.04,
    _SCREENED: 0.04,
    _ATTENTION: 0.03,
}
#: The rows of a weight that are converted to float32 at a time.
_CHUNK = 4096


class Audit:
    def __init__(self) -> None:
        self._worst: dict[str, float] = {}
        self._thread = threading.current_thread()
        self._checks: dict[str, Callable[[OpOverload, Inputs], object]] = {
            "tsugi::_lora_apply": self._check_lora_apply,
            "tsugi::_lora_backward": self._check_lora_backward,
            "tsugi::_lora_backward_onto_": self._check_lora_backward,
            "tsugi::_quantized_linear": self._check_quantized_linear,
            "tsugi::_experts": self._check_experts,
            "tsugi::_experts_backward": self._check_experts,
            "tsugi::_head_backward": self._check_head_backward,
            "tsugi::_head_loss": self._check_head_loss,
            "tsugi::_attention": self._check_attention,
            "tsugi::_attention_backward": self._check_attention,
        }

    @property
    def has_approximated(self) -> bool:
        return bool(self._worst.keys() - {_OTHER_GEMM, _OTHER_EXPERTS, _ATTENTION})

    def comparisons(self) -> list[Comparison]:
        return [Comparison(f"worst {subject}", error, _BOUNDS[subject]) for subject, error in self._worst.items()]

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        autograd.interceptors.append(self._intercept)
        try:
            with torch.autograd.set_multithreading_enabled(False):  # a GPU's backward pass stays in this thread
                yield
        finally:
            autograd.interceptors.remove(self._intercept)

    def _intercept(self, op: OpOverload, *args: object, **options: object) -> object:
        if threading.current_thread() is not self._thread:
            return op(*args, **options)
        if op is int8_matmul.project:
            return self._check_projections(*args)  # type: ignore[arg-type]
        if op is int8_matmul.input_gradient:
            return self._check_input_gradient(*args)  # type: ignore[arg-type]

        check = self._checks.get(op.name())
        if check is None or not all(each.is_cpu for each in args if isinstance(each, Tensor)):
            return op(*args, **options)

        named = {parameter.name: value for parameter, value in zip(op._schema.arguments, args)} | options
        with torch.no_grad():
            return check(op, named)

    def _record(self, subject: str, got: Tensor, want: Tensor) -> None:
        """float16 may overflow, which the step answers with a smaller loss scale, or underflow."""
        if not want.numel() or not want.to(got.dtype).isfinite().all():
            return
        least = torch.finfo(got.dtype).tiny * math.sqrt(want.numel())
        error = float((got.double() - want).norm().nan_to_num(math.inf)) / max(float(want.double().norm()), least)
        self._worst[subject] = max(self._worst.get(subject, 0.0), error)

    def _record_gemm(self, multiply: Callable[[bool], Tensor], want: Tensor, allows_int8: bool) -> None:
        """``multiply`` takes whether int8 is allowed, which has no effect on a small or a float32 call."""
        finer = multiply(False)
        self._record(_OTHER_GEMM, finer, want)
        if allows_int8 and not (coarser := multiply(True)).equal(finer):
            self._record(_INT8, coarser, want)

    def _check_lora_apply(self, op: OpOverload, named: Inputs) -> object:
        if _has_weight(named):
            alone = named | _without_adapters(named) | {"base": None, "bias": None}
            want = _by_weight(named["x"], named)
            self._record_gemm(lambda int8: op(**alone | {"allow_int8": int8})[0], want, named.get("allow_int8", False))
        return op(**named | {"allow_int8": False})

    def _check_lora_backward(self, op: OpOverload, named: Inputs) -> object:
        def multiply(int8: bool) -> Tensor:
            alone = named | _without_adapters(named) | {"allow_int8": int8}
            if "dx" not in alone:
                return op(**alone)[0]
            dx = torch.zeros_like(named["dx"])
            op(**alone | {"dx": dx})
            return dx

        if _has_weight(named) and named.get("need_x", True):
            self._record_gemm(multiply, _by_weight(named["grad"], named, backward=True), named.get("allow_int8", False))
        return op(**named | {"allow_int8": False})

    def _check_projections(self, x: Tensor, projections: Sequence[Projection], how: OnGpu) -> list[Tensor]:
        """For an input of zeros, the kernel writes only what its epilogue adds."""
        products = int8_matmul.project(x, [each._replace(bias=None, term=None) for each in projections], how)
        results = int8_matmul.project(torch.zeros_like(x), projections, how)

        for (weight, _, bias, term), product, y in zip(projections, products, results):
            added = torch.zeros_like(y, dtype=torch.float32)
            if bias is not None:
                added += bias
            if term is not None:
                added += term.scaling * _matmul_on_gpu(term.h, term.B.T).view(y.shape)
            self._record(_EPILOGUE, y, added)

            want = _matmul_on_gpu(x, weight.dense().T)
            self._record(_INT8, product, want)
            y += want
        return results

    def _check_input_gradient(self, grad: Tensor, weight: FrozenWeight, how: OnGpu, dx: Tensor | None) -> Tensor:
        want = _matmul_on_gpu(grad, weight.dense())
        self._record(_INT8, int8_matmul.input_gradient(grad, weight, how, None), want)
        return want.to(grad.dtype) if dx is None else dx.add_(want.view(dx.shape))

    def _check_quantized_linear(self, op: OpOverload, named: Inputs) -> object:
        """The operator itself decodes the weight for float32. The comparison with PEFT checks that."""
        alone = named | _without_adapters(named) | {"bias": None}
        with _in_float32():
            want = op(**alone | {"x": named["x"].float(), "allow_int16": False, "allow_int8": False})
        self._record_gemm(lambda int8: op(**alone | {"allow_int8": int8}), want, named.get("allow_int8", False))
        return op(**named | {"allow_int8": False})

    def _check_experts(self, op: OpOverload, named: Inputs) -> object:
        """As above, the operator itself gives the result in float32. A call has three matmuls in a row."""
        activations = {name: named[name].float() for name in named.keys() & {"x", "grad", "projected"}}
        exact = {"biases": [bias.float() for bias in named["biases"]], "allow_int16": False, "allow_int8": False}
        with _in_float32():
            wanted = op(**named | activations | exact)

        finer = op(**named | {"allow_int8": False})
        coarser = op(**named) if named["allow_int8"] else finer
        for fine, coarse, want in zip(finer, coarser, wanted):
            self._record(_OTHER_EXPERTS, fine, want)
            if not coarse.equal(fine):
                self._record(_INT8_EXPERTS, coarse, want)
        return finer

    def _check_attention(self, op: OpOverload, named: Inputs) -> object:
        """The operator itself gives the results in float32. As with int16, the step keeps the 16-bit results."""
        wanted = op(**named | {"allow_16_bit": False})
        results = op(**named) if named.get("allow_16_bit") else wanted
        for got, want in zip(results, wanted):
            if not got.equal(want):
                self._record(_ATTENTION, got, want)
        return results

    def _check_head_backward(self, op: OpOverload, named: Inputs) -> Tensor:
        """The operator marks the rows that it leaves to its caller with NaN, as does the next."""
        got, want = op(**named), _by_weight(named["grad"], named, backward=True)
        is_done = ~got[:, 0].isnan()
        self._record(_SPARSE, got[is_done], want[is_done])
        return torch.where(is_done[:, None], want.to(got.dtype), got)

    def _check_head_loss(self, op: OpOverload, named: Inputs) -> tuple[Tensor, Tensor]:
        gradient, statistics = op(**named)
        is_done = ~statistics[:, 0].isnan()
        targets = named["targets"][is_done]

        logits = _by_weight(named["hidden"][is_done], named)
        if named["bias"] is not None:
            logits += named["bias"]
        losses = F.cross_entropy(logits, targets, reduction="none")
        of_logits = logits.softmax(1).scatter_(1, targets[:, None], 0)
        of_logits.scatter_(1, targets[:, None], -of_logits.sum(1, keepdim=True))
        want = named["scale"] * _by_weight(of_logits, named, backward=True)

        self._record(_SCREENED, gradient[is_done], want)
        self._record(_SCREENED, 1 + statistics[is_done, 0], 1 + losses)  # a loss near 0 has few digits
        gradient[is_done] = want.to(gradient.dtype)
        statistics[is_done, 0] = losses
        return gradient, statistics


def _without_adapters(named: Inputs) -> Inputs:
    return {"scaling": [0.0] * len(named["scaling"])}


@contextlib.contextmanager
def _in_float32() -> Iterator[None]:
    before = torch._C._get_fp32_precision_getter("mkldnn", "matmul")
    torch._C._set_fp32_precision_setter("mkldnn", "matmul", "ieee")
    try:
        with torch.autocast("cpu", enabled=False):
            yield
    finally:
        torch._C._set_fp32_precision_setter("mkldnn", "matmul", before)


def _has_weight(named: Inputs) -> bool:
    return named["weight"] is not None or bool(named.get("quantized"))


def _by_weight(x: Tensor, named: Inputs, backward: bool = False) -> Tensor:
    """Return ``x W^T``, or else ``x W``, in float32, with the dense or the quantized weight of a call."""
    if named["weight"] is not None:
        return _matmul(x, named["weight"] if backward else named["weight"].mT)
    with _in_float32():
        linear = autograd.overload("_quantized_linear")
        return linear(x.float(), named["quantized"], None, *named["sizes"], backward, False, [], [], [])


def _matmul_on_gpu(x: Tensor, weight: Tensor) -> Tensor:
    with torch.autocast("cuda", enabled=False):
        return x.float() @ weight.float()


def _matmul(x: Tensor, weight: Tensor) -> Tensor:
    """Return ``x @ weight`` in float32, without a float32 copy of a whole output layer."""
    x = x.float()
    with _in_float32():
        if weight.shape[1] >= weight.shape[0]:
            return torch.cat([x @ part.float() for part in weight.split(_CHUNK, 1)], -1)

        total = x.new_zeros(*x.shape[:-1], weight.shape[1])
        for columns, rows in zip(x.split(_CHUNK, -1), weight.split(_CHUNK)):
            total += columns @ rows.float()
        return total
