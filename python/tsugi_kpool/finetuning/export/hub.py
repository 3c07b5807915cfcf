"""Write an adapter's model card, and upload the adapter to the Hugging Face Hub."""

import contextlib
import glob
import shlex
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from huggingface_hub import CommitOperationAdd, HfApi, ModelCardData
from peft.utils import CONFIG_NAME, SAFETENSORS_WEIGHTS_NAME

from ...util.texts import first_line
from ..console import Console
from ..errors import FinetuneError
from ..planning.plan import Plan
from ..result import FinetuneResult
from ..scoring.metrics import headline
from .merged import write_merged

_MARK = "<!-- Written by tsugi-kpool. Remove this line to keep your own changes. -->"
#: transformers ignores the weights and the labels of a branch that has an adapter, so they need one of their own.
_BRANCH = "merged"


def write_card(result: FinetuneResult, plan: Plan, repository: str | None) -> None:
    """Replace PEFT's card, which is a form without content. A card that the user has written stays."""
    file, config, name = result.out / "README.md", result.config, repository or result.out.resolve().name
    existing = file.read_text("utf-8", "replace") if file.exists() else _MARK
    if _MARK not in existing and "[More Information Needed]" not in existing:
        return
    source, data = plan.source, plan.data
    is_local = Path(source.base_name).exists()  # the Hub rejects a path as base_model
    base = Path(source.base_name).resolve().name if is_local else source.base_name
    template, tag, cls = plan.task.card()
    metadata = ModelCardData(
        base_model=None if is_local or source.gguf else base, library_name="peft", pipeline_tag=tag
    )
    metadata.tags = ["lora", "tsugi-kpool"]
    facts = {
        "Training examples": f"{len(data.train):,}",
        "Steps": f"{result.steps:,}",
        "Learning rate": config.learning_rate,
    }
    if losses := list(result.held_out_loss.values()):
        facts["Held-out loss"] = f"{min(losses[1:] or losses) if config.keep_best else losses[-1]:.3f}"
    if (score := result.scores.get("model")) and data.content.is_closed:
        measure, value = headline(score)
        facts[f"{measure} on held-out rows"] = value
    if result.answers:
        facts["Checked training answers that it reproduces"] = f"{result.reproduced} of {result.answers}"
    table = "".join(f"| {key} | {value} |\n" for key, value in facts.items())
    card = template.read_text(encoding="utf-8")
    head = {
        "metadata": metadata.to_yaml(),
        "mark": _MARK,
        "title": name.rpartition("/")[2],
        "quoted": shlex.quote(name),
        "pipeline": f"\nThe merged model needs only transformers: `{_pipeline(name)}`.\n" if repository else "",
        **plan.task.answer_settings(),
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


def create(name: str, is_public: bool, is_from_dialogue: bool) -> str:
    """Create the repository before training, so that a missing login does not cost a run. Return its full name."""
    with _explained(name, ""):
        repository = HfApi().create_repo(name, private=not is_public, exist_ok=True).repo_id
        # Any token may "create" a repository that exists. The first step of an upload needs the right to write, and
        # sends no small file.
        HfApi().preupload_lfs_files(repository, [CommitOperationAdd("README.md", _MARK.encode())])
        is_exposed = is_from_dialogue and not is_public and not HfApi().repo_info(repository).private

    if is_exposed:
        raise FinetuneError(
            f"--push-to-hub {name} is a public repository, and an adapter of dialogue can repeat people's messages. "
            "Name a new or a private repository, or pass --hub-public"
        )
    return repository


def shareable(saved: Sequence[str]) -> list[str]:
    """Return the card and the ``saved`` files. The others in the folder hold local paths or the user's rows."""
    return ["README.md", "loss.png", *saved]


def upload(repository: str, out: Path, saved: Sequence[str]) -> str:
    names = [glob.escape(name) for name in shareable(saved)]
    with _explained(repository, f". The adapter is saved in {out}, and the same command uploads it"):
        HfApi().upload_folder(
            repo_id=repository, folder_path=out, allow_patterns=names, commit_message="Upload the adapter"
        )
    return f"{HfApi().endpoint}/{repository}"


def upload_classifier(repository: str, plan: Plan, console: Console) -> str:
    """Upload the merged model to its branch, and return the line that loads it."""
    out = Path(plan.config.out)
    with tempfile.TemporaryDirectory(dir=out) as temporary:
        write_merged(plan.config, out, folder := Path(temporary, "model"), console, plan.source)
        with _explained(repository, f". The adapter is saved in {out}, and the same command uploads it"):
            HfApi().create_branch(repository, branch=_BRANCH, exist_ok=True)
            HfApi().upload_folder(
                repo_id=repository,
                folder_path=folder,
                revision=_BRANCH,
                delete_patterns=[CONFIG_NAME, SAFETENSORS_WEIGHTS_NAME],
                commit_message="Upload the merged model",
            )
    return _pipeline(repository)


def _pipeline(repository: str) -> str:
    return f'pipeline("text-classification", "{repository}", revision="{_BRANCH}")'
