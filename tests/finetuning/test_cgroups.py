"""The limits of containers and job schedulers, in a simulated cgroup file system."""

import pytest
import torch

from support.causal_models import tiny_model
from tsugi_kpool.finetuning.models import limits
from tsugi_kpool.finetuning.models.memory import free_memory
from tsugi_kpool.finetuning.models.model import fast_matmuls

GIB = 2**30
LAYOUTS = {
    "Docker": ("0::/", {"memory.max": 3 * GIB, "cpu.max": "150000 100000"}),
    "Docker with cgroup v1": (
        "4:memory:/docker/a1\n3:cpu,cpuacct:/docker/a1\n1:name=systemd:/docker/a1",
        {"memory/memory.limit_in_bytes": 3 * GIB, "cpu/cpu.cfs_quota_us": 200000, "cpu/cpu.cfs_period_us": 100000},
    ),
    "Slurm": (
        "0::/job/step/task",
        {"job/memory.max": 3 * GIB, "job/step/memory.max": 8 * GIB, "job/step/task/memory.max": "max"}
        | {"job/cpu.max": "max 100000", "job/step/cpu.max": "200000 100000"},
    ),
}


@pytest.fixture
def simulate(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "_MEMBERSHIP", tmp_path / "membership")
    monkeypatch.setattr(limits, "_ROOT", tmp_path)

    def write(membership, files):
        for name, value in {"membership": membership, **files}.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"{value}\n")

    return write


@pytest.mark.parametrize("layout", LAYOUTS)
def test_smallest_limits_are_found(simulate, layout):
    simulate(*LAYOUTS[layout])
    assert (limits.memory_limit(), limits.cpu_limit()) == (3 * GIB, 2)
    assert free_memory(tiny_model()) < 2 * GIB


def test_no_limit(simulate):
    assert (limits.memory_limit(), limits.cpu_limit()) == (None, None)
    simulate("3:cpu:/", {"cpu/cpu.cfs_quota_us": -1, "cpu/cpu.cfs_period_us": 100000})
    assert limits.cpu_limit() is None


@pytest.mark.parametrize(("chosen", "expected"), [("", [2, 48]), ("48", [])])
def test_threads_follow_the_quota_unless_the_user_chose_them(simulate, monkeypatch, chosen, expected):
    simulate(*LAYOUTS["Docker"])
    calls = []
    monkeypatch.setenv("OMP_NUM_THREADS", chosen)
    monkeypatch.setattr(torch, "get_num_threads", lambda: 48)
    monkeypatch.setattr(torch, "set_num_threads", calls.append)
    with fast_matmuls():
        assert calls == expected[:1]
    assert calls == expected


@pytest.mark.parametrize(
    ("layout", "file", "name"), [("Slurm", "job", "anon"), ("Docker with cgroup v1", "memory", "total_rss")]
)
def test_what_the_group_uses_is_not_free(simulate, layout, file, name):
    membership, files = LAYOUTS[layout]
    simulate(membership, files | {f"{file}/memory.stat": f"file {GIB}\n{name} {3 * GIB - 1000}"})
    assert free_memory(tiny_model()) == 1000
