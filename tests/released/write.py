"""``python tests/released/write.py NAME`` stores this release's files in tests/released/NAME.

Run it once per release, with that release installed. The folder is never modified afterwards. The release's API and
examples replace those of the release before.
"""

from __future__ import annotations

import json
import os
import pickle
import sys
import tarfile
import tempfile
import warnings
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE.parent))

import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402
from peft import PeftModel  # noqa: E402

import tsugi_kpool  # noqa: E402
from released import runs  # noqa: E402
from released.surface import surface  # noqa: E402


def in_ranks(size: int, function: Callable, *arguments: Any) -> list[Any]:
    """Run ``function(rank, *arguments)`` in ``size`` forked processes and return the results."""
    store, pipes = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False), []
    for rank in range(size):
        ours, theirs = os.pipe()
        if os.fork() == 0:
            if size > 1:
                own = dist.TCPStore("127.0.0.1", store.port, is_master=False)
                dist.init_process_group("gloo", store=own, rank=rank, world_size=size, timeout=timedelta(seconds=60))
            with os.fdopen(theirs, "wb") as pipe:
                pickle.dump(function(rank, *arguments), pipe)
            os._exit(0)
        os.close(theirs)
        pipes.append(ours)
    results = [pickle.loads(os.fdopen(pipe, "rb").read()) for pipe in pipes]
    for _ in pipes:
        os.wait()
    return results


def is_supported(fields: dict) -> bool:
    try:
        tsugi_kpool.KPoolLoraConfig(**fields)
    except (TypeError, ValueError):
        return False
    return True


def lines_of(surface: dict[str, dict[str, Any]]) -> str:
    """Format the surface as JSON with one entry per line."""
    kinds = [
        f'"{kind}": {{\n' + ",\n".join(f" {json.dumps(k)}: {json.dumps(v)}" for k, v in entries.items()) + "\n}"
        for kind, entries in surface.items()
    ]
    return "{" + ",\n".join(kinds) + "}\n"


def write_files(rank: int, folder: Path) -> None:
    """Write the remaining file types, and the outputs of those that load as models."""
    x, outputs = runs.batch(99, 0)[0], {}
    held = {**runs.HELD, "trigger": "noise_scale"}
    kinds = {
        "pool": {**held, "diagnostics_dir": str(folder / "diagnostics")},
        "pool, rslora": {"use_rslora": True, "bias": "lora_only", "modules_to_save": ["b"], "target_modules": ["a"]},
        "pool, relative": {**held, "trigger": "relative"},
    }
    for name, fields in kinds.items():
        if is_supported(fields):
            model, optimizer, pool = runs.build(fields)
            runs.train(model, optimizer, pool, range(6))
            pool.flush()
            pool.close()
            model.save_pretrained(folder / name)
            with torch.no_grad(), tsugi_kpool.whole_pool(model.eval()):
                outputs[name] = model(x)
            if name == "pool":
                for mode in ("concat", "svd", "per_adapter"):
                    tsugi_kpool.export(model, folder / mode, mode=mode)
    for path in sorted(folder.glob("*/**/adapter_config.json")):
        name = str(path.parent.relative_to(folder))
        if name not in outputs:
            with torch.no_grad():
                outputs[name] = PeftModel.from_pretrained(runs.Net(), path.parent).eval()(x)
    outputs["trainer"] = runs.by_trainer(folder / "trainer")
    for step in (4, 8):
        for path in (folder / "trainer").glob(f"checkpoint-{step}/*"):
            if step == 8 or path.name in ("README.md", "trainer_state.json.bak"):
                path.unlink()
    torch.save(outputs, folder / "outputs.pt")


def main() -> None:
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    runs.stored(0, {})  # import what the forks need
    target = HERE / sys.argv[1]
    target.mkdir()
    (HERE / "surface.json").write_text(lines_of(in_ranks(1, lambda rank: surface())[0]))
    with tarfile.open(HERE / "examples.tar.xz", "w:xz") as archive:
        for example in sorted(HERE.parents[1].glob("examples/*.py")):
            archive.add(example, f"examples/{example.name}")
    stored = {}
    for name, (size, fields) in runs.WAYS.items():
        if is_supported(fields):
            print(name, flush=True)
            stored[name] = {"fields": fields, "ranks": in_ranks(size, runs.stored, fields)}
    with tempfile.TemporaryDirectory() as folder:
        torch.save(stored, Path(folder) / "runs.pt")
        in_ranks(1, write_files, Path(folder))
        with tarfile.open(target / "stored.tar.xz", "w:xz", preset=9) as archive:
            archive.add(folder, ".")


if __name__ == "__main__":
    main()
