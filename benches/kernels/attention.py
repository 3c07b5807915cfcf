"""Native causal attention on one CPU thread: its speedup over torch's SDPA, and its share of torch's float32 matmul speed.

bfloat16 and float16 use the CPU's 16-bit matmuls from 256 tokens on, as in a model. "over float32" is their gain.
Only useful work counts: the visible part of the score matrix, in two matmuls forward and five backward.
``ONEDNN_MAX_CPU_ISA=AVX2 ATEN_CPU_CAPABILITY=avx2 MKL_ENABLE_INSTRUCTIONS=AVX2`` limits both sides to AVX2.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.nn.functional as F

from ..measure import check, make_parser, print_rows, write

#: (heads, key/value heads, head_dim) of SmolLM2-135M, Llama-3.2-1B and Qwen2.5-1.5B.
HEADS = [(9, 3, 64), (32, 8, 64), (12, 2, 128)]
#: Shorter rows are batched up to this many tokens.
BATCH = 512
TOLERANCE = {"float32": 1e-5, "bfloat16": 1e-2, "float16": 2e-3}
MATMUL = 1024


def fastest(candidates: dict[str, Callable[[], object]], seconds: float) -> dict[str, float]:
    """Run the candidates round-robin, at least 3 times. Return the shortest CPU time of each, which a busy host inflates least.

    An untimed call precedes each timed one, since in a model the inputs have just been computed and are in the cache.
    """
    times: dict[str, list[float]] = {name: [] for name in candidates}
    deadline, rounds = time.thread_time() + seconds, 0
    while rounds < 3 or time.thread_time() < deadline:
        for name, call in candidates.items():
            call()
            start = time.thread_time()
            call()
            times[name].append(time.thread_time() - start)
        rounds += 1
    return {name: min(values) for name, values in times.items()}


def measure(dtype: str, shape: tuple[int, int, int], rows: int, length: int, seconds: float) -> dict[str, Any]:
    heads, kv_heads, width = shape
    counts = heads, heads, kv_heads, kv_heads
    grad, *qkv = (torch.randn(rows * length, count, width, dtype=getattr(torch, dtype)) for count in counts)
    exact = [length * (row + 1) for row in range(rows)], [-1] * rows, width**-0.5, 0
    options = *exact, [], None, 0.0, None, True

    def batched(x: torch.Tensor) -> torch.Tensor:
        return x.unflatten(0, (rows, length)).transpose(1, 2)

    def sdpa(*qkv: torch.Tensor) -> torch.Tensor:
        return F.scaled_dot_product_attention(*qkv, is_causal=True, enable_gqa=True)

    def with_gradients(grad: torch.Tensor, *qkv: torch.Tensor) -> tuple[torch.Tensor, ...]:
        leaves = [x.detach().requires_grad_() for x in qkv]
        out = sdpa(*leaves)
        return out.detach(), *torch.autograd.grad(out, leaves, grad)

    saved = torch.ops.tsugi._attention(*qkv, *options)
    found = saved[0], *torch.ops.tsugi._attention_backward(grad, *qkv, *saved, *options)
    wanted = with_gradients(*(batched(x).float() for x in (grad, *qkv)))
    names = "out", "dq", "dk", "dv"
    check("attention", dict(zip(names, map(batched, found))), dict(zip(names, wanted)), TOLERANCE[dtype])

    leaves = [batched(x).requires_grad_() for x in qkv]
    out, square = sdpa(*leaves), torch.randn(MATMUL, MATMUL)
    times = fastest(
        {
            "matmul": lambda: square @ square,
            "forward": lambda: torch.ops.tsugi._attention(*qkv, *options),
            "float32 forward": lambda: torch.ops.tsugi._attention(*qkv, *exact),
            "torch forward": lambda: sdpa(*leaves),
            "backward": lambda: torch.ops.tsugi._attention_backward(grad, *qkv, *saved, *options),
            "float32 backward": lambda: torch.ops.tsugi._attention_backward(grad, *qkv, *saved, *exact),
            "torch backward": lambda: torch.autograd.grad(out, leaves, batched(grad), retain_graph=True),
        },
        seconds,
    )
    # The time of one of attention's matmuls at the speed of the square one.
    ideal = times["matmul"] * rows * heads * length * (length + 1) / 2 * width / MATMUL**3
    row: dict[str, Any] = {"dtype": dtype, "heads": f"{heads}/{kv_heads} x {width}", "batch": f"{rows} x {length}"}
    for name, matmuls in (("forward", 2), ("backward", 5)):
        row[f"{name} speedup"] = round(times[f"torch {name}"] / times[name], 2)
        row[f"{name} over float32"] = round(times[f"float32 {name}"] / times[name], 2)
        row[f"{name} share"] = round(matmuls * ideal / times[name], 2)
    return row


def main(arguments: list[str]) -> None:
    parser = make_parser("attention", __doc__, seconds=2.0)
    parser.add_argument("--dtypes", nargs="+", choices=list(TOLERANCE), default=["float32", "bfloat16"])
    parser.add_argument("--tokens", nargs="+", type=int, default=[64, 256, 512, 1024, 2048], help="tokens per row")
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    torch.manual_seed(0)

    def rows() -> Iterator[dict[str, Any]]:
        for dtype in options.dtypes:
            for shape in HEADS:
                for length in options.tokens:
                    yield measure(dtype, shape, max(1, BATCH // length), length, options.seconds)

    write(options.json, {"attention": print_rows(rows())})
