"""Lazy imports, registration with PEFT, and compatibility with sibling packages."""

from __future__ import annotations

import ast
import json
import os
import subprocess
import sys
import warnings
from pathlib import Path

import pytest
import torch
from peft import LoraConfig, get_peft_model
from peft.tuners import tuners_utils
from torch import nn

import tsugi_kpool
from tsugi_kpool import autoload

ROOT = Path(__file__).resolve().parents[2]


def run(code: str, *paths: Path, **variables: str) -> subprocess.CompletedProcess:
    """Run code in a new interpreter with this checkout and ``paths`` on PYTHONPATH."""
    path = os.pathsep.join(map(str, [ROOT / "python", *paths]))
    environment = {**os.environ, "PYTHONPATH": path, "OMP_NUM_THREADS": "1", **variables}
    return subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, timeout=240)


def test_import_loads_neither_torch_nor_peft():
    done = run("import sys, tsugi_kpool, json; dir(tsugi_kpool); print(json.dumps(sorted(sys.modules)))")
    assert done.stderr == ""
    loaded = json.loads(done.stdout)
    assert [name for name in loaded if name.startswith("tsugi_kpool")] == [
        "tsugi_kpool",
        "tsugi_kpool.autoload",
    ]
    assert not {"torch", "peft", "numpy", "transformers"} & set(loaded)


@pytest.mark.sample(1)
@pytest.mark.parametrize("imports", ["torch, tsugi_kpool", "tsugi_kpool, torch"])
@pytest.mark.long("imports torch in new processes")
def test_operators_register_on_first_use(imports):
    code = f"""
import sys, {imports}
assert "tsugi_kpool.ops" not in sys.modules
A = [torch.ones(2, 3)]
assert torch.equal(torch.ops.tsugi.lora_shrink(torch.ones(1, 3), A), torch.full((1, 2), 3.0)) and "peft" not in sys.modules
assert type(torch.ops.tsugi).__name__ == "_OpNamespace"
from tsugi_kpool.pool.config import KPoolLoraConfig  # before PEFT and the other pool modules
from peft import get_peft_model
pool = get_peft_model(torch.nn.Sequential(torch.nn.Linear(4, 4)), KPoolLoraConfig(r=2, target_modules=["0"], n_adapters=2))
assert "KPOOL" in str(pool.peft_type)
"""
    done = run(code)
    assert done.returncode == 0, done.stderr


def test_lazy_exports_match_the_stub():
    assert set(tsugi_kpool.__all__) <= set(dir(tsugi_kpool))
    names = {}
    exec("from tsugi_kpool import *", names)
    assert set(tsugi_kpool.__all__) <= set(names)

    block = ast.parse(Path(tsugi_kpool.__file__).with_suffix(".pyi").read_text())
    declared = {f"{line.module}.{alias.name}" for line in block.body for alias in line.names if line.module}
    homes = {f"{module}.{name}".lstrip(".") for name, module in tsugi_kpool._HOME.items()}
    assert declared - homes == {"ops.reference"} and homes <= declared
    assert {alias.name for line in block.body for alias in line.names} == set(tsugi_kpool.__all__)


def test_unknown_name_raises_attribute_error():
    with pytest.raises(AttributeError, match="module 'tsugi_kpool' has no attribute 'use_backnd'"):
        tsugi_kpool.use_backnd  # noqa: B018


# ---- autoload --------------------------------------------------------------------------------------------------------

# Import PEFT first, so that torch is imported while PEFT is only partly initialized.
PROGRAM = """
import sys
import peft
from torch import nn
assert "tsugi_kpool" in sys.modules and "tsugi_kpool.backend" not in sys.modules
model = peft.get_peft_model(nn.Sequential(nn.Linear(4, 4)), peft.LoraConfig(target_modules=["0"]))
import torch
model(torch.ones(1, 4))
pool = peft.PeftModel.from_pretrained(nn.Sequential(nn.Linear(4, 4)), {folder!r})
print(type(pool.base_model).__name__)
"""


@pytest.fixture
def installed(tmp_path):
    """A site directory that registers this checkout's entry points."""
    tomllib = pytest.importorskip("tomllib", reason="Python 3.11")
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    folder = tmp_path / "site" / "tsugi_kpool-0.dist-info"
    folder.mkdir(parents=True)
    (folder / "METADATA").write_text("Metadata-Version: 2.1\nName: tsugi-kpool\nVersion: 0\n")
    groups = project["entry-points"].items()
    lines = [f"[{group}]\n" + "".join(f"{name} = {value}\n" for name, value in each.items()) for group, each in groups]
    (folder / "entry_points.txt").write_text("\n".join(lines))
    return folder.parent


@pytest.mark.long("imports torch and PEFT in new processes")
def test_autoload_enables_backend_and_pools(installed, tmp_path):
    config = tsugi_kpool.KPoolLoraConfig(r=2, target_modules=["0"], n_adapters=4, k_active=2)
    get_peft_model(nn.Sequential(nn.Linear(4, 4)), config).save_pretrained(tmp_path / "pool")
    done = run(PROGRAM.format(folder=str(tmp_path / "pool")), installed, TSUGI_KPOOL_BACKEND="auto")
    assert done.stdout == "KPoolModel\n", done.stderr
    assert "TSUGI_KPOOL_BACKEND=auto: tsugi-kpool computed 1 calls of LoRA layers, PEFT 0" in done.stderr


def test_invalid_backend_variable_raises_at_first_layer(monkeypatch):
    """The error is deferred, because libraries mistake an error during ``import torch`` for a missing module."""
    monkeypatch.setattr(tuners_utils.BaseTuner, "inject_adapter", tuners_utils.BaseTuner.inject_adapter)
    autoload._enable_backend("on", tuners_utils, False)
    with pytest.raises(
        ValueError, match="^TSUGI_KPOOL_BACKEND=on: use_backend: backend is 'on', expected one of 'auto'"
    ):
        get_peft_model(nn.Sequential(nn.Linear(4, 4)), LoraConfig(target_modules=["0"]))


# ---- sibling packages ------------------------------------------------------------------------------------------------


def test_works_with_sibling_packages(capsys):
    """tsugi 0.1.4 re-exports this package and tsugi-mend."""
    tsugi = pytest.importorskip("tsugi")
    from tsugi import kpool, mend

    tsugi.about()
    assert f"tsugi-kpool {tsugi_kpool.__version__}" in capsys.readouterr().out
    assert kpool.KPoolLoraConfig is tsugi_kpool.KPoolLoraConfig

    torch.manual_seed(0)
    config = kpool.KPoolLoraConfig(r=2, target_modules=["0"], n_adapters=4, k_active=2, aggregation_mode="synchronous")
    model = get_peft_model(nn.Sequential(nn.Linear(8, 8)), config)
    opt = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=1e-2)
    before = [p.detach().clone() for p in model.parameters()]
    mend.mend_init(model, mend.MendConfig(quorum_min_learners=1))
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            kpool.plesio_init(model, config)
            for step in range(2):
                active = kpool.apply_kpool_step(model, step)
                with kpool.pre_forward_step(model, step, active):
                    model(torch.randn(4, 8)).square().sum().backward()
                kpool.post_backward_step(model, step, active)
                opt.step()
                opt.zero_grad()
            kpool.plesio_shutdown(model)
    finally:
        mend.mend_shutdown(model)
    assert any(not torch.equal(a, b) for a, b in zip(before, model.parameters()))
