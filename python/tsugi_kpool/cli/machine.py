"""Hardware and software descriptions for ``doctor`` and benchmark results."""

import os
import platform
from pathlib import Path

import torch

from ..util.tensors import cpu_capabilities
from .companions import installed_version


def version(package: str) -> str:
    return installed_version(package) or "not installed"


def cpu_info(field: str) -> str:
    try:
        text = Path("/proc/cpuinfo").read_text()
    except OSError:
        return ""
    return next((line.partition(":")[2].strip() for line in text.splitlines() if line.startswith(field)), "")


def processor() -> str:
    return cpu_info("model name") or str(cpu_capabilities().get("cpu_name") or "unknown processor")


def cpu_flags() -> list[str]:
    return (cpu_info("flags") or cpu_info("Features")).split()  # x86-64, aarch64


def threads() -> str:
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    used = torch.get_num_threads()
    text = f"torch uses {used} on {cores} available CPUs"
    if "OMP_NUM_THREADS" in os.environ:
        text += f" (OMP_NUM_THREADS={os.environ['OMP_NUM_THREADS']})"
    # This process has just started, so the load is from others.
    others = os.getloadavg()[0] if hasattr(os, "getloadavg") else 0.0
    if used > 1 and others + used > cores + 1:
        free = max(1, round(cores - others))
        text += f"; other processes keep {others:.0f} busy, so avoid oversubscription with OMP_NUM_THREADS={free}"
    return text


def gpus() -> str:
    if torch.cuda.is_available():
        return ", ".join(torch.cuda.get_device_name(i) for i in range(torch.cuda.device_count()))
    if torch.backends.mps.is_available():
        return "Apple GPU (mps)"
    built = f"built for CUDA {torch.version.cuda}" if torch.version.cuda else "built without CUDA"
    return f"none available (torch is {built})"


def machine(device: str = "cpu") -> str:
    """Describe the hardware and library versions in one line."""
    where = torch.device(device)
    name = torch.cuda.get_device_name(where) if where.type == "cuda" else processor()
    widest = torch.backends.cpu.get_cpu_capability().replace("DEFAULT", "no vector extension")
    used = torch.get_num_threads()
    host = f"{used} thread{'s' if used > 1 else ''}, {widest}"
    return f"{name}, {host}, torch {torch.__version__}, PEFT {version('peft')}, Python {platform.python_version()}"
