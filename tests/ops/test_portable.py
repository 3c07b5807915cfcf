"""What replaces the native library in the pure Python build gives the same bits."""

from __future__ import annotations

import math

import pytest
import torch

from tsugi_kpool import _native, ops
from tsugi_kpool.comm.fingerprint import fingerprint
from tsugi_kpool.handle.router import RoundRobin, make_router


@pytest.fixture
def pure(monkeypatch):
    """Return a function that calls its first argument as the pure Python build would."""

    def call(function, *args):
        with monkeypatch.context() as patch:
            patch.setattr(ops, "unavailable_reason", ops._PURE_PYTHON)
            patch.setattr(ops, "native", None)
            patch.setattr(torch.ops, "tsugi", None)
            return function(*args)

    return call


def assert_same_bits(ours, theirs):
    assert (ours.dtype, ours.shape, ours.requires_grad) == (theirs.dtype, theirs.shape, theirs.requires_grad)
    if ours.is_floating_point():  # NaN payloads are not specified
        assert torch.equal(ours.isnan(), theirs.isnan())
        ours, theirs = (each.masked_fill(each.isnan(), 0).view(torch.int32) for each in (ours, theirs))
    assert torch.equal(ours, theirs)


def deltas():
    generator = torch.Generator().manual_seed(0)
    for shape in (0,), (), (63,), (512,), (7, 301):
        yield torch.randn(shape, generator=generator)
    values = torch.randn(83, 128, generator=generator)
    yield values.t().requires_grad_()
    yield values * torch.logspace(-45, 37, 83)[:, None]
    yield values.round()  # ties, and zeros of both signs
    for special in 0.0, math.nan, math.inf, -math.inf, torch.finfo().max, torch.finfo().min:
        yield values.masked_fill(values > 2.5, special)
    yield torch.zeros(100)


@pytest.mark.parametrize("bits", [4, 8])
def test_messages_are_identical(pure, bits):
    for delta in deltas():
        rest = delta.detach() * -0.01
        packed = ops.wire_pack(delta, rest, bits)
        for ours, theirs in zip(pure(ops.wire_pack, delta, rest, bits), packed):
            assert_same_bits(ours, theirs)
        rows = torch.stack([packed[0], ops.wire_pack(rest, rest, bits)[0], packed[0]])
        for codes in rows, rows[:1], torch.nn.functional.pad(rows, (0, 3)):
            arguments = codes, delta.numel(), bits
            assert_same_bits(pure(ops.wire_unpack, *arguments), ops.wire_unpack(*arguments))


@pytest.mark.parametrize(
    "name, arguments, message",
    [
        ("wire_pack", (torch.zeros(4), torch.zeros(4), 5), "bits is 5"),
        ("wire_pack", (torch.zeros(4), torch.zeros(1), 4), "one shape"),
        ("wire_pack", (torch.zeros(4), torch.zeros(4).half(), 4), "rest is .*float16"),
        ("wire_unpack", (torch.zeros(1, 272).byte(), 4, 2), "bits is 2"),
        ("wire_unpack", (torch.zeros(1, 272).byte(), -1, 4), "numel is -1"),
        ("wire_unpack", (torch.zeros(1, 271).byte(), 4, 4), "rows of 272 bytes"),
        ("wire_unpack", (torch.zeros(272).byte(), 4, 4), r"codes is .*\[272\]"),
        ("wire_unpack", (torch.zeros(1, 272), 4, 4), "codes is .*float32"),
    ],
)
def test_invalid_arguments_raise_in_both_builds(pure, name, arguments, message):
    for call in pure, lambda function, *args: function(*args):
        with pytest.raises(RuntimeError, match=f"{name}: .*{message}"):
            call(getattr(ops, name), *arguments)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.uint8, torch.float64])
def test_fingerprints_are_identical(pure, dtype):
    for numel in 0, 1, 4095, 4096, 3 * 4096 * 4 + 2:
        values = torch.rand(numel).sub(0.3).mul(100).to(dtype)
        assert pure(fingerprint, values) == fingerprint(values)


@pytest.mark.parametrize("n, k, seed", [(1, 1, 0), (4, 1, 0), (7, 3, 2**64 - 1), (5, 5, 9)])
def test_routers_are_identical(pure, n, k, seed):
    ours, theirs = pure(make_router, "round_robin", n, k, seed), make_router("round_robin", n, k, seed)
    assert (type(ours), type(theirs), ours.losses) == (RoundRobin, _native.Router, theirs.losses)
    for step in *range(20), 2**64 - 1:
        assert (ours.select(step), ours.digest(step)) == (theirs.select(step), theirs.digest(step))
        ours.losses = theirs.losses = [None, -0.0, 0.3 * step, None, 1.0, 2.0, 3.0][:n]


def test_other_strategies_need_the_library(pure):
    with pytest.raises(RuntimeError, match="routing_strategy='random' needs the native library"):
        pure(make_router, "random", 4, 2, 0)
