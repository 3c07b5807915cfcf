"""The probe of the int8 forward pass, which alone needs a model's real weights.

A twin without adapters reads fixed tokens twice. Its first pass gives each linear layer its column scales, and its
second pass measures how far int8 then moves the predictions. If that is too far, further passes find the layers that
must stay out of int8. None of this depends on the user's data or on the training. So under FSDP2, all ranks take the
same passes, in which they gather one weight at a time.
"""

import itertools
import math
import weakref
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

import torch
import torch.nn.functional as F
from peft.tuners.tuners_utils import BaseTunerLayer
from torch import Tensor, nn
from transformers import PretrainedConfig, PreTrainedModel

from ....ops import int8_matmul
from ....ops.frozen import Precision
from ....ops.int8 import Balanced, OnGpu, Passes
from ....ops.selftest_int8 import methods_on
from ...core import sharding
from ...core.calls import CALLS
from ...core.plan import is_linear, weight_of
from ...core.refusal import Refusal
from ...frozen import dense, gpu_int8
from ...frozen.experts import Experts, Routing
from ...frozen.quantized import HALF, INT8_KERNELS, is_quantized, read_layout
from ...frozen.widened import product_of
from .copies import shallow_copy
from .probe import Mismatch, noise
from .twin import MAX_ELEMENTS, TwinBuilder

_ROWS, _LENGTH = 2, 64
#: Tokenizers give frequent tokens low ids, after their special tokens and bytes. The probe has only so many classes.
_CLASSES = 2**14
#: The random combinations from which the sizes of a weight's rows and columns are estimated.
_COMBINATIONS = 32
#: The largest scale, and the inverse of the smallest.
_MAX_SCALE = 2**10
#: The columns that the int8 GEMM rounds together.
_BLOCK = 64
#: A layer stays out of int8 if its relative error would be this many times that of random operands.
_MAX_AMPLIFICATION = 2.5
#: The relative error of experts whose three matmuls have random operands.
_ERROR_OF_EXPERTS = 0.025
#: The rows of all experts from which the sizes of their columns are estimated.
_SAMPLED_ROWS = 256
#: Flatter logits than a trained model's would hide their errors, so they are scaled to this standard deviation.
_MIN_SPREAD = 2.0
#: A sensitive model's layers are measured in this many groups, of which up to half may stay out of int8.
_GROUPS = 8
#: That halves evenly spread errors. Larger ones come from rare events, which the probe's few tokens may miss elsewhere.
_MAX_EXCESS = 2


@dataclass(frozen=True, eq=False)
class Calibration:
    column_scales: weakref.WeakKeyDictionary[nn.Module, Tensor]
    sensitive_in_backward: weakref.WeakSet[nn.Module]
    #: The mean KL divergence of the next token under int8, in millinats.
    divergence: float


@torch.no_grad()
def calibrate(model: PreTrainedModel, mixtures: Mapping[nn.Module, Experts], bound: float) -> Calibration:
    """Return the scales of as many layers as keep the divergence within ``bound``, or else of all."""
    builder = _RealTwinBuilder(model.get_output_embeddings(), mixtures)
    twin = builder.twin_of(model).eval()
    passes = _Passes(twin, builder.layers, seed=0)
    for each in builder.layers:
        each.is_calibrating = False

    layers = [each for each in builder.layers if each.scales is not None]
    if model.device.type == "cuda":
        _share_scales(layers)
    divergence = passes.divergence_with(layers)
    if bound < divergence <= _MAX_EXCESS * bound:
        # A choice that suits the first tokens by chance must not pass.
        others = _Passes(twin, builder.layers, seed=1)
        for kept in _without_most_sensitive(layers, passes):
            if (lower := passes.divergence_with(kept)) <= bound and others.divergence_with(kept) <= bound:
                layers, divergence = kept, lower
                break

    scales = {each.layer: each.scales for each in layers if each.scales is not None}
    return Calibration(weakref.WeakKeyDictionary(scales), weakref.WeakSet(_sensitive_in_backward(twin)), divergence)


