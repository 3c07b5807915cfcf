"""``_decode_layer``: one token of a Llama layer. ``_decode`` has replaced it, but released programs may call it."""

from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor

SCHEMA = (
    "_decode_layer(Tensor x, Tensor[] norms, float[] eps, Tensor[] weights, Tensor[] biases, int[] biased, Tensor[] A,"
    " Tensor[] B, float[] scaling, int[] adapted, float scale, Tensor cos, Tensor sin, Tensor keys, Tensor values,"
    " Tensor? mask, float[] dropout_p=[], int[] rng=[]) -> (Tensor, Tensor, Tensor)"
)
_Q, _K, _V, _OUTPUT, _GATE, _UP, _DOWN = range(7)


def define(library: torch.library.Library) -> None:
    library.impl(library.define(SCHEMA), _decode_layer, "CompositeExplicitAutograd")


@torch.autocast("cpu", enabled=False)
def _decode_layer(
    x: Tensor,
    norms: list[Tensor],
    eps: list[float],
    weights: list[Tensor],
    biases: list[Tensor],
    biased: list[int],
    A: list[Tensor],
    B: list[Tensor],
    scaling: list[float],
    adapted: list[int],
    scale: float,
    cos: Tensor,
    sin: Tensor,
    keys: Tensor,
    values: Tensor,
    mask: Tensor | None,
    dropout_p: Sequence[float] = (),
    rng: Sequence[int] = (),
) -> tuple[Tensor, Tensor, Tensor]:
    """Return the output and the extended cache. ``biased`` and ``adapted`` are indexes into ``weights``."""
    dropped = [index for index, rate in enumerate(dropout_p) if rate]
    seeds = dict(zip(dropped, torch.tensor(rng, dtype=torch.int64).view(-1, 2), strict=True))

    def linear(index: int, x: Tensor) -> Tensor:
        bias = biases[biased.index(index)].float() if index in biased else None
        y = F.linear(x, weights[index].float(), bias)
        own = [(a.float(), b.float(), s) for a, b, s, owner in zip(A, B, scaling, adapted) if owner == index]
        dropout = (dropout_p[index], seeds[index]) if index in seeds else ()
        return torch.ops.tsugi.lora_delta(y, x, *zip(*own), *dropout) if own else y

    def norm(index: int, x: Tensor) -> Tensor:
        return F.rms_norm(x, norms[index].shape, norms[index].float(), eps[index]) if index < len(norms) else x

    def rotate(heads: Tensor) -> Tensor:
        first, second = heads.chunk(2, -1)
        return heads * cos[:, None] + torch.cat([-second, first], -1) * sin[:, None]

    normalized = norm(0, x.float())
    q, k, v = (linear(index, normalized).view(len(x), -1, 1, keys.shape[3]) for index in (_Q, _K, _V))
    keys = torch.cat([keys, rotate(norm(3, k)).to(keys.dtype)], 2)
    values = torch.cat([values, v.to(values.dtype)], 2)

    bias = None if mask is None else mask[:, None, None].float()
    query = rotate(norm(2, q))
    attended = F.scaled_dot_product_attention(query, keys.float(), values.float(), bias, scale=scale, enable_gqa=True)
    hidden = x + linear(_OUTPUT, attended.reshape(len(x), 1, -1))

    normalized = norm(1, hidden)
    hidden = hidden + linear(_DOWN, F.silu(linear(_GATE, normalized)) * linear(_UP, normalized))
    return hidden.to(x.dtype), keys, values
