"""Processes that fork from a server which has imported torch, PEFT and transformers. Those imports take 10 s or more.

Start a new interpreter instead if a test is about importing, about a variable that libraries read when they load, or
about what happens when the interpreter exits.
"""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import multiprocessing
import os
import runpy
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import torch

from support.ports import free_ports

#: The server imports these modules. PEFT imports bitsandbytes when it creates its first layer.
PRELOADED = [
    "torch._dynamo",
    "bitsandbytes",
    "matplotlib.figure",
    "transformers.models.llama.modeling_llama",
    "tsugi_kpool.finetuning.run",
    "tsugi_kpool.pool.attach",
    "tsugi_kpool.sideband",
]
CONTEXT = multiprocessing.get_context("spawn" if sys.platform == "win32" else "forkserver")


class Python:
    """Starts ``python ARGUMENTS``, which are a script, ``-m MODULE`` or ``-c CODE`` with their own arguments.

    ``variables`` are added to the environment. The process is killed when the ``with`` block ends.
    """

    def __init__(self, *arguments, **variables):
        self.arguments = [str(argument) for argument in arguments]
        self._folder = tempfile.TemporaryDirectory()
        self._outputs = [Path(self._folder.name, name) for name in ("stdout", "stderr")]
        for output in self._outputs:
            output.touch()

        environment = {**os.environ, **variables}
        self._process = CONTEXT.Process(target=_run_program, args=(self.arguments, environment, self._outputs))
        self._process.start()

    @property
    def pid(self):
        return self._process.pid

    @property
    def is_alive(self):
        return self._process.is_alive()

    @property
    def output(self):
        """What the process has printed so far, on both streams."""
        return "".join(output.read_text() for output in self._outputs)

    def wait_for(self, text):
        """Wait until the process has printed ``text``."""
        while True:
            has_ended = not self._process.is_alive()
            if text in self._outputs[0].read_text():
                return
            assert not has_ended, self.wait()
            time.sleep(0.02)

    def send_signal(self, number):
        os.kill(self._process.pid, number)

    def wait(self):
        """Return the exit status and the output, as ``subprocess.run`` does."""
        self._process.join()
        stdout, stderr = (output.read_text() for output in self._outputs)
        return subprocess.CompletedProcess(self.arguments, self._process.exitcode, stdout, stderr)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._process.kill()
        self._process.join()
        self._folder.cleanup()


def run(*arguments, **variables):
    """Run ``python ARGUMENTS`` to its end."""
    with Python(*arguments, **variables) as process:
        return process.wait()


def run_ranks(size, *arguments):
    """Run ``python ARGUMENTS`` on ``size`` ranks that have torchrun's variables, and return the result of each."""
    (port,) = free_ports(1)
    shared = {
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(port),
        "WORLD_SIZE": str(size),
        "LOCAL_WORLD_SIZE": str(size),
    }
    with contextlib.ExitStack() as stack:
        ranks = [
            stack.enter_context(Python(*arguments, RANK=rank, LOCAL_RANK=rank, **shared))
            for rank in map(str, range(size))
        ]
        return [rank.wait() for rank in ranks]


def call(function, *arguments):
    """Return ``function(*arguments)`` from a process of its own, or raise its exception."""
    with CONTEXT.Pool(1, _adopt, [dict(os.environ)]) as pool:
        return pool.apply(function, arguments)


def _adopt(environment):
    """Replace the environment, which is that of the moment when the server started."""
    os.environ.clear()
    os.environ.update(environment)
    tempfile.tempdir = None
    torch.set_num_threads(1)
    gc.freeze()  # a collection would copy every page of the imported modules


def _run_program(arguments, environment, outputs):
    _adopt(environment)
    faulthandler.enable()
    for stream, output in zip((sys.stdout, sys.stderr), outputs):
        with output.open("a") as file:
            os.dup2(file.fileno(), stream.fileno())

    first, *rest = arguments
    if first == "-c":
        sys.argv = ["-c", *rest[1:]]
        exec(rest[0], {"__name__": "__main__"})
    elif first == "-m":
        sys.argv = rest
        runpy.run_module(rest[0], run_name="__main__", alter_sys=True)
    else:
        sys.argv = arguments
        sys.path.insert(0, str(Path(first).resolve().parent))
        runpy.run_path(first, run_name="__main__")
