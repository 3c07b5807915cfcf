"""``Engine``: what a handle needs from the object that synchronizes for it."""

from collections.abc import Callable
from typing import Any, Protocol

from ..checkpoints.state import State


class Engine(Protocol):
    """A pool's aggregator, or local SGD on either transport."""

    rank: int
    world_size: int
    wire_dtype: Any

    @property
    def step(self) -> int: ...  # the last one that has ended
    @property
    def lr_factors(self) -> list[float]: ...
    @property
    def held(self) -> list[int]: ...
    @property
    def progress(self) -> tuple[float, float]: ...  # the collectives that have started, and that have ended
    @property
    def waited_for(self) -> dict[str, float]: ...  # seconds, by the rank that was late
    def gather_objects(self, what: str, value: Any) -> list[Any]: ...
    def prepare(self, read: Callable[[], list[State]]) -> State: ...
    def resume(self, state: State) -> None: ...
    def finish(self) -> None: ...
    def flush_and_close(self) -> None: ...
    def close(self, error: BaseException | None = None) -> None: ...
