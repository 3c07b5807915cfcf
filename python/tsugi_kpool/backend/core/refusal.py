"""Why a LoRA layer or a rewrite leaves a model or a call to the library's own code."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Refusal:
    reason: str
    #: What the user can change to get the rewrite. The report lists it.
    remedy: str = ""

    def __str__(self) -> str:
        return f"{self.reason}; {self.remedy}" if self.remedy else self.reason
