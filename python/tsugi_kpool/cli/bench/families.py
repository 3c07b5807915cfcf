"""``--verify``: the self-test of each family of kernels, including those that are not public operators."""

from collections.abc import Iterator
from dataclasses import dataclass, field

import torch

from ... import ops
from ...ops import selftest, selftest_families
from ...ops.selftest_cases import LORA, NO_CODE
from ...util.texts import first_line
from .anonymous import anonymous


@dataclass
class Family:
    """The outcome of a self-test. The field names are keys of ``--json``."""

    name: str
    failure: str | None = None
    #: False if the kernels need a newer GPU, which is not a failure.
    is_supported: bool = True
    #: On a GPU, the seconds of a forward and a backward pass of each path: ours, and torch's.
    seconds: dict[str, tuple[float, float]] = field(default_factory=dict)

    def lines(self) -> Iterator[str]:
        verdict = "passed" if self.is_supported else "this GPU is too old for these kernels"
        yield f"self-test of {self.name}: {f'FAILED: {self.failure}' if self.failure else verdict}"
        for path, (ours, by_torch) in self.seconds.items():
            yield f"  {path}: {ours * 1e6:,.0f} us, {by_torch / ours:.2f}x as fast as torch"


def verify_families(device: torch.device) -> Iterator[Family]:
    """On a GPU, the tests run in a subprocess, so that a kernel that crashes leaves this process usable."""
    for name in _names(device):
        family = Family(name)
        try:
            _verify(family, device)
        except Exception as error:  # the report must still cover the other families
            family.failure = anonymous(first_line(error))
        yield family


def _names(device: torch.device) -> list[str]:
    """The attention kernels are torch's, so every build has them."""
    if device.type == "cuda":
        return [*selftest_families.FAMILIES] if ops.available() else ["attention"]
    return [LORA] if ops.available() else []


def _verify(family: Family, device: torch.device) -> None:
    fault = selftest.fault(device, family.name)
    if fault and NO_CODE in fault:
        family.is_supported = False
    elif fault:
        family.failure = anonymous(fault)
    elif device.type == "cuda":
        for path, ours, by_torch in selftest_families.time_family(device, family.name):
            family.seconds[path] = ours, by_torch
