"""Local SGD for one ordinary adapter: fragment-wise, overlapped synchronization of quantized deltas with error feedback.

``handle.py`` is the training loop's interface. It drives an engine: ``collective.py`` over ``torch.distributed``, or
``coordinator/worker.py`` through a coordinator. Start reading at ``collective.py``.
"""

from .config import SyncConfig as SyncConfig
