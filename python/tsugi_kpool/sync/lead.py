"""How far a rank of local SGD may train ahead of the slowest one."""

#: The steps bound how far replicas drift apart. The time bounds the wait in a flush or in another collective.
MAX_LEAD_STEPS, MAX_LEAD_S = 256, 120.0
#: With fewer, a sync could not overlap a step. This is also the lead until the time of a step is known.
_MIN_LEAD_STEPS = 2


def lead_steps(step_s: float, timeout_s: float, span: int = 0) -> int:
    """Return the steps by which a rank may lead another whose steps take ``step_s``, which may be NaN.

    Args:
        span: The steps of two syncs. A shorter lead would force syncs beyond their budget.
    """
    in_time = min(MAX_LEAD_S, timeout_s / 4) / step_s if step_s > 0 else 0
    return int(max(min(in_time, MAX_LEAD_STEPS + span), span, _MIN_LEAD_STEPS))
