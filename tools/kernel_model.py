"""Predicts CUDA kernel times on an A100, H100 or H200 from the SASS in the built library. No GPU is needed.

    python tools/kernel_model.py [--device H100] [--rows 8192] [--rank 16]

This is a
roofline model of the real launches: a main-loop step takes the longer of its memory time and its issue time, and
blocks run in waves. It ignores partial writes, cold caches and overlap between kernels. Expect an error of about
25%.
"""

from __future__ import annotations

import argparse
import re
from dataclasses import dataclass, replace
from math import ceil

import machine_code

from tsugi_kpool import _native


@dataclass(frozen=True)
class Device:
    processors: int
    shared: int  # bytes of shared memory per SM
    clock: float
    bandwidth: float  # achieved by a copy
    product: float  # FLOP/s of the base GEMMs
    cache: float = 50e6  # bytes of L2
    architecture: str = "sm_90"

    @property
    def share(self) -> float:
        """Return the memory bandwidth per SM, in bytes per clock cycle."""
        return self.bandwidth / self.processors / self.clock


H100 = Device(132, 228 * 1024, 1.755e9, 3.0e12, 700e12)
DEVICES = {
    "A100": Device(108, 164 * 1024, 1.41e9, 1.73e12, 245e12, 40e6, "sm_80"),
    "H100": H100,
    "H200": Device(132, 228 * 1024, 1.98e9, 4.3e12, 750e12),
}
#: Instructions per cycle of each of the four warp schedulers, with one 8-warp block per SM and with more.
ISSUE_ONE, ISSUE_MORE = 0.5, 0.72
#: Cycles of a block's prologue and epilogue.
BESIDE = 2500
#: Partial sums are reduced from L2 as far as they fit: startup latency in seconds, and bandwidth in bytes per second.
GAP, CACHE = 2.0e-6, 5.5e12
#: Llama-3-8B: the layers that share an input, with their in- and out-features.
LAYERS = {
    "q, k, v": (4096, [4096, 1024, 1024]),
    "o": (4096, [4096]),
    "gate, up": (4096, [14336, 14336]),
    "down": (14336, [4096]),
}


@dataclass(frozen=True)
class Adapters:
    ranks: list[int]
    p: float = 0.0  # dropout probability
    wide: bool = False  # float32 adapters with bfloat16 activations


@dataclass(frozen=True)
class Work:
    steps: int  # per block
    bytes: float  # memory traffic per step
    instructions: float  # per warp and step


def work(
    name: str, kernel: machine_code.Kernel, grid, rows: int, inputs: int, outputs: int, ranks: list[int], p: float
) -> Work:
    """Return the work of one block of a launch. See the kernels' comments for the tile sizes."""
    total = sum(ranks)
    k = ceil(len(ranks) / grid[1])  # adapters per block
    rings = [loop for loop in kernel.loops if loop.is_ring]
    # The dropout loop is the one with nested per-adapter loops.
    deep = [loop for loop in rings if any(inner.inner for inner in loop.inner)]
    plain = max((loop for loop in rings if loop not in deep), key=lambda loop: len(loop.path), default=None)
    if "lora_shrink" in name:
        ring = deep[0].executed([2], [k]) if p else plain.executed([2])
        return Work(ceil(inputs / 64 / grid[2]), 128 * 64 * 2, ring)
    if "lora_x_pass" in name:
        ring = deep[0].executed([k], [4]) if p else plain.executed([2])
        return Work(ceil(rows / 64 / grid[2]), 64 * 128 * 2, ring)
    if "lora_dy_pass" in name:
        element = 6 if "bf16_f32" in name else 2  # a float is split in three bf16
        strip = 32768 // (int(name.rsplit("r", 1)[1]) * element) // 128 * 128
        return Work(ceil(rows / 64 / grid[2]), 64 * strip * 2, plain.executed([8, 4]))
    # lora_expand and lora_dx: a block is one step. 16 columns of R are in the path already.
    if "lora_expand" in kernel.name:
        kernel = kernel.without("LD.E", "LDG.E")  # these layers have no bias, so src is never loaded
    once, further = len(kernel.step), ceil(total / 16) - 1
    if "masked" in name:
        (adapters,) = kernel.loops[0].inner
        return Work(1, 128 * 128 * 2 + k * 128 * 16, once + (k - 1) * len(adapters.path) + 20 * further)
    inner = min((loop for outer in kernel.loops for loop in (outer, *outer.inner)), key=lambda loop: len(loop.path))
    return Work(1, 128 * 128 * 2, once + further * (len(inner.path) + 30))


