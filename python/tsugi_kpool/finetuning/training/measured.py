"""Keep what was measured on the untrained model, so that a resumed run does not measure it again."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar, cast

from ...comm.job import from_all_ranks
from ...util.warn import warn_user
from ..disk import write_whole
from ..folder import MEASURED, read_json
from ..planning.plan import Plan

T = TypeVar("T")


class Measured:
    """Values in JSON, which belong to the settings of one run. Only a process that ``saves`` writes them."""

    def __init__(self, plan: Plan, saves: bool):
        self._file, self._saves = Path(plan.config.out, MEASURED), saves
        settings = {name: value for name, value in plan.settings.items() if name != "model"}  # which may have moved
        run = json.dumps(settings, sort_keys=True)
        stored = read_json(self._file) if plan.is_resumed else {}
        self._values: dict[str, object] = stored if stored.get("run") == run else {"run": run}

    def get(self, name: str, measure: Callable[[], T]) -> T:
        """Return the value that any rank has kept, or else measure it. All ranks must call it."""
        kept = from_all_ranks("find earlier measurements", self._values.get(name))
        value = next((each for each in kept if each is not None), None)
        if value is None:
            value = measure()

        if self._saves and name not in self._values:
            self._values[name] = value
            self._save()
        return cast(T, value)

    def _save(self) -> None:
        try:
            write_whole(self._file, json.dumps(self._values).encode(), is_private=True)
        except OSError as error:
            warn_user(f"{self._file} could not be written ({error.strerror}), so a resumed run will measure again")
