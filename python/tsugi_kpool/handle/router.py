"""Creates the router that selects each step's adapters or fragments."""

import struct
from typing import Any

from .. import ops


def make_router(strategy: str, n: int, k: int, seed: int) -> Any:
    """Return the native router. Without the native library, only round-robin routing is available."""
    if strategy == "round_robin" and not ops.available():
        return RoundRobin(n, k, seed)
    ops.require_native(f"routing_strategy={strategy!r}")
    return ops.native.Router(strategy, n, k, seed)


class RoundRobin:
    """What local SGD uses of src/pool/router.rs, with the same results, so that ranks with and without it can mix."""

    def __init__(self, n: int, k: int, seed: int):
        if not 1 <= k <= n:
            raise ValueError(f"router: k is {k}, expected 1 to n = {n}")
        self._n, self._k, self._seed = n, k, seed
        self.losses: list[float | None] = [None] * n

    def select(self, step: int) -> tuple[int, ...]:
        return tuple(sorted((step * self._k + i) % self._n for i in range(self._k)))

    def digest(self, step: int) -> int:
        """Return a 64-bit FNV-1a hash of the settings, step and losses."""
        data = struct.pack("<5Q", 0, self._n, self._k, self._seed, step)  # 0 stands for the strategy
        data += b"".join(struct.pack("<Qd", loss is not None, 0.0 if loss is None else loss) for loss in self.losses)
        value = 0xCBF29CE484222325
        for byte in data:
            value = (value ^ byte) * 0x100000001B3 % 2**64
        return value
