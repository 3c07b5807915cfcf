"""Composes the program of a decoder layer from the parts that it has, whatever its family."""

from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

import torch
from torch import nn

from ...core.calls import Calls
from ...core.plan import FLOATS
from ..probing.copies import Path
from .modules import Unfit, check_module, parts_of, read_linear
from .program import IDENTITY, SIGMOID, SILU, Input, Program, Value, X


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


class Layer:
    """Reads a layer, or raises :class:`Unfit`.

    Attributes:
        counters: Of the LoRA layers that have an active adapter.
        kind: That of its attention. A layer without keys of its own reads those of the latest that ``shares_keys``.
    """

    def __init__(self, names: Names, module: nn.Module):
        self._names = names
        self.program = Program()
        self.counters: list[Calls] = []
        self.kind, self.shares_keys = None, False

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
        x = program.add(X, mixed)
        output = self._mlp(self._norm(x, parts.get("third norm", parts["second norm"])), parts["mlp"])
        x = program.add(x, self._norm(output, parts.get("fourth norm")))

        if "embedding gate" in parts:
            x = program.add(x, self._embedding_of_layer(x, parts))
        for factor in vars(module)["_buffers"].values():
            x = program.scale(x, factor)

    def _attention(self, x: Value, module: nn.Module) -> Value:
        program, parts, own = self.program, parts_of(module, self._names.roles), vars(module)
        if own["training"] and own.get("attention_dropout"):
            raise Unfit("attention has dropout", "call model.eval()")
        self.kind, self.shares_keys = own.get("layer_type"), own.get("store_full_length_kv", False)

        width, gate = own["head_dim"], None
        q, *new = self._project(x, *(parts[role] for role in "qkv" if role in parts))
        if parts["q"].out_features != parts["output"].in_features:
            q, gate = program.split(q, width, 2)
        q = program.rotate(self._norm(q, parts.get("q norm"), width), width)
        if new:  # the keys' projection may also give the values
            k = program.rotate(self._norm(new[0], parts.get("k norm"), width), width)
            new = [k, self._norm(new[-1], parts.get("v norm"), width)]

        attended = program.attend(q, new, own["scaling"])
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

    def _mlp(self, x: Value, module: nn.Module) -> Value:
        parts = parts_of(module, self._names.roles)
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
