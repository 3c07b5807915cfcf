"""Runs a numerical comparison so that the user's program cannot tell."""

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

import torch
from torch import Tensor

from ....util.texts import first_line
from ...core.refusal import Refusal
from .isolation import DrawsRandomNumbers, Isolated

T = TypeVar("T")
#: The relative error up to which a float32 kernel equals the library's code. GELU and its approximation differ by 1e-4.
KERNEL_TOLERANCE = 2e-5
_THREAD = "tsugi-probe"


class Mismatch(Exception):
    """A rewrite differs from the library's code. Only probes raise it, and :func:`run_probe` returns its refusal."""

    def __init__(self, reason: Refusal | str = "the probe gave a different result"):
        super().__init__(str(reason))
        self.refusal = reason if isinstance(reason, Refusal) else Refusal(reason)


def run_probe(probe: Callable[[], T]) -> T | Refusal:
    """Return the result of a probe, or why it failed.

    A new thread has none of the caller's autocast, grad mode, default device, dispatch modes or saved-tensor hooks.
    No global state changes, so several threads may probe at once.
    """

    def isolated() -> T:
        with Isolated():
            return probe()

    with ThreadPoolExecutor(1, _THREAD) as thread:
        try:
            return thread.submit(isolated).result()
        except Mismatch as mismatch:
            return mismatch.refusal
        except DrawsRandomNumbers as name:
            return Refusal(f"the model draws random numbers in its own way ({name})")
        except Exception as error:
            return Refusal(f"the probe could not run ({type(error).__name__}: {first_line(error)[:120]})")


def is_probing() -> bool:
    return threading.current_thread().name.startswith(_THREAD)


def noise(*shape: int, seed: int = 0) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float32, device="cpu")


def agree(got: Tensor, want: Tensor, tolerance: float) -> bool:
    """Return whether every row is close to its counterpart. A single wrong token must not vanish in a mean."""
    if (got.shape, got.dtype) != (want.shape, want.dtype):
        return False
    return bool(((got - want).norm(dim=-1) <= tolerance * want.norm(dim=-1)).all())


def functions_agree(
    ours: Callable[..., Tensor],
    theirs: Callable[..., Tensor],
    inputs: Sequence[Tensor],
    tolerance: float = KERNEL_TOLERANCE,
) -> bool:
    """Return whether two functions have the same result, and the same gradients for all inputs."""

    def results(function: Callable[..., Tensor]) -> list[Tensor]:
        leaves = [x.clone().requires_grad_() for x in inputs]
        output = function(*leaves)
        gradients = torch.autograd.grad(output, leaves, noise(*output.shape, seed=1))
        return [each.detach().reshape(len(each), -1) for each in (output, *gradients)]

    return all(agree(got, want, tolerance) for got, want in zip(results(ours), results(theirs)))
