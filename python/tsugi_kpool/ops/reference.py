"""Reference implementations of the operators in plain torch: the test oracle and the benchmark baseline.

Each function has the signature of ``torch.ops.tsugi.<name>`` and defines its result, without validating arguments. See
``ops/__init__.py`` for shapes and dtypes. Matmuls of x and adapters run in their promoted dtype. ``lora_shrink``,
``lora_linear``, ``lora_delta`` and ``lora_backward`` are differentiable to any order.

Sources: LoRA (Hu et al. 2021, arXiv:2106.09685); Philox (Salmon, Moraes, Dror, Shaw, "Parallel random numbers: as easy
as 1, 2, 3", SC 2011); the unbiased variance from running sums (Chan, Golub, LeVeque, 1983).
"""

import functools
import math
from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor

from .messages import BLOCK, GROUP, message_bytes
from .sparse import sparse_add_ as sparse_add_
from .sparse import sparse_pack as sparse_pack
from .statistics import BufferStatistics, BufferSums

__all__ = [
    "buffer_variance",
    "dropout_keep",
    "dropout_scale",
    "dropout_threshold",
    "lora_backward",
    "lora_delta",
    "lora_expand_",
    "lora_experts",
    "lora_linear",
    "lora_shrink",
    "philox4x32",
    "sideband_accumulate_",
    "sideband_drain_",
    "sideband_stats",
    "sparse_add_",
    "sparse_pack",
    "wire_pack",
    "wire_unpack",
]

_U32 = 0xFFFFFFFF


def philox4x32(counter: Sequence[Tensor], key: Sequence[Tensor], rounds: int = 7) -> tuple[Tensor, ...]:
    """Philox4x32, a counter-based random generator: four 32-bit words from a counter of four and a key of two.

    One round, with (hi, lo) the 64-bit product of two words:

        hi0, lo0 = M0 * c0;   hi1, lo1 = M1 * c2
        c0, c1, c2, c3 = hi1 ^ c1 ^ k0, lo1, hi0 ^ c3 ^ k1, lo0

    and between two rounds k0 += W0, k1 += W1. M0 = D2511F53, M1 = CD9E8D57, W0 = 9E3779B9, W1 = BB67AE85.

    Words are int64 tensors in [0, 2^32) that broadcast against each other. int64 products wrap modulo 2^64, which
    leaves both halves exact.
    """
    c0, c1, c2, c3 = counter
    k0, k1 = key
    for i in range(rounds):
        if i > 0:
            k0 = (k0 + 0x9E3779B9) & _U32
            k1 = (k1 + 0xBB67AE85) & _U32
        p0 = c0 * 0xD2511F53
        p1 = c2 * 0xCD9E8D57
        c0, c1, c2, c3 = (p1 >> 32) & _U32 ^ c1 ^ k0, p1 & _U32, (p0 >> 32) & _U32 ^ c3 ^ k1, p0 & _U32
    return c0, c1, c2, c3


def dropout_threshold(p: float) -> int:
    """T = round(65536 p) in [0, 65535]: a 16-bit draw below T drops the element. T = 0 is no dropout."""
    return min(max(math.floor(p * 65536 + 0.5), 0), 65535)


def dropout_scale(p: float) -> float:
    """Return 65536 / (65536 - T), the unbiased scale of kept elements for the effective rate T / 65536."""
    return 65536 / (65536 - dropout_threshold(p))


