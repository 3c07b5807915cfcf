"""Uses the installed package as a newcomer would: ``python tests/project/installed.py native|python``.

The workflows run this on every platform, and test_pure_python.py runs it with the Unix-only modules hidden.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import warnings
from collections.abc import Iterator
from pathlib import Path

import torch
from peft import LoraConfig, PeftModel, get_peft_model

import tsugi_kpool
from tsugi_kpool.__main__ import main

sys.path.append(str(Path(__file__).resolve().parents[1]))
from support.chat_models import VOCABULARY, byte_tokenizer  # noqa: E402
from support.peft_models import tiny_llama  # noqa: E402


@contextlib.contextmanager
def coordinator(environment: dict[str, str]) -> Iterator[str]:
    """Run ``tsugi-kpool coordinator`` on loopback, and yield its address."""
    command = [sys.executable, "-m", "tsugi_kpool", "coordinator", "--port", "0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as process:
        try:
            yield next(found[0] for line in process.stdout if (found := re.search(r"127\.0\.0\.1:\d+#\w+", line)))
        finally:
            process.kill()


def base():
    return tiny_llama(vocab_size=VOCABULARY, initializer_range=0.2)


def check_layers(is_native: bool) -> None:
    assert main(["doctor"]) == 0
    model = get_peft_model(base(), LoraConfig(target_modules=["q_proj"]))
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        report = tsugi_kpool.use_backend(model)
        with tsugi_kpool.use_backend():
            get_peft_model(base(), LoraConfig(target_modules=["q_proj"]))
    messages = [str(each.message) for each in warned if "tsugi" in str(each.message)]
    assert ["has no kernels" in message for message in messages] == ([] if is_native else [True]), messages
    assert [layer.accelerated for layer in report.layers] == [is_native] * 2
    assert is_native or all("pure Python build" in layer.reason for layer in report.layers)


def check_operators() -> None:
    assert main("bench --verify --sizes tiny --dtype float32 --compile-seconds 0 --json bench.json".split()) == 0
    rows = json.loads(Path("bench.json").read_text())["rows"]
    assert {row["operator"] for row in rows if row["seconds"]} == set(tsugi_kpool.ops.OPERATIONS)


def check_training() -> None:
    base().save_pretrained("model")
    byte_tokenizer().save_pretrained("model")
    Path("qa.csv").write_text("question,answer\n" + "".join(f"Is {n**3} big?,Yes it is.\n" for n in range(40)))
    train = "train model qa.csv --use-cpu --dtype float32 --learning-rate 1e-2 --max-steps 20 --eval-fraction 0.05 --out".split()
    assert main([*train, "alone"]) == 0
    with coordinator(dict(os.environ)) as address:
        assert main([*train, "joined", "--coordinator", address]) == 0
    for folder in "alone", "joined":
        before, *_, after = json.loads(Path(folder, "train_results.json").read_text())["held_out_loss"].values()
        assert after < before, (folder, before, after)


def check_adapter_tools() -> None:
    config = tsugi_kpool.KPoolLoraConfig(r=2, n_adapters=2, target_modules=["q_proj"], init_lora_weights=False)
    get_peft_model(base(), config).save_pretrained("pool")
    assert main(["export", "pool", "exported", "--base", "model"]) == 0
    shutil.copytree("exported", "copy")
    assert main(["merge", "exported", "copy", "--weights", "0.25", "0.75", "--into", "merged"]) == 0
    tokens = torch.arange(8)[None]
    exported, merged = (PeftModel.from_pretrained(base(), name)(tokens).logits for name in ("exported", "merged"))
    torch.testing.assert_close(merged, exported, atol=1e-4, rtol=1e-4)
    assert not torch.allclose(merged, base()(tokens).logits, atol=1e-2)


if __name__ == "__main__":
    is_native = {"native": True, "python": False}[sys.argv[1]]
    assert tsugi_kpool.ops.available() == is_native, tsugi_kpool.ops.unavailable_reason
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        os.environ["XDG_CACHE_HOME"] = os.environ["XDG_STATE_HOME"] = folder
        os.chdir(folder)
        check_layers(is_native)
        check_operators()
        check_training()
        check_adapter_tools()
        os.chdir(Path(folder).parent)  # Windows cannot delete the working directory
