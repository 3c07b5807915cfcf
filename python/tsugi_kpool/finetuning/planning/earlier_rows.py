"""Resume a run that began before the readers of documents, chats and code pages were corrected."""

import contextlib
from pathlib import Path

from ...comm.job import all_ranks, from_all_ranks
from ...data import DataError
from ..config import FinetuneConfig
from ..console import Console
from ..dataset import Examples
from ..folder import CONFIG, QUESTIONS, stored_settings

#: The settings that follow from the rows, by the option that sets each instead.
_DERIVED = {
    "--eval-fraction": "eval_fraction",
    "--goal": "goal",
    "--replay": "replay",
    "batch size": "global_batch_size",
}


def rows_to_resume(config: FinetuneConfig, examples: Examples, console: Console) -> Examples:
    """Return the rows that the run has stored, or else today's rows, which then pass for them. All ranks must call it.

    Such a run has only a hash of its rows. So its data is taken to be the same if it has the same name.
    """
    may_differ = examples.report.has_corrected_reader and not examples.format.has_corrected_readers
    if not may_differ or examples.format.is_identified_by_tokens or examples.earlier_settings:
        return examples

    own = stored_settings(config) if _has_same_name(config) else {}
    stored = next(filter(None, from_all_ranks("find the run to resume", own)), {})
    if not stored or stored.get("data") == examples.digest:
        return examples

    start = f"an earlier release began this run, and read {examples.name} differently"
    table = Path(config.out, QUESTIONS)
    if config.goal == "answer" and all_ranks().size == 1:  # only the folder of rank 0 has the table
        with contextlib.suppress(DataError):
            kept = Examples(table, "train", config, Console(False))
            if kept.digest == stored["data"]:
                console.say("note", f"{start}. It continues on {table}; pass --overwrite for the corrected rows")
                return kept

    console.say("note", f"{start}. It continues on the corrected rows")
    derived = ["data", "--max-length", *(name for name, field in _DERIVED.items() if getattr(config, field) is None)]
    examples.earlier_settings = {name: stored[name] for name in derived if name in stored}
    return examples


def _has_same_name(config: FinetuneConfig) -> bool:
    try:
        begun = FinetuneConfig.from_yaml(Path(config.out, CONFIG))
    except (OSError, ValueError):
        return False
    return Path(str(begun.data)).name == Path(str(config.data)).resolve().name and begun.assistant == config.assistant
