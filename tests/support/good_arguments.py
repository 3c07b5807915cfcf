"""Valid arguments for every operator, used by the fuzzer and by tests that cover all operators.

A new operator needs a method here, unless it can use its family's.
"""

from __future__ import annotations

import random
from typing import Any

import torch
from torch import Tensor

from tsugi_kpool import reference

FLOATS = (torch.float32, torch.float32, torch.float64, torch.bfloat16, torch.float16)
#: The internal operators of a decoder layer. The tests of each have its arguments.
CPU_ONLY = ("_attention", "_attention_backward", "_rms_norm", "_rms_norm_backward")
CPU_ONLY += ("_activation", "_activation_backward", "_dropout", "_decode", "_quantize_4bit")
CPU_ONLY += ("_experts", "_experts_backward")
RECURRENT = tuple(op + end for op in ("_causal_conv", "_delta_rule", "_mamba2_scan") for end in ("", "_backward"))
OF_HEAD = ("_head_backward", "_head_loss")
CPU_ONLY += RECURRENT + OF_HEAD
CUDA_ONLY = ("_decode_blocks_", "_int8_operand_", "_int8_gated_", "_int8_matmul_", "_int8_scale_")
OF_DECODER = (*CPU_ONLY, "_gated", "_gated_backward", "_rope", "_softmax_gradient")


def parameters(op: str) -> list[str]:
    return [argument.name for argument in getattr(torch.ops.tsugi, op).default._schema.arguments]


def draw(op: str, dice: random.Random) -> dict[str, Any]:
    """Generates consistent arguments without aliasing."""
    values = getattr(_Family(dice), op.strip("_").split("_")[0])(op)
    return {name: values[name] for name in parameters(op)}


def typical(op: str) -> dict[str, Any]:
    """Return deterministic arguments: small, float32, and none empty or omitted."""
    return draw(op, _Typical(0))


def misaligned(t: Tensor) -> Tensor:
    """Return an unaligned copy, built from bytes because torch's own copy may crash on unaligned memory."""
    values = t.detach().contiguous().reshape(-1).view(torch.uint8).numpy().tobytes()
    return torch.frombuffer(bytearray(b"\0" + values), dtype=t.dtype, offset=1, count=t.numel()).view(t.shape)


class _Typical(random.Random):
    """A fake RNG that always picks the first non-empty, non-neutral value."""

    def choice(self, options):
        def says_something(value) -> bool:
            if isinstance(value, tuple):
                return len(value) > 0 and 0 not in value
            return isinstance(value, (Tensor, torch.dtype)) or value not in (None, 0, 1)

        return next(filter(says_something, options))

    def randint(self, least, most):
        return most

    def random(self):
        return 0.9


