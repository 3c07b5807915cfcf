"""Runs ``tsugi-kpool train`` for tasks.py, and prints its peak of resident memory in GB as the last line. Needs Linux.

With ``--peft``, the same recipe runs on plain PEFT, in its fastest dtype and with batches of similar lengths.
"""

import contextlib
import os
import sys
from collections.abc import Iterator
from unittest import mock

import torch

from benches.measure import peak_mb
from tsugi_kpool import _native, use_backend
from tsugi_kpool.__main__ import main as command
from tsugi_kpool.finetuning.models import model


@contextlib.contextmanager
def on_plain_peft() -> Iterator[None]:
    with (
        mock.patch.object(model, "use_backend", lambda adapted, **_: use_backend(adapted, "peft")),
        mock.patch.object(torch, "set_float32_matmul_precision"),
    ):
        yield


def run(arguments: list[str]) -> int:
    is_peft = "--peft" in arguments
    arguments = [argument for argument in arguments if argument != "--peft"]
    if is_peft and not _native.build_info()["torch_bfloat16_product_is_fast"]:
        arguments += ["--dtype", "float32"]

    with on_plain_peft() if is_peft else contextlib.nullcontext():
        status = command(["train", *arguments])
    print(peak_mb(os.getpid()) / 1000)
    return status


if __name__ == "__main__":
    sys.exit(run(sys.argv[1:]))
