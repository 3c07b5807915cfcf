"""Writes kernels that Triton and CUB have compiled for sm_80 into a folder, with their inputs and their exact results.

Their use of PTX is proven on real GPUs, so others.rs checks the interpreter with them. Each control misreads one
instruction on purpose. For each kernel and control, this prints a line: NAME SHARED_BYTES KERNEL.
"""

import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import numpy as np
import triton
import triton.language as tl
from triton.backends.compiler import GPUTarget

sys.path.insert(0, str(Path(__file__).parents[3] / "tools"))

import machine_code

SIDE, THREADS = 64, 128
#: No multiple of a step, so that the last copy is filled with zeros.
DEPTH = 176
#: A pattern in the PTX, and its replacement.
CONTROLS = {
    "fragments": (r"(mma\.sync\S+m16n8[^}]+\},\s*\{\s*%\w+, )(%\w+), (%\w+)", r"\1\3, \2"),
    "operands": (r"(mma\.sync\S+m8n8k4[^}]+\},\s*)(\{[^}]+\})(,\s*)(\{[^}]+\})", r"\1\4\3\2"),
    "transposition": (r"\.trans\.", "."),
    "groups": (r"(wait_group\s+)([1-9])", lambda match: f"{match[1]}{int(match[2]) + 1}"),
    "halves": (r"(16x2\.f32\s+%\w+, )(%\w+), (%\w+)", r"\1\3, \2"),
    "butterfly": (r"sync\.bfly", "sync.down"),
    "down": (r"sync\.down", "sync.bfly"),
    "index": (r"sync\.idx", "sync.bfly"),
    "ballot": (r"(vote\.sync\.ballot\.b32\s+)(%\w+)([^;]+;)", r"\1\2\3 shl.b32 \2, \2, 1;"),
    "atomic": (r"atom\.(shared|global)\S*add\.u32\s+%\w+,\s*(\[[^\]]+\])", r"st.\1.u32 \2"),
    "maximum": (r"(atom\.global\S*)max\.u32", r"\1add.u32"),
    "sign": (r"(prmt\.b32[^;]+0x)([89ab])\2\2([0-3])", r"\g<1>444\3"),
    "carry": (r"addc\.cc\.s64", "add.s64"),
}
draw = np.random.default_rng(0)


class Kernel(NamedTuple):
    name: str
    ptx: str
    shared: int
    given: np.ndarray
    wanted: np.ndarray


@triton.jit
def product(given, out, DEPTH: tl.constexpr, STEP: tl.constexpr, TURNS_A: tl.constexpr, TURNS_B: tl.constexpr):
    side, step = tl.arange(0, 64), tl.arange(0, STEP)
    total = tl.zeros((64, 64), tl.float32 if out.dtype.element_ty.primitive_bitwidth == 16 else out.dtype.element_ty)
    for start in range(0, DEPTH, STEP):
        inner = start + step
        a_at = inner[None, :] * 64 + side[:, None] if TURNS_A else side[:, None] * DEPTH + inner[None, :]
        b_at = side[None, :] * DEPTH + inner[:, None] if TURNS_B else inner[:, None] * 64 + side[None, :]
        a = tl.load(given + a_at, inner[None, :] < DEPTH, 0)
        b = tl.load(given + 64 * DEPTH + b_at, inner[:, None] < DEPTH, 0)
        total = tl.dot(a, b, total, out_dtype=total.dtype)
    tl.store(out + side[:, None] * 64 + side[None, :], total)


@triton.jit
def row_sums(given, out):
    side = tl.arange(0, 64)
    tl.store(out + side, tl.sum(tl.load(given + side[:, None] * 64 + side[None, :]), 1))


@triton.jit
def histogram(given, out):
    tl.store(out + tl.arange(0, 32), tl.histogram(tl.load(given + tl.arange(0, 512)), 32))


@triton.jit
def counts(given, out):
    tl.atomic_add(out + tl.load(given + tl.arange(0, 512)), 1, sem="relaxed")


@triton.jit
def largest(given, out):
    values = tl.load(given + tl.arange(0, 512))
    tl.atomic_max(out + (values & 31), values, sem="relaxed")


@triton.jit
def widened(given, out):
    at = tl.arange(0, 512)
    tl.store(out + at, tl.load(given + at).to(tl.int32))


def respelled(ptx: str, entry: str) -> str:
    """Give a kernel the form of ours, with one struct as its parameter. No instruction changes its meaning."""
    rest = re.split(r"\.entry|\.section", ptx.partition(f".entry {entry}(")[2])[0]
    body = rest.partition("\n{")[2].rpartition("\n}")[0].replace("\n}", "\n }")
    body = re.sub(r"(?m)^\s*\.loc\s.*$|//.*", "", body)
    body = re.sub(r"\[\w+_param_(\d)\]", lambda match: f"[kernel_param_0+{8 * int(match[1])}]", body)
    body = re.sub(r"\[[^\]]*\]", lambda match: match[0].replace(" ", ""), body)
    body = body.replace("], 0x10", "], 16").replace("::cta", "").replace("ballot.sync", "sync.ballot")
    body = body.replace(".satfinite", "")  # no sum overflows
    body = re.sub(r"mov\.u32 (%\w+), %lanemask_ge", r"shl.b32 \1, -1, %laneid", body)
    return f".extern .shared .align 16 .b8 global_smem[];\n.entry kernel(.param .b8 kernel_param_0[32])\n{{{body}\n}}"