def _share_scales(layers: list["_Layer"]) -> None:
    """On a GPU, layers that read one input get the same scales, and so share its operand."""
    for _, same in itertools.groupby(layers, lambda each: id(each.input)):
        group = [*same]
        logarithms = torch.stack([each.scales.log() for each in group if each.scales is not None])
        scales = logarithms.mean(0).exp().bfloat16()
        for each in group:
            each.scales = scales


class _Passes:
    """Passes of a twin over one set of tokens. The first one has no layer in int8."""

    def __init__(self, twin: PreTrainedModel, layers: list["_Layer"], seed: int):
        self._twin, self._layers = twin, layers
        self._tokens = _tokens(twin.config.get_text_config(), seed).to(twin.device)
        self._exact = self._predict([])

    def divergence_with(self, in_int8: list["_Layer"]) -> float:
        return _divergence(self._predict(in_int8), self._exact)

    def _predict(self, in_int8: list["_Layer"]) -> Tensor:
        for each in self._layers:
            each.uses_int8 = each in in_int8
        return self._twin.forward(input_ids=self._tokens, use_cache=False, return_dict=True).logits.float()


def _without_most_sensitive(layers: list["_Layer"], passes: _Passes) -> Iterator[list["_Layer"]]:
    """Yield the layers without one group of consecutive ones, then without two, and so on."""
    count = min(_GROUPS, len(layers))
    groups = [layers[index * len(layers) // count : (index + 1) * len(layers) // count] for index in range(count)]
    groups.sort(key=passes.divergence_with)
    for left_out in range(1, count // 2 + 1):
        yield [each for group in groups[:-left_out] for each in group]


def _sensitive_in_backward(twin: nn.Module) -> Iterator[nn.Module]:
    """If large inputs of a layer cancel, so do their gradients in the other layers of its block."""
    for block in twin.modules():
        layers = [each for each in block.children() if isinstance(each, _Layer)]
        cancels = any(each.is_sensitive for each in layers)
        yield from (each.layer for each in layers if cancels or each.has_uneven_rows)


def _divergence(got: Tensor, want: Tensor) -> float:
    sharpening = (_MIN_SPREAD / want.std(-1, keepdim=True)).clamp_min(1)
    got, want = ((logits * sharpening).log_softmax(-1) for logits in (got, want))
    return 1000 * float(F.kl_div(got, want, reduction="none", log_target=True).sum(-1).mean())


def _tokens(config: PretrainedConfig, seed: int) -> Tensor:
    """Return ids with about the frequencies of words. Gemma also looks them up in a vocabulary of each layer."""
    classes = min(_CLASSES, config.vocab_size, getattr(config, "vocab_size_per_layer_input", None) or _CLASSES)
    spread = torch.rand(_ROWS, _LENGTH, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)
    return (classes / 64**spread).long()


class _Layer(nn.Module):
    """Computes a frozen layer with the kernels of training. Its result is in float32."""

    layer: nn.Module

    def __init__(self, layer: nn.Module):
        super().__init__()
        vars(self).update(layer=layer)
        self.scales: Tensor | None = None
        #: That of the first pass.
        self.input: Tensor | None = None
        self.is_sensitive = self.has_uneven_rows = False
        self.is_calibrating, self.uses_int8 = True, False

    def _passes(self) -> Passes:
        return _in_int8(self.scales) if self.uses_int8 and self.scales is not None else "off"


def _in_int8(scales: Tensor) -> Balanced:
    return Balanced(scales, torch.arange(_ROWS) * _LENGTH, "off")


def _dtype_for_blocks() -> torch.dtype:
    return torch.float32 if torch.float32 in INT8_KERNELS else torch.float16  # with AMX, only the latter has int8


def _balanced_scales(of_input: Tensor, of_weight: Tensor) -> Tensor:
    """Give each column the same norm in both operands. One that is idle here may be active on other tokens."""
    scales = (of_input.hypot(of_input.median() / 2) / of_weight).sqrt()
    return (scales / scales.nanmedian()).nan_to_num(1).clamp(1 / _MAX_SCALE, _MAX_SCALE)


class _Linear(_Layer):
    bias: Tensor | None

    def __init__(self, layer: nn.Module):
        super().__init__(layer)
        bias = layer._parameters["bias"]
        vars(self).update(weight=layer.weight, bias=None if bias is None else sharding.whole(bias))

    def _gathered(self) -> nn.Module:
        if not sharding.is_under_fsdp(self.layer):
            return self.layer
        copy = shallow_copy(self.layer)
        vars(copy)["_parameters"] = {"weight": sharding.whole(self.layer.get_parameter("weight")), "bias": None}
        return copy

    def forward(self, x: Tensor) -> Tensor:
        is_router = CALLS in vars(self.layer) and vars(self.layer)[CALLS].is_head
        has_tokens = x.shape[:-1] in ((_ROWS, _LENGTH), (_ROWS * _LENGTH,))  # the latter in a shared expert
        if is_router or not has_tokens:
            y = self._multiply(x)
        elif self.is_calibrating:
            self.input = x
            y = self._calibrate(x.float().reshape(_ROWS, _LENGTH, -1)).view(*x.shape[:-1], -1)
        else:
            y = self._multiply(x, self._passes())
        return y if self.bias is None else y + self.bias

    def _calibrate(self, x: Tensor) -> Tensor:
        """Return the result for x. Some random rows beside it show the sizes of the weight's rows."""
        with_noise = torch.cat([x, noise(_ROWS, _COMBINATIONS // _ROWS, x.shape[-1]).to(x.device)], 1)
        y, combinations = self._multiply(with_noise).split(_LENGTH, 1)

        squares = combinations.square().mean((0, 1))
        self.has_uneven_rows = bool(squares.mean() > _MAX_AMPLIFICATION**2 * squares.median())
        self.scales = self._balance(x[:, 1:].flatten(0, 1), y[:, 1:].flatten(0, 1))
        self.is_sensitive = self.scales is None
        return y.contiguous()

    def _multiply(self, x: Tensor, int8: Passes = "off", is_backward: bool = False) -> Tensor:
        layer = self._gathered()
        if x.is_cuda:
            return self._multiply_on_gpu(layer, x, int8, is_backward).float()
        if not is_quantized(layer):
            weight = weight_of(layer)
            return dense.product(x.to(weight.dtype), weight.mT if is_backward else weight, None, int8).float()

        blocks = read_layout(layer)
        if isinstance(blocks, Refusal):
            raise Mismatch(blocks)
        x = x.to(_dtype_for_blocks())
        return blocks.multiply(x, None, is_backward, Precision(int8, allows_int16=True)).float()

    def _multiply_on_gpu(self, layer: nn.Module, x: Tensor, int8: Passes, is_backward: bool) -> Tensor:
        weight, dtype = gpu_int8.weight_of_layer(layer)
        x = x.to(dtype)
        outputs, inputs = gpu_int8.sizes_of(layer)
        if isinstance(int8, str) or dtype not in HALF or not int8_matmul.fits(_ROWS * _LENGTH, outputs, inputs):
            return weight.backward(x) if is_backward else weight.forward(x)

        how = OnGpu(methods_on(x.device)[0], False, int8.column_scales, int8.exact_rows.to(x.device))
        return int8_matmul.project(x, [int8_matmul.Projection(weight, outputs)], how)[0]

    def _balance(self, x: Tensor, y: Tensor) -> Tensor | None:
        """Return the scales for which the error is least, or None if even that is too large."""
        of_input = x.norm(dim=0)
        combinations = self._multiply(noise(_COMBINATIONS, y.shape[1]).to(x.device), is_backward=True)
        of_weight = combinations.square().mean(0).sqrt()
        scales = _balanced_scales(of_input, of_weight)

        # A block's error is proportional to the norms of its operands, however much their products cancel.
        errors = _norms_of_blocks(of_input / scales) * _norms_of_blocks(of_weight * scales) / math.sqrt(_BLOCK)
        return scales if errors.norm() <= _MAX_AMPLIFICATION * y.norm() else None


def _norms_of_blocks(values: Tensor) -> Tensor:
    return F.pad(values, (0, -len(values) % _BLOCK)).view(-1, _BLOCK).norm(dim=1)


class _Head(_Linear):
    """Logits in 16 bits would move as far by their own rounding."""

    def forward(self, x: Tensor) -> Tensor:
        if is_quantized(self.layer):
            logits = self._multiply(x)[..., :_CLASSES]
        elif x.is_cuda:
            logits = F.linear(x.float(), weight_of(self._gathered())[:_CLASSES].float())
        else:
            logits = product_of(x.float(), weight_of(self._gathered())[:_CLASSES].mT)
        return logits if self.bias is None else logits + self.bias[:_CLASSES]


class _Experts(_Layer):
    """All experts of a layer share the column scales of their input."""

    def __init__(self, layer: nn.Module, experts: Experts):
        super().__init__(layer)
        dtype = experts.matrices[-1].dtype
        self._dtype = _dtype_for_blocks() if experts.is_quantized or dtype not in HALF else dtype
        self._experts = replace(experts, biases=[bias.to(self._dtype) for bias in experts.biases], allows_int16=True)

    def forward(self, hidden_states: Tensor, top_k_index: Tensor, top_k_weights: Tensor) -> Tensor:
        def compute(int8: Passes) -> Tensor:
            routing = Routing(top_k_index, top_k_weights)
            return self._experts.compute(hidden_states.to(self._dtype), routing, int8).float()

        y = compute(self._passes())
        if self.is_calibrating and len(y) == _ROWS * _LENGTH:
            is_later = torch.arange(len(y)) % _LENGTH > 0
            scales = _balanced_scales(hidden_states[is_later].float().norm(dim=0), self._sizes_of_columns())
            error = (compute(_in_int8(scales)) - y)[is_later].norm()
            self.is_sensitive = not error <= _MAX_AMPLIFICATION * _ERROR_OF_EXPERTS * y[is_later].norm()
            self.scales = None if self.is_sensitive else scales
        return y

    def _sizes_of_columns(self) -> Tensor:
        samples = []
        for matrix in self._experts.matrices[:-1]:
            step = matrix.shape[:-1].numel() // _SAMPLED_ROWS | 1
            rows = matrix[::step] if matrix.ndim == 2 else matrix[:, ::step]
            samples.append(rows.float().square().reshape(-1, matrix.shape[-1]))
        return torch.cat(samples).mean(0).sqrt()


class _RealTwinBuilder(TwinBuilder):
    """Builds a twin that shares the model's large weights, and computes in float32 between them."""

    def __init__(self, head: nn.Module, mixtures: Mapping[nn.Module, Experts]):
        super().__init__()
        self._of_head, self._mixtures = set(head.modules()), mixtures
        self.layers: list[_Layer] = []

    def _build(self, module: nn.Module) -> nn.Module:
        if isinstance(module, BaseTunerLayer):
            return self.twin_of(module.get_base_layer())
        # FSDP2 gives the output layer a class of its own.
        if is_linear(module) or is_quantized(module) or (isinstance(module, nn.Linear) and sharding.gathers(module)):
            self.layers.append(_Head(module) if module in self._of_head else _Linear(module))
            return self.layers[-1]
        if module in self._mixtures:
            self.layers.append(_Experts(module, self._mixtures[module]))
            return self.layers[-1]
        if isinstance(module, nn.Embedding):
            return self._embedding(module)
        return super()._build(module)

    def _embedding(self, module: nn.Embedding) -> nn.Module:
        twin = self.copy_without_children(module)
        twin.register_forward_hook(lambda module, args, output: output.float())
        return twin

    def linear(self, in_features: int, out_features: int, has_bias: bool = False) -> nn.Module:
        raise Mismatch("the model has linear layers of another kind")

    def _make_synthetic(self, twin: nn.Module) -> None:
        """Every setting stays as it is."""

    def _copy_tensor(self, tensor: Tensor) -> Tensor:
        tensor = sharding.whole(tensor)
        if tensor.numel() > MAX_ELEMENTS or not tensor.is_floating_point():
            return tensor.detach()
        return tensor.detach().to(torch.float32, copy=True)
