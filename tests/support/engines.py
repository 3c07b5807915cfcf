"""llama.cpp's server and Ollama, each on a loopback port of its own."""

import contextlib
import json
import os
import subprocess
import tempfile
import time
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from support.ports import free_ports

BUILD = Path(__file__).parents[2] / "build"
LLAMA_SERVER, OLLAMA = BUILD / "llama.cpp/bin/llama-server", BUILD / "ollama/bin/ollama"
needs_llama_cpp = pytest.mark.skipif(not LLAMA_SERVER.exists(), reason="run `make build/llama.cpp`")
needs_ollama = pytest.mark.skipif(not OLLAMA.exists(), reason="run `make build/ollama`")


def stop(process):
    """Let a server end its own children, and kill it if it stays. llama-server sometimes hangs after SIGTERM."""
    process.terminate()
    try:
        process.wait(timeout=20)
    except subprocess.TimeoutExpired:
        process.kill()


class Server:
    def __init__(self):
        (self.port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{self.port}"

    def request(self, path, **body):
        request = urllib.request.Request(self.url + path, json.dumps(body).encode() if body else None)
        request.add_header("Content-Type", "application/json")
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=300) as reply:
                return json.load(reply)
        except urllib.error.HTTPError as error:
            with error:
                raise OSError(error.read().decode()) from None

    @contextlib.contextmanager
    def running(self, command, ready, environment=None):
        with tempfile.TemporaryFile() as log:
            with subprocess.Popen([*map(str, command)], env=environment, stdout=log, stderr=log) as process:
                try:
                    while not self._answers(ready):
                        assert process.poll() is None, os.pread(log.fileno(), 10**6, 0).decode(errors="replace")[-2000:]
                        time.sleep(0.02)
                    yield self
                finally:
                    stop(process)

    def _answers(self, path):
        with contextlib.suppress(OSError):
            return self.request(path)
        return False


def llama_server(*arguments):
    """Idle threads spin, which is very slow beside other tests, so the servers get one."""
    server = Server()
    command = [LLAMA_SERVER, *arguments, "--host", "127.0.0.1", "--port", server.port, "--threads", 1, "--fit", "off"]
    return server.running(command, "/health")


class Ollama(Server):
    def serving(self, home, parallel=1):
        self.environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(home),
            "OLLAMA_HOST": f"127.0.0.1:{self.port}",
            "OLLAMA_NO_CLOUD": "1",
            "OLLAMA_MAX_LOADED_MODELS": "1",
            "OLLAMA_NUM_PARALLEL": str(parallel),
        }
        return self.running([OLLAMA, "serve"], "/api/version", self.environment)

    def create(self, name, modelfile):
        with open(modelfile, "a") as file:
            file.write("PARAMETER num_thread 1\n")
        done = subprocess.run([OLLAMA, "create", name, "-f", modelfile], env=self.environment, capture_output=True)
        assert done.returncode == 0, done.stderr.decode()[-500:]

    def chat(self, model, messages, options=None, **more):
        options = {"num_predict": 1} | (options or {})
        return self.request("/api/chat", model=model, messages=messages, stream=False, options=options, **more)

    def first_token(self, model, prompt):
        """Return a reply with the 20 likeliest first tokens.

        Ollama reports nothing for a token that is only a part of a character, so the format forces a digit. The chat
        endpoint would ignore the format until a reasoning model has finished reasoning.
        """
        fields = {"format": {"const": 1}, "logprobs": True, "top_logprobs": 20, "options": {"num_predict": 4}}
        return self.request("/api/generate", model=model, prompt=prompt, raw=True, stream=False, **fields)

    def render(self, model, messages, **more):
        return self.chat(model, messages, _debug_render_only=True, **more)["_debug_info"]["rendered_template"]
