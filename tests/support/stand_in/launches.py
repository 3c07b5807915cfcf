"""Computes what reaches the mock driver and cuBLAS: this package's kernels, and the GEMMs of its native library."""

import contextlib
import ctypes
import functools
import hashlib
import os
import subprocess
import sys
import threading
from collections import Counter
from ctypes import c_char_p, c_int, c_void_p
from pathlib import Path

import torch
from filelock import FileLock

from support.stand_in import HERE, graphs
from support.stand_in.values import at_address, variable

_ROOT = HERE.parents[2]
_SOURCES = [*sorted((_ROOT / "kernels").iterdir()), HERE / "kernel.cpp"]
_COMPILER = ["c++", "-std=c++17", "-O1", "-w", "-fPIC", "-fno-strict-aliasing", "-fvisibility=hidden"]
_CUDA_DATA_TYPES = {0: torch.float32, 1: torch.float64, 2: torch.float16, 14: torch.bfloat16}

#: The calls of each operator, and of matmuls by dtype.
calls = Counter()
#: The key of ``calls`` for the number of waits before the first matmul.
EARLIER_WAITS = "earlier waits"
#: The places that have launched a kernel of torch for which nothing has computed.
uncomputed = Counter()
_thread = threading.local()


def install():
    hooks = [("libcuda.so.1", "launch", _on_launch), (None, "gemm", _on_gemm), (None, "torch_launch", _on_torch_launch)]
    for library, name, function in hooks:
        c_void_p.in_dll(ctypes.CDLL(library), f"stand_in_on_{name}").value = ctypes.cast(function, c_void_p).value


def count_matmul(dtype):
    calls.setdefault(EARLIER_WAITS, variable("waits").value)
    calls[f"matmul in {dtype}"] += 1


@contextlib.contextmanager
def of_torch():
    """Expect launches of torch's kernels. Yield a list that gets the first 64 integers of each one's parameters."""
    outer, _thread.launches = getattr(_thread, "launches", None), []
    try:
        yield _thread.launches
    finally:
        _thread.launches = outer


@ctypes.CFUNCTYPE(None, ctypes.POINTER(c_void_p))
def _on_torch_launch(arguments):
    if getattr(_thread, "launches", None) is None:
        caller = sys._getframe().f_back
        uncomputed[f"{caller.f_code.co_filename}:{caller.f_lineno}" if caller else "autograd"] += 1
    else:
        _thread.launches.append([*(c_int * 64).from_address(arguments[0])])


@ctypes.CFUNCTYPE(c_int, c_char_p, *[c_int] * 5, c_void_p)
def _on_launch(name, x, y, z, threads, shared, parameters):
    kernel = _kernel(name.decode())
    copied = ctypes.create_string_buffer(ctypes.string_at(parameters, kernel.parameter_bytes()))
    return graphs.launch(functools.partial(kernel.run, x, y, z, threads, shared, copied))


@ctypes.CFUNCTYPE(None, *[c_int] * 6, c_void_p, c_void_p, c_int, c_void_p, c_int, c_void_p, c_void_p, c_int)
def _on_gemm(data_type, transposes_a, transposes_b, m, n, k, alpha, a, lda, b, ldb, beta, c, ldc):
    dtype = _CUDA_DATA_TYPES[data_type]
    count_matmul(dtype)
    a = at_address(a, dtype, (m, k), (lda, 1) if transposes_a else (1, lda))
    b = at_address(b, dtype, (k, n), (ldb, 1) if transposes_b else (1, ldb))
    c = at_address(c, dtype, (m, n), (1, ldc))

    wide = torch.promote_types(dtype, torch.float32)
    alpha, beta = (at_address(address, wide, (), ()).item() for address in (alpha, beta))
    graphs.launch(lambda: c.copy_(torch.addmm(c.to(wide), a.to(wide), b.to(wide), alpha=alpha, beta=beta)))


@functools.cache
def _kernel(name):
    """Return the library of a kernel, which is compiled on its first use in a checkout."""
    digest = hashlib.sha256(b"".join(map(Path.read_bytes, _SOURCES))).hexdigest()[:16]
    library = _ROOT / "build" / "stand-in" / digest / f"{name}.so"
    library.parent.mkdir(parents=True, exist_ok=True)
    with FileLock(library.with_suffix(".lock")):  # several GPUs are tested at once
        if not library.exists():
            partial = library.with_suffix(".partial")
            macros = f'-DSOURCE="{_source_of(name)}"', f"-DKERNEL={name}"
            subprocess.run([*_COMPILER, *macros, "-shared", "-o", partial, HERE / "kernel.cpp"], check=True)
            partial.replace(library)
    return ctypes.PyDLL(str(library))  # keeps the GIL, so that one kernel runs at a time


def _source_of(name):
    """Macros define the kernels, so this searches the preprocessed files, beginning with the likeliest."""
    files = [file for file in _SOURCES if file.suffix == ".cu"]
    files.sort(key=lambda file: -len(os.path.commonprefix([f"tsugi_{file.stem}", name])))
    return next(file for file in files if f" {name}(" in _preprocessed(file))


@functools.cache
def _preprocessed(file):
    return subprocess.check_output([*_COMPILER, "-xc++", "-E", file], text=True)
