"""What differs between a causal language model and an encoder. ``base.py`` is the interface."""

from collections.abc import Sequence

from ...data import Report
from ..models.source import ModelSource
from .base import Prediction, Task
from .classification import Classification
from .language_modeling import LanguageModeling

__all__ = ["Prediction", "Task", "task_for"]


def task_for(source: ModelSource, report: Report, labels: Sequence[str] | None = None) -> Task:
    """Return the task of a model. ``labels`` are those of the rows to train on, or None to use the model as it is."""
    return (Classification if source.is_encoder else LanguageModeling)(source, report, labels)
