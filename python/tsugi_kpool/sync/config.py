"""The settings of local SGD."""

from __future__ import annotations

import functools
import os
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, get_args

from ..util.validation import check_fields, is_finite, is_positive, is_whole

WireDtype = Literal["float32", "bfloat16", "int8", "int4"]
Trigger = Literal["auto", "variance", "round_robin"]
_OPTIONAL = ("compression", "max_mbit_s", "nonfinite_limit", "diagnostics_dir", "sideband_psk_file")


@dataclass(kw_only=True)
class SyncConfig:
    """Settings for training one ordinary PEFT adapter with local SGD.

    Args:
        trigger: What is sent. ``"variance"``: the values with the largest unsent delta. ``"round_robin"``: the next
            fragments. ``"auto"``: variance once the budget is too small for round-robin in 4 bits.
        compression: Send at most 1/compression of the bytes of float32 DDP, not counting flushes.
        num_fragments: The number of fragments that the adapter is split into; small adapters get fewer.
        fragments_per_sync: The number of fragments sent at a time. More costs bandwidth and stays closer to DDP.
        wire_dtype: The format of round-robin deltas. Quantization error is carried into the next sync.
        overlap: Synchronize in the background, and train on while a sync is late. False waits for each sync, which
            makes runs bitwise reproducible.
        max_mbit_s: A limit on this worker's mean upload rate, in Mbit/s. The slowest rank sets the budget of all.
        lr_scaling: ``"adam"`` raises the learning rate of Adam-like optimizers during their step, so that the averaged
            update is as large as under DDP. ``"none"`` leaves it unchanged.
        sync_timeout_s: The timeout of a collective, and of waiting for the coordinator.
        nonfinite_limit: Raise ``NonFiniteError`` after a rank's weights were non-finite for this many steps in a row.
            None never raises.
        diagnostics_dir: A folder for logs that ``tsugi-kpool report`` plots.
        sideband_enabled: Run a :class:`tsugi_kpool.Sideband`, which measures the drift between nodes.
        sideband_addr: Its listening address, ``tcp://host:port``.
        sideband_peers: The other nodes' addresses. By default they are exchanged through ``torch.distributed``.
        sideband_heartbeat_ms: The interval between messages to a peer.
        sideband_psk_file: The file with the shared key; defaults to ``KPOOL_PSK_FILE``.

    Examples:
        >>> sync = tsugi_kpool.attach(model, optimizer=opt, config=tsugi_kpool.SyncConfig(max_mbit_s=20))
    """

    trigger: Trigger = "auto"
    compression: float | None = None
    num_fragments: int = 8
    fragments_per_sync: int = 2
    wire_dtype: WireDtype = "int4"
    overlap: bool = True
    max_mbit_s: float | None = None
    lr_scaling: Literal["adam", "none"] = "adam"
    sync_timeout_s: float = 600.0
    nonfinite_limit: int | None = 100
    diagnostics_dir: str | os.PathLike | None = None
    sideband_enabled: bool = False
    sideband_addr: str = "tcp://127.0.0.1:51820"
    sideband_peers: Sequence[str] = ()
    sideband_heartbeat_ms: int = 50
    sideband_psk_file: str | None = None

    def __post_init__(self) -> None:
        check = functools.partial(check_fields, self, optional=_OPTIONAL)
        counts = "num_fragments fragments_per_sync nonfinite_limit sideband_heartbeat_ms"
        check(counts, is_whole, "a whole number of at least 1")
        check("max_mbit_s sync_timeout_s", is_positive, "a finite number above 0")
        check("compression", lambda value: is_finite(value) and value >= 1, "a finite number of at least 1")
        for name, kind in (("wire_dtype", WireDtype), ("trigger", Trigger)):
            check(name, get_args(kind).__contains__, f"one of {', '.join(map(repr, get_args(kind)))}")
        check("lr_scaling", ("adam", "none").__contains__, "'adam' or 'none'")
        check("overlap sideband_enabled", lambda value: isinstance(value, bool), "True or False")
        check("diagnostics_dir", lambda value: isinstance(value, (str, os.PathLike)), "a path or None")
        check("sideband_addr sideband_psk_file", lambda value: isinstance(value, str), "a str")
        check("sideband_peers", lambda value: isinstance(value, (tuple, list)), "a list of tcp://host:port")
        if self.trigger == "variance":
            check("wire_dtype", "int4".__eq__, "the default, because trigger='variance' has its own format")