def dropout_keep(rng: Tensor, adapter: int, rows: int, cols: int, p: float) -> Tensor:
    """Return an adapter's dropout mask, bool [rows, cols], where True means kept.

    rng is int64 [2], (seed, offset), read as unsigned. Element (row m, column c) of adapter k takes the 16 bits
    j = c % 8 of

        w = Philox4x32-7(counter = (c / 8, m, k | (offset >> 32 & ffff) << 16, offset & ffffffff),
                         key     = (seed & ffffffff, seed >> 32))
        draw = w[j / 2] >> 16 (j % 2) & ffff

    and is kept if draw >= T. The mask does not depend on the device or on how the work is split.
    """
    device = rng.device
    seed, offset = rng[0], rng[1]
    block = torch.arange((cols + 7) // 8, device=device)
    row = torch.arange(rows, device=device)[:, None] & _U32
    adapter_word = (adapter & 0xFFFF) | ((offset >> 32) & 0xFFFF) << 16
    words = philox4x32(counter=(block, row, adapter_word, offset & _U32), key=(seed & _U32, (seed >> 32) & _U32))
    drawn = torch.stack(torch.broadcast_tensors(*words), dim=-1)  # [rows, blocks, 4]
    draws = torch.stack((drawn & 0xFFFF, drawn >> 16), dim=-1)  # [rows, blocks, 4, 2]: low half first
    return draws.reshape(rows, 8 * block.numel())[:, :cols] >= dropout_threshold(p)


def dropout_factors(rng: Tensor, rows: int, cols: int, p: float, dtype: torch.dtype) -> Tensor:
    """Return what dropout multiplies by, [rows, cols], for the first adapter or for an operator without adapters."""
    return dropout_keep(rng, 0, rows, cols, p).to(dtype) * dropout_scale(p)


def _rows(t: Tensor) -> Tensor:
    """Flatten [..., C] to [M, C]. Unlike reshape(-1, C), this handles empty tensors."""
    return t.reshape(math.prod(t.shape[:-1]), t.shape[-1])


def _dropped(x: Tensor, adapter: int, dropout_p: float, rng: Tensor | None) -> Tensor:
    """Apply adapter k's dropout to x [M, I]."""
    if dropout_threshold(dropout_p) == 0:
        return x
    if rng is None:
        raise RuntimeError(f"dropout_p is {dropout_p}, which needs rng, (seed, offset) as int64 [2]")
    keep = dropout_keep(rng, adapter, x.shape[0], x.shape[1], dropout_p)
    return torch.where(keep, x * dropout_scale(dropout_p), 0.0)


def lora_shrink(x: Tensor, A: Sequence[Tensor], dropout_p: float = 0.0, rng: Tensor | None = None) -> Tensor:
    """H = [drop_0(x) A_0^T | drop_1(x) A_1^T | ...], shape [..., R]. Each adapter drops independently."""
    dtype = torch.promote_types(x.dtype, A[0].dtype)
    flat = _rows(x).to(dtype)
    h = torch.cat([F.linear(_dropped(flat, k, dropout_p, rng), a.to(dtype)) for k, a in enumerate(A)], dim=1)
    return h.reshape(*x.shape[:-1], h.shape[-1])


def _expand(h: Tensor, B: Sequence[Tensor], scaling: Sequence[float]) -> Tensor:
    """H diag(s) B_cat^T in h's dtype."""
    ranks = [b.shape[1] for b in B]
    scaled = torch.cat([part * s for part, s in zip(h.split(ranks, dim=-1), scaling)], dim=-1)
    return F.linear(scaled, torch.cat([b.to(h.dtype) for b in B], dim=1))


def lora_expand_(y: Tensor, h: Tensor, B: Sequence[Tensor], scaling: Sequence[float]) -> None:
    """y += H diag(s) B_cat^T, in place, rounded once to y's dtype."""
    y.add_(_expand(h, B, scaling))


def weigh(h: Tensor, ranks: Sequence[int], row_weights: Tensor | None) -> Tensor:
    """Multiply each adapter's columns of h [..., R] by its row weight, from row_weights [..., K]."""
    if row_weights is None:
        return h
    parts = zip(h.split(list(ranks), dim=-1), row_weights.unbind(-1))
    return torch.cat([part * weight[..., None] for part, weight in parts], dim=-1).to(h.dtype)


def grad_row_weights(dh: Tensor, h: Tensor, ranks: Sequence[int], dtype: torch.dtype) -> Tensor:
    """dw_k = sum over adapter k's columns of dH H, [..., K] of ``dtype``; dh and h are unweighted."""
    return torch.stack([part.sum(-1) for part in (dh * h).split(list(ranks), dim=-1)], dim=-1).to(dtype)


def lora_delta(
    base: Tensor,
    x: Tensor,
    A: Sequence[Tensor],
    B: Sequence[Tensor],
    scaling: Sequence[float],
    dropout_p: float = 0.0,
    rng: Tensor | None = None,
    row_weights: Tensor | None = None,
) -> Tensor:
    """base + sum_k s_k w_k B_k A_k drop_k(x): the adapters on top of any base layer's output.

    w_k is adapter k's weight in each row, row_weights[..., k]; 1 without ``row_weights``.
    """
    h = weigh(lora_shrink(x, A, dropout_p, rng), [a.shape[0] for a in A], row_weights)
    return (base + _expand(h, B, scaling)).to(base.dtype)


def lora_linear(
    x: Tensor,
    weight: Tensor,
    bias: Tensor | None,
    A: Sequence[Tensor],
    B: Sequence[Tensor],
    scaling: Sequence[float],
    dropout_p: float = 0.0,
    rng: Tensor | None = None,
    row_weights: Tensor | None = None,
) -> Tensor:
    """y = x W^T + b + sum_k s_k w_k B_k A_k drop_k(x): a linear layer with K adapters summed on the same tokens."""
    return lora_delta(F.linear(x, weight, bias), x, A, B, scaling, dropout_p, rng, row_weights)


def lora_backward(
    grad: Tensor,
    x: Tensor,
    h: Tensor,
    weight: Tensor | None,
    A: Sequence[Tensor],
    B: Sequence[Tensor],
    scaling: Sequence[float],
    dropout_p: float = 0.0,
    rng: Tensor | None = None,
) -> tuple[Tensor, list[Tensor], list[Tensor]]:
    """The gradients (dx, [dA_0, ...], [dB_0, ...]) of ``lora_linear``; without a weight, of ``lora_delta``.

        dH = s dY B_cat                    [M, R]
        dB_k = s_k dY^T H_k                [O, r_k]
        dA_k = dH_k^T drop_k(x)            [r_k, I]
        dx = dY W + sum_k mask_k(dH_k A_k) [M, I], the first term only with a weight

    h is the output of ``lora_shrink``, and the mask is regenerated from rng. dx has x's dtype; dA and dB have the
    adapters'. Second derivatives in x and A are complete only if h is differentiable in them.
    """
    return weighted_backward(grad, x, h, weight, A, B, scaling, dropout_p, rng, None)[:3]


def weighted_backward(
    grad: Tensor,
    x: Tensor,
    h: Tensor,
    weight: Tensor | None,
    A: Sequence[Tensor],
    B: Sequence[Tensor],
    scaling: Sequence[float],
    dropout_p: float,
    rng: Tensor | None,
    row_weights: Tensor | None,
    ends: Tensor | None = None,
) -> tuple[Tensor, list[Tensor], list[Tensor], Tensor | None]:
    """``lora_backward`` with row weights w, and their gradient: H_k and dH_k are multiplied by w_k, row by row.

    dw_k sums dH_k H_k over adapter k's columns, both unweighted, as is h. ``ends`` selects ``lora_experts``.
    """
    dtype, ranks = torch.promote_types(x.dtype, A[0].dtype), [a.shape[-2] for a in A]
    dh, h = grad_h(grad, B, scaling, dtype, ends), h.to(dtype)
    dw = None if row_weights is None else grad_row_weights(dh, h, ranks, row_weights.dtype)
    dh, h = weigh(dh, ranks, row_weights), weigh(h, ranks, row_weights)
    dx = grad_x(dh, A, dropout_p, rng, ends)
    if weight is not None:
        dx = grad @ weight + dx
    dA = grad_A(dh, x, ranks, A[0].dtype, dropout_p, rng, ends)
    dB = grad_B(grad, h, ranks, B[0].dtype, scaling, ends)
    return dx.to(x.dtype), dA, dB, dw


def _rows_of_experts(ends: Tensor, rows: int) -> list[Tensor]:
    """Return each expert's row mask, bool [rows, 1], without a host sync."""
    row = torch.arange(rows, device=ends.device)
    starts = torch.cat([ends.new_zeros(1), ends[:-1]])
    return [((row >= start) & (row < end))[:, None] for start, end in zip(starts.unbind(), ends.unbind())]


def _times(rows: Tensor, factor: Tensor, ends: Tensor | None) -> Tensor:
    """Multiply rows [..., n] by factor [p, n] transposed, or with ``ends`` by each row's expert in [E, p, n]."""
    if ends is None:
        return F.linear(rows, factor)
    out = rows.new_zeros(rows.shape[0], factor.shape[1])  # rows without an expert stay zero
    for mine, matrix in zip(_rows_of_experts(ends, rows.shape[0]), factor.unbind()):
        out = torch.where(mine, F.linear(rows, matrix), out)
    return out


def _sum_over(left: Tensor, right: Tensor, ends: Tensor | None) -> Tensor:
    """Return left^T right [p, n] for [M, p] and [M, n], or with ``ends`` one per expert, [E, p, n]."""
    if ends is None:
        return left.t() @ right
    masks = _rows_of_experts(ends, left.shape[0])
    sums = [torch.where(mine, left, 0.0).t() @ torch.where(mine, right, 0.0) for mine in masks]
    return torch.stack(sums) if sums else left.new_zeros(0, left.shape[1], right.shape[1])


# With ``ends``, these compute the gradients of ``lora_experts``, whose factors have a leading expert dimension.


def grad_h(
    grad: Tensor, B: Sequence[Tensor], scaling: Sequence[float], dtype: torch.dtype, ends: Tensor | None = None
) -> Tensor:
    """dH = s dY B_cat, [..., R] of ``dtype``, from grad = dY."""
    dy = grad.to(dtype)
    return torch.cat([_times(dy, b.to(dtype).mT, ends) * s for b, s in zip(B, scaling)], dim=-1)


def grad_B(
    grad: Tensor,
    h: Tensor,
    ranks: Sequence[int],
    dtype: torch.dtype,
    scaling: Sequence[float],
    ends: Tensor | None = None,
) -> list[Tensor]:
    """dB_k = s_k dY^T H_k, [O, r_k] of ``dtype``."""
    dy = _rows(grad).to(h.dtype)
    parts = _rows(h).split(list(ranks), dim=1)
    return [(_sum_over(dy, part, ends) * s).to(dtype) for part, s in zip(parts, scaling)]


def grad_A(
    dh: Tensor,
    x: Tensor,
    ranks: Sequence[int],
    dtype: torch.dtype,
    dropout_p: float,
    rng: Tensor | None,
    ends: Tensor | None = None,
) -> list[Tensor]:
    """dA_k = dH_k^T drop_k(x), [r_k, I] of ``dtype``."""
    flat = _rows(x).to(dh.dtype)
    parts = _rows(dh).split(list(ranks), dim=1)
    return [_sum_over(part, _dropped(flat, k, dropout_p, rng), ends).to(dtype) for k, part in enumerate(parts)]


def grad_x(dh: Tensor, A: Sequence[Tensor], dropout_p: float, rng: Tensor | None, ends: Tensor | None = None) -> Tensor:
    """sum_k mask_k(dH_k A_k): the adapters' part of dx, [..., I] of dh's dtype."""
    parts = _rows(dh).split([a.shape[-2] for a in A], dim=1)
    terms = (_times(part, a.to(dh.dtype).mT, ends) for part, a in zip(parts, A))
    masked = [_dropped(term, k, dropout_p, rng) for k, term in enumerate(terms)]
    return functools.reduce(torch.add, masked).reshape(*dh.shape[:-1], A[0].shape[-1])


def lora_experts(
    base: Tensor,
    x: Tensor,
    ends: Tensor,
    A: Sequence[Tensor],
    B: Sequence[Tensor],
    scaling: Sequence[float],
    dropout_p: float = 0.0,
    rng: Tensor | None = None,
    row_weights: Tensor | None = None,
) -> Tensor:
    """Apply K adapters to MoE experts. base [M, O] and x [M, I] have their rows sorted by expert.

        y[m] = base[m] + sum_k s_k w[m, k] B_ke A_ke drop_k(x)[m],   e the expert with ends[e-1] <= m < ends[e]

    A[k] is [E, r_k, I], B[k] is [E, O, r_k], ends is int32 or int64 [E]. Rows from ends[E-1] on have no expert: y is base.
    """
    dtype = torch.promote_types(x.dtype, A[0].dtype)
    y = base.to(dtype)
    for k, (a, b, s) in enumerate(zip(A, B, scaling)):
        h = _times(_dropped(x.to(dtype), k, dropout_p, rng), a.to(dtype), ends)
        if row_weights is not None:
            h = weigh(h, [h.shape[1]], row_weights[:, k : k + 1])
        y = y + _times(h * s, b.to(dtype), ends)
    return y.to(base.dtype)


def sideband_accumulate_(
    sum: Sequence[Tensor], stats: Tensor, grad: Sequence[Tensor], weight: float = 1.0, zero_grad: bool = False
) -> None:
    """Add one gradient snapshot of weight w to the buffer:

        S += w g,   m += 1,   n += w,   n2 += w^2,   Q += w ||g||^2 over all tensors

    S (``sum``) is float32. A snapshot with a NaN or an infinity anywhere adds 1 to the count of non-finite snapshots
    and changes nothing else. With ``zero_grad`` the gradients are zero afterwards in either case.
    """
    kept = BufferSums.of(stats)
    if all(bool(torch.isfinite(g).all()) for g in grad):
        for s, g in zip(sum, grad):
            s.add_(g.to(s.dtype), alpha=weight)
            kept.q.add_(weight * g.double().square().sum())
        kept.m.add_(1)
        kept.n.add_(weight)
        kept.n2.add_(weight * weight)
    else:
        kept.nonfinite.add_(1)
    if zero_grad:
        for g in grad:
            g.zero_()


def sideband_stats(sum: Sequence[Tensor], stats: Tensor) -> Tensor:
    """float64 [8]: m, n, Q, ||S||^2, V, P, numel, non-finite snapshots.

    V = (Q - ||S||^2 / n) / (n - n2 / n)   total unbiased variance of one snapshot; +inf for m < 2, never below 0
    P = ||S / n||^2                        squared norm of the mean;                 0 for m = 0
    """
    m, n, n2, q, nonfinite = BufferSums.of(stats)
    square = stats.new_zeros(())
    for s in sum:
        square = square + s.double().square().sum()
    numel = stats.new_tensor(math.fsum(s.numel() for s in sum))
    variance = torch.where(m < 2, math.inf, ((q - square / n) / (n - n2 / n)).clamp_min(0.0))
    power = torch.where(m == 0, 0.0, square / (n * n))
    return torch.stack(BufferStatistics(m, n, q, square, variance, power, numel, nonfinite))


def sideband_drain_(sum: Sequence[Tensor], stats: Tensor, grad: Sequence[Tensor], scale: float) -> None:
    """FIRE: grad = scale S, rounded to grad's dtype; then S = 0 and stats = 0, the non-finite count included."""
    for s, g in zip(sum, grad):
        g.copy_(s * scale)
        s.zero_()
    stats.zero_()


def buffer_variance(ring: Tensor, filled: int) -> Tensor:
    """Mean over elements of the unbiased variance over the first ``filled`` slots of ring [window, numel].

    A float64 scalar tensor, +inf where fewer than two slots are filled.
    """
    if filled < 2:
        return torch.full((), math.inf, dtype=torch.float64, device=ring.device)
    return ring[:filled].double().var(dim=0, unbiased=True).mean()


def _check_bits(op: str, bits: int) -> None:
    if bits not in (4, 8):
        raise RuntimeError(f"{op}: bits is {bits}; it must be 4 or 8")


def wire_pack(sum: Tensor, rest: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """Quantize sum + rest to ``bits``-bit integers with one bfloat16 scale per block of 64 elements:

        v = sum + rest;   scale = -extreme / h;   code = clamp(round(v / scale), -h, h - 1);   left = v - code scale

    ``extreme`` is the block's value of largest magnitude (the negative one on a tie) and h = 2^(bits - 1). The scale is
    NaN if the block has a non-finite value, and 0 if it would be subnormal. In both cases the codes are 0.

    Returns:
        (message, left), the message in the format of src/ops/sync/wire_pack.rs.
    """
    _check_bits("wire_pack", bits)
    for name, tensor in (("sum", sum), ("rest", rest)):
        if tensor.dtype != torch.float32:
            raise RuntimeError(f"wire_pack: {name} is {tensor.dtype}; it must be float32")
    if sum.shape != rest.shape:
        raise RuntimeError(f"wire_pack: sum is {[*sum.shape]} but rest is {[*rest.shape]}; they must have one shape")
    half = 2.0 ** (bits - 1)
    v = sum + rest
    blocks = F.pad(v.flatten(), (0, -v.numel() % GROUP)).view(-1, BLOCK)
    negative, positive = -blocks.amin(1, keepdim=True), blocks.amax(1, keepdim=True)
    exact = torch.where(negative >= positive, negative, -positive) / half
    scale = exact.bfloat16()
    below = (exact.view(torch.int32) & -65536).view(torch.float32).bfloat16()  # towards 0
    scale = torch.where(torch.isfinite(scale.float() * half), scale, below)
    scale = torch.where(scale.abs() < torch.finfo(torch.float32).tiny, 0.0, scale)
    scale = torch.where(torch.isfinite(exact), scale, math.nan)
    step = scale.float()
    usable = step.abs() > 0
    code = torch.where(usable, (blocks * (1 / step)).clamp(-half, half - 1).round(), 0.0)
    left = torch.where(usable, blocks - code * step, blocks)
    codes = code.to(torch.int32) & (2**bits - 1)
    if bits == 4:
        codes = codes[:, : BLOCK // 2] | codes[:, BLOCK // 2 :] << 4
    scales = scale.flatten().view(torch.uint8).view(-1, 2 * (GROUP // BLOCK))
    message = torch.cat((scales, codes.to(torch.uint8).view(-1, GROUP * bits // 8)), 1).flatten()
    return message, left.flatten()[: v.numel()].view(v.shape)


def wire_unpack(codes: Tensor, numel: int, bits: int) -> Tensor:
    """Dequantize each row of ``codes`` and sum the rows in order, to float32 [numel]."""
    _check_bits("wire_unpack", bits)
    if numel < 0:
        raise RuntimeError(f"wire_unpack: numel is {numel}; it must be a number of elements")
    if codes.dtype != torch.uint8 or codes.dim() != 2 or codes.shape[1] < message_bytes(numel, bits):
        raise RuntimeError(
            f"wire_unpack: codes is {codes.dtype} {[*codes.shape]}, but {numel} elements of {bits} bits take uint8 rows of "
            f"{message_bytes(numel, bits)} bytes"
        )
    total = torch.zeros(int(numel), dtype=torch.float32, device=codes.device)
    for row in codes[:, : message_bytes(numel, bits)]:
        groups = row.clone().view(-1, message_bytes(GROUP, bits))  # clone() aligns the bfloat16 scales
        scales, packed = groups[:, : 2 * (GROUP // BLOCK)], groups[:, 2 * (GROUP // BLOCK) :]
        values = packed.contiguous().view(torch.int8).reshape(-1, BLOCK * bits // 8)
        if bits == 4:
            values = torch.cat((values << 4 >> 4, values >> 4), 1)
        values = values.float() * scales.contiguous().view(torch.bfloat16).float().view(-1, 1)
        total += values.flatten()[:numel]
    return total
