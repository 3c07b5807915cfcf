"""What is timed: one call of an operator, the plain torch that competes with it, and the work that it needs."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

Argument = Tensor | float | Sequence[Tensor] | Sequence[float] | None
#: It takes the arguments of an operator, and returns or writes the same results.
Function = Callable[..., object]
Compile = Callable[[Function], Function]


class Size(NamedTuple):
    """A batch of a model. The gradient buffer holds adapters of ``buffer_rank`` on all of its MLPs."""

    tokens: int
    hidden: int
    intermediate: int
    layers: int
    buffer_rank: int

    @property
    def fragment(self) -> int:
        """The elements in a quarter of those adapters, which local SGD sends at once."""
        return 3 * self.layers * self.buffer_rank * (self.hidden + self.intermediate) // 4


SIZES = {
    "tiny": Size(16, 64, 128, 2, 8),
    "small": Size(128, 576, 1536, 30, 8),  # SmolLM2-135M
    "large": Size(1024, 2048, 8192, 16, 32),  # Llama-3.2-1B
    "huge": Size(4096, 4096, 14336, 32, 32),  # Llama-3.1-8B
}


class Dtypes(NamedTuple):
    activations: torch.dtype
    adapters: torch.dtype


#: Autocast makes both bfloat16. Without it, PEFT keeps the adapters of a bfloat16 model in float32.
DTYPES = {
    "float32": Dtypes(torch.float32, torch.float32),
    "bfloat16": Dtypes(torch.bfloat16, torch.bfloat16),
    "mixed": Dtypes(torch.bfloat16, torch.float32),
}


class Work(NamedTuple):
    """The bytes that must move if every operand is visited once, and the FLOPs of the matmuls."""

    read: int = 0
    #: These are read and written in place.
    updated: int = 0
    written: int = 0
    flops: int = 0
    #: Those of the read bytes that the operator's definition makes it read a second time.
    read_again: int = 0

    @property
    def footprint(self) -> int:
        return self.read + self.updated + self.written

    @property
    def traffic(self) -> int:
        return self.read + self.read_again + 2 * self.updated + self.written


@dataclass(frozen=True)
class Case:
    shape: str
    arguments: tuple[Argument, ...]
    work: Work
    #: Eager implementations in plain torch. Those that miss the operator's tolerance do not compete.
    peers: Mapping[str, Function]
    #: Builds the compiled peer. It may compile the body of a loop alone.
    compiled: Callable[[Compile], Function] | None


class Inputs:
    """Draws the random operands of a case."""

    def __init__(self, device: torch.device, dtypes: Dtypes, size: Size, rank: int):
        self.device = device
        self.dtype, self.adapter_dtype = dtypes
        self.size = size
        self.rank = rank
        self._generator = torch.Generator(device).manual_seed(0)

    def values(self, *shape: int) -> Tensor:
        """Return activations or gradients, in the dtype of the case."""
        return self.float32(*shape).to(self.dtype)

    def factor(self, *shape: int) -> Tensor:
        """Return an adapter's matrix that keeps the scale of its input."""
        return self.float32(*shape).mul_(shape[-1] ** -0.5).to(self.adapter_dtype)

    def low_rank(self) -> Tensor:
        """Return h, the output of an adapter's A."""
        return self.float32(self.size.tokens, self.rank).to(self.adapter_dtype)

    def float32(self, *shape: int) -> Tensor:
        return torch.randn(shape, generator=self._generator, device=self.device)


def tensors_in(*values: object) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(values) if isinstance(leaf, Tensor)]


def bytes_of(*values: object) -> int:
    return sum(tensor.nbytes for tensor in tensors_in(*values))
