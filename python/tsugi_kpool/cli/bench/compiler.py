"""Compiles the peers within a time budget, if ``torch.compile`` works on this machine."""

import contextlib
import time
import warnings
from collections.abc import Iterator

import torch
from torch import Tensor

from ...util.texts import first_line
from .anonymous import anonymous
from .case import Function


class Compiler:
    def __init__(self, device: torch.device, seconds: float):
        self._seconds_left = seconds
        #: Why nothing can be compiled, or None.
        self.problem: str | None = None
        if seconds > 0:
            with self.charged():
                self.problem = _problem(device)

    @property
    def has_time(self) -> bool:
        return self._seconds_left > 0

    @contextlib.contextmanager
    def charged(self) -> Iterator[None]:
        """Charge a block to the budget. Earlier graphs are dropped, which would count as recompilations."""
        start = time.perf_counter()
        torch.compiler.reset()
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                yield
        finally:
            self._seconds_left -= time.perf_counter() - start


def compile_function(function: Function) -> Function:
    return torch.compile(function, dynamic=False)


def _problem(device: torch.device) -> str | None:
    def trial(x: Tensor) -> Tensor:
        return x + torch.compiler.is_compiling()

    try:
        result = compile_function(trial)(torch.zeros(64, device=device))
    except Exception as error:  # each missing tool has an exception of its own
        return anonymous(first_line(error))
    return None if torch.as_tensor(result).all() else "it is disabled in this process"
