"""A pool with ``all_learn=True``: all N adapters are active, and local SGD treats each one as a fragment."""

from typing import Any

from ..sync.handle import Sync
from .members import Members
from .whole import check_not_whole, end_evaluation


class LocalPool(Sync):
    """:class:`~tsugi_kpool.sync.handle.Sync`, which also keeps the pool's adapters active. The last argument is ``members``."""

    def __init__(self, *args: Any):
        self.members: Members = args[-1]
        super().__init__(*args)

    def begin(self, step: int) -> tuple[int, ...]:
        self._check_can_begin(step)
        end_evaluation(self._model())
        check_not_whole(self._model(), self.members, "step")
        self.members.activate_in(self._model(), self.select(step))
        return super().begin(step)

    def load_states(self, call: str, *readers: Any) -> None:
        check_not_whole(self._model(), self.members, call)
        super().load_states(call, *readers)
