"""Lists the cases of a run: each operator, in its dtypes, at each size."""

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

import torch

from . import buffers, lora, messages
from .case import DTYPES, SIZES, Case, Inputs

USUAL_RANK = 16


class Operator(NamedTuple):
    build: Callable[[Inputs], Case]
    dtypes: Sequence[str] = ("float32", "bfloat16")
    #: The ranks at the last size of a run. The other sizes have the usual rank.
    ranks: Sequence[int] = (USUAL_RANK,)


OPERATORS = {
    "lora_shrink": Operator(lora.shrink, dtypes=[*DTYPES], ranks=(8, 16, 32, 64)),
    "lora_expand_": Operator(lora.expand, dtypes=[*DTYPES], ranks=(8, 16, 32, 64)),
    "lora_linear": Operator(lora.linear),
    "lora_delta": Operator(lora.delta),
    "lora_experts": Operator(lora.experts),
    "lora_backward": Operator(lora.backward),
    "sideband_accumulate_": Operator(buffers.accumulate),
    "sideband_stats": Operator(buffers.statistics, dtypes=["float32"]),
    "sideband_drain_": Operator(buffers.drain),
    "buffer_variance": Operator(buffers.variance),
    "wire_pack": Operator(messages.wire_pack, dtypes=["float32"]),
    "wire_unpack": Operator(messages.wire_unpack, dtypes=["float32"]),
    "sparse_pack": Operator(messages.sparse_pack, dtypes=["float32"]),
    "sparse_add_": Operator(messages.sparse_add, dtypes=["float32"]),
}


class Entry(NamedTuple):
    """Names a case without holding its tensors."""

    operator: str
    dtype: str
    size: str
    rank: int = USUAL_RANK

    def build(self, device: torch.device) -> Case:
        inputs = Inputs(device, DTYPES[self.dtype], SIZES[self.size], self.rank)
        return OPERATORS[self.operator].build(inputs)


def entries(operators: Sequence[str], dtypes: Collection[str], sizes: Sequence[str]) -> list[Entry]:
    """Return the selected cases in the order of the table."""
    ordered_sizes = [size for size in SIZES if size in sizes]
    found = []
    for name, operator in OPERATORS.items():
        for dtype in operator.dtypes:
            for size in ordered_sizes:
                ranks = operator.ranks if size == ordered_sizes[-1] else [USUAL_RANK]
                found += [Entry(name, dtype, size, rank) for rank in ranks]
    return [entry for entry in found if entry.operator in operators and entry.dtype in dtypes]


def priority(entry: Entry) -> tuple[int, bool]:
    """Order the cases for a limited time of compilation: large sizes first, and there the usual rank."""
    return -SIZES[entry.size].tokens, entry.rank != USUAL_RANK
