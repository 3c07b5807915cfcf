"""Local SGD for one ordinary adapter: fragment-wise, overlapped synchronization of quantized deltas with error feedback.

``handle.py`` is the training loop's interface. It drives an engine: ``collective.py`` over ``torch.distributed``, or
``coordinator/worker.py`` through a coordinator. Start reading at ``collective.py``.
"""

from typing import Any

from .config import SyncConfig as SyncConfig


def __getattr__(name: str) -> Any:
    """Resolve the names that the former module ``tsugi_kpool.sync`` exported, such as ``Aggregator``."""
    from ..compat.moved import look_up

    return look_up(__name__, name)
