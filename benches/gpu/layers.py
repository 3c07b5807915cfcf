"""Times the linear layers of Llama-3-8B with K active adapters, forward and backward, relative to the frozen layers."""

import sys
from collections import defaultdict
from functools import partial

import torch

from benches.gpu.results import record
from benches.kernels.layer import Layer
from tsugi_kpool.cli.bench.timing import time_in_turns

#: The inputs and the outputs of each shape, and the number of such layers in a decoder layer.
_SHAPES = ((4096, 4096, 2), (4096, 1024, 2), (4096, 14336, 2), (14336, 4096, 1))
_TOKENS = 8192
#: The number of adapters, each of rank 16, and their dropout.
_CASES = ((1, 0.0), (4, 0.0), (8, 0.0), (1, 0.1), (4, 0.1))


def main() -> None:
    divisor = 128 if "--tiny" in sys.argv else 1
    for adapters, dropout in _CASES:
        seconds: dict[str, float] = defaultdict(float)
        for inputs, outputs, count in _SHAPES:
            sizes = _TOKENS // divisor, inputs // divisor, outputs // divisor
            layer = Layer(*sizes, adapters, dropout, torch.bfloat16, "cuda")
            if not dropout:
                layer.check(layer.ours, "ours")

            forwards = {"frozen": layer.frozen, "ours": layer.ours, "peft": layer.peft}
            steps = {name: partial(layer.step, forward) for name, forward in forwards.items()}
            for name, time in time_in_turns(steps, torch.device("cuda")).items():
                seconds[name] += count * time

        ratios = {name: round(seconds[name] / seconds["frozen"], 3) for name in ("ours", "peft")}
        record(adapters=adapters, dropout=dropout, frozen_us=round(seconds["frozen"] * 1e6), **ratios)


if __name__ == "__main__":
    main()
