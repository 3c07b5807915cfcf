"""Option parsing without torch, and interrupts."""

from __future__ import annotations

import importlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import tsugi_kpool
from tsugi_kpool.cli import demo, options
from tsugi_kpool.pool import config, export

PACKAGES = Path(tsugi_kpool.__file__).parent.parent
ROOT = PACKAGES.parent


def start(folder: Path, *arguments: str, torch: str, ignoring: bool = False, **variables: str) -> subprocess.Popen:
    """Start the CLI in a subprocess whose ``torch`` module has the given source.

    The SIGINT handler is always set, because background jobs, possibly including this test run, inherit SIG_IGN.
    """
    handler = signal.SIG_IGN if ignoring else signal.SIG_DFL
    (folder / "torch.py").write_text(torch)
    return subprocess.Popen(
        [sys.executable, "-m", "tsugi_kpool", *arguments],
        env={**os.environ, "PYTHONPATH": f"{folder}{os.pathsep}{PACKAGES}", **variables},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, handler),
    )


IMPORTED = "raise SystemExit('torch was imported')"


@pytest.mark.parametrize(
    ("arguments", "status", "expected"),
    [
        (["--version"], 0, f"tsugi-kpool {tsugi_kpool.__version__}"),
        (["--help"], 0, "Fine-tune with LoRA on your own data"),
        ([], 2, "talk to an adapter or a model"),
        (["demon"], 2, "invalid choice: 'demon'"),
        (["demo", "--help"], 0, "--pool-active K"),
        (["demo", "--steps", "-3"], 2, "argument --steps: -3 is not a whole number of at least 1"),
        (["demo", "--routing", "robin"], 2, "invalid choice: 'robin'"),
        (["doctor", "--help"], 0, "Print versions, CPU features and devices"),
        (["doctor", "--fast"], 2, "unrecognized arguments: --fast"),
        (["report", "--help"], 0, "report runs/kpool"),
        (["simulate", "--help"], 0, "simulate --run runs/kpool --mbit 100"),
        (["simulate", "--mbit", "0"], 2, "argument --mbit: 0 is not a number above 0"),
        (["simulate", "--spread", "nan"], 2, "argument --spread: nan is not a number from 0 to 1"),
        (["simulate", "--nodes", "10", "1e3"], 2, "argument --nodes: 1e3 is not a whole number of at least 1"),
        (["report"], 2, "the following arguments are required: PATH"),
        (["export", "--help"], 0, "export my-pool my-lora --mode svd --r 16"),
        (["export", "pool", "--mode", "sum"], 2, "invalid choice: 'sum'"),
        (["verify", "--help"], 0, "verify my-lora --against http://127.0.0.1:8000"),
        (["verify", "my-lora"], 2, "the following arguments are required: --against"),
        (["merge", "--help"], 0, "merge law medicine --into both"),
        (
            ["merge", "a", "b", "--weights", "1", "0", "--into", "c"],
            2,
            "argument --weights: 0 is not a number other than 0",
        ),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
def test_options_are_parsed_without_torch(tmp_path, arguments, status, expected):
    process = start(tmp_path, *arguments, torch=IMPORTED)
    out, err = process.communicate(timeout=60)
    assert process.returncode == status, err
    assert expected in out + err


def test_command_imports_torch(tmp_path):
    _, err = start(tmp_path, "doctor", torch=IMPORTED).communicate(timeout=60)
    assert err == "torch was imported\n"


#: How libraries handle a KeyboardInterrupt during import.
IMPORTS = {
    "propagated": "time.sleep(60)",
    "turned into ImportError": "try:\n    time.sleep(60)\nexcept BaseException:\n    raise ImportError('torch')",
    "swallowed": "try:\n    time.sleep(60)\nexcept BaseException:\n    time.sleep(60)",
}


@pytest.mark.parametrize("kind", IMPORTS)
def test_interrupt_during_import_exits(tmp_path, kind):
    process = start(tmp_path, "doctor", torch=f"import time\nprint('importing', flush=True)\n{IMPORTS[kind]}")
    assert process.stdout.readline() == "importing\n"
    process.send_signal(signal.SIGINT)
    _, err = process.communicate(timeout=30)
    assert (process.returncode, err) == (130, "\ninterrupted\n")


def test_interrupt_exits_although_stderr_is_closed(tmp_path):
    program = f"import time\nprint('importing', flush=True)\n{IMPORTS['propagated']}"
    process = start(tmp_path, "doctor", torch=program)
    assert process.stdout.readline() == "importing\n"
    process.stderr.close()
    process.send_signal(signal.SIGINT)
    assert process.wait(30) == 130


def test_ignored_sigint_stays_ignored(tmp_path):
    program = "import sys\nprint('importing', flush=True)\nsys.exit(sys.stdin.read())"
    process = start(tmp_path, "doctor", torch=program, ignoring=True)
    assert process.stdout.readline() == "importing\n"
    process.send_signal(signal.SIGINT)
    assert process.communicate("read on", timeout=30)[1] == "read on\n"


def test_broken_pipe_exits_quietly(tmp_path):
    process = start(tmp_path, "doctor", torch="import sys\nprint(sys.stdin.readline())\nprint('x' * 10**6)")
    process.stdout.close()
    process.stdin.close()
    process.wait(60)
    assert (process.returncode, process.stderr.read()) == (141, "")


def test_bitsandbytes_warning_is_silenced(tmp_path):
    logs = "import logging\nlogging.getLogger('bitsandbytes.backends.cpu.ops').warning('Failed to load')\n"
    _, err = start(tmp_path, "doctor", torch=logs + IMPORTED).communicate(timeout=60)
    assert err == "torch was imported\n"


def test_option_choices_match_implementation():
    assert options.DTYPES == tuple(demo.DTYPES)
    assert options.ROUTING_STRATEGIES == config.ROUTING_STRATEGIES
    assert options.EXPORT_MODES == export.MODES


def test_every_command_has_a_module_and_is_documented():
    parser = options.make_parser()
    commands = next(action for action in parser._actions if action.dest == "command").choices
    reference = (ROOT / "docs" / "options.md").read_text()
    assert {"demo", "doctor"} <= set(commands)
    for name, command in commands.items():
        assert command.format_help().count(f"\n  {command.prog}") == 2, f"{name} --help must end with two examples"
        assert callable(importlib.import_module(f"tsugi_kpool.cli.{name}").main)
        assert f"\n## {name}\n" in reference, name
