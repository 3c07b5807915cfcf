"""The rows on which ``benches precision`` evaluates, and the error that it reports."""

import pytest
import torch

from benches.steps.precision import draw_rows, share_kept


@pytest.mark.parametrize("count", [3, 10, 25])
def test_unused_rows_are_exactly_those_that_are_not_trained_on(count):
    trained, unused = draw_rows(torch.arange(10), count, seed=1)
    assert len(trained) == count
    assert sorted(unused.tolist()) == sorted(set(range(10)) - set(trained.tolist()))


def test_error_is_the_spread_of_the_share_over_samples_of_rows():
    exact = 0.5 + 0.1 * torch.randn(2000, 64)
    falls = 0.9 * exact + 0.02 * torch.randn(2000, 64)
    shares, errors = torch.tensor(list(map(share_kept, falls, exact))).T
    assert shares.mean().item() == pytest.approx(0.9, abs=1e-3)
    assert errors.mean().item() == pytest.approx(shares.std().item(), rel=0.05)
