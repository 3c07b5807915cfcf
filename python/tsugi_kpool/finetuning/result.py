"""``FinetuneResult``: what ``finetune`` returns."""

from dataclasses import dataclass, field
from pathlib import Path

from ..util.pickles import FillsNewFields
from .config import FinetuneConfig
from .scoring.metrics import Metrics


@dataclass
class FinetuneResult(FillsNewFields):
    """What :func:`finetune` trained and wrote. Under ``torchrun``, ranks that do not save get only the first three fields."""

    #: The folder of the adapter and its tokenizer.
    out: Path
    #: The config with the goal, learning rate, epochs and held-out share that were chosen.
    config: FinetuneConfig
    #: The optimizer steps that were taken. Steps that several workers take at the same time count once.
    steps: int
    #: The training loss and the held-out loss per trained token, by planned step.
    loss: dict[int, float] = field(default_factory=dict)
    held_out_loss: dict[int, float] = field(default_factory=dict)
    #: How many trained answers were checked, and how many of them greedy decoding reproduces before and after training.
    answers: int = 0
    reproduced_before: int = 0
    reproduced: int = 0
    #: The folder of the full model, with ``merge=True``.
    merged: Path | None = None
    #: Everything that was skipped, changed or doubtful, as the command prints it.
    warnings: list[str] = field(default_factory=list)
    #: The scores on held-out rows of the ``"model"``, the ``"untrained"`` model and the best ``"baseline"``.
    scores: dict[str, Metrics] = field(default_factory=dict)
    #: The share of the base model's next tokens on unrelated questions that training has changed.
    drift: float | None = None
    #: The steps that one process takes for the same rows. They exceed ``steps`` if local SGD has enlarged the batch.
    planned_steps: int = 0
    #: The steps that a worker skipped, because their loss or gradient was not finite.
    nonfinite_steps: int = 0
    #: The answers that were checked before training. For a large model, they are a sample of ``answers``.
    answers_before: int = 0
