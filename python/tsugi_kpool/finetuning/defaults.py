"""The learning rate and the length of a run whose user has chosen neither. docs/benchmark.md has the measurements."""

import math

#: The rows of a small table are facts to learn. It has at most this many tokens in its answers, and at most this many
#: rows. Chat logs are more often examples of a style, which memorizing would harm, so their limit is lower.
_SMALL_TOKENS, _SMALL_QUESTIONS, _SMALL_CHATS = 20_000, 500, 200
#: Data is repeated to reach this many steps, within these bounds on the epochs for a small table and for other data.
_MIN_STEPS, _SMALL_EPOCHS, _OTHER_EPOCHS = 100, (15, 50), (1, 3)
HELD_OUT_FRACTION = 0.05


def is_small_table(rows: int, trained_tokens: int, has_question_column: bool) -> bool:
    return rows <= (_SMALL_QUESTIONS if has_question_column else _SMALL_CHATS) and trained_tokens <= _SMALL_TOKENS


def learning_rate(hidden_size: int, is_small: bool) -> float:
    """Scale Tinker's rule for LoRA on Llama models (see NOTICE): up to memorize a table, and down for other data."""
    rate = 5e-4 * (2000 / max(hidden_size, 576)) ** 0.781 * (1.5 if is_small else 0.5)
    return float(f"{max(rate, 2e-4):.2g}")


def epochs(steps_per_epoch: int, is_small: bool) -> float:
    least, most = _SMALL_EPOCHS if is_small else _OTHER_EPOCHS
    if is_small:
        return min(max(math.ceil(_MIN_STEPS / steps_per_epoch), least), most)
    # Rounded down, because the number of steps is rounded up from this.
    return min(max(math.floor(1000 * _MIN_STEPS / steps_per_epoch) / 1000, least), most)
