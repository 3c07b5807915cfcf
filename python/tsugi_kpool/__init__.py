"""Faster LoRA layers and low-bandwidth distributed fine-tuning for Hugging Face PEFT.

- ``finetune(FinetuneConfig(model, data))`` trains an adapter on a table or on conversations, like ``tsugi-kpool train``.
- ``predict(model, data)`` answers new rows with the result.
- ``use_backend(model)`` runs a PEFT model's LoRA layers on the fused kernels in :mod:`tsugi_kpool.ops`.
- ``check_backend(model, batch)`` compares a batch's loss and gradients with and without them.
- ``attach`` and ``SyncCallback`` train an ordinary adapter on several processes with local SGD, configured by ``SyncConfig``.
- ``open_run`` reads the status and the adapter of an elastic run.
- ``merge`` combines saved adapters.
- ``KPoolLoraConfig`` builds a K-of-N pool of adapters, which ``attach`` trains and ``export`` converts to plain LoRA.
"""

import importlib as _importlib

from .autoload import autoload as _autoload

# Torch and PEFT take seconds to import, so a name is imported on first use. __init__.pyi repeats this table for
# type checkers; a test compares the two.
_HOMES = {
    "._version": "__version__",  # reads the package metadata
    ".adapters.exported": "Exported",
    ".adapters.merge": "merge",
    ".backend": "BackendCheck BackendReport LayerReport RewriteReport adapter_rows check_backend use_backend",
    ".backend.frozen.quantizer": "fast_quantization",
    ".comm.errors": "NonFiniteError SyncError",
    ".handle.base": "AggregationDecision Pool",
    ".data.rows.report": "DataError",
    ".finetuning.api": "finetune",
    ".finetuning.models.from_gguf": "load_gguf",
    ".finetuning.scoring.metrics": "Metrics",
    ".finetuning.prediction": "predict",
    ".finetuning.result": "FinetuneResult",
    ".finetuning.config": "FinetuneConfig",
    ".finetuning.errors": "FinetuneError",
    ".step_functions": "apply_kpool_step get_runtime plesio_init plesio_shutdown post_backward_step pre_forward_step",
    ".pool.config": "recommend_buffer_convergence_eps",
    ".pool.export": "export",
    ".pool.tuner": "KPoolLoraConfig",  # registers the PEFT method
    ".pool.whole": "whole_pool",
    ".runlog.reader": "Run open_run",
    ".sideband": "Sideband",
    ".sync.config": "SyncConfig",
    ".sync.sampler": "BalancedBatchSampler",
    ".hf_trainer.callback": "KPoolCallback SyncCallback",
    ".attachment": "attach keep_ddp_local",
}
_HOME = {name: module for module, names in _HOMES.items() for name in names.split()}
_MODULES = {"ops": ".ops", "reference": ".ops.reference"}
__all__ = [
    "AggregationDecision",
    "BackendCheck",
    "BackendReport",
    "BalancedBatchSampler",
    "DataError",
    "Exported",
    "FinetuneConfig",
    "FinetuneError",
    "FinetuneResult",
    "KPoolCallback",
    "KPoolLoraConfig",
    "LayerReport",
    "Metrics",
    "NonFiniteError",
    "Pool",
    "RewriteReport",
    "Run",
    "Sideband",
    "SyncCallback",
    "SyncConfig",
    "SyncError",
    "__version__",
    "adapter_rows",
    "apply_kpool_step",
    "attach",
    "check_backend",
    "export",
    "fast_quantization",
    "finetune",
    "get_runtime",
    "keep_ddp_local",
    "load_gguf",
    "merge",
    "open_run",
    "ops",
    "plesio_init",
    "plesio_shutdown",
    "post_backward_step",
    "pre_forward_step",
    "predict",
    "recommend_buffer_convergence_eps",
    "reference",
    "use_backend",
    "whole_pool",
]


def __getattr__(name: str) -> object:
    if name in _MODULES:
        found = _importlib.import_module(_MODULES[name], __name__)
    elif name in _HOME:
        found = getattr(_importlib.import_module(_HOME[name], __name__), name)
    else:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    globals()[name] = found
    return found


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


_autoload()
