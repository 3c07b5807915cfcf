"""The file of ``--json``. It holds no paths, and no names of users or hosts."""

import dataclasses
import json
import platform
import re
from pathlib import Path

import torch

from ... import ops
from ..._version import version_with_commit
from ...util import system
from ..machine import machine, processor, version


class ResultsFile:
    """Rewrites the file after every change, because a kernel may end the process."""

    def __init__(self, path: Path | None, device: torch.device):
        self._path = path
        self._fields: dict[str, object] = {}
        self.update(
            version=version_with_commit(),
            machine=machine(str(device)),
            system=f"{platform.system()} on {platform.machine()}",
            processor=processor(),
            threads=torch.get_num_threads(),
            gpu=describe_gpu(device) if device.type == "cuda" else None,
            build=ops.native.build_info() if ops.available() else "pure Python",
        )

    def update(self, **fields: object) -> None:
        self._fields |= fields
        if self._path:
            self._path.write_text(json.dumps(self._fields, indent=1, default=dataclasses.asdict) + "\n")


def describe_gpu(device: torch.device) -> dict[str, object]:
    properties = torch.cuda.get_device_properties(device)
    # The driver's own text also names the host on which it was built.
    driver = re.search(r"\d+\.\d+(\.\d+)?", system.nvidia_driver())
    return {
        "name": properties.name,
        "capability": f"{properties.major}.{properties.minor}",
        "multiprocessors": properties.multi_processor_count,
        "memory_bytes": properties.total_memory,
        "driver": driver[0] if driver else None,
        "cuda": torch.version.cuda,
        "triton": version("triton"),
    }
