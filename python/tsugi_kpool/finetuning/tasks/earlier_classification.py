"""The classifiers of format 3, so that their runs resume and their adapters answer as they were trained."""

from collections import Counter
from collections.abc import Sequence

from torch import Tensor

from ...data import Report
from ...data.tokens.encoder import Tokens
from ...data.tokens.store import TokenStore
from ..config import RUN_FORMAT, FinetuneConfig
from ..errors import FinetuneError
from ..goal import Content, as_labels
from .base import Task
from .classification import Classification
from .encoder_batches import LabelCollator


class _Collator(LabelCollator):
    def _joint_loss(self, of_head: Tensor, of_regression: Tensor, group: Sequence[Tokens]) -> Tensor:
        return self.summed_loss(of_regression, group) + (of_head - of_regression.detach()).square().mean(1).sum()


class EarlierClassification(Classification):
    """Every answer is one label, the texts of a pair are joined, and the head only follows the regression."""

    COLLATOR = _Collator
    MAX_EPOCHS = 12
    takes_pairs = False

    better_columns = Task.better_columns
    held_out_fraction = Task.held_out_fraction
    identity = Task.identity
    calibrate = Task.calibrate

    def _read(self, answers: Counter[str], report: Report, config: FinetuneConfig) -> Content:
        if config.problem_type not in (None, self._problem.NAME):
            raise FinetuneError(
                f"--problem-type {config.problem_type}: an earlier release planned this run for one label per row. "
                f"Start a new run with --overwrite --run-format {RUN_FORMAT}"
            )
        return as_labels(answers)

    def _inverse_penalty(self, rows: int) -> float:
        return 24.0

    def _scrambled(self, train: TokenStore, seed: int) -> None:
        return None
