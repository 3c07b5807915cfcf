"""Compare the simulated ranks of `benches ablation` with real processes."""

import math
from functools import partial
from unittest import mock

import pytest

from benches.training import small_gpt
from benches.training.at_once import LocalSGDTraining, Method, Training
from benches.training.small_gpt import every, noise_scale
from support.sync_worker import launch
from tsugi_kpool.sync.collective import CollectiveSync

pytestmark = pytest.mark.long("the simulated ranks of `benches ablation` against processes")

SIZE = small_gpt.Size(width=16, layers=1, length=16, rows=2, base_steps=2, steps=24)
LR, SEED = 8e-3, 5
SAME = ("fires", "holds", "megabytes", "windows")


def run(rank, base, fields, ranks=2, lr=LR):
    with mock.patch.object(CollectiveSync, "_plan_interval"):  # fix the sync interval at one step, regardless of load
        return small_gpt.run(rank, ranks, SIZE, partial(small_gpt.learner, SIZE, base), fields, lr, SEED, decay=True)


@pytest.mark.parametrize(
    "fields, local",
    [
        ({"aggregation_mode": "synchronous", "wire_dtype": "int4"}, False),
        (noise_scale(1.0), False),
        ({**every(3), "wire_dtype": "int8"}, True),
    ],
    ids=["synchronous", "noise scale", "local"],
)
def test_simulation_matches_real_ranks(tmp_path, fields, local):
    base = tmp_path / "base.pt"
    small_gpt.pretrained(SIZE, base)
    real = launch(2, run, base, {**fields, "hold_action": "local" if local else "defer"})[0]
    training = Training(
        Method(fields, outer=(1.0, 0.0) if local else None), SIZE, base, LR, 0.9, [SEED - 1, SEED], ranks=2
    )
    ours = training.train()[1]
    assert {name: ours[name] for name in SAME} == {name: pytest.approx(real[name]) for name in SAME}
    assert ours["loss"] == pytest.approx(real["loss"], abs=2e-4)


def test_alternating_updates_one_factor(tmp_path):
    base = tmp_path / "base.pt"
    small_gpt.pretrained(SIZE, base)
    fields = {"trigger": "steps", "hold_steps": 4, "stagger": False, "wire_dtype": "int4"}
    training = Training(Method(fields, outer=(1.0, 0.0), alternating=True), SIZE, base, LR, 0.9, [SEED], ranks=2)
    seen, apply_pending = set(), training.apply_pending

    def watched(chosen):
        for a in training.adapters:
            first, second = a.values[0]
            moved = {"AB"[factor] for factor in training.factor[first != second].unique().tolist()}
            assert len(moved) <= 1
            seen.update(moved)
        apply_pending(chosen)

    training.apply_pending = watched
    (result,) = training.train()
    assert seen == {"A", "B"} and math.isfinite(result["loss"])


@pytest.mark.parametrize(
    "fields, ranks",
    [({"all_learn": True}, 2), ({"all_learn": True}, 4), ({"aggregation_mode": "synchronous", "together": True}, 2)],
)
def test_single_adapter_simulation_matches_real_ranks(tmp_path, fields, ranks):
    base = tmp_path / "base.pt"
    small_gpt.pretrained(SIZE, base)
    lr = LR * (2 / ranks) ** 2  # at LR, four ranks oscillate on this small model and amplify quantization error
    real = launch(ranks, run, base, fields, ranks, lr)[0]
    together = fields.get("together", False)
    kind = Training if together else LocalSGDTraining
    fields = {name: value for name, value in fields.items() if name != "together"}
    ours = kind(Method(fields, together=together), SIZE, base, lr, 0.9, [SEED - 1, SEED], ranks).train()[1]
    assert ours["loss"] == pytest.approx(real["loss"], abs=2e-3)
    if not together:  # the last step starts no sync, and only one side counts the flush
        assert ours["fires"] == 2 * (SIZE.steps - 1)
