"""Selects the cases of a parametrized sweep that CI runs. `make test-all` sets TSUGI_TEST_ALL=1 and runs every case.

``@pytest.mark.pairwise`` keeps cases until every pair of parameter values has occurred together.
``@pytest.mark.sample(n)`` keeps ``n`` cases, with as many different values and pairs as possible.
``@pytest.mark.sample(n, of="subject")`` keeps ``n`` cases among all tests that name this subject.
``@pytest.mark.exhaustive`` leaves out a test or a case whose subject a cheaper test covers.
The long tests of the files in ``TURNS`` run with every third seed, and always if no seed is given.

The choice depends only on the test's name and on TSUGI_TEST_SEED, so all of pytest-xdist's workers agree.
"""

from __future__ import annotations

import itertools
import os
import random
from collections import defaultdict
from pathlib import Path

EXHAUSTIVE = os.environ.get("TSUGI_TEST_ALL") == "1"
SEED = os.environ.get("TSUGI_TEST_SEED", "0")
TESTS = Path(__file__).parents[1]
#: Each turn takes about as long. The sweeps of gradients and the readers of stored data are in none.
TURNS = (
    """
    benchmarks/test_benches.py benchmarks/test_classifier_benchmark.py benchmarks/test_compiled.py cli/test_how_to.py
    finetuning/test_changed_base.py finetuning/test_gguf_engines.py finetuning/test_gguf_harmony.py
    finetuning/test_gguf_published.py finetuning/test_inheritance.py finetuning/test_llama_cpp.py
    """.split(),
    """
    cli/test_demo.py cli/test_verify.py finetuning/test_failures.py pool/test_pool_stragglers.py
    project/test_docs_on_ranks.py project/test_versions.py sync/test_bucket.py sync/test_coordinator_command.py
    sync/test_elastic_processes.py sync/test_experiment.py sync/test_standby.py sync/test_stragglers.py
    sync/test_stragglers_trainer.py
    """.split(),
    """
    benchmarks/test_step_cost.py finetuning/test_encoders.py finetuning/test_gpu_memory.py finetuning/test_phases.py
    finetuning/test_problem_types.py finetuning/test_unseen.py kernels/test_driver.py kernels/test_machine_code.py
    ops/test_integer_gemms.py project/test_import.py project/test_pure_python.py project/test_trl_examples.py
    """.split(),
)


def choose(cases, name, count=None):
    """Return the indexes of ``count`` cases, or by default of enough to cover all pairs. A case is a set of values."""
    pairs = [set(map(frozenset, itertools.combinations(case, 2))) for case in cases]
    left = list(range(len(cases)))
    random.Random(f"{name} {SEED}").shuffle(left)
    chosen = []
    covered = set()

    def gain(index):
        return len(cases[index] - covered), len(pairs[index] - covered)

    while left and len(chosen) != count:
        best = max(left, key=gain)
        if count is None and gain(best) == (0, 0):
            break
        left.remove(best)
        chosen.append(best)
        covered |= cases[best] | pairs[best]
    return sorted(chosen)


def sample(values, count, name):
    """Return ``count`` of the values, for a sweep that a test or a fixture loops over."""
    values = list(values)
    if EXHAUSTIVE:
        return values
    return [values[index] for index in choose([{index} for index in range(len(values))], name, count)]


def files_that_wait(seed):
    """Return the files whose long tests do not have their turn with this seed."""
    if seed is None:
        return set()
    return {TESTS / file for turn, files in enumerate(TURNS) if turn != int(seed) % len(TURNS) for file in files}


def omitted(items):
    """Return the collected tests that these markers leave out."""
    if EXHAUSTIVE:
        return set()

    left_out = {item for item in items if item.get_closest_marker("exhaustive")}
    waiting = files_that_wait(os.environ.get("TSUGI_TEST_SEED"))
    left_out |= {item for item in items if item.path in waiting and item.get_closest_marker("long")}

    sweeps = defaultdict(list)
    for item in items:
        marker = item.get_closest_marker("sample") or item.get_closest_marker("pairwise")
        if marker and item not in left_out:
            subject = marker.kwargs.get("of", item.nodeid.partition("[")[0])
            sweeps[(subject, *marker.args)].append(item)

    for (name, *count), tests in sweeps.items():
        cases = [_values(test) for test in tests]
        left_out |= set(tests) - {tests[index] for index in choose(cases, name, *count)}
    return left_out


def _values(test):
    """Return what tells a case from the others. Values need not be hashable, but the cases share the same objects."""
    parameters = test.callspec.params if hasattr(test, "callspec") else {}
    return {(argument, id(value)) for argument, value in parameters.items()} or {test.name}
