"""Linear algebra on LoRA matrices: concatenation, SVD compression and padding to a common rank.

Concatenating A = [A_1; ...; A_N] and B = [B_1 ... B_N] gives the exact sum of N adapters. :func:`compress` keeps the largest
singular values of the sum, the best approximation of that rank in the Frobenius norm (Eckart and Young, 1936). The sum is
never materialized: with Q_A R_A = A^T and Q_B R_B = B, its singular values are those of R_B R_A^T.

Inference engines disagree on layers of different ranks: some divide ``lora_alpha`` by the config's r, some by the tensor's,
and some reject the adapter. :func:`to_common_rank` therefore pads all layers to one r with an integer ``lora_alpha``.
"""

import math
from collections import Counter
from collections.abc import Container, Mapping
from dataclasses import dataclass, replace

import torch
from torch import Tensor


@dataclass(frozen=True)
class Factors:
    """One adapter of one layer. A is [r, in] and B is [out, r], followed by the kernel dimensions for convolutions.

    For a parameter with E experts, A is [E r, in] with the expert index slowest, and B is [out, r E] with the expert index
    fastest. In a grouped convolution, each group has r / groups rows of A, and B has r / groups columns.
    """

    A: Tensor
    B: Tensor
    scaling: float = 1.0
    experts: int = 1
    groups: int = 1
    embedding: bool = False

    @property
    def r(self) -> int:
        return self.A.shape[0] // self.experts

    @property
    def names(self) -> tuple[str, str]:
        """The suffixes of A's and B's keys in a PEFT checkpoint."""
        return ("lora_embedding_A", "lora_embedding_B") if self.embedding else ("lora_A.weight", "lora_B.weight")


def _concatenate(parts: list[Factors], scaling: float) -> Factors:
    """Sum the adapters of one layer into one with the given scaling. Any remaining factor is folded into B."""
    first = parts[0]
    blocks = first.experts * first.groups
    A = torch.cat([part.A.unflatten(0, (blocks, -1)) for part in parts], dim=1).flatten(0, 1)
    B = torch.cat([_scale(part.B, part.scaling / scaling) for part in parts], dim=1)
    return replace(first, A=A, B=B, scaling=scaling)


def _scale(B: Tensor, factor: float) -> Tensor:
    """Multiply B by a factor in at least float32, because 16 bits would round the product."""
    if math.isclose(factor, 1.0, rel_tol=1e-12):
        return B
    return (B.float() if B.element_size() < 4 else B) * factor


def compress(
    layers: Mapping[str, list[Factors]], r: int, caller: str, doubled: Container[str] = ()
) -> tuple[dict[str, list[Factors]], float, dict[str, float]]:
    """Approximate each layer's sum with rank at most ``r``, or ``2 * r`` for the layers in ``doubled``.

    Returns:
        The compressed layers, and the retained fraction of the squared singular values, overall and per layer.
    """
    result, kept, total = {}, {}, {}
    for name, parts in layers.items():
        if parts[0].groups > 1:
            raise ValueError(
                f"{caller}: {name} is a convolution with groups, which cannot be compressed; omit r (or use mode='concat')"
            )
        best, kept[name], total[name] = _truncated_svd(_concatenate(parts, 1.0), 2 * r if name in doubled else r)
        dtype = max((part.A.dtype for part in parts), key=lambda dtype: dtype.itemsize)
        result[name] = [replace(best, A=best.A.to(dtype), B=best.B.to(dtype))]
    overall = sum(total.values())
    per_layer = {name: kept[name] / total[name] if total[name] else 1.0 for name in kept}
    return result, sum(kept.values()) / overall if overall else 1.0, per_layer


def _truncated_svd(adapter: Factors, max_rank: int) -> tuple[Factors, float, float]:
    """Return the best approximation with scaling 1, and the sums of the retained and of all squared singular values."""
    A, B, experts = adapter.A, adapter.B, adapter.experts
    # A convolution with A's kernel followed by B's 1x1 kernel is the product of the flattened matrices.
    q_a, r_a = torch.linalg.qr(A.double().flatten(1).unflatten(0, (experts, -1)).mT)
    q_b, r_b = torch.linalg.qr(B.double().flatten(1).unflatten(1, (-1, experts)).permute(2, 0, 1))
    u, s, vh = torch.linalg.svd(adapter.scaling * r_b @ r_a.mT)
    r = min(max_rank, s.shape[1])
    root = s[:, :r].sqrt()
    new_a = (root[:, :, None] * (vh[:, :r] @ q_a.mT)).reshape(experts * r, *A.shape[1:])
    new_b = ((q_b @ u[:, :, :r]) * root[:, None]).permute(1, 2, 0).reshape(B.shape[0], r * experts, *B.shape[2:])
    best = replace(adapter, A=new_a, B=new_b, scaling=1.0)
    return best, s[:, :r].square().sum().item(), s.square().sum().item()


def to_common_rank(
    layers: Mapping[str, list[Factors]], doubled: Container[str] = ()
) -> tuple[int, int, dict[str, Factors]]:
    """Sum each layer's adapters and pad them to one rank, or to twice that rank for the layers in ``doubled``.

    The result takes the most frequent scaling, so that most tensors stay unchanged, or 1 if no integer alpha gives it.

    Returns:
        r, ``lora_alpha`` and the layers.
    """
    width = {name: 2 if name in doubled else 1 for name in layers}
    step = math.lcm(*(part.groups for parts in layers.values() for part in parts))  # r must be a multiple of groups
    r = step * max(math.ceil(sum(part.r for part in parts) / (width[name] * step)) for name, parts in layers.items())
    scalings = Counter(part.scaling for parts in layers.values() for part in parts if part.scaling)
    wanted = r * (scalings.most_common(1)[0][0] if scalings else 1.0)
    alpha = round(wanted) if wanted > 0 and math.isclose(wanted, round(wanted), rel_tol=1e-9) else r
    return r, alpha, {name: _pad(_concatenate(parts, alpha / r), r * width[name]) for name, parts in layers.items()}


def _pad(adapter: Factors, r: int) -> Factors:
    """Pad each expert or group with zeros up to rank ``r``."""
    if adapter.r == r:
        return adapter
    A = adapter.A.unflatten(0, (adapter.experts * adapter.groups, -1))
    rows = A.new_zeros(A.shape[0], r // adapter.groups - A.shape[1], *A.shape[2:])
    columns = adapter.experts * r // adapter.groups - adapter.B.shape[1]
    zeros = adapter.B.new_zeros(adapter.B.shape[0], columns, *adapter.B.shape[2:])
    return replace(adapter, A=torch.cat([A, rows], dim=1).flatten(0, 1), B=torch.cat([adapter.B, zeros], dim=1))