def of_triton(name, function, types, given, wanted, **constants) -> Kernel:
    signature = dict(zip(("given", "out"), (f"*{each}" for each in types))) | dict.fromkeys(constants, "constexpr")
    aligned = {(index,): [["tt.divisibility", 16]] for index in range(2)}
    source = triton.compiler.ASTSource(function, signature, constants, aligned)
    compiled = triton.compile(source, GPUTarget("cuda", 80, 32), dict(num_warps=THREADS // 32, num_stages=3))
    return Kernel(name, respelled(compiled.asm["ptx"], function.__name__), compiled.metadata.shared, given, wanted)


def rounded(values: np.ndarray, dtype: str) -> np.ndarray:
    if dtype != "bf16":
        return values.astype(f"float{dtype[2:]}")
    bits = values.astype(np.float32).view(np.uint32)
    return ((bits + 0x7FFF + (bits >> 16 & 1)) >> 16).astype(np.uint16)


def products():
    """All sums are exact in float32, so only a 16-bit result is rounded."""
    a, b = draw.integers(-64, 64, (SIDE, DEPTH)) / 32, draw.integers(-64, 64, (DEPTH, SIDE)) / 32
    for dtype, out, turns_a, turns_b in [
        ("bf16", "fp32", False, False),
        ("bf16", "fp32", True, True),
        ("bf16", "bf16", False, True),
        ("fp16", "fp16", True, False),
        ("fp32", "fp32", False, True),
        ("fp64", "fp64", False, True),
    ]:
        given = rounded(np.concatenate([(a.T if turns_a else a).ravel(), (b.T if turns_b else b).ravel()]), dtype)
        constants = dict(DEPTH=DEPTH, STEP=16 if dtype == "fp64" else 32, TURNS_A=turns_a, TURNS_B=turns_b)
        name = f"product-{dtype}-{out}-{turns_a:d}{turns_b:d}"
        yield of_triton(name, product, (dtype, out), given, rounded(a @ b, out), **constants)

    a, b = draw.integers(-128, 128, (2, SIDE, DEPTH), dtype=np.int8)
    constants = dict(DEPTH=DEPTH, STEP=64, TURNS_A=False, TURNS_B=True)
    yield of_triton("product-i8", product, ("i8", "i32"), np.stack([a, b]), a.astype(np.int32) @ b.T, **constants)


def reductions():
    values = draw.integers(-64, 64, (SIDE, SIDE)).astype(np.float32)
    yield of_triton("row_sums", row_sums, ("fp32", "fp32"), values, values.sum(1))

    bins = draw.integers(32, size=512, dtype=np.int32)
    for function in histogram, counts:
        yield of_triton(function.__name__, function, ("i32", "i32"), bins, np.bincount(bins).astype(np.int32))

    words = draw.integers(2**32, size=512, dtype=np.uint32)
    greatest = np.array([words[words % 32 == rest].max() for rest in range(32)])
    yield of_triton("largest", largest, ("u32", "u32"), words, greatest)

    small = draw.integers(-128, 128, 512, dtype=np.int8)
    yield of_triton("widened", widened, ("i8", "i32"), small, small.astype(np.int32))


def of_cub():
    source = Path(__file__).with_name("cub_kernels.cu")
    ptx = subprocess.check_output([machine_code.tool("nvcc"), "-ptx", "-arch=compute_80", source, "-o", "/dev/stdout"])

    values = draw.integers(-20, 100, THREADS).astype(np.float32)
    values[::32] = -1
    starts, sums = np.flatnonzero(values < 0), np.zeros_like(values)
    sums[starts] = np.add.reduceat(values, starts)

    labels = draw.integers(8, size=(THREADS // 32, 32), dtype=np.uint32)
    masks = ((labels[:, :, None] == labels[:, None]) << np.arange(32)).sum(2).astype(np.uint32)

    terms = draw.integers(256, size=(2, THREADS, 16), dtype=np.uint8)
    totals = (sum(int.from_bytes(term, "little") for term in pair) % 2**128 for pair in zip(*terms))
    wide = np.frombuffer(b"".join(total.to_bytes(16, "little") for total in totals), np.uint8)

    for name, given, wanted in [
        ("segmented_sum", values, sums),
        ("broadcast", values, values[5::8].repeat(8)),
        ("match", labels, masks),
        ("wide_sum", terms, wide),
    ]:
        yield Kernel(name, respelled(ptx.decode(), name), 0, given, wanted)


def main(folder: Path) -> None:
    used = set()
    for kernel in (*products(), *reductions(), *of_cub()):
        kernel.given.tofile(folder / f"{kernel.name}.given")
        kernel.wanted.tofile(folder / f"{kernel.name}.wanted")

        misread = {control: re.sub(*edit, kernel.ptx) for control, edit in CONTROLS.items()}
        misread = {control: ptx for control, ptx in misread.items() if ptx != kernel.ptx}
        used |= misread.keys()
        for suffix, ptx in [("", kernel.ptx), *((f"-with-wrong-{each}", ptx) for each, ptx in misread.items())]:
            (folder / f"{kernel.name}{suffix}.ptx").write_text(ptx)
            print(kernel.name + suffix, kernel.shared, kernel.name)
    assert used == CONTROLS.keys(), f"no kernel has the instructions of {CONTROLS.keys() - used}"


if __name__ == "__main__":
    main(Path(sys.argv[1]))