class _Family:
    """Dispatch to the method named after the first word of the operator's name."""

    def __init__(self, dice: random.Random):
        self.dice, self.generator = dice, torch.Generator().manual_seed(dice.getrandbits(48))

    def normal(self, *sizes: int, dtype: torch.dtype = torch.float32) -> Tensor:
        return torch.randn(sizes, generator=self.generator).to(dtype)

    def lora(self, op: str) -> dict[str, Any]:
        if "experts" in op:
            return self.experts()
        dice = self.dice
        return self.layer([dice.choice((0, 1, 2, 3, 7, 40)) for _ in range(dice.choice((1, 1, 2, 3)))])

    def layer(self, lead: list[int]) -> dict[str, Any]:
        dice, normal = self.dice, self.normal
        inputs, outputs = dice.choice((0, 1, 5, 16, 33)), dice.choice((0, 1, 4, 16, 40))
        ranks = [dice.choice((1, 2, 4, 8)) for _ in range(dice.choice((1, 1, 2, 3)))]
        dtype = dice.choice(FLOATS)
        wide = torch.promote_types(dtype, dice.choice((dtype, torch.float32)))
        p = dice.choice((0.0, 0.0, 0.0, 0.3))
        values = {
            "x": normal(*lead, inputs, dtype=dtype),
            "y": normal(*lead, outputs, dtype=dtype),
            "base": normal(*lead, outputs, dtype=dtype),
            "grad": normal(*lead, outputs, dtype=dtype),
            "h": normal(*lead, sum(ranks), dtype=wide),
            "dh": normal(*lead, sum(ranks), dtype=wide),
            "weight": normal(outputs, inputs, dtype=dtype),
            "bias": dice.choice((None, normal(outputs, dtype=dtype))),
            "A": [normal(r, inputs, dtype=wide) for r in ranks],
            "B": [normal(outputs, r, dtype=wide) for r in ranks],
            "scaling": [dice.choice((1.0, 0.5, -2.0)) for _ in ranks],
            "dropout_p": p,
            "rng": torch.tensor([dice.getrandbits(40), 3]) if p else None,
            "src": dice.choice((None, normal(outputs, dtype=dtype), normal(*lead, outputs, dtype=dtype))),
            "onto": dice.random() < 0.5,
            "need_x": dice.random() < 0.6,
            "need_h": dice.random() < 0.6,
            "need_A": dice.random() < 0.6,
            "need_B": dice.random() < 0.6,
            "row_weights": self.row_weights(lead, len(ranks)),
            "every_row": dice.random() < 0.5,
            "allow_int8": False,
            "column_scales": None,
            "exact_rows": None,
            "quantized": None,
            "sizes": [],
            "dx": normal(*lead, inputs, dtype=dtype),
        }
        values["need_weights"] = values["row_weights"] is not None and dice.random() < 0.5
        return values

    def row_weights(self, lead: list[int], count: int) -> Tensor | None:
        dice = self.dice
        weights = self.normal(*lead, count, dtype=dice.choice(FLOATS))
        return dice.choice((None, None, weights, weights.clamp_min(0), (weights > 0).to(weights.dtype)))

    def experts(self) -> dict[str, Any]:
        """Like a layer's arguments, with one matrix per expert."""
        dice = self.dice
        counts = [dice.choice((0, 1, 2, 7, 60)) for _ in range(dice.choice((0, 1, 2, 5)))]
        values = self.layer([sum(counts) + dice.choice((0, 0, 3))])
        of_peft = dice.random() < 0.5
        for name in ("A", "B"):
            # PEFT keeps the expert's index last in B.
            stacks = [self.normal(*m.shape, len(counts), dtype=m.dtype).permute(2, 0, 1) for m in values[name]]
            values[name] = stacks if of_peft and name == "B" else [stack.contiguous() for stack in stacks]
        values["ends"] = torch.tensor(counts, dtype=dice.choice((torch.int64, torch.int32))).cumsum(0)
        return values

    def sideband(self, op: str) -> dict[str, Any]:
        dice = self.dice
        shapes = [dice.choice(((3,), (4, 5), (0,), (700,), ())) for _ in range(dice.choice((1, 2, 3)))]
        return {
            "sum": [self.normal(*shape) for shape in shapes],
            "stats": torch.tensor([2.0, 3.0, 5.0, 900.0, 0.0, 0.0, 0.0, 0.0], dtype=torch.float64),
            "grad": [self.normal(*shape, dtype=dice.choice(FLOATS)) for shape in shapes],
            "weight": dice.choice((1.0, 2.5)),
            "zero_grad": dice.random() < 0.5,
            "scale": 0.25,
        }

    def buffer(self, op: str) -> dict[str, Any]:
        window, numel = self.dice.choice((1, 2, 5)), self.dice.choice((1, 30, 1500))
        ring = self.normal(window, numel, dtype=self.dice.choice(FLOATS))
        return {"ring": ring, "filled": self.dice.randint(0, window)}

    def sparse(self, op: str) -> dict[str, Any]:
        shape, nbytes = self.dice.choice(((0,), (3, 70), (), (9,), (1500,))), self.dice.choice((60, 16, 23, 400))
        values = {"values": self.normal(*shape), "sum": self.normal(*shape), "nbytes": nbytes, "factor": -0.3}
        return {**values, "message": reference.sparse_pack(values["values"], nbytes)[0]}

    def wire(self, op: str) -> dict[str, Any]:
        numel, bits = self.dice.choice((0, 1, 64, 700, 1500)), self.dice.choice((4, 8))
        values = {"sum": self.normal(numel), "rest": self.normal(numel), "numel": numel, "bits": bits}
        messages = [reference.wire_pack(self.normal(numel), values["rest"], bits)[0] for _ in range(3)]
        return {**values, "codes": torch.stack(messages[: self.dice.randint(1, 3)])}


#: Operators that are composed of others, and have no kernel of their own.
COMPOSED = ("_lora_linear",)
