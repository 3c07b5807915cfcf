"""Which settings let a pool's sideband recover the time that stalled hosts cost, and the warning for the others."""

import functools

from ..sideband import Sideband
from ..util.warn import warn_user
from .backlog import BacklogAggregator
from .config import KPoolLoraConfig


def use_sideband(sideband: Sideband, aggregator: BacklogAggregator, config: KPoolLoraConfig, is_stepped: bool) -> None:
    """Stop held steps from waiting for other hosts, as far as the settings allow.

    Call on all ranks, before the first step. ``is_stepped`` says whether the pool has the optimizer.
    """
    hosts = max(aggregator.gather_objects("count the hosts", sideband.hosts))
    if hosts > 1 and config.agreement is None and config.decision_delay:
        aggregator.plan_windows()

    problem = _why_steps_wait(config, hosts, is_stepped, aggregator.is_stepwise)
    if problem is None:
        aggregator.use_backlog(functools.partial(_hosts_have_reached, sideband, config.max_drift_ms))
        problem = _why_little_is_gained(config)
    if problem is not None:
        warn_user(f"attach: sideband_enabled is True, but {problem}. See 'Stragglers' in docs/pool.md")


def _hosts_have_reached(sideband: Sideband, max_drift_ms: float, step: int) -> bool:
    """Return False also if it is unknown, as for a suspect host or on a rank without an agent."""
    peers = sideband.snapshot()
    in_step = (peers["step"] >= step) & (abs(peers["drift_ms"]) <= max_drift_ms)
    return bool(in_step.size and in_step.all())


def _why_steps_wait(config: KPoolLoraConfig, hosts: int, has_optimizer: bool, is_stepwise: bool) -> str | None:
    if hosts == 1:
        return "all ranks share one host, so it has no drift to measure and gains nothing"
    if is_stepwise:
        setting = "agreement='stepwise'" if config.agreement else "decision_delay=0"
        return f"with {setting} every step waits for all ranks, so it gains nothing"
    if not has_optimizer:
        return "without optimizer= every FIRE waits for all ranks"
    if not config.overlap:
        return "with overlap=False every FIRE waits for all ranks"
    if config.routing_strategy == "loss_aware":
        return "routing_strategy='loss_aware' waits for the losses of all ranks after every FIRE"
    return None


def _why_little_is_gained(config: KPoolLoraConfig) -> str | None:
    if config.hold_action not in (None, "local"):
        return f"with hold_action={config.hold_action!r} an adapter stops learning while a host is late"
    if config.max_hold_steps is not None and config.max_hold_steps <= config.n_adapters / config.k_active:
        return f"max_hold_steps={config.max_hold_steps} lets no host run ahead"
    if config.max_drift_ms >= 1e3 * config.sync_timeout_s:
        return f"with max_drift_ms={config.max_drift_ms!r} a step may wait for a late FIRE until sync_timeout_s"
    return None
