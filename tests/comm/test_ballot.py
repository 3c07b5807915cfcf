"""Ranks at different steps agree on one, whichever of them has a wish."""

import pytest
import torch

from support.stalls import reach, stall_until
from support.sync_worker import together
from tsugi_kpool.comm.ballot import Ballots
from tsugi_kpool.comm.job import open_job

pytestmark = pytest.mark.long("starts ranks")


def with_wishes(rank, folder, wishes):
    """Rank r stalls before step 10 r + 10 until all have. Then it has its wish. Return the decisions."""
    decided = {}
    with open_job(torch.device("cpu")) as ranks:
        ballots, own = Ballots(ranks), wishes[rank]
        assert not ballots.must_wait
        for step in range(1, 61):
            if step == 10 * rank + 10:
                reach(folder, rank, 0)
                stall_until(folder, range(ranks.size), 0)
                if not own:  # it is blocked elsewhere, and its thread must vote
                    stall_until(folder, [wishes.index(max(wishes))], 1)
                ballots.add(own)
            while wish := ballots.decide(ends_moment=True):
                decided[step] = wish
            if step == 30:
                reach(folder, rank, 1)
        ranks.barrier("end")
    return decided


def test_all_act_once_at_the_step_of_the_leading_rank(tmp_path_factory):
    wishes = [(2, 0, 0), (0, 0, 1)]
    results = together(3, {each: (with_wishes, tmp_path_factory.mktemp("marks"), each) for each in wishes})
    for each in wishes:
        assert results[each] == [{30: max(each)}] * 3
