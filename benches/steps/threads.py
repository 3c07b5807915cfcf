"""Estimate how a training step scales with threads, on a machine of any size. Needs Linux and a C compiler.

The threads of every parallel region run one after another (serial_openmp.c). The estimate is the critical path: the
time outside all regions, plus the slowest thread of each. Barriers and memory bandwidth are free in it, and a queue of
tasks is perfectly balanced, so real machines scale less. The speedup of two real threads is measured as a check.

The model has a fifth of the layers and the vocabulary of SmolLM2-135M, with random weights in bfloat16.
"""

import argparse
import ctypes
import gc
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from torch import Tensor
from transformers import LlamaConfig, LlamaForCausalLM

from benches import measure
from tsugi_kpool import use_backend

SHAPE = dict(hidden_size=576, intermediate_size=1536, num_attention_heads=9, num_key_value_heads=3, vocab_size=9830)
BATCHES = ((2, 256), (4, 48))
THREADS = (2, 8, 16, 64)
Row = dict[str, float]


class Step:
    def __init__(self, layers: int):
        torch.manual_seed(0)
        config = LlamaConfig.from_dict(
            SHAPE | dict(num_hidden_layers=layers, tie_word_embeddings=True, use_cache=False)
        )
        lora = LoraConfig(r=16, target_modules="all-linear", init_lora_weights=False)
        self._model = get_peft_model(LlamaForCausalLM(config).bfloat16(), lora).train()
        self._trained = [parameter for parameter in self._model.parameters() if parameter.requires_grad]
        use_backend(self._model, "tsugi")

    def __call__(self, ids: Tensor) -> list[Tensor | None]:
        """Return the gradients."""
        for parameter in self._trained:
            parameter.grad = None
        self._model(input_ids=ids, labels=ids).loss.backward()
        return [parameter.grad for parameter in self._trained]


def estimates(library: ctypes.CDLL, layers: int, rounds: int) -> Iterator[Row]:
    """Run in a process that has preloaded the library."""
    threads = ctypes.c_int.in_dll(library, "threads")
    counters = [ctypes.c_double.in_dll(library, name) for name in ("work", "span", "regions")]
    step = Step(layers)
    gc.disable()

    for shape in BATCHES:
        ids = torch.randint(SHAPE["vocab_size"], shape)
        expected = step(ids)
        runs: dict[int, list[tuple[float, float, float]]] = {count: [] for count in (1, *THREADS)}
        for count in [*runs] * rounds:
            threads.value = count
            for counter in counters:
                counter.value = 0
            start = time.thread_time()
            gradients = step(ids)
            total = time.thread_time() - start

            threads.value = 1
            torch.testing.assert_close(gradients, expected, rtol=0, atol=0)
            work, span, regions = (counter.value for counter in counters)
            runs[count].append((total - work + span, total - work, regions))

        alone = [path for path, _, _ in runs[1]]
        for count in THREADS:
            paths, serial, regions_of_runs = map(list, zip(*runs[count]))
            shares = {"speedup": measure.ratio(alone, paths), "serial_share": measure.ratio(serial, alone)}
            yield {"tokens": ids.numel(), "threads": count, **shares, "regions": regions_of_runs[0]}


def in_serial_process(arguments: list[str]) -> list[Row]:
    with tempfile.TemporaryDirectory() as folder:
        library, source = f"{folder}/serial_openmp.so", Path(__file__).with_name("serial_openmp.c")
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", source, "-o", library, "-ldl"], check=True)

        settings = {"LD_PRELOAD": library, "OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}
        environment = os.environ | settings | {"PYTHONPATH": os.pathsep.join(sys.path)}
        command = [sys.executable, "-m", "benches", "threads", *arguments, "--inside", library]
        done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True)
    return [*map(json.loads, done.stdout.splitlines())]


def measured_on_two_threads(layers: int, rounds: int) -> Iterator[Row]:
    step, before = Step(layers), torch.get_num_threads()
    for shape in BATCHES:
        ids = torch.randint(SHAPE["vocab_size"], shape)
        step(ids)
        times: dict[int, list[float]] = {1: [], 2: []}
        for count in [*times] * rounds:
            torch.set_num_threads(count)
            start = time.perf_counter()
            step(ids)
            times[count].append(time.perf_counter() - start)

        torch.set_num_threads(before)
        yield {"tokens": ids.numel(), "threads": 2, "measured_speedup": measure.ratio(times[1], times[2])}


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches threads", description=__doc__)
    parser.add_argument("--layers", type=int, default=6)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--json", type=Path, help="output file for the results")
    parser.add_argument("--inside", help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if options.inside:
        for row in estimates(ctypes.CDLL(options.inside), options.layers, options.rounds):
            print(json.dumps(row))
        return

    rows = in_serial_process(["--layers", str(options.layers), "--rounds", str(options.rounds)])
    rows += measured_on_two_threads(options.layers, options.rounds)
    measure.write(options.json, {"rows": measure.print_rows(rows)})
