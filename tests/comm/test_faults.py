"""The failure of one rank, as the others see it: a subset of ``benches/distributed/faults.py``."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from support import sampling
from support.fault_cases import FAULTS, LOCAL_SGD, LOCAL_SGD_FAULTS, MODES, Case, other_settings
from support.fault_matrix import all_cases, run_case

pytestmark = pytest.mark.long("real processes fail, and the others wait for them")

# The most informative cases; `python -m benches faults` runs the whole matrix.
CASES = [
    Case("kill", LOCAL_SGD, 2),
    Case("kill between collectives", LOCAL_SGD, 3),
    Case("optimizer raises", LOCAL_SGD, 2),
    Case("optimizer raises, caught", LOCAL_SGD, 2),
    Case("close early", LOCAL_SGD, 2),
    Case("kill", "steps", 4),
    Case("kill", "local", 2, store_in_rank_0=False),
    Case("stop 1 s", "variance stepwise", 2),
    Case("raise", "synchronous", 4),
    Case("raise, close in finally", "variance stepwise", 2),
    Case("exit early", "variance stepwise", 4),
    Case("exit early", "noise_scale", 2, store_in_rank_0=False),
    Case("close early", "steps", 2),
    Case("close early", "variance stepwise", 2),
    Case("Ctrl-C", "noise_scale", 4),
    Case("Ctrl-C, peer stopped", "synchronous", 2, plain=True),
    Case("Ctrl-C, peer stopped", "variance stepwise", 4),
]
AHEAD = [Case(name, LOCAL_SGD, 4) for name, fault in LOCAL_SGD_FAULTS.items() if fault.ahead]
CASES = sampling.sample(CASES, 5, "faults") + sampling.sample(AHEAD, 3, "faults of a rank that is ahead")


@pytest.fixture(scope="module")
def outcomes():
    with ThreadPoolExecutor(4) as executor:
        return dict(zip(CASES, executor.map(run_case, CASES)))


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_ranks_end_equal_or_name_the_failed_rank(outcomes, case):
    outcome = outcomes[case]
    assert outcome.passed, outcome.what


def test_matrix_covers_every_fault_mode_and_setting():
    cases = all_cases(quick=False)
    assert {(c.fault, c.mode, c.ranks) for c in cases} >= {(f, m, w) for f in FAULTS for m in MODES for w in (2, 4)}
    assert {c.fault for c in cases if c.mode == LOCAL_SGD} >= set(LOCAL_SGD_FAULTS)
    for mode in MODES:
        settings = other_settings(mode)
        own = {"fragments_per_sync"} if mode == LOCAL_SGD else {"k_active", "routing_seed", "stagger"}
        assert own | {"trigger", "wire_dtype", "lora_alpha"} <= set(settings)
        assert ("sideband_enabled" in settings) == (mode != "synchronous")  # which rejects the sideband
        assert {f"differ in {name}" for name in settings} <= {c.fault for c in cases if c.mode == mode}
    assert {c.fault for c in all_cases(quick=True)} == {c.fault for c in cases}
