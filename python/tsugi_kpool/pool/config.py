"""``KPoolLoraConfig``: a ``peft.LoraConfig`` with the fields of a K-of-N pool."""

import functools
import ipaddress
import math
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, Literal, cast, get_args

from peft import LoraConfig

from ..sync.config import WireDtype
from ..util.validation import check_fields, is_finite, is_positive, is_whole
from ..util.warn import warn_user
from .model_card import add_loading_note
from .peft_type import KPOOL

__all__ = ["KPOOL", "KPoolLoraConfig", "recommend_buffer_convergence_eps"]

RoutingStrategy = Literal["round_robin", "random", "loss_aware"]
AggregationMode = Literal["synchronous", "buffer_convergence"]
Trigger = Literal["variance", "steps", "noise_scale", "relative"]
Agreement = Literal["planned", "stepwise"]
HoldAction = Literal["defer", "local", "discard"]
LrScaling = Literal["adam", "linear", "sqrt", "none"]
_CHOICES = {
    "routing_strategy": RoutingStrategy,
    "aggregation_mode": AggregationMode,
    "trigger": Trigger,
    "agreement": Agreement,
    "hold_action": HoldAction,
    "lr_scaling": LrScaling,
    "wire_dtype": WireDtype,
}
#: Fields that may be None.
_OPTIONAL = (
    "buffer_convergence_eps agreement hold_action lr_scaling wire_dtype max_hold_steps max_mbit_s nonfinite_limit "
    "sideband_psk_file diagnostics_dir"
).split()
ROUTING_STRATEGIES = get_args(RoutingStrategy)
# Each trigger, and the field with its threshold.
TRIGGERS: dict[Trigger, str] = {
    "variance": "buffer_convergence_eps",
    "steps": "hold_steps",
    "noise_scale": "fire_cost",
    "relative": "relative_theta",
}
_LOCAL_SGD_FIELDS = (
    "all_learn n_adapters k_active routing_strategy routing_seed wire_dtype overlap max_mbit_s lr_scaling sync_timeout_s "
    "nonfinite_limit diagnostics_dir"
).split()


class _DefaultWire(str):
    """A ``wire_dtype`` that the user did not choose. The type survives ``dataclasses.replace``, so it is derived again."""


