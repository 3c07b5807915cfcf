"""Composes the program of a decoder layer from the parts that it has, whatever its family."""

from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

import torch
from torch import nn

from ...core.calls import Calls
from ...core.plan import FLOATS, compute_dtype
from ..probing.copies import Path
from .experts import inner_width, read_projections, read_router, unwrap
from .modules import Unfit, check_module, parts_of, read_linear
from .program import IDENTITY, SIGMOID, SILU, Clamped, Input, Program, Value, X


class Names(NamedTuple):
    """What the families call their parts."""

    #: Returns where a decoder has its list of layers.
    find_layers: Callable[[nn.Module], Path]
    #: The role of each child of a layer or of its blocks, by the child's name.
    roles: Mapping[str, str]
    #: The gate of each activation, by its class or by its name in a config.
    gates: Mapping[str, int]
    #: The classes of the norms that multiply by one plus their weight.
    centered_norms: Collection[str]
    #: The classes of the attention layers that get one angle for each pair of features.
    with_half_angles: Collection[str]
    #: The classes of the experts that have gpt-oss's activation.
    clamped_experts: Collection[str]
    #: The experts' parameter for the gate and up projections, and that for the down projections.
    expert_weights: tuple[str, str]


class Layer:
    """Reads a layer, or raises :class:`Unfit`.

    Attributes:
        counters: Of the LoRA layers that have an active adapter.
        kind: That of its attention. A layer without keys of its own reads those of the latest that ``shares_keys``.
        has_half_angles: Whether its cosines and sines must be repeated for the second half of a head.
    """

    def __init__(self, names: Names, module: nn.Module):
        self._names = names
        self.program = Program()
        self.counters: list[Calls] = []
        self.kind, self.shares_keys = None, False
        self.has_half_angles = False

        self._compose(module)
        if not all(each.is_cpu and each.dtype in (*FLOATS, torch.uint8) for each in self.program.weights):
            raise Unfit("a weight is not float32, bfloat16 or float16 on the CPU")

    def _compose(self, module: nn.Module) -> None:
        program, parts = self.program, parts_of(module, self._names.roles)
        x = self._norm(X, parts["first norm"])
        if "attention" in parts:
            mixed = self._attention(x, parts["attention"])
        elif "delta net" in parts:
            mixed = self._delta_net(x, parts["delta net"])
        else:
            mixed = self._short_convolution(x, parts["convolution"])

        # With four norms, each block has one before it and one after it.
        if "third norm" in parts:
            mixed = self._norm(mixed, parts["second norm"])
        multiplier = vars(module).get("residual_multiplier", 1)
        x = program.add(X, program.times(mixed, multiplier))
        output = self._feed_forward(self._norm(x, parts.get("third norm", parts["second norm"])), parts["mlp"])
        if "experts" in parts:
            output = program.add(self._norm(output, parts["mlp norm"]), self._experts_of_layer(x, parts))
        x = program.add(x, program.times(self._norm(output, parts.get("fourth norm")), multiplier))

        if "embedding gate" in parts:
            x = program.add(x, self._embedding_of_layer(x, parts))
        for factor in vars(module)["_buffers"].values():
            x = program.scale(x, factor)

    def _attention(self, x: Value, module: nn.Module) -> Value:
        program, parts, own = self.program, parts_of(module, self._names.roles), vars(module)
        if own["training"] and own.get("attention_dropout"):
            raise Unfit("attention has dropout", "call model.eval()")
        self.kind, self.shares_keys = own.get("layer_type"), own.get("store_full_length_kv", False)
        self.has_half_angles = type(module).__name__ in self._names.with_half_angles

        width, gate = own["head_dim"], None
        q, *new = self._project(x, *(parts[role] for role in "qkv" if role in parts))
        if parts["q"].out_features != parts["output"].in_features:
            q, gate = program.split(q, width, 2)
        q = program.rotate(self._norm(q, parts.get("q norm"), width), width)
        if new:  # the keys' projection may also give the values
            k = program.rotate(self._norm(new[0], parts.get("k norm"), width), width)
            new = [k, self._norm(new[-1], parts.get("v norm"), width)]

        attended = program.attend(q, new, own["scaling"], own["_parameters"].get("sinks"))
        if gate is not None:
            attended = program.multiply(gate, attended, SIGMOID)
        return self._project(attended, parts["output"])[0]

    def _delta_net(self, x: Value, module: nn.Module) -> Value:
        program, parts, own = self.program, parts_of(module, self._names.roles), vars(module)
        qkv, gate, b, a = self._project(x, parts["input"], parts["gate"], parts["beta"], parts["decay"])
        qkv = self._convolve(qkv, parts["convolution"], self._gate(own["activation"]))

        parameters = own["_parameters"]
        mixed = program.delta_rule(qkv, a, b, own["num_k_heads"], parameters["A_log"], parameters["dt_bias"])
        mixed = program.multiply(gate, self._norm(mixed, parts["output norm"]), SILU)
        return self._project(mixed, parts["output"])[0]

    def _short_convolution(self, x: Value, module: nn.Module) -> Value:
        program, parts = self.program, parts_of(module, self._names.roles)
        (projected,) = self._project(x, parts["input"])
        before, after, x = program.split(projected, vars(parts["output"])["in_features"], 3)
        mixed = self._convolve(program.multiply(before, x), parts["convolution"], IDENTITY)
        return self._project(program.multiply(after, mixed), parts["output"])[0]

    def _feed_forward(self, x: Value, module: nn.Module) -> Value:
        parts, own = parts_of(module, self._names.roles), vars(module)
        if "experts" not in parts:
            return self._mlp(x, parts)
        if own["training"] and own.get("jitter_noise"):
            raise Unfit("the router adds noise", "call model.eval()")

        weights = self._route(x, parts["router"] if "router" in parts else parts["gate"])
        output = self._experts(x, weights, parts["experts"])
        if "shared expert" not in parts:
            return output
        shared = self._feed_forward(x, parts["shared expert"])
        (logit,) = self._project(x, parts["shared gate"])
        return self.program.add(output, self.program.weigh(shared, logit))

    def _route(self, x: Value, module: nn.Module) -> Value:
        """Round the router's input and its logits as the model's own code does, because that decides near ties."""
        program, (router, adapters) = self.program, unwrap(module, self.counters)
        own, linear = vars(router), read_router(router, adapters)
        dtype = compute_dtype(own["_parameters"]["weight"])
        (logits,) = program.project(program.round(x, dtype), [linear])
        return program.route(program.round(logits, dtype), own["top_k"], own.get("norm_topk_prob", True))

    def _experts_of_layer(self, x: Value, parts: Mapping[str, nn.Module]) -> Value:
        """These run beside the MLP, and their router has a norm and scales of its own, as in Gemma 4."""
        program, router = self.program, parts["router"]
        of_router, own = parts_of(router, self._names.roles), vars(router)
        scale, of_experts = (own["_parameters"][name] for name in ("scale", "per_expert_scale"))
        dtype = compute_dtype(scale)

        scaled = program.scale(self._norm(x, of_router["output norm"], len(scale)), scale)
        scaled = program.round(program.times(scaled, own["scalar_root_size"]), dtype)
        (logits,) = self._project(scaled, of_router["output"])
        weights = program.route(program.round(logits, dtype), own["config"].top_k_experts, normalizes=True)

        weights = program.scale(weights, of_experts)
        output = self._experts(self._norm(x, parts["experts' input norm"]), weights, parts["experts"])
        return self._norm(output, parts["experts' output norm"])

    def _experts(self, x: Value, weights: Value, module: nn.Module) -> Value:
        experts, adapters = unwrap(module, self.counters)
        own, names = vars(experts), self._names.expert_weights
        layers = read_projections(experts, names, adapters)
        gate: int | Clamped
        if type(experts).__name__ in self._names.clamped_experts:
            gate = Clamped(own["alpha"], own["limit"])
        else:
            gate = self._gate(parts_of(experts, self._names.roles)["activation"])
        return self.program.experts(x, weights, inner_width(experts, names[1]), gate, layers)

    def _mlp(self, x: Value, parts: Mapping[str, nn.Module]) -> Value:
        gate, up = self._project(x, parts["gate"], parts["up"])
        product = self.program.multiply(gate, up, self._gate(parts.get("activation", "silu")))
        return self._project(product, parts["output"])[0]

    def _embedding_of_layer(self, x: Value, parts: Mapping[str, nn.Module]) -> Value:
        (gate,) = self._project(x, parts["embedding gate"])
        embedding = self.program.load(Input.EMBEDDING, like=gate)
        product = self.program.multiply(gate, embedding, self._gate(parts["activation"]))
        return self._norm(self._project(product, parts["output"])[0], parts["output norm"])

    def _project(self, x: Value, *layers: nn.Module) -> range:
        return self.program.project(x, [read_linear(layer, self.counters) for layer in layers])

    def _norm(self, x: Value, module: nn.Module | None, width: int = 0) -> Value:
        """A norm without a weight needs its ``width``."""
        if module is None:
            return x
        check_module(module)
        own = vars(module)
        weight, eps = own["_parameters"].get("weight"), own["eps" if "eps" in own else "variance_epsilon"]
        is_centered = type(module).__name__ in self._names.centered_norms
        return self.program.norm(x, width or weight.numel(), weight, is_centered, eps)

    def _convolve(self, x: Value, module: nn.Module, gate: int) -> Value:
        check_module(module)
        parameters = vars(module)["_parameters"]
        return self.program.convolve(x, parameters["weight"], parameters["bias"], gate)

    def _gate(self, activation: nn.Module | str) -> int:
        if isinstance(activation, nn.Module):
            check_module(activation)
            activation = type(activation).__name__
        if activation not in self._names.gates:
            raise Unfit(f"no fused step for the activation {activation}")
        return self._names.gates[activation]
