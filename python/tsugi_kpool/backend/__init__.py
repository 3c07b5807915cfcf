"""Switch the LoRA layers of a PEFT model between PEFT's forward and ``torch.ops.tsugi.*``."""

from .check import BackendCheck, check_backend
from .lora.rows import adapter_rows
from .report.backend_report import BackendReport, LayerReport
from .report.rewrite_report import RewriteReport
from .swap import use_backend

__all__ = [
    "BackendCheck",
    "BackendReport",
    "LayerReport",
    "RewriteReport",
    "adapter_rows",
    "check_backend",
    "use_backend",
]
