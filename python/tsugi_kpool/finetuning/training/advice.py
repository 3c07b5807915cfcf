"""What to try next if a run has not learned enough."""

import json
import math
import statistics
from collections.abc import Mapping, Sequence

from ...data import Example
from ...data.examples import is_named
from ...util import shell
from ..config import FinetuneConfig
from ..folder import CONFIG
from ..models.files import find_file
from ..planning.plan import Plan
from ..result import FinetuneResult
from ..scoring.metrics import Metrics, merit
from ..scoring.unseen import EMBEDDING_ADVICE
from ..tasks import defaults

#: A held-out loss that fell by this share in the second half of a run would have fallen further.
_STILL_FALLING = 0.15


def for_facts(plan: Plan, result: FinetuneResult, examples: Sequence[Example]) -> str:
    """Explain why the model does not reproduce the rows that it should memorize."""
    answers: dict[str, set[str]] = {}
    for example in examples:
        *history, answer = example["messages"]
        answers.setdefault(json.dumps(history), set()).add(json.dumps(answer))
    if conflicts := sum(len(each) - 1 for each in answers.values()):
        return (
            f"{conflicts} of the rows repeat a question with another answer, and a model can reproduce only one. "
            "Remove them"
        )

    rate = result.config.learning_rate or 0.0
    usual = plan.task.learning_rate(plan.data.content)
    if _has_risen(result.loss):
        return f"the loss rose. Start again with --overwrite --learning-rate {rate / 4:.1g}"
    if rate < usual / 2:
        return f"the learning rate is low for facts. Start again with --overwrite --learning-rate {usual:g}"
    return f"train longer: repeat the command with --max-steps {max(2 * result.planned_steps, 100)}"


def for_unseen(plan: Plan, result: FinetuneResult, winner: Metrics | None) -> str | None:
    """Say if the model has lost to ``winner`` or was still improving, with the command to try next."""
    again = f"tsugi-kpool train --config {shell.quote(str(result.out / CONFIG))}"
    longer = f"{again} --max-steps {max(2 * result.planned_steps, 100)}"
    has_fitted = 0 < result.answers == result.reproduced  # more steps would only repeat what it knows
    is_improving = not has_fitted and _is_falling(result.held_out_loss, result.planned_steps)
    curve = result.held_out_loss
    if (
        winner is None
        and not plan.data.content.is_closed
        and curve.get(result.planned_steps, 0) > curve.get(0, math.inf)
    ):
        return f"the held-out loss has risen. Add rows, or try a lower rate:\n{_with_a_lower_rate(again, result)}"
    if winner is None:
        return f"the held-out loss was still falling. To train longer:\n{longer}" if is_improving else None

    model = result.scores["model"]
    if (cosine := result.scores.get("cosine")) and merit(cosine) > merit(model):
        return f"the model scores below the {cosine.name}. {EMBEDDING_ADVICE}"

    is_clear = winner.interval[0] > model.accuracy or winner.accuracy > model.interval[1]
    lost = f"the model scores below {'the ' * (winner.name != 'TF-IDF')}{winner.name}"
    has_interval = plan.data.content.kind not in ("label sets", "numbers")
    lost += "" if is_clear or not has_interval else ", although so few rows leave that uncertain"
    if _has_risen(result.loss):
        rate = (result.config.learning_rate or 0.0) / 4
        return f"{lost}, and its loss rose. Start again:\n{again} --overwrite --learning-rate {rate:.1g}"
    if plan.data.content.labels and not (is_improving or find_file(plan.source.base, "modules.json")):
        return f"{lost}. A sentence-transformers model usually learns labels better:\n{_with_an_encoder(plan, result)}"
    if is_improving or (len(result.held_out_loss) < 3 and not has_fitted):
        return f"{lost}. To train longer:\n{longer}"
    return f"{lost}, and had stopped improving. Add rows, or try a lower rate:\n{_with_a_lower_rate(again, result)}"


def _with_an_encoder(plan: Plan, result: FinetuneResult) -> str:
    config, words = result.config, ["tsugi-kpool", "train", defaults.ENCODER]
    if is_named(config.data):
        words += [str(config.data)]
        columns = config.columns
    else:
        words += [str(result.out / "train_data.jsonl")]
        columns = FinetuneConfig.from_yaml(result.out / CONFIG).columns
    words += [word for pair in (columns or {}).items() for word in ("--columns", "=".join(pair))]
    words += ["--dataset-config", config.dataset_config] if config.dataset_config else []
    return shell.join([*words, "--out", f"{result.out}-encoder"])


def _with_a_lower_rate(again: str, result: FinetuneResult) -> str:
    rate = (result.config.learning_rate or 0.0) / 3
    return f"{again} --learning-rate {rate:.1g} --out {shell.quote(f'{result.out}-2')}"


def _has_risen(curve: Mapping[int, float]) -> bool:
    losses = list(curve.values())
    tenth = len(losses) // 10
    return tenth > 0 and statistics.fmean(losses[-tenth:]) > 1.2 * statistics.fmean(losses[:tenth])


def _is_falling(curve: Mapping[int, float], steps: int) -> bool:
    """Compare the last loss with the one nearest to the middle. A short run has only the first one besides."""
    if len(curve) < 2:
        return False
    *earlier, last = sorted(curve)
    middle = min(earlier, key=lambda step: (abs(step - steps / 2), -step))
    is_lowest = curve[last] == min(curve.values())
    return is_lowest and curve[last] < (1 - _STILL_FALLING) * curve[middle] and (middle > 0 or steps < 100)
