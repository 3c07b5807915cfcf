"""Closing the terminal saves the run, and no write to a closed terminal or pipe disturbs a stop."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from support import forked
from support.causal_models import facts
from tsugi_kpool.finetuning.folder import last_checkpoint

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="uses a pseudo-terminal")

#: Runs the command with its output on a terminal or a pipe. In step 3, ``action`` runs and a library prints.
PROGRAM = """
import fcntl, os, signal, sys, termios
from tsugi_kpool.__main__ import main
from tsugi_kpool.finetuning.training import callbacks, report
report.plot_loss = lambda *_: None
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGHUP, signal.{hangup})

reader, writer = os.{console}()
if os.isatty(writer):
    os.setsid()
    fcntl.ioctl(writer, termios.TIOCSCTTY, 0)
os.dup2(writer, 1)
os.dup2(writer, 2)
sys.stdout, sys.stderr = streams = [open(number, "w", closefd=False) for number in (1, 2)]  # a fork's are seekable

def event(self, args, state, *_, **__):
    if state.global_step == 2:
        {action}
        for stream in streams:
            print("a library's message", file=stream, flush=True)
callbacks.Progress.on_optimizer_step = event
sys.exit(main(sys.argv[1:]))
"""
CLOSE = "os.close(reader)"
CTRL_C = "signal.raise_signal(signal.SIGINT)"


def run(model, out, console="pipe", hangup="SIG_DFL", action="pass"):
    program = PROGRAM.format(console=console, hangup=hangup, action=action)
    data = Path(out).with_name("rows.jsonl")
    data.write_text("".join(json.dumps(row) + "\n" for row in facts(16)))

    options = "--use-cpu --dtype float32 --lr 1e-2 --max-steps 5 --goal generalize --eval-fraction 0".split()
    return forked.run("-c", program, "train", model, data, "--out", out, *options).returncode


def adapter(out):
    return Path(out, "adapter_model.safetensors").read_bytes()


@pytest.fixture(scope="module")
def undisturbed(llama, tmp_path_factory):
    out = tmp_path_factory.mktemp("undisturbed") / "out"
    assert run(llama, out) == 0
    return adapter(out)


@pytest.mark.long("runs train")
@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("console", "action", "number"),
    [
        pytest.param("openpty", CLOSE, "SIGHUP", id="closed terminal"),
        pytest.param("openpty", f"{CLOSE}; signal.raise_signal(signal.SIGHUP)", "SIGHUP", id="SIGHUP twice"),
        pytest.param("pipe", f"{CLOSE}; {CTRL_C}", "SIGINT", id="Ctrl-C ends tee"),
        pytest.param("pipe", f"{CLOSE}; print(flush=True); {CTRL_C}", "SIGINT", id="tee ends first"),
    ],
)
def test_a_stop_without_a_console_saves_its_step(llama, undisturbed, console, action, number):
    assert run(llama, "out", console, action=action) == 128 + signal.Signals[number]
    assert last_checkpoint(Path("out"))[1] == 3

    assert run(llama, "out") == 0
    assert adapter("out") == undisturbed


@pytest.mark.long("runs train")
def test_a_run_that_ignores_sighup_outlives_its_terminal(llama, undisturbed):
    assert run(llama, "out", "openpty", "SIG_IGN", CLOSE) == 0
    assert adapter("out") == undisturbed and Path("out/train_results.json").exists()


#: A fork would not flush its streams as an interpreter does, which then exits with 120 if that fails.
AT_EXIT = """
import atexit, contextlib, os, sys
from tsugi_kpool.finetuning.training.streams import StreamGuard
atexit.register(print, "a library's last words")
with contextlib.suppress(KeyboardInterrupt), StreamGuard():
    raise KeyboardInterrupt
os.dup2(os.open("/dev/full", os.O_WRONLY), 1)
print("the result")
sys.exit(130)
"""


@pytest.mark.parametrize("flags", [[], ["-u"]], ids=["buffered", "as under torchrun"])
def test_a_failed_write_after_a_stop_keeps_the_exit_status(flags):
    done = subprocess.run([sys.executable, *flags, "-c", AT_EXIT], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (130, "")


FULL_DISK = """
import os
from tsugi_kpool.finetuning.training.streams import StreamGuard
os.dup2(os.open("/dev/full", os.O_WRONLY), 1)
with StreamGuard():
    print("a step", flush=True)
"""


def test_a_log_on_a_full_disk_is_still_an_error():
    done = subprocess.run([sys.executable, "-c", FULL_DISK], capture_output=True, text=True)
    assert done.returncode and "No space left on device" in done.stderr
