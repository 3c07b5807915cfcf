"""What differs between a causal language model and an encoder. ``base.py`` is the interface.

A task is what ``train`` teaches a kind of model. For a new kind of answer of an encoder, it is enough to add a
``Problem`` with its targets and its loss to ``finetuning/tasks/problems.py``, and its metrics to
``finetuning/scoring/metrics.py``. Otherwise:

1. Subclass ``Task`` from ``finetuning/tasks/base.py``. It turns rows into tokens, chooses the recipe, loads and adapts
   the model, and scores it. Its collator computes the loss. ``finetuning/tasks/language_modeling.py`` is the shorter
   example.
2. Return it from ``task_for`` in ``finetuning/tasks/__init__.py``. Put what differs between tasks into a method of
   ``Task``, instead of asking for the task elsewhere.
3. If an existing command would now train differently, add a format to ``data/rows/formats.py``, so that stored runs
   continue as they began.
4. Test that random labels score at chance, and that ``train``, ``evaluate`` and ``predict`` make the same tokens.
"""

from ...data import Report
from ...data.rows.formats import CURRENT, RunFormat
from ..models.source import ModelSource
from .base import Prediction, Task
from .classification import Classification
from .earlier_classification import EarlierClassification
from .language_modeling import LanguageModeling

__all__ = ["Prediction", "Task", "task_for", "writes_text"]


def task_for(source: ModelSource, report: Report, run_format: RunFormat | None = None) -> Task:
    """Return the task of a model. ``run_format`` is that of the run which trains it, or None to use it as it is."""
    if writes_text(source):
        return LanguageModeling(source, report, run_format or CURRENT)

    # An adapter's inputs stay those that it has learned.
    keeps_head = run_format is None or source.adapter is not None
    trained = source.trained() if keeps_head else None
    run_format = trained.run_format if trained else run_format or CURRENT
    kind = Classification if run_format.has_problem_types else EarlierClassification
    return kind(source, report, run_format, keeps_head)


def writes_text(source: ModelSource) -> bool:
    return not source.is_encoder
