"""The errors of distributed training."""

from collections.abc import Sequence

_MAX_LISTED_RANKS = 6  # maximum number of ranks listed in a message


class SyncError(RuntimeError):
    """Raised when a collective fails or the ranks are inconsistent. Accumulated gradients are kept.

    Attributes:
        missing: Unresponsive ranks (killed, stopped or unreachable).
        left: Rank -> reason, for ranks that announced their exit.
        first: The first rank known to have failed, or None if all ranks are alive.

    Examples:
        >>> try:
        ...     pool.flush()
        ... except SyncError as error:
        ...     print(error.first, error.missing)
    """

    #: What happened to the rank that failed first, if that is known.
    _cause: str | None = None

    def __init__(
        self, message: str, missing: Sequence[int] = (), left: dict[int, str] | None = None, first: int | None = None
    ):
        super().__init__(message)
        self.missing, self.left, self.first = tuple(missing), dict(left or {}), first


def first_failure(error: SyncError) -> str | None:
    """Return a phrase such as ``rank 1 was killed``, if a collective has failed because of a known rank."""
    return error._cause


def format_ranks(ranks: Sequence[int]) -> str:
    """Format ranks as ``rank 3``, ``ranks 0, 1, 2`` or ``ranks 0, 1, 2 and 60 more``."""
    shown = ", ".join(map(str, ranks[:_MAX_LISTED_RANKS]))
    more = f" and {len(ranks) - _MAX_LISTED_RANKS} more" if len(ranks) > _MAX_LISTED_RANKS else ""
    return f"rank{'s' if len(ranks) > 1 else ''} {shown}{more}"


class NonFiniteError(FloatingPointError):
    """Raised on all ranks when one has had no finite gradient for an adapter in ``nonfinite_limit`` consecutive steps.

    The ranks stay in sync, so training can continue; the error is raised again while the condition lasts.

    Examples:
        >>> try:
        ...     train(model, pool)
        ... except NonFiniteError:
        ...     pool.close()
    """
