"""Write an adapter's model card, and upload the adapter to the Hugging Face Hub."""

import contextlib
import glob
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path

from huggingface_hub import CommitOperationAdd, HfApi, ModelCardData

from ...util.texts import first_line
from ..errors import FinetuneError
from ..models.model import model_class
from ..planning.plan import Plan
from ..result import FinetuneResult

_MARK = "<!-- Written by tsugi-kpool. Remove this line to keep your own changes. -->"


def write_card(result: FinetuneResult, plan: Plan, repository: str | None) -> None:
    """Replace PEFT's card, which is a form without content. A card that the user has written stays."""
    file, config, name = result.out / "README.md", result.config, repository or result.out.resolve().name
    existing = file.read_text("utf-8", "replace") if file.exists() else _MARK
    if _MARK not in existing and "[More Information Needed]" not in existing:
        return
    source, data = plan.source, plan.data
    is_local = Path(source.base).exists()  # the Hub rejects a path as base_model
    base = Path(source.base).resolve().name if is_local else source.base
    tag = "text-classification" if source.is_encoder else "text-generation"
    metadata = ModelCardData(base_model=None if is_local else base, library_name="peft", pipeline_tag=tag)
    metadata.tags = ["lora", "tsugi-kpool"]
    facts = {
        "Training examples": f"{len(data.train):,}",
        "Steps": f"{result.steps:,}",
        "Learning rate": config.learning_rate,
    }
    if losses := list(result.held_out_loss.values()):
        facts["Held-out loss"] = f"{min(losses[1:] or losses) if config.keep_best else losses[-1]:.3f}"
    if (score := result.scores.get("model")) and data.content.is_closed:
        facts["Right answers on held-out rows"] = f"{score.accuracy:.1%} of {score.answers:,}"
    if result.answers:
        facts["Checked training answers that it reproduces"] = f"{result.reproduced} of {result.answers}"
    table = "".join(f"| {key} | {value} |\n" for key, value in facts.items())
    if source.is_encoder:
        cls, template = "AutoModelForSequenceClassification", "card_encoder.md"
    else:
        cls, template = model_class(source, data.examples.is_earlier).__name__, "card.md"
    card = (Path(__file__).parents[1] / "tasks" / template).read_text(encoding="utf-8")
    head = {
        "metadata": metadata.to_yaml(),
        "mark": _MARK,
        "title": name.rpartition("/")[2],
        "quoted": shlex.quote(name),
    }
    file.write_text(card.format(**head, name=name, base=base, cls=cls, table=table), encoding="utf-8")


@contextlib.contextmanager
def _explained(repository: str, remedy: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # the HTTP clients have no common base class
        raise FinetuneError(
            f"--push-to-hub {repository}: {first_line(error).rstrip('.')}. Check the name and the network, and log in with "
            f"`hf auth login` and a token that may write{remedy}"
        ) from error


def create(name: str) -> str:
    """Create the repository before training, so that a missing login does not cost a run. Return its full name."""
    with _explained(name, ""):
        repository = HfApi().create_repo(name, private=True, exist_ok=True).repo_id
        # Any token may "create" a repository that exists. The first step of an upload needs the right to write, and
        # sends no small file.
        HfApi().preupload_lfs_files(repository, [CommitOperationAdd("README.md", _MARK.encode())])
    return repository


def upload(repository: str, out: Path, saved: Sequence[str]) -> str:
    """Upload the card and the ``saved`` files. The others in the folder hold local paths or the user's data."""
    names = [glob.escape(name) for name in ("README.md", "loss.png", *saved)]
    with _explained(repository, f". The adapter is saved in {out}, and the same command uploads it"):
        HfApi().upload_folder(
            repo_id=repository, folder_path=out, allow_patterns=names, commit_message="Upload the adapter"
        )
    return f"{HfApi().endpoint}/{repository}"
