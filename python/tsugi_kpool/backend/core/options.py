"""The options of ``use_backend`` that stay in effect until they are given again."""

import dataclasses
from typing import Literal

Int8 = Literal["auto", "off", "backward", "all"]


@dataclasses.dataclass(frozen=True)
class Options:
    """An option that has not been given is None."""

    packing: bool | None = None
    logits: bool | None = None
    int8: Int8 | None = None
    graphs: bool | None = None

    def over(self, earlier: "Options") -> "Options":
        """Return these options, with the earlier value of each that has not been given."""
        given = {name: value for name, value in vars(self).items() if value is not None}
        return dataclasses.replace(earlier, **given)


NOT_GIVEN = Options()
