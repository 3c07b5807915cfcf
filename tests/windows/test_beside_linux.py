"""A Linux worker and a Windows worker under Wine train in one run, whose coordinator runs on Windows too."""

import contextlib
import re
import secrets
import subprocess
import sys
import threading
import time
from pathlib import Path

import torch
from safetensors.torch import load_file

from support.chat_models import VOCABULARY, byte_tokenizer
from support.peft_models import tiny_llama
from support.ports import free_ports
from tools.windows import wine

WORKER = Path(__file__).with_name("either_worker.py")


def test_workers_end_with_the_same_bits(tmp_path, monkeypatch):
    tiny_llama(vocab_size=VOCABULARY).save_pretrained(tmp_path / "model")
    byte_tokenizer().save_pretrained(tmp_path / "model")
    (tmp_path / "qa.csv").write_text("question,answer\n" + "".join(f"Is {n**3} big?,It is {n}.\n" for n in range(400)))
    (tmp_path / "key").touch(0o600)
    (tmp_path / "key").write_text(secrets.token_hex(32))
    monkeypatch.setenv("XDG_STATE_HOME", "state")
    monkeypatch.chdir(tmp_path)

    with contextlib.ExitStack() as stack:
        coordinator = wine.start_python("-m", "tsugi_kpool", "coordinator", "--port", "0")
        stack.callback(coordinator.kill)
        lines = map(bytes.decode, coordinator.stdout)
        address = next(found[0] for line in lines if (found := re.search(r"127\.0\.0\.1:\d+#\w+", line)))

        shared = address, *(f"127.0.0.1:{port}" for port in free_ports(2))
        on_windows = wine.start_python(wine.windows_path(WORKER), "1", *shared)
        workers = subprocess.Popen([sys.executable, WORKER, "0", *shared]), on_windows
        for worker in workers:
            stack.callback(worker.kill)
        for process in coordinator, on_windows:
            threading.Thread(target=wine.print_output, args=[process], daemon=True).start()

        while None in (statuses := [worker.poll() for worker in workers]) and not any(statuses):
            time.sleep(0.1)
        assert statuses == [0, 0]

    results = (torch.load(tmp_path / f"{rank}.pt") for rank in range(2))
    torch.testing.assert_close(*results, rtol=0, atol=0)
    adapters = (load_file(tmp_path / f"out-{rank}" / "adapter_model.safetensors") for rank in range(2))
    torch.testing.assert_close(*adapters, rtol=0, atol=0)
