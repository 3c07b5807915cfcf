"""``sparse_pack`` and ``sparse_add_``: what fires, and equal bits from the native operators and the reference."""

from __future__ import annotations

import math
import random

import pytest
import torch

from tsugi_kpool import ops, reference
from tsugi_kpool.ops.messages import SPARSE_HEADER, sparse_bytes, sparse_numel

both = pytest.mark.parametrize("module", [ops, reference], ids=["native", "reference"])


def normal(*shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(sum(shape)))


def decoded(message, numel, module=ops):
    values = torch.zeros(numel)
    module.sparse_add_(values, message)
    return values


def buffers():
    yield from (normal(*shape) for shape in ((0,), (), (9,), (7, 301), (50_001,)))
    values = normal(83, 512)
    yield values.t()
    yield values * torch.logspace(-45, 36, 83)[:, None]
    yield values * 1e-38
    yield values.sign()  # all blocks tie
    yield values.round()
    yield values.masked_fill(values < 3, -0.0)
    for special in math.nan, -math.inf, torch.finfo().max:
        yield values.masked_fill(values > 2.5, special)


@pytest.mark.parametrize("nbytes", [16, 23, 200, 3001, 20_000])
def test_native_and_reference_have_equal_bits(nbytes):
    for values in buffers():
        (message, statistics), (wanted, wanted_statistics) = (m.sparse_pack(values, nbytes) for m in (ops, reference))
        assert torch.equal(message, wanted)
        torch.testing.assert_close(statistics, wanted_statistics, equal_nan=True)
        sums = [torch.empty_like(values).copy_(normal(*values.shape)) for _ in range(2)]
        ops.sparse_add_(sums[0], message, -0.3)
        reference.sparse_add_(sums[1], message, -0.3)
        assert torch.equal(*sums)


def test_result_does_not_depend_on_the_thread_count():
    values, threads, results = normal(300_000).round(), torch.get_num_threads(), []
    try:
        for count in (1, 3):
            torch.set_num_threads(count)
            message, statistics = ops.sparse_pack(values, 30_000)
            results.append((message, statistics, decoded(message, len(values))))
    finally:
        torch.set_num_threads(threads)
    assert all(map(torch.equal, *results))


def test_blocks_above_the_threshold_fire_with_their_signs():
    values = normal(4000, 8)
    message, statistics = ops.sparse_pack(values, 800)
    square, threshold, count = statistics.tolist()
    sent, drift = decoded(message, values.numel()).view(-1, 8), values.abs().mean(1)
    fired = sent.any(1)
    assert square == pytest.approx(values.square().mean().item()) and fired.sum() == count > 800 / 2.1
    assert drift[fired].min() >= threshold and drift[~fired].max() < threshold * 17 / 16
    assert torch.equal(sent[fired].sign(), values[fired].sign())
    assert ((sent.abs().mean(1) / drift)[fired] - 1.15).abs().max() < 0.2


@pytest.mark.parametrize("numel", [1, 8, 9, 1000, 33_333])
def test_size_at_which_all_blocks_fire(numel):
    nbytes = sparse_bytes(numel)
    assert decoded(ops.sparse_pack(normal(numel), nbytes)[0], numel).all()
    assert sparse_numel(nbytes - 4) < numel <= sparse_numel(nbytes)


def test_an_outlier_does_not_inflate_the_other_blocks():
    values = normal(8000)
    values[:8] *= 1000
    sent = decoded(ops.sparse_pack(values, 400)[0], 8000)
    assert sent[:8].abs().min() > 100 and 0 < sent[8:].abs().max() < 3


def test_corrupted_messages_raise_alike_and_write_nothing():
    dice, refused = random.Random(0), 0
    good = ops.sparse_pack(normal(1001), 64)[0]
    for _ in range(400):
        message = good[: dice.choice((64, 64, 64, dice.randrange(SPARSE_HEADER, 64)))].clone()
        message[dice.randrange(len(message))] ^= dice.randrange(1, 256)
        outcomes = []
        for module in ops, reference:
            memory = torch.zeros(1100)
            try:
                module.sparse_add_(memory[40:1041], message)
            except RuntimeError as error:
                assert "sparse_add_: message is malformed: " in str(error) and not memory.any()
                refused += 1
            assert memory.isfinite().all() and not memory[:40].any() and not memory[1041:].any()
            outcomes.append(memory)
        assert torch.equal(*outcomes)
    assert 200 < refused < 700


@both
def test_invalid_arguments_raise(module):
    message = ops.sparse_pack(torch.ones(9), 32)[0]
    for name, arguments, text in [
        ("sparse_pack", (torch.ones(9), 15), "nbytes is 15"),
        ("sparse_pack", (torch.ones(9).half(), 32), "values is .*float16"),
        ("sparse_pack", (torch.ones(()).expand(2**32), 32), "values has 4294967296 elements"),
        ("sparse_add_", (torch.ones(10), message), "it is for 9 values, not 10"),
        ("sparse_add_", (torch.ones(9), torch.zeros_like(message)), "its format is 0"),
        ("sparse_add_", (torch.ones(9), message[:15]), r"message is .*\[15\]"),
        ("sparse_add_", (torch.ones(9), message[None]), r"message is .*\[1, 32\]"),
        ("sparse_add_", (torch.ones(9).double(), message), "sum is .*float64"),
        ("sparse_add_", (torch.ones(9), message, 1e39), "factor is 1"),
    ]:
        with pytest.raises(RuntimeError, match=f"{name}: .*{text}"):
            getattr(module, name)(*arguments)
