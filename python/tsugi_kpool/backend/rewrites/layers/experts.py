"""The experts of a layer as one CPU operator, if their weights are frozen (``frozen/experts.py``).

The router is another module and keeps its code, as do shared experts. LoRA on the experts' parameters arrives as a
:class:`FactoredWeight`, whose factors the operator takes.
"""

import contextlib
import functools
import itertools
import math
from collections.abc import Iterator
from typing import NamedTuple, cast

import torch
from torch import Tensor, nn

from ....ops.gguf_blocks import FORMATS
from ...core.calls import CALLS
from ...core.plan import FLOATS, has_cpu_kernels, is_plain
from ...core.refusal import Refusal
from ...frozen import dense
from ...frozen.expert_weight import ExpertWeight
from ...frozen.experts import ACTIVATIONS, Experts, Gate, Routing
from ...frozen.quantized import int8_passes
from ...frozen.stored_weight import block_formats, is_stored
from ...lora.experts import FactoredWeight, refuse_implementation
from ..base.arguments import bind, parameters_of
from ..base.grants import verdict_of
from ..base.rewrite import NOT_NEEDED, OTHER_ARGUMENTS, Forward, Rewrite, no_kernel
from ..probing.evidence import Candidate
from ..probing.probe import Mismatch, functions_agree, noise
from ..probing.twin import TwinBuilder

#: The sizes of the probe's experts. They are too small for torch to lower the precision of their matmuls.
_HIDDEN, _WIDTH = 8, 12
#: The sizes of the probe's tokens. Small ones tell similar activations apart, and large ones show clamping.
_SCALES = ((0.3, 0.3), (1.0, 1.0), (2.0, 2.0), (4.0, 1000.0), (4.0, 30.0))
_OTHER_ACTIVATION = "no kernel has their activation"


class Names(NamedTuple):
    """What transformers calls the parameters and the settings of experts."""

    weights: tuple[str, str]
    biases: tuple[str, str]
    alphas: tuple[str, ...]
    limits: tuple[str, ...]
    #: The child that the config's activation becomes.
    activation: str


class Form(NamedTuple):
    """How to compute a layer's experts."""

    names: Names
    gate: Gate
    has_biases: bool
    #: Whether the weights are [experts, inputs, outputs].
    is_transposed: bool


# ---- the probe -------------------------------------------------------------------------------------------------------


def verify(names: Names, layer: Candidate) -> Form | Refusal:
    module, own = layer.module, vars(layer.module)
    if not layer.evidence.on_cpu:
        return NOT_NEEDED

    tensors = {name for name, tensor in (module._parameters | module._buffers).items() if tensor is not None}
    is_usual = tensors in ({*names.weights}, {*names.weights, *names.biases}) and "is_transposed" in own
    if not is_usual or any(True for child in module.children() for _ in child.parameters()):
        return Refusal("they are not a gated MLP of two parameters")
    if own.get("_is_expert_parallel"):
        return Refusal("they are divided among ranks")

    refusals = (layer.refuse_code("transformers.activations", part=part) for part in module.children())
    if reason := layer.refuse_code("transformers.integrations.moe") or next(filter(None, refusals), None):
        return reason
    if reason := refuse_implementation(module):
        return reason

    form = Form(names, Gate(0), len(tensors) > len(names.weights), own["is_transposed"])
    verdict = layer.probe(functools.partial(_probe, form, module), *module.children())
    return verdict or Refusal(_OTHER_ACTIVATION)


