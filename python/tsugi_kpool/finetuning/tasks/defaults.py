"""The settings of a run whose user has not chosen them. ``python -m benches tasks`` measures them."""

import math

from ..goal import Content

HELD_OUT_FRACTION = 0.05
#: The encoders that messages recommend.
ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
MULTILINGUAL_ENCODER = "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2"
#: The base model's replies that are replayed for each fact.
REPLAY = 0.125
#: Data is repeated to reach this many steps.
_MIN_STEPS = 100
#: Fewer rows than this cannot spare any.
_MIN_ROWS_TO_HOLD_OUT = 20
#: The fewest times that each question about a document is trained, and each of its passages on average.
_QUESTION_REPEATS, PASSAGE_REPEATS = 2, 48


def held_out_fraction(content: Content, rows: int) -> float:
    """Hold out a larger share of fewer rows, so that the score says something. Facts cannot be guessed."""
    if content.goal == "answer":  # other wordings of each passage remain
        return HELD_OUT_FRACTION
    if content.goal == "memorize" or (rows < _MIN_ROWS_TO_HOLD_OUT and content.is_closed):
        return 0.0
    return round(clamp(1.5 / math.sqrt(rows), HELD_OUT_FRACTION, 0.2), 3) if content.is_closed else HELD_OUT_FRACTION


def learning_rate(hidden_size: int, content: Content) -> float:
    """Scale Tinker's rule for LoRA on Llama models (see NOTICE): up to memorize, and down for open-ended answers."""
    factor = _between(1.5, 0.75 if content.is_closed else 0.5, content.memorizing)
    rate = 5e-4 * (2000 / max(hidden_size, 576)) ** 0.781 * factor
    return float(f"{max(rate, 2e-4):.2g}")


def epochs(rows: int, steps_per_epoch: int, content: Content) -> float:
    """Return the passes over ``rows`` training rows. Short answers say little, so they need more."""
    enough = _MIN_STEPS / steps_per_epoch
    if content.goal == "answer":
        return round(clamp(max(PASSAGE_REPEATS * content.passages / rows, enough), _QUESTION_REPEATS, 50), 3)
    if content.is_closed:
        to_generalize = clamp(max(135 / math.sqrt(rows), enough), 1, 50)
    else:
        to_generalize = clamp(enough, 1, 3)
    return epochs_for_goal(to_generalize, steps_per_epoch, content)


def epochs_for_goal(to_generalize: float, steps_per_epoch: int, content: Content) -> float:
    to_memorize = clamp(math.ceil(_MIN_STEPS / steps_per_epoch), 15, 50)
    # Rounded down, because the number of steps is rounded up from this.
    return math.floor(1000 * _between(to_memorize, to_generalize, content.memorizing)) / 1000


def is_small_table(rows: int, trained_tokens: int, has_question_column: bool) -> bool:
    """Return whether a run of format 2 memorizes these conversations."""
    return rows <= (500 if has_question_column else 200) and trained_tokens <= 20_000


def _between(first: float, second: float, weight: float) -> float:
    return first**weight * second ** (1 - weight)


def clamp(value: float, least: float, most: float) -> float:
    return min(max(value, least), most)
