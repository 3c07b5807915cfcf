"""Reduction results for every communication format, with all ranks simulated in one process."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from tsugi_kpool.comm import wire
from tsugi_kpool.comm.ranks import ring_bytes
from tsugi_kpool.comm.records import RECORD_BYTES, Header


class Together:
    """In-process collectives for one rank. Outputs are filled at the first wait, after all ranks have sent."""

    def __init__(self, everyone: list[Together]):
        self.everyone, self.rank, self.sent = everyone, len(everyone), []
        everyone.append(self)

    def staged(self, tensor):
        return tensor

    def _begin(self, kind, memory, rows):
        sent = ring_bytes(memory.nbytes, len(self.everyone)) if kind == "reduce" else rows[1:].nbytes
        self.sent.append(SimpleNamespace(kind=kind, memory=memory.clone(), rows=rows, bytes=sent, done=False))
        return self.sent[-1]

    def all_reduce(self, memory):
        return self._begin("reduce", memory, memory)

    def all_gather(self, row):
        rows = row.new_empty(len(self.everyone), row.numel())
        return rows, self._begin("collect", row, rows)

    def all_to_all(self, parts):
        rows = parts.new_empty(len(self.everyone), parts.numel() // len(self.everyone))
        return rows, self._begin("swap", parts, rows)

    def wait(self, exchange):
        if exchange.done:
            return
        exchange.done = True
        theirs = [other.sent[self.sent.index(exchange)] for other in self.everyone]
        assert {each.kind for each in theirs} == {exchange.kind} and len({each.memory.shape for each in theirs}) == 1
        memories = torch.stack([each.memory for each in theirs])
        if exchange.kind == "reduce":
            exchange.rows.copy_(memories.sum(0))
        elif exchange.kind == "collect":
            exchange.rows.copy_(memories)
        else:
            exchange.rows.copy_(memories.view(len(theirs), len(theirs), -1)[:, self.rank])


@pytest.mark.parametrize("before", [False, True], ids=["no residual", "residual"])
@pytest.mark.parametrize(("numel", "longest"), [(300, 300), (70, 1000), (1, 64), (640, 641)])
@pytest.mark.parametrize("ranks", [2, 4, 5, 7])
@pytest.mark.parametrize(("dtype", "error"), [("float32", 1e-6), ("bfloat16", 0.02), ("int8", 0.02), ("int4", 0.2)])
def test_sum_records_and_residual(dtype, error, ranks, numel, longest, before):
    generator = torch.Generator().manual_seed(0)
    shares, left = torch.randn(2, ranks, numel, generator=generator)
    records = torch.randint(0, 256, (ranks, RECORD_BYTES), generator=generator).to(torch.uint8)
    everyone: list[Together] = []
    exchanges = [Together(everyone) for _ in range(ranks)]
    wires = [wire.make_wire(dtype, longest, ranks, rank) for rank in range(ranks)]
    payloads = [w.pack(s, x if before else None) for w, s, x in zip(wires, shares, left)]
    for payload, record, to in zip(payloads, records, exchanges):
        payload.attach_record(record.view(torch.float64))
        payload.send(to)
    for _ in range(2):  # the second call is a no-op
        for payload, to in zip(payloads, exchanges):
            payload.start_second_phase(to)
    wanted = shares.double().sum(0) + (left.double().sum(0) if before else 0)
    for payload, to in zip(payloads, exchanges):
        bytes_, body = payload.receive(to)
        assert torch.equal(bytes_, records.flatten()) and body.shape == (numel,)
        assert (body.double() - wanted).abs().max() <= error * ranks * wanted.abs().max().clamp(min=1)
        once = body.clone()
        body.zero_()  # the caller may modify it, and receives it again after a rollback
        assert torch.equal(payload.receive(to)[1], once)
        body = once
        assert payload.bytes == sum(exchange.bytes for exchange in to.sent) == wires[0].bytes
        assert len(to.sent) == (2 if payload.two_phase else 1)
        assert payload.two_phase == (dtype.startswith("int") and ranks > 4)
    if not wires[0].exact:
        kept = sum(payload.residual.double() for payload in payloads)
        torch.testing.assert_close(body.double() + kept, wanted, rtol=0, atol=1e-5)


def test_int4_payload_size():
    """4 bits per element, plus one scale per 64 elements."""
    payload = wire.make_wire("int4", 64_000, 2, 0).pack(torch.randn(64_000), None)
    assert payload.memory.nbytes - RECORD_BYTES == wire.message_bytes(64_000, 4) < 0.6 * 64_000


def relayed(changes, weights, carried, dtype):
    """Return the received mean, the mean that the ranks sent, and each rank's carried error."""
    ranks, numel = changes.shape
    everyone: list[Together] = []
    exchanges = [Together(everyone) for _ in range(ranks)]
    wires = [wire.make_delta_wire(dtype, numel, ranks, rank, carried[rank]) for rank in range(ranks)]
    payloads = [w.pack(change * weight, None) for w, change, weight in zip(wires, changes, weights)]
    records = torch.zeros(ranks, RECORD_BYTES // 8, dtype=torch.float64)
    records[:, len(Header._fields)] = weights
    for payload, record, to in zip(payloads, records, exchanges):
        payload.attach_record(record)
        payload.send(to)
    for payload, to in 2 * list(zip(payloads, exchanges)):
        payload.start_second_phase(to)
    told, totals = zip(*(payload.receive(to) for payload, to in zip(payloads, exchanges)))
    assert all(torch.equal(each, records.view(torch.uint8).flatten()) for each in told)
    assert all(torch.equal(each, totals[0]) for each in totals)
    assert all(payload.bytes == wires[0].bytes for payload in payloads)
    left = sum(change * weight - payload.residual for change, weight, payload in zip(changes, weights, payloads))
    whole = weights.sum() or 1.0
    return totals[0] / whole, left / whole, [payload.carried for payload in payloads]


@pytest.mark.parametrize("dtype", ["int4", "int8"])
@pytest.mark.parametrize("ranks, numel", [(3, 1), (4, 700), (7, 5000)])
def test_relay_error_feedback_with_changing_weights(ranks, numel, dtype):
    generator = torch.Generator().manual_seed(0)
    carried, lost = [None] * ranks, torch.zeros(numel)
    for scale in (1000.0, 0.01, 0.0, 1.0, 50.0):
        weights = scale * torch.arange(float(ranks))  # rank 0 has no data but still reduces a chunk
        mean, wanted, carried = relayed(torch.randn(ranks, numel, generator=generator), weights, carried, dtype)
        lost += wanted - mean
        assert lost.abs().max() < 0.4
        torch.testing.assert_close(lost, torch.cat(carried)[:numel], rtol=0, atol=1e-5)


@pytest.mark.parametrize("ranks", [2, 3, 4, 8, 16])
def test_int4_fragment_is_under_a_thirtieth_of_ddp(ranks):
    numel = 2**24
    assert 30 * wire.make_delta_wire("int4", numel // 4, ranks, 0).bytes < ring_bytes(4 * numel, ranks)