def _probe(form: Form, module: nn.Module) -> Form | None:
    """Return None if the config has chosen an activation without a kernel, for which the library is not to blame."""
    twin = _small_twin(form, module)
    count = len(twin.get_parameter(form.names.weights[0]))
    x = torch.tensor(_SCALES)[..., None] * noise(len(_SCALES), 2, _HIDDEN)
    weights = noise(len(_SCALES), 2, 2, seed=1).sigmoid()
    indices = torch.arange(weights.numel()).view(-1, 2) * 3 // 2 % count

    def theirs(x: Tensor, weights: Tensor) -> Tensor:
        return twin.forward(x.flatten(0, 1), indices, weights.flatten(0, 1)).view(x.shape)

    def ours(experts: Experts, x: Tensor, weights: Tensor) -> Tensor:
        return experts.compute(x.flatten(0, 1), Routing(indices, weights.flatten(0, 1))).view(x.shape)

    for gate in _possible_gates(form.names, module):
        experts = read(form._replace(gate=gate), twin)
        if isinstance(experts, Refusal):
            raise Mismatch(experts)
        if functions_agree(functools.partial(ours, experts), theirs, [x, weights]):
            return form._replace(gate=gate)

    activation = getattr(twin, form.names.activation, None)
    if activation and not any(functions_agree(known, activation, [x]) for known in ACTIVATIONS):
        return None
    raise Mismatch(_OTHER_ACTIVATION)


def _small_twin(form: Form, module: nn.Module) -> nn.Module:
    builder = TwinBuilder()
    twin = builder.copy_without_children(module)
    for name, child in module.named_children():
        twin.add_module(name, builder.twin_of(child))

    count = len(module.get_parameter(form.names.weights[0]))
    for index, (outputs, inputs) in enumerate([(2 * _WIDTH, _HIDDEN), (_HIDDEN, _WIDTH)]):
        weight = noise(count, outputs, inputs, seed=2 + index) / math.sqrt(inputs)
        stored = weight.mT.contiguous() if form.is_transposed else weight
        twin.register_parameter(form.names.weights[index], nn.Parameter(stored, requires_grad=False))
        if form.has_biases:
            bias = noise(count, outputs, seed=4 + index) / 2
            twin.register_parameter(form.names.biases[index], nn.Parameter(bias, requires_grad=False))
    return twin


def _possible_gates(names: Names, module: nn.Module) -> Iterator[Gate]:
    """A limit comes first, because the probe's tokens may not reach it."""

    def values_of(attributes: tuple[str, ...]) -> list[float]:
        values = map(vars(module).get, attributes)
        return [float(value) for value in values if isinstance(value, int | float) and value > 0]

    kinds = range(len(ACTIVATIONS))
    alphas = [*values_of(names.alphas), 1.0]
    limits = [*values_of(names.limits), math.inf]
    is_interleaved = not vars(module).get("is_concatenated", True)
    for kind, alpha, limit, offset in itertools.product(kinds, alphas, limits, (0.0, 1.0)):
        yield Gate(kind, alpha, limit, offset, is_interleaved)


# ---- a call ----------------------------------------------------------------------------------------------------------


def read(form: Form, module: nn.Module) -> Experts | Refusal:
    """Return the operands as they are now, with the adapters that are active in this call."""
    own = module._parameters | vars(module)  # getattr would compute a parametrized weight
    weights = cast(list[Tensor | FactoredWeight], [own.get(name) for name in form.names.weights])
    bases = [each.base if isinstance(each, FactoredWeight) else each for each in weights]
    biases = cast(list[Tensor], [own.get(name) for name in form.names.biases if form.has_biases])
    if reason := next(filter(None, (_refuse_tensor(form, each) for each in (*bases, *biases))), None):
        return reason

    gate, biases = form.gate, [bias.to(bases[0].dtype) for bias in biases]
    has_adapters = any(isinstance(each, FactoredWeight) for each in weights)
    factors = [factor for each in weights for factor in _factors_of(form, each)] if has_adapters else []
    matrices = [matrix for each in bases for matrix in _matrices_of(form, each)]

    if gate.is_interleaved and len(matrices) == 3:  # a file keeps the gate and the up projection apart
        gate = gate._replace(is_interleaved=False)
        biases[:1] = map(_gate_first, biases[:1])
        factors[1:2] = map(_gate_first, factors[1:2])
    mapped = [*filter(is_stored, bases)]
    return Experts(len(bases[0]), matrices, gate, biases, factors, torch.is_autocast_enabled("cpu"), mapped)