def seconds(name: str, grid, shared: int, work: Work, registers: int, device: Device) -> float:
    blocks = grid[0] * grid[1] * grid[2]
    together = max(
        1, min(65536 // (registers * 256), device.shared // (shared + 2048), ceil(blocks / device.processors))
    )
    waves = ceil(blocks / (device.processors * together))
    issue = ISSUE_MORE if together > 1 else ISSUE_ONE
    step = max(together * work.bytes / device.share, together * 8 * work.instructions / 4 / issue)
    # Single-step blocks overlap with their successors; a pipelined block pays for its prologue.
    beside = BESIDE if work.steps > 1 else 600
    return waves * (work.steps * step + beside) / device.clock


def of_scratch(size: float, device: Device) -> float:
    """Return the seconds of a kernel that reads this many bytes of scratch. What exceeds L2 is written out first."""
    spilled = max(size - device.cache, 0.0)
    return GAP + (size - spilled) / CACHE + 2 * spilled / device.bandwidth


def layer(
    kernels, registers, rows: int, inputs: int, outputs: int, adapters: Adapters, onto: bool, device: Device
) -> dict[str, float]:
    """Return the seconds per launch of a linear layer, forward and backward. ``onto`` accumulates into dx."""
    times: dict[str, float] = {}
    partial, before = 0.0, ""
    ranks, p, total = adapters.ranks, adapters.p, sum(adapters.ranks)
    of_device = device.processors, device.shared
    for name, grid, shared in _native.kernel_launches(rows, inputs, outputs, ranks, p, adapters.wide, *of_device):
        stem = re.sub(r"tsugi_lora_|_b?f\d+.*", "", name)
        if stem == "reduce":  # reads the previous kernel's partials
            times[f"{before} sums"] = of_scratch(partial, device)
            continue
        before = stem
        partial = {
            "shrink": grid[2] * rows * total,
            "x_pass": grid[2] * inputs * total,
            "dy_pass": (grid[0] * rows + grid[2] * outputs) * total,
        }.get(stem, 0) * 4.0
        done = work(name, kernels[name], grid, rows, inputs, outputs, ranks, p)
        if stem.startswith("dx") and onto:
            done = replace(done, bytes=2 * done.bytes)
        times[stem] = seconds(name, grid, shared, done, registers[name], device)
    # cuBLAS reads the output that it accumulates into; about 1/3 of that time is not hidden.
    times["onto y"], times["onto dx"] = (0.35 * rows * size * 2 / device.bandwidth for size in (outputs, inputs))
    return times


def of_one_x(
    kernels, registers, rows: int, inputs: int, outputs: list[int], adapters: Adapters, device: Device
) -> dict[str, float]:
    """Return the same for layers that share an input, and accumulate into one dx."""
    times: dict[str, float] = {}
    for index, size in enumerate(outputs):
        for stem, t in layer(kernels, registers, rows, inputs, size, adapters, index > 0, device).items():
            times[stem] = times.get(stem, 0.0) + t
    return times


#: Qwen3-30B-A3B: each projection's name, in- and out-features; the number of experts, and experts per token.
EXPERTS, OF_TOKEN = [("gate_up", 2048, 1536), ("down", 768, 2048)], (128, 8)
#: The rows of the busiest expert, relative to the mean, for which the kernels' grids are planned.
BUSIEST = 5


def of_experts(
    kernels, registers, tokens: int, inputs: int, outputs: int, adapters: Adapters, device: Device
) -> dict[str, float]:
    """Return the seconds per launch for one projection of all experts, forward and backward."""
    ranks, p, wide = adapters.ranks, adapters.p, adapters.wide
    (count, top_k), total, element = OF_TOKEN, sum(ranks), 4 if wide else 2
    rows = tokens * top_k
    own = rows // count  # rows of an expert
    tiles, factors = count * ceil(own / 128), count * total
    times: dict[str, float] = {}
    arguments = (rows, inputs, outputs, ranks, p, wide, device.processors, device.shared, count)
    seen: dict[str, int] = {}
    strips = pieces = 1  # of the last pass
    for name, grid, shared in _native.kernel_launches(*arguments):
        stem = re.sub(r"tsugi_lora_|experts_|_b?f\d+.*", "", name)
        seen[stem] = seen.get(stem, 0) + 1
        first = seen[stem] == 1
        if stem in ("plan", "pack", "reduce", "unpack"):
            # pack copies B for both passes, and then A. unpack and reduce read the previous kernel's partial sums.
            moved = {
                "pack": 2 * factors * (outputs if seen[stem] < 3 else inputs) * element,
                "reduce": rows * total * (4 * strips + element),
                "unpack": factors * (outputs if first else inputs) * (4 * pieces + element),
            }
            times[f"{stem} {seen[stem]}"] = of_scratch(moved.get(stem, 0), device)
            continue
        alike = name.replace("experts_", "")  # the dense layer's kernel
        longest = 0.0  # the seconds of a block that outlasts the others
        if stem in ("x_pass", "dy_pass"):  # split per expert, plus the unrouted rows
            strips, pieces = grid[0], grid[2] // count
            grid = [*grid[:2], count * pieces]
            done = work(alike, kernels[name], (1, grid[1], pieces), own, inputs, outputs, ranks, p)
            busiest = replace(done, steps=BUSIEST * done.steps)
            longest = seconds(name, (1, 1, 1), shared, busiest, registers[name], device)
        else:
            strips = grid[2]
            grid = [grid[0] * tiles // ceil((rows + 127 * (count + 1)) // 128), *grid[1:]]  # the rest exit early
            done = work(alike, kernels[name], grid, rows, inputs, outputs, ranks, p)
        if stem == "expand":  # reads y or dx, since PyTorch's grouped GEMM cannot accumulate
            done = replace(done, bytes=2 * done.bytes)
        times[f"{stem} {seen[stem]}"] = max(seconds(name, grid, shared, done, registers[name], device), longest)
    return times


def experts_overhead(
    kernels, registers, tokens: int, adapters: Adapters, show: bool = False, device: Device = H100
) -> float:
    """Return the adapters' time relative to the frozen experts, forward and backward (dX only)."""
    added = frozen = 0.0
    count, top_k = OF_TOKEN
    # The backward pass gathers the routed rows again, which saves their memory.
    added += told("gather", {"rows": (1 + top_k) * tokens * EXPERTS[0][1] * 2 / device.bandwidth}, show)
    for name, inputs, outputs in EXPERTS:
        added += told(name, of_experts(kernels, registers, tokens, inputs, outputs, adapters, device), show)
        products = 2 * tokens * top_k * inputs * outputs / device.product
        frozen += 2 * max(products, count * inputs * outputs * 2 / device.bandwidth)
    return added / frozen


def overhead(kernels, registers, rows: int, adapters: Adapters, show: bool = False, device: Device = H100) -> float:
    """Return the adapters' time relative to the frozen layer, forward and backward (dX only)."""
    ours = frozen = 0.0
    for name, (inputs, outputs) in LAYERS.items():
        products = 2 * 2 * rows * inputs * sum(outputs) / device.product
        ours += products + told(name, of_one_x(kernels, registers, rows, inputs, outputs, adapters, device), show)
        # Without adapters, autograd sums the dX of layers that share an input: two reads and one write each.
        frozen += products + 3 * (len(outputs) - 1) * rows * inputs * 2 / device.bandwidth
    return ours / frozen - 1


def told(name: str, times: dict[str, float], show: bool) -> float:
    """Return the total time of the launches."""
    if show:
        print(f"  {name:9}" + ", ".join(f"{stem} {1e6 * t:.0f}" for stem, t in times.items()) + " us")
    return sum(times.values())


def registers(architecture: str = "sm_90") -> dict[str, int]:
    """Return the registers per thread of each kernel."""
    return {name: count for name, built_for, count, *_ in _native.kernel_resources() if built_for == architecture}


def cases(r: int) -> list[tuple[str, tuple[Adapters]]]:
    """Return the modelled configurations by name."""
    plain = [(f"K = {k}", (Adapters([r] * k),)) for k in (1, 2, 4, 8)]
    dropout = [(f"K = {k}, dropout", (Adapters([r] * k, p=0.1),)) for k in (1, 2, 4)]
    wide = [(f"K = {k}, float32 adapters", (Adapters([r] * k, wide=True),)) for k in (1, 2, 4)]
    return [*plain, *dropout, *wide]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--device", type=str.upper, choices=DEVICES, default="H100")
    parser.add_argument("--rows", type=int, default=8192)
    parser.add_argument("--rank", type=int, default=16)
    arguments = parser.parse_args()
    device = DEVICES[arguments.device]
    kernels, used = machine_code.built("lora_", device.architecture), registers(device.architecture)
    print(
        f"Llama-3-8B layer on an {arguments.device}, {arguments.rows} rows, bfloat16, r = {arguments.rank}: vs. the frozen layer"
    )
    for name, case in cases(arguments.rank):
        share = overhead(kernels, used, arguments.rows, *case, show=name == "K = 2", device=device)
        print(f"{name:24}{share:6.1%}")
    print(f"Qwen3-30B-A3B's experts, {arguments.rows} tokens: vs. the frozen experts")
    for name, case in cases(arguments.rank):
        share = experts_overhead(kernels, used, arguments.rows, *case, show=name == "K = 1", device=device)
        print(f"{name:24}{share:6.1%}")


if __name__ == "__main__":
    main()
