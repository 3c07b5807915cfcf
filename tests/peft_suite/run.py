"""Run PEFT's own LoRA tests, unchanged, on the tsugi backend.

    python tests/peft_suite/run.py [--every N] [--coverage FILE] [more pytest arguments]

Downloads the installed PEFT version's sdist to build/peft-suite/ once, then runs the LoRA tests of
test_custom_models.py and all of test_target_parameters.py with plugin.py. hub.py creates the models that they load.

Fails if a test fails or if too few calls ran on the operators, since the fallback alone would pass. Prints the share of
calls per operator and fallback reason; --coverage FILE saves that table. --every N runs every Nth test.
"""

import argparse
import importlib.metadata
import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
FILES = ["tests/test_custom_models.py", "tests/test_target_parameters.py"]
SELECTION = [*FILES, "-k", "LoraConfig and not AdaLoraConfig or test_target_parameters"]


def fetch(version: str) -> Path:
    """The unpacked tests of this PEFT version."""
    target = ROOT / "build" / "peft-suite" / f"peft-{version}"
    if target.exists():
        return target
    print(f"fetching the tests of peft {version}", flush=True)
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=target.parent) as scratch:
        command = [sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check", "--no-deps"]
        command += ["--no-binary", "peft", "--dest", scratch, f"peft=={version}"]
        if subprocess.run(command).returncode != 0:
            sys.exit(f"peft_suite: could not download the source distribution of peft {version}")
        unpacked = Path(scratch) / "unpacked"
        with tarfile.open(next(Path(scratch).glob("peft-*.tar.gz"))) as archive:
            # Older patch versions of Python 3.10 and 3.11 have no filters.
            archive.extraction_filter = getattr(tarfile, "data_filter", None)
            archive.extractall(unpacked)
        source = next(unpacked.iterdir())
        # The source distribution leaves this one out, and the test files import each other relatively.
        (source / "tests" / "__init__.py").touch()
        source.rename(target)
    return target


def make_hub() -> Path:
    """Rebuild the local Hub cache, since its models depend on the installed versions."""
    folder = ROOT / "build" / "peft-suite" / "hub"
    subprocess.run([sys.executable, HERE / "hub.py", folder], check=True)
    return folder


def main() -> int:
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--every", default="1")
    parser.add_argument("--coverage", type=Path)
    options, more = parser.parse_known_args()
    source = fetch(importlib.metadata.version("peft"))
    hub = make_hub()
    environment = {
        **os.environ,
        "HF_HUB_OFFLINE": "1",
        "HF_HUB_CACHE": str(hub),
        "PYTHONPATH": os.pathsep.join([str(HERE), str(ROOT / "python"), os.environ.get("PYTHONPATH", "")]),
        # The layers are too small for threads to help, so parallelize over processes.
        "OMP_NUM_THREADS": "1",
        "TSUGI_EVERY": options.every,
    }
    if options.coverage is not None:
        environment["TSUGI_COVERAGE"] = str(options.coverage.resolve())
    # -o addopts: PEFT's own options want pytest plugins that its tests do not need.
    command = [sys.executable, "-m", "pytest", "-q", "--no-header", "-p", "plugin", "-o", "addopts=", "-W", "ignore"]
    # Every process collects the whole suite, which takes as long as running a sample of it.
    processes = "auto" if options.every == "1" else "0"
    command += ["-p", "no:cacheprovider", "--tb=short", "-n", processes, "--maxprocesses", "4", *SELECTION, *more]
    return subprocess.run(command, cwd=source, env=environment).returncode


if __name__ == "__main__":
    sys.exit(main())