def _refuse_tensor(form: Form, tensor: object) -> Refusal | None:
    if not (is_plain(tensor) or is_stored(tensor)):
        return Refusal("a weight is not a plain nn.Parameter (parametrized, sharded or quantized by another library)")
    if tensor.requires_grad:
        return Refusal("a weight is trained")
    if not tensor.is_cpu or tensor.dtype not in FLOATS:
        return no_kernel("experts", tensor)
    if not isinstance(tensor, ExpertWeight):
        return None

    layout = tensor.expert_layout
    is_in_order = len(tensor.parts) == 1 or layout.is_interleaved == form.gate.is_interleaved
    if not is_in_order or layout.is_transposed != form.is_transposed:
        return Refusal("a weight has another layout than its module")
    unknown = block_formats(tensor) - FORMATS.keys()
    return Refusal(f"there is no kernel for {min(unknown)}") if unknown else None


def _matrices_of(form: Form, weight: Tensor) -> list[Tensor]:
    if not isinstance(weight, ExpertWeight):
        return [weight.mT if form.is_transposed else weight]
    return [part if is_stored(part) else part.unflatten(0, (len(weight), -1)) for part in weight.parts]


def _factors_of(form: Form, weight: Tensor | FactoredWeight) -> tuple[Tensor, Tensor]:
    """Return the A and the scaled B of all adapters, stacked along their ranks."""
    count, *sizes = weight.shape
    outputs, inputs = sizes[::-1] if form.is_transposed else sizes
    A = [torch.empty(count, 0, inputs, dtype=torch.float32, device="cpu")]
    B = [torch.empty(count, outputs, 0, dtype=torch.float32, device="cpu")]

    adapters = zip(weight.left, weight.right, weight.scaling) if isinstance(weight, FactoredWeight) else ()
    for left, right, scaling in adapters:
        a, b = (left.mT, right.mT) if form.is_transposed else (right, left)
        A.append(a.float())
        B.append(b.float() * scaling)
    return torch.cat(A, 1), torch.cat(B, 2)


def _gate_first(interleaved: Tensor) -> Tensor:
    return torch.cat([interleaved[:, ::2], interleaved[:, 1::2]], 1)


def decline(module: nn.Module, x: object, indices: object, weights: object) -> Refusal | None:
    if not (is_plain(x) and is_plain(indices) and is_plain(weights)):
        return Refusal("an input is not a plain tensor")
    if not (has_cpu_kernels(x) and has_cpu_kernels(weights)):
        return no_kernel("experts", x, weights)
    if not (x.ndim == indices.ndim == 2 and indices.shape == weights.shape and len(indices) == len(x)):
        return OTHER_ARGUMENTS
    return refuse_implementation(module)


def forward_of(rewrite: Rewrite, plain: type[nn.Module], inner: Forward) -> Forward:
    def forward(self: nn.Module, *args: object, **kwargs: object) -> object:
        output = _by_operator(rewrite, plain, self, args, kwargs)
        rewrite.count(self, output if isinstance(output, Refusal) else None)
        if not isinstance(output, Refusal):
            return output

        gains = any(map(dense.gains_now, dense.frozen_weights(self)))
        vars(self)[CALLS].fast += gains
        with dense.FastMatmulMode() if gains else contextlib.nullcontext():
            return inner(self, *args, **kwargs)

    return forward


def _by_operator(
    rewrite: Rewrite, plain: type[nn.Module], module: nn.Module, args: tuple[object, ...], kwargs: dict[str, object]
) -> Tensor | Refusal:
    form = verdict_of(rewrite, plain, module)
    if isinstance(form, Refusal):
        return form

    names = parameters_of(plain.forward)[:3]
    bound = bind(plain.forward, (None, *args), kwargs, ("self", *names))
    if isinstance(bound, Refusal):
        return OTHER_ARGUMENTS
    x, indices, weights = map(bound.__getitem__, names)
    experts = rewrite.decline(module, x, indices, weights) or read(form, module)
    if isinstance(experts, Refusal):
        return experts

    vars(module)[CALLS].fast += 1
    dtype = getattr(module, form.names.weights[0]).dtype  # which transformers multiplies in, also under autocast
    output = experts.compute(x.to(dtype), Routing(indices, weights), int8_passes(module, x))
    return output.to(x.dtype)
