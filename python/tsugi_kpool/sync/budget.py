"""How many bytes a worker may send per step, and which trigger spends them."""

import logging
import math

from .config import SyncConfig

_log = logging.getLogger(__name__)

#: ``trigger="auto"`` keeps round-robin for syncs below this size, which cost little more than their headers.
_SMALL_BYTES = 4096


class Budget:
    """Resolves ``compression`` and ``trigger`` for one transport.

    Args:
        ddp_bytes: What float32 DDP sends per step.
        dense_bytes: What round-robin sends per sync, counted in the same way.
    """

    def __init__(self, config: SyncConfig, *, ddp_bytes: float, dense_bytes: float):
        self.ddp_bytes, self.dense_bytes = ddp_bytes, dense_bytes
        self._limit = math.inf if config.compression is None else ddp_bytes / config.compression
        self._by_variance = config.trigger == "variance"
        self._may_switch = config.trigger == "auto" and config.wire_dtype == "int4" and dense_bytes >= _SMALL_BYTES
        self._follows_link = config.overlap  # otherwise the trigger must not depend on timing

    def per_step(self, link: float = math.inf) -> float:
        """Return the bytes per step that ``compression`` and a link of ``link`` bytes per step allow."""
        return min(self._limit, link)

    def fires_by_variance(self, link: float = math.inf) -> bool:
        """Return whether to use the variance trigger. Once it is chosen, it stays.

        ``"auto"`` chooses it if round-robin would have to skip steps to meet ``compression``, or if the link carries less
        than half of what round-robin sends. The margin keeps jitter from deciding.
        """
        is_slow = self._follows_link and link < self.dense_bytes / 2
        if self._may_switch and not self._by_variance and (is_slow or self._limit < self.dense_bytes):
            self._by_variance = True
            _log.warning(
                f"{'the link' if link < self._limit else 'compression'} allows 1/{self.ddp_bytes / self.per_step(link):.0f} "
                "of DDP's traffic, so the variance trigger now selects what is sent. Set SyncConfig.trigger to choose"
            )
        return self._by_variance
