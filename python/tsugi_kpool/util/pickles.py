"""Loads pickles of dataclasses that have gained fields since."""

import dataclasses
from collections.abc import Mapping


class FillsNewFields:
    """Base class for a dataclass with a ``default_factory``. Such a field has no class attribute to fall back on."""

    def __setstate__(self, state: Mapping[str, object]) -> None:
        assert dataclasses.is_dataclass(self)
        for field in dataclasses.fields(self):
            if field.name not in state and field.default_factory is not dataclasses.MISSING:
                vars(self)[field.name] = field.default_factory()
        vars(self).update(state)
