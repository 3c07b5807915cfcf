"""Run llama.cpp's server on a GGUF model, with adapters that are converted for it."""

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from ...finetuning.config import FinetuneConfig
from ...finetuning.errors import FinetuneError
from ..client import open_url
from ..common import CommandError, handling

START_TIMEOUT_S = 300
STOP_TIMEOUT_S = 10
#: Signals that become ``SystemExit``, because their default action would leave child processes running.
_TERMINATING = signal.SIGTERM, getattr(signal, "SIGHUP", signal.SIGTERM)  # Windows has no SIGHUP


@contextlib.contextmanager
def llama_server(model: Path, base: str, adapters: dict[str, Path]) -> Iterator[str]:
    """Serve ``model`` with the named adapters on loopback, and yield the URL. The server stops when the block exits."""
    if not model.is_file():
        raise CommandError(f"--against {model} is neither an http(s):// URL nor an existing GGUF file")
    program = shutil.which("llama-server")
    if program is None:
        raise CommandError("serving a GGUF file needs llama.cpp: put llama-server on PATH")
    with handling(lambda number, _: sys.exit(128 + number), *_TERMINATING), tempfile.TemporaryDirectory() as folder:
        files = [f"{folder}/{name}.gguf" for name in adapters]
        for file, adapter in zip(files, adapters.values()):
            _convert(adapter, base, file)
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            port = free.getsockname()[1]
        command = [program, "-m", str(model), "--host", "127.0.0.1", "--port", str(port), "-c", "2048", "-np", "1"]
        command += ["--lora-init-without-apply", "--lora", ",".join(files)]
        with open(f"{folder}/log", "w") as log, subprocess.Popen(command, stdout=log, stderr=log) as server:
            try:
                url = f"http://127.0.0.1:{port}"
                _wait_until_ready(server, url, Path(log.name))
                yield url
            finally:
                server.terminate()
                try:
                    with contextlib.suppress(subprocess.TimeoutExpired):
                        server.wait(STOP_TIMEOUT_S)
                finally:
                    server.kill()


def _convert(adapter: Path, base: str, file: str) -> None:
    """llama.cpp's own script knows more architectures, but needs the original checkpoint."""
    from ...finetuning.gguf.read.location import is_gguf_name
    from ...finetuning.models.source import open_model

    script = Path(os.environ.get("LLAMA_CPP", "."), "convert_lora_to_gguf.py")
    if is_gguf_name(base) or not script.is_file():
        from ...finetuning.export.gguf_adapter import write_gguf_adapter  # which needs the gguf package

        try:
            write_gguf_adapter(open_model(FinetuneConfig(str(adapter), "", base=base)), Path(file))
        except FinetuneError as error:
            raise CommandError(
                f"{error}. To try llama.cpp's converter, set LLAMA_CPP to the folder of {script.name}"
            ) from None
        return

    base_option = ["--base" if Path(base).is_dir() else "--base-model-id", base]
    command = [sys.executable, str(script), *base_option, "--outtype", "f32", "--outfile", file, str(adapter)]
    run = subprocess.run(command, capture_output=True, text=True)
    if run.returncode:
        message = (run.stderr.strip().splitlines() or ["no error message"])[-1]
        raise CommandError(f"llama.cpp's converter failed on {adapter}: {message}")


def _wait_until_ready(server: subprocess.Popen[bytes], url: str, log: Path) -> None:
    deadline = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError), open_url(urllib.request.Request(f"{url}/health"), timeout=5):
            return
        if server.poll() is not None:
            errors = (line for line in log.read_text(errors="replace").splitlines() if "error" in line.lower())
            message = next(errors, "no error message")
            raise CommandError(f"llama-server exited with status {server.returncode}: {message}")
        time.sleep(0.2)
    raise CommandError(f"llama-server was not ready after {START_TIMEOUT_S} s")
