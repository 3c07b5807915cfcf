"""Fuzz every operator with invalid arguments, in 2,000 calls or 10,000 under `make test-all`.

No call may crash the process. The seed is fixed by default. Set TSUGI_FUZZ_SEED to a number or to "random" for other
calls.
"""

from __future__ import annotations

import os
import random

import pytest

from support import forked, sampling

CALLS = 5_000 if sampling.EXHAUSTIVE else 1_000


@pytest.mark.long("thousands of calls")
@pytest.mark.parametrize("process", range(2))
def test_fuzzed_calls_raise_or_match_reference(process, tmp_path):
    first = os.environ.get("TSUGI_FUZZ_SEED", "2")
    seed = random.SystemRandom().getrandbits(32) if first == "random" else int(first) + process
    journal = tmp_path / "last call"
    journal.touch()

    done = forked.run("-m", "support.fuzz_ops", seed, 0, CALLS, journal)

    again = f"cd tests && python -m support.fuzz_ops {seed} {journal.read_text().strip()} 1"
    assert done.returncode == 0, f"repeat the last call with: {again}\n{done.stdout[-8000:]}{done.stderr[-4000:]}"
    assert f"{CALLS} calls" in done.stdout
    # Enough calls must succeed, or only the error paths are tested.
    returned = int(done.stdout.rsplit(" returned", 1)[0].rsplit(" ", 1)[1])
    assert returned > CALLS // 5, done.stdout
