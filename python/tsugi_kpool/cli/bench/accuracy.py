"""Compares an operator or a peer with the operator's reference."""

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from ...ops import reference
from .case import Argument, Function, tensors_in

#: The largest error of an element, relative to the largest element of its result. Messages must be exact.
TOLERANCES = {torch.bfloat16: 1.5e-2, torch.float32: 1e-4, torch.float64: 1e-4, torch.uint8: 0.0}


class WrongResult(Exception):
    pass


class Expected:
    """The reference's results for one call. For the LoRA operators, they are computed in float64."""

    def __init__(self, operator: str, arguments: tuple[Argument, ...]):
        schema = getattr(torch.ops.tsugi, operator).default._schema
        self._written = [k for k, each in enumerate(schema.arguments) if each.alias_info and each.alias_info.is_write]
        # Timing the case changes the arguments that are written in place.
        self._arguments = self._copied(arguments)

        if operator.startswith("lora_"):
            arguments = tree_map_only(Tensor, _widened, arguments)
        self._results = self._run(getattr(reference, operator), arguments)

    def check(self, function: Function) -> None:
        """Raise :class:`WrongResult` unless the function agrees."""
        results = self._run(function, self._arguments)
        for position, (found, expected) in enumerate(zip(results, self._results, strict=True)):
            if found.shape != expected.shape:
                raise WrongResult(f"result {position} is {[*found.shape]}, expected {[*expected.shape]}")

            error = _error(found, expected)
            tolerance = TOLERANCES[found.dtype]
            if not error <= tolerance:
                raise WrongResult(f"result {position} has an error of {error:.1e}, above {tolerance:g}")

    def _run(self, function: Function, arguments: tuple[Argument, ...]) -> list[Tensor]:
        """Return what a call returns and what it writes in place, and leave the arguments as they are."""
        copies = self._copied(arguments)
        return tensors_in(function(*copies), [copies[position] for position in self._written])

    def _copied(self, arguments: tuple[Argument, ...]) -> tuple[Argument, ...]:
        copies = list(arguments)
        for position in self._written:
            copies[position] = tree_map_only(Tensor, Tensor.clone, arguments[position])
        return tuple(copies)


def _widened(tensor: Tensor) -> Tensor:
    return tensor.double() if tensor.is_floating_point() else tensor


def _error(found: Tensor, expected: Tensor) -> float:
    """Statistics are short vectors of unrelated magnitudes, so each of their elements is its own scale."""
    magnitudes = expected.float().abs()
    scale = magnitudes if expected.numel() <= 8 else magnitudes.max()
    differences = (found.float() - expected.float()).abs_()
    return (differences / scale.clamp_min(torch.finfo(torch.float32).tiny)).max().item()
