"""How far a rank of local SGD may train ahead of the slowest one."""

#: The steps bound how far replicas drift apart. The time bounds the wait in a flush or in another collective.
MAX_LEAD_STEPS, MAX_LEAD_S = 256, 120.0
_MIN_LEAD_STEPS = 4
_FIRST_LEAD_STEPS = 32  # until the time of a step is known


def lead_steps(step_s: float, timeout_s: float) -> int:
    """Return the steps by which a rank may lead another whose steps take ``step_s``, which may be NaN."""
    if not step_s > 0:
        return _FIRST_LEAD_STEPS
    steps = min(MAX_LEAD_S, timeout_s / 4) / step_s
    return int(min(max(steps, _MIN_LEAD_STEPS), MAX_LEAD_STEPS))
