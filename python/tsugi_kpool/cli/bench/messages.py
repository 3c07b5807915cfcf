"""The cases of the operators that encode and decode the messages of local SGD."""

from functools import partial

import torch
from torch import Tensor

from ...ops import reference
from ...ops.messages import BLOCK, GROUP, SPARSE_BLOCK, message_bytes, sparse_bytes
from .case import Case, Inputs, Work, bytes_of

_BITS = 4
_RANKS = 2
_SCALE_BYTES = 2 * GROUP // BLOCK
#: A sparse message has this fraction of the length that all blocks would need.
_SPARSE_SHARE = 1 / 8


def _delta(inputs: Inputs) -> Tensor:
    """The peers do not pad, so the length is a whole number of groups."""
    return inputs.float32(inputs.size.fragment // GROUP * GROUP)


def _pack_4_bits(delta: Tensor, rest: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """Unlike the operator, this assumes that every block is finite and not zero."""
    blocks = (delta + rest).view(-1, BLOCK)
    negative = -blocks.amin(1, keepdim=True)
    positive = blocks.amax(1, keepdim=True)
    exact = (torch.where(negative >= positive, negative, -positive) / 8).view(torch.int32)

    # The compiler would drop a cast to bfloat16 and back, so this rounds to even by hand.
    scales = (exact + 0x7FFF + (exact >> 16 & 1)) >> 16
    steps = (scales << 16).view(torch.float32)
    codes = (blocks * steps.reciprocal()).clamp_(-8, 7).round_()
    blocks.addcmul_(codes, steps, value=-1)

    low, high = codes.to(torch.int8).chunk(2, dim=1)
    packed = (low & 15 | high << 4).view(torch.uint8)
    groups = scales.short().flatten().view(torch.uint8).view(-1, _SCALE_BYTES), packed.view(-1, GROUP // 2)
    return torch.cat(groups, 1).flatten(), blocks.flatten()


def wire_pack(inputs: Inputs) -> Case:
    delta = _delta(inputs)
    rest = _delta(inputs).mul_(0.1)
    return Case(
        shape=f"{len(delta):,}, {_BITS} bits",
        arguments=(delta, rest, _BITS),
        work=Work(read=bytes_of(delta, rest), written=rest.nbytes + message_bytes(len(delta), _BITS)),
        peers={"elementwise": _pack_4_bits},
        compiled=lambda compile: compile(_pack_4_bits),
    )


def _unpack_4_bits(messages: Tensor, numel: int, bits: int) -> Tensor:
    groups = messages.view(len(messages), numel // GROUP, -1)
    scales = groups[..., :_SCALE_BYTES].contiguous().view(torch.bfloat16).float().view(len(messages), -1, 1)
    packed = groups[..., _SCALE_BYTES:].view(torch.int8).reshape(len(messages), -1, BLOCK // 2)
    codes = torch.cat((packed << 4 >> 4, packed >> 4), 2)

    total = codes[0].float().mul_(scales[0])
    for rank in range(1, len(messages)):
        total.addcmul_(codes[rank].float(), scales[rank])
    return total.flatten()


def wire_unpack(inputs: Inputs) -> Case:
    deltas = [_delta(inputs) for _ in range(_RANKS)]
    messages = torch.stack([_pack_4_bits(delta, torch.zeros_like(delta), _BITS)[0] for delta in deltas])
    return Case(
        shape=f"{_RANKS} x {len(deltas[0]):,}, {_BITS} bits",
        arguments=(messages, len(deltas[0]), _BITS),
        work=Work(read=messages.nbytes, written=deltas[0].nbytes),
        peers={"elementwise": _unpack_4_bits},
        compiled=lambda compile: compile(_unpack_4_bits),
    )


def _sparse_length(delta: Tensor) -> int:
    return sparse_bytes(int(len(delta) * _SPARSE_SHARE))


def sparse_pack(inputs: Inputs) -> Case:
    """The peer is the reference, which uses ``topk``. Its shapes depend on the data, so it is not compiled."""
    delta = _delta(inputs)
    length = _sparse_length(delta)
    return Case(
        shape=f"{len(delta):,} to {length:,} B",
        arguments=(delta, length),
        work=Work(read=delta.nbytes, written=length),
        peers={"topk": reference.sparse_pack},
        compiled=None,
    )


def _add_by_index_add(indices: Tensor, values: Tensor, total: Tensor, message: Tensor) -> None:
    total.view(-1, SPARSE_BLOCK).index_add_(0, indices, values)


def _add_by_index_copy(indices: Tensor, values: Tensor, total: Tensor, message: Tensor) -> None:
    blocks = total.view(-1, SPARSE_BLOCK)
    blocks.index_copy_(0, indices, blocks.index_select(0, indices).add_(values))


def sparse_add(inputs: Inputs) -> Case:
    """The peers get the indices and values already decoded, as they would send them."""
    total = _delta(inputs)
    message, _ = reference.sparse_pack(_delta(inputs), _sparse_length(total))

    decoded = torch.zeros_like(total).view(-1, SPARSE_BLOCK)
    reference.sparse_add_(decoded, message)
    indices = decoded[:, 0].nonzero().flatten()
    values = decoded[indices]

    by_index_add = partial(_add_by_index_add, indices, values)
    return Case(
        shape=f"{len(message):,} B to {len(total):,}",
        arguments=(total, message),
        work=Work(read=message.nbytes, updated=values.nbytes),
        peers={"index_add_": by_index_add, "index_copy_": partial(_add_by_index_copy, indices, values)},
        compiled=lambda compile: compile(by_index_add),
    )
