"""Two mock CUDA devices, for running and timing all host-side code without a GPU.

PyTorch, its allocator, autograd, PEFT and this package's driver calls are real. ``environment`` builds the mock CUDA
driver and runtime and returns the environment that loads them. ``Driver`` controls the mock in the current process.
After ``computing.start()``, the devices also compute, so that whole steps can be compared by their numbers.
"""

from __future__ import annotations

import ctypes
import itertools
import os
import subprocess
import sys
import weakref
from pathlib import Path

HERE = Path(__file__).parent


def is_loaded() -> bool:
    """Return whether this process runs on the stand-in."""
    return "libruntime.so" in os.environ.get("LD_PRELOAD", "")


def headers() -> Path | None:
    """Find the CUDA headers in the installed ``nvidia`` packages."""
    found = (file.parent for folder in sys.path for file in Path(folder or ".").glob("nvidia/cu*/include/cuda.h"))
    return next(found, None)


def environment(folder: Path, driver: str = "", runtime: str = "", counts: bool = False) -> dict[str, str]:
    """Build the mocks into ``folder`` and return a subprocess environment.

    ``driver`` has compiler flags such as ``-DOLD_DRIVER``, and ``runtime`` such as ``-DCAPABILITY=75 -DSIZES_ONLY``,
    which the driver gets too. ``counts`` adds counts.c, for ``values.py``.
    """

    def build(source: str, library: str, *options: str) -> None:
        command = ["cc", "-O2", "-shared", "-fPIC", f"-I{headers()}", f"-Wl,-soname,{library}", *options]
        subprocess.run([*command, "-o", folder / library, HERE / source], check=True)

    build("runtime.c", "libruntime.so", *runtime.split())
    build("driver.c", "libcuda.so.1", *driver.split(), *runtime.split())
    preloaded = [folder / "libruntime.so"]
    if counts:
        build("counts.c", "libcounts.so")
        preloaded.insert(0, folder / "libcounts.so")
    (folder / "libcuda.so").symlink_to("libcuda.so.1")
    paths = {
        "LD_PRELOAD": ":".join(map(str, preloaded)),
        "LD_LIBRARY_PATH": str(folder),
        "XDG_CACHE_HOME": str(folder / "cache"),
    }
    return {**os.environ, **paths, "CUDA_VISIBLE_DEVICES": "0,1"}


def pass_self_tests() -> None:
    """Give the mock devices the verdicts of real ones, whose self-test computes in a subprocess.

    int8 is taken to pay from 1,024 tokens on.
    """
    import torch

    from tsugi_kpool.ops import selftest, selftest_int8
    from tsugi_kpool.ops.selftest_cases import NO_CODE
    from tsugi_kpool.ops.selftest_families import CASES

    for device in (torch.device("cuda", index) for index in range(torch.cuda.device_count())):
        selftest._faults.update({(device, family): None for family in CASES})
        selftest._faults[device] = None if torch.cuda.get_device_capability(device) >= (8,) else NO_CODE
        for size in itertools.product(
            selftest_int8.methods_on(device), (False, True), selftest_int8.WIDTHS, (256, 512)
        ):
            selftest._slower[device, selftest_int8.path_name(*size)] = "the stand-in says so"


def pass_int8_probe() -> None:
    """Admit every layer to int8, where no kernel computes. Layers of one input share their scales, as usual."""
    import torch

    from tsugi_kpool.backend.frozen import precision
    from tsugi_kpool.backend.rewrites import int8_forward
    from tsugi_kpool.backend.rewrites.probing.calibration import Calibration

    def calibrate(model: torch.nn.Module, *_: object) -> Calibration:
        layers = [each for each in model.modules() if isinstance(each, torch.nn.Linear)]
        widths = {each.in_features for each in layers}
        scales = {width: torch.ones(width, dtype=torch.bfloat16, device=model.device) for width in widths}
        of_layers = weakref.WeakKeyDictionary({each: scales[each.in_features] for each in layers})
        return Calibration(of_layers, weakref.WeakSet(), 0.0)

    int8_forward.calibrate = calibrate
    precision._use_if = lambda _: precision.Use.CROSS_ENTROPY  # the loss's gradient has no value


class Driver:
    """The mock driver loaded in this process: records calls and injects failures."""

    def __init__(self) -> None:
        self._library = ctypes.CDLL("libcuda.so.1")
        self._library.stand_in_record.restype = ctypes.c_char_p

    def calls_of(self, function) -> list[list[str]]:
        """Return the driver calls that ``function`` makes, each as [name, argument, ...]."""
        self._library.stand_in_record(1)
        try:
            function()
        finally:
            lines = self._library.stand_in_record(0).decode().splitlines()
        return [line.split() for line in lines]

    def fail(self, function: str, code: int) -> None:
        """Make ``function`` return ``code`` from now on. Code 0 clears all injected failures."""
        self._library.stand_in_fail(function.encode(), code)

    @property
    def pointer_queries(self) -> int:
        """Return the number of pointer attribute queries."""
        return ctypes.c_long.in_dll(ctypes.CDLL("libruntime.so"), "stand_in_pointer_queries").value

    @property
    def contexts(self) -> int:
        """Return the depth of this thread's context stack."""
        return self._library.stand_in_depth()

    @property
    def capture_mode(self) -> int:
        return self._library.stand_in_mode()