@dataclass
class KPoolLoraConfig(LoraConfig):
    """A pool of N LoRA adapters, of which K are trained in each step. For one ordinary adapter, see ``SyncConfig``.

    The fields of ``peft.LoraConfig`` describe each adapter. For a pool that was built manually from ``LoraConfig``, pass this
    to ``attach`` as ``config``.

    Args:
        r: The LoRA rank of each adapter.
        lora_alpha: Each adapter is scaled by lora_alpha / r, or by lora_alpha / sqrt(r) with ``use_rslora``.
        target_modules: The layers to adapt, as in ``LoraConfig``.
        n_adapters: N, the number of adapters.
        k_active: K, the number of active adapters in a step.
        all_learn: Train all N adapters with local SGD, and synchronize K at a time. The trigger, HOLD and sideband fields
            then have no effect.
        routing_strategy: ``"round_robin"``, ``"random"`` or ``"loss_aware"``.
        routing_seed: The seed of ``"random"``, from 0 to 2^64 - 1.
        aggregation_mode: ``"synchronous"`` averages the active adapters' gradients in every step.
            ``"buffer_convergence"`` accumulates them (HOLD) until the trigger sends them (FIRE).
        buffer_capacity: The number of held steps that forces a FIRE; at least 2. With the sideband, also the steps of
            one adapter by which a host may run ahead.
        buffer_convergence_eps: The threshold of ``trigger="variance"``, in squared gradient units. None takes it from
            the variance of the adapter's earlier windows.
        trigger: ``"variance"``, ``"steps"``, ``"noise_scale"`` or, for existing pools, ``"relative"``.
        hold_steps: For ``trigger="steps"``: steps per FIRE at the peak learning rate. It grows as the rate decays.
        max_mbit_s: A limit on this process's mean upload rate, in Mbit/s, which extends HOLD. The slowest rank decides.
        fire_cost: For ``trigger="noise_scale"``: the time of a sync divided by the time of a step.
        relative_theta: The dimensionless threshold of ``trigger="relative"``.
        agreement: How ranks agree on a decision: ``"planned"`` or ``"stepwise"``. None means stepwise for
            ``trigger="variance"`` unless the sideband runs on several hosts, and planned otherwise.
        decision_delay: With ``"stepwise"``, the steps between a record and its decision: 0 or 1.
        hold_action: What HOLD does with a gradient: ``"defer"``, ``"local"`` or ``"discard"``. None means
            ``"defer"``, but with the sideband, an optimizer and ``overlap`` it means ``"local"`` at a raised learning rate.
        lr_scaling: How one optimizer step stands for m held steps: ``"adam"`` (emulates m Adam steps), ``"linear"``,
            ``"sqrt"`` or ``"none"``. None means ``"adam"`` if the pool steps a ``torch.optim.Adam`` or ``AdamW``, and
            ``"linear"`` otherwise. ``"none"`` also keeps the sideband's default ``hold_action`` from raising the rate.
            With ``all_learn``, see ``SyncConfig``.
        max_hold_steps: The age in steps at which a held gradient fires in any case.
        wire_dtype: The format on the network: ``"float32"``, ``"bfloat16"``, or ``"int8"`` and ``"int4"`` with error
            feedback. The default is int4 with ``all_learn``, and for gradients held by ``trigger="steps"`` or
            ``max_mbit_s``; otherwise it is float32. A resumed run keeps its format.
        overlap: Let a sync run until its adapter is active again. Requires ``attach(optimizer=...)``.
        stagger: Let adapters fire in different steps.
        sync_timeout_s: The timeout of a collective, in seconds.
        nonfinite_limit: Raise ``NonFiniteError`` on all ranks after one had no finite gradient of an adapter for this many
            steps in a row. None never raises.
        max_drift_ms: Adapters HOLD instead of waiting for a FIRE if the drift between nodes, or the wait, exceeds this.
        sideband_enabled: Measure the drift between nodes, and train past those that stall. Requires
            ``aggregation_mode="buffer_convergence"``.
        sideband_addr: This node's listening address, ``tcp://host:port``, with IPv6 in brackets.
        sideband_peers: The other nodes' addresses.
        sideband_heartbeat_ms: The interval between messages to a peer.
        sideband_psk_file: The file with the shared key; defaults to ``KPOOL_PSK_FILE``.
        diagnostics_dir: A folder for logs that ``tsugi-kpool report`` plots.

    Examples:
        >>> model = get_peft_model(base, KPoolLoraConfig(r=16, n_adapters=8, k_active=2))
        >>> pool = tsugi_kpool.attach(model, optimizer=opt)
    """

    r: int = 16
    lora_alpha: int = 32
    target_modules: Sequence[str] | str | None = ("q_proj", "v_proj")

    n_adapters: int = 8
    k_active: int = 2
    all_learn: bool = False
    routing_strategy: RoutingStrategy = "round_robin"
    routing_seed: int = 0

    sideband_enabled: bool = False
    sideband_addr: str = "tcp://127.0.0.1:51820"
    sideband_peers: tuple[str, ...] = field(default_factory=tuple)
    sideband_heartbeat_ms: int = 50
    sideband_psk_file: str | None = None
    max_drift_ms: float = 250

    aggregation_mode: AggregationMode = "synchronous"
    buffer_capacity: int = 32
    buffer_convergence_eps: float | None = None
    trigger: Trigger = "variance"
    hold_steps: int = 2
    max_mbit_s: float | None = None
    fire_cost: float = 2.0
    relative_theta: float = 1.5
    agreement: Agreement | None = None
    decision_delay: int = 1
    hold_action: HoldAction | None = None
    lr_scaling: LrScaling | None = None
    max_hold_steps: int | None = None
    wire_dtype: WireDtype | None = None
    overlap: bool = True
    stagger: bool = True
    sync_timeout_s: float = 600.0
    nonfinite_limit: int | None = 100

    diagnostics_dir: str | None = None

    def __post_init__(self) -> None:
        is_stored = vars(self)["peft_type"] == KPOOL  # only a loaded configuration has it
        if isinstance(self.target_modules, tuple):
            self.target_modules = list(self.target_modules)
        if isinstance(self.sideband_peers, list):
            self.sideband_peers = tuple(self.sideband_peers)
        self._check_fields()
        super().__post_init__()
        self.peft_type = KPOOL

        if self.k_active > self.n_adapters:
            raise ValueError(f"k_active is {self.k_active}, expected at most n_adapters = {self.n_adapters}")
        if self.all_learn:
            self._check_all_learn()
        if self.trigger == "steps" and self.hold_steps > self.buffer_capacity:
            raise ValueError(
                f"hold_steps is {self.hold_steps}, above buffer_capacity = {self.buffer_capacity}, at which a buffer fires"
            )
        if self.trigger == "steps" and self.agreement == "stepwise":
            raise ValueError("agreement is 'stepwise' with trigger='steps', which is planned: leave agreement at None")
        if self.max_mbit_s is not None and not self.all_learn:
            self._check_limit(self.max_mbit_s)
        if self.sideband_enabled and self.aggregation_mode == "synchronous":
            raise ValueError(
                "sideband_enabled is True with aggregation_mode='synchronous', which does not use it: "
                "set aggregation_mode='buffer_convergence'"
            )
        if not self.names_wire:
            self.set_default_wire(self._default_wire(is_stored and self.wire_dtype is None))
        self._check_lora_options()
        if self.trigger == "relative":
            warn_user(
                "trigger is 'relative', which is kept for existing pools: for a new one choose 'steps', or "
                "'noise_scale', which uses the same statistics"
            )

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        is_default = isinstance(vars(self).get("wire_dtype"), _DefaultWire)
        if is_default and name in ("aggregation_mode", "trigger", "max_mbit_s", "all_learn"):
            self.set_default_wire(self._default_wire(False))

    @property
    def names_wire(self) -> bool:
        """Whether the user chose ``wire_dtype``."""
        return not isinstance(self.wire_dtype, (_DefaultWire, type(None)))

    def set_default_wire(self, wire_dtype: str) -> None:
        """Set ``wire_dtype`` unless the user chose it."""
        if not self.names_wire:
            self.wire_dtype = cast(WireDtype, _DefaultWire(wire_dtype))

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as PEFT stores them."""
        return super().to_dict() | {"wire_dtype": self.wire_dtype and str(self.wire_dtype)}

    def ignored_fields(self) -> list[str]:
        """Return the fields that were set although they have no effect with ``all_learn=True``."""
        skipped = {*_LOCAL_SGD_FIELDS, *(f.name for f in fields(LoraConfig))}
        default = vars(KPoolLoraConfig())
        return [f.name for f in fields(self) if f.name not in skipped and getattr(self, f.name) != default[f.name]]

    def _check_fields(self) -> None:
        """Check each field by itself."""
        check = functools.partial(check_fields, self, optional=_OPTIONAL)
        for name, kind in _CHOICES.items():
            check(name, lambda v: v in get_args(kind), f"one of {', '.join(map(repr, get_args(kind)))}")
        counts = "r n_adapters k_active hold_steps max_hold_steps nonfinite_limit sideband_heartbeat_ms"
        check(counts, is_whole, "a whole number of at least 1")
        check("buffer_capacity", lambda v: is_whole(v, 2), "a whole number of at least 2")
        check("routing_seed", lambda v: is_whole(v, 0) and v < 2**64, "a whole number from 0 to 2^64 - 1")
        check("decision_delay", lambda v: is_whole(v, 0) and v < 2, "0 or 1")
        positive = "buffer_convergence_eps fire_cost relative_theta max_mbit_s sync_timeout_s"
        check(positive, is_positive, "a finite number above 0")
        check("max_drift_ms", lambda v: is_finite(v) and v >= 0, "a finite number of at least 0")
        check("lora_dropout", lambda v: is_finite(v) and 0 <= v <= 1, "a number from 0 to 1")
        check("all_learn overlap stagger sideband_enabled", lambda v: isinstance(v, bool), "True or False")
        _check_address("sideband_addr", self.sideband_addr)
        if not isinstance(self.sideband_peers, tuple):
            raise ValueError(f"sideband_peers is {self.sideband_peers!r}, expected a tuple of tcp://host:port")
        for i, peer in enumerate(self.sideband_peers):
            _check_address(f"sideband_peers[{i}]", peer)
        check("sideband_psk_file diagnostics_dir", lambda v: isinstance(v, str), "a path as a str, or None")

    def _default_wire(self, is_stored: bool) -> WireDtype:
        """Return the default format: the one that the first release with this trigger used."""
        came_with_int4 = self.trigger == "steps" or self.max_mbit_s is not None
        # Only one build stored None, and it sent held gradients in int4 for every trigger.
        is_int4 = self.aggregation_mode == "buffer_convergence" and (came_with_int4 or is_stored)
        return "int4" if is_int4 or self.all_learn else "float32"

    def _check_all_learn(self) -> None:
        if self.aggregation_mode != "synchronous":
            raise ValueError(
                f"aggregation_mode is {self.aggregation_mode!r} with all_learn=True, which holds no gradients: leave it out"
            )
        if self.lr_scaling in ("linear", "sqrt"):
            raise ValueError(
                f"lr_scaling is {self.lr_scaling!r} with all_learn=True, which holds no gradients: leave it out, or "
                "choose 'none'"
            )
        if self.routing_strategy == "loss_aware":
            raise ValueError(
                "routing_strategy is 'loss_aware' with all_learn=True, where all adapters have one loss: choose 'round_robin' or "
                "'random'"
            )

    def _check_limit(self, limit: float) -> None:
        if self.aggregation_mode == "synchronous":
            raise ValueError(
                f"max_mbit_s is {limit!r} with aggregation_mode='synchronous', which sends in every step: "
                "for an ordinary adapter use SyncConfig(max_mbit_s=...); for a pool set aggregation_mode='buffer_convergence'"
            )
        if self.agreement == "stepwise" or (self.agreement is None and self.trigger == "variance"):
            raise ValueError(
                f"max_mbit_s is {limit!r}, which needs planned windows, but trigger={self.trigger!r} decides step by step: "
                "set trigger='steps', or agreement='planned'"
            )

    @property
    def learning(self) -> int:
        """The number of adapters that are trained in a step."""
        return self.n_adapters if self.all_learn else self.k_active

    @property
    def share(self) -> float:
        """The scale of each adapter when all N are active: its mean contribution during training."""
        return self.learning / self.n_adapters

    @property
    def threshold(self) -> float | None:
        """The threshold of the selected trigger, or None if it is taken from the gradients."""
        threshold = getattr(self, TRIGGERS[self.trigger])
        return None if threshold is None else float(threshold)

    def save_pretrained(self, save_directory: str, **kwargs: Any) -> None:
        """Save as PEFT does, and explain in the model card how to load a pool."""
        super().save_pretrained(save_directory, **kwargs)
        add_loading_note(Path(save_directory))

    def _check_lora_options(self) -> None:
        init = self.init_lora_weights
        if not (isinstance(init, bool) or init in ("gaussian", "orthogonal")):
            raise ValueError(
                f"init_lora_weights is {init!r}, which rewrites the base weight for one adapter; the {self.n_adapters} "
                "adapters of a pool share it: use True, False, 'gaussian' or 'orthogonal'"
            )
        if self.layer_replication:
            raise ValueError(f"layer_replication is {self.layer_replication!r}, which pools do not support")


_ADDRESS = re.compile(r"tcp://(?:\[(?P<six>[^\[\]]*)\]|(?P<host>[^\[\]:/@\s]+)):(?P<port>[0-9]{1,5})")


def _check_address(name: str, value: Any) -> None:
    match = _ADDRESS.fullmatch(value) if isinstance(value, str) else None
    if match is None or int(match["port"]) > 65535:
        raise ValueError(f"{name} is {value!r}, expected tcp://host:port, port 0 to 65535, IPv6 as tcp://[::1]:port")
    if match["six"] is not None:
        try:
            ipaddress.IPv6Address(match["six"])
        except ValueError:
            raise ValueError(f"{name} is {value!r}, and {match['six']!r} is not an IPv6 address") from None


def recommend_buffer_convergence_eps(samples: Iterable[float], *, quantile: float = 0.5, floor: float = 1e-12) -> float:
    """Return a ``buffer_convergence_eps``: a quantile of observed variances, but at least ``floor``.

    Args:
        samples: The ``variance`` of past decisions. Non-finite values are ignored.
        quantile: From 0 to 1, with linear interpolation.
        floor: The smallest result, also returned if no sample is finite; above 0.

    Examples:
        >>> recommend_buffer_convergence_eps([1e-4, 2e-4, 3e-4])
        0.0002
    """
    if not (is_finite(quantile) and 0 <= quantile <= 1):
        raise ValueError(f"quantile is {quantile!r}, expected a number from 0 to 1")
    if not (is_finite(floor) and floor > 0):
        raise ValueError(f"floor is {floor!r}, expected a number above 0")
    finite = sorted(value for value in map(float, samples) if math.isfinite(value))
    if not finite:
        return floor
    position = quantile * (len(finite) - 1)
    below = math.floor(position)
    above = min(below + 1, len(finite) - 1)
    return max(finite[below] + (finite[above] - finite[below]) * (position - below), floor)
