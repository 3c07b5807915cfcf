"""``FinetuneConfig``: the arguments of ``finetune``, the flags of ``tsugi-kpool train`` and the keys of its YAML file."""

from __future__ import annotations

import argparse
import dataclasses
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from ..data.rows.formats import CURRENT
from ..data.rows.targets.column import PROBLEM_TYPES
from ..util import readers
from ..util.readers import amount, fraction, positive
from ..util.texts import read_text

_SCHEDULES = ("linear", "cosine", "constant", "constant_with_warmup")
_PROBLEM_TYPES = tuple(PROBLEM_TYPES.values())


#: The format of the folders that ``train`` writes.
RUN_FORMAT = CURRENT.number
#: The start of the config file in such a folder.
CONFIG_HEADER = "# tsugi-kpool train --config train_config.yaml"


class DefaultLength(int):
    """A ``max_length`` that the user has not chosen, and that longer conversations therefore raise."""


class Option(NamedTuple):
    group: str
    help: str
    #: Converts and checks the value's text.
    read: Callable[[str], Any] = str
    metavar: str | None = None
    aliases: tuple[str, ...] = ()
    choices: tuple[str, ...] | None = None


def _option(default: Any, *description: Any, **more: Any) -> Any:
    return dataclasses.field(default=default, metadata={"option": Option(*description, **more)})


def flag_of(name: str) -> str:
    return "--" + name.replace("_", "-")


# fmt: off
@dataclass(frozen=True)
class FinetuneConfig:
    """The settings of :func:`finetune`. Each field is also a flag of ``tsugi-kpool train`` and a key of its ``--config``."""

    model: str = _option(dataclasses.MISSING, "", "Hub name or folder of a model or of an adapter to continue, a GGUF file, or ollama:NAME")
    data: str | os.PathLike[str] | Iterable[Any] = _option(dataclasses.MISSING, "", "CSV, Excel, JSON, JSON Lines, Parquet, text, PDF, Word or HTML file, a folder, or a Hub data set")
    out: str | os.PathLike[str] = _option("adapter", "", "output folder", Path, "DIR", ("output_dir",))
    merge: bool = _option(False, "", "also write the full model, a GGUF file and an Ollama Modelfile to DIR/merged")
    overwrite: bool = _option(False, "", "start again instead of resuming the run in DIR")
    coordinator: str | None = _option(None, "", "join an elastic run (default: $TSUGI_KPOOL_COORDINATOR)", str, "ADDRESS")
    report_to: Sequence[str] = _option((), "", "trackers of Trainer, such as tensorboard or wandb", str, "NAME")
    push_to_hub: str | None = _option(None, "", "upload the adapter to this Hub repository; a new one is private", str, "OWNER/NAME")

    max_length: int = _option(DefaultLength(1024), "data", "most tokens per example (default: 1024 for texts, and up to 8192 for conversations)", readers.length, "N")
    columns: Mapping[str, str] | None = _option(None, "data", "the columns to read, such as question=Frage,answer=Antwort, text=Title,text_pair=Body,label=Team, question=1,answer=2 without a header, or 'question=Translate: {en},answer=de'", readers.column_names, "FIELD=NAME,...")
    encoding: str | None = _option(None, "data", "encoding of files that are not Unicode (default: detected)", readers.encoding, "NAME")
    eval_fraction: float | None = _option(None, "data", "share to hold out, at most 256 rows (default: from the goal and the size)", fraction, "X")
    eval_data: str | os.PathLike[str] | Iterable[Any] | None = _option(None, "data", "held-out data, instead of a share of DATA", str, "DATA")
    dataset_config: str | None = _option(None, "data", "configuration of a Hub data set", str, "NAME")
    dataset_train_split: str = _option("train", "data", "split of DATA (default: train, or test when a folder is evaluated)", str, "NAME")
    dataset_test_split: str = _option("test", "data", "split of --eval-data", str, "NAME")

    chat_template: str | None = _option(None, "model", "Jinja file or text, another model's name, or 'plain' (default: the model's own)", str, "TEMPLATE")
    lora_r: int = _option(16, "model", "LoRA rank", positive, "N")
    lora_alpha: int = _option(32, "model", "LoRA alpha", positive, "N")
    lora_dropout: float = _option(0.0, "model", "LoRA dropout", fraction, "X")
    lora_target_modules: Sequence[str] = _option(("all-linear",), "model", "layers of the language model to adapt", str, "NAME")
    use_dora: bool = _option(False, "model", "train DoRA")
    load_in_4bit: bool = _option(False, "model", "quantize the model to NF4 (QLoRA); needs bitsandbytes")
    dtype: str | None = _option(None, "model", "dtype of the base model (default: the fastest that fits)", choices=readers.DTYPES)
    use_cpu: bool = _option(False, "model", "ignore GPUs")
    trust_remote_code: bool = _option(False, "model", "run the Python code that comes with the model, and on a GPU the Hub's kernels for its recurrent layers")

    num_train_epochs: float | None = _option(None, "training", "passes over the data, also --epochs (default: from the goal and the size)", amount, "X", ("epochs",))
    max_steps: int | None = _option(None, "training", "overrides --num-train-epochs", positive, "N")
    learning_rate: float | None = _option(None, "training", "peak learning rate of AdamW (default: from the goal and the model's width)", amount, "X", ("lr",))
    lr_scheduler_type: str = _option("linear", "training", ", ".join(_SCHEDULES), str, "NAME", choices=_SCHEDULES)
    warmup_steps: int | None = _option(None, "training", "steps of rising learning rate (default: 5% of all)", readers.whole, "N")
    global_batch_size: int | None = _option(None, "training", "examples per step, which all machines divide (default: 8, or 32 for an encoder)", positive, "N")
    per_device_train_batch_size: int | None = _option(None, "training", "examples per step of each machine, instead", positive, "N", ("batch_size",))
    gradient_accumulation_steps: int = _option(1, "training", "multiplies the batch size", positive, "N")
    micro_batch_tokens: int | None = _option(None, "training", "tokens per forward pass (default: from free memory)", positive, "N")
    gradient_checkpointing: bool = _option(False, "training", "recompute activations, even if they would fit in memory")
    keep_best: bool = _option(False, "training", "end with the checkpoint of the lowest held-out loss")
    save_steps: int | None = _option(None, "training", "steps between checkpoints, besides one every 5 minutes", positive, "N")
    save_on_each_node: bool = _option(False, "training", "under torchrun, write the adapter and the results on every machine, and not only on that of rank 0")
    seed: int = _option(42, "training", "random seed", readers.seed, "N")

    compression: float | None = _option(None, "network", "send at most 1/X of the bytes of DDP", amount, "X")
    max_mbit_s: float | None = _option(None, "network", "limit of this machine's mean upload rate", amount, "X")
    diagnostics_dir: str | os.PathLike[str] | None = _option(None, "network", "folder for the logs that `tsugi-kpool report` plots", str, "DIR")

    goal: str | None = _option(None, "", "memorize the rows as facts, generalize to new ones, or answer questions about a document (default: guessed from the rows)", choices=("memorize", "generalize", "answer"))
    replay: float | None = _option(None, "training", "the model's own replies to unrelated questions to train for each row, so that it forgets less (default: 0.125 to memorize, else 0)", readers.share, "X")
    run_format: int | None = _option(None, "network", f"read the data and plan as for folders of this format, to join a run of an earlier release (default: that of DIR, or {RUN_FORMAT})", readers.run_format, "N")
    gguf: str | None = _option(None, "", "precision of the merged model's GGUF file for llama.cpp and Ollama, or none (default: 16bit, or that of a base in GGUF)", choices=("16bit", "q8_0", "none"))
    sync_method: str | None = _option(None, "network", "for the ranks of torchrun: DDP, or local SGD for fewer bytes (default: the fastest plan)", choices=("ddp", "local-sgd"))
    problem_type: str | None = _option(None, "data", f"what an encoder predicts: {', '.join(_PROBLEM_TYPES)} (default: from the answers)", str, "TYPE", choices=_PROBLEM_TYPES)
    ignore_estimates: bool = _option(False, "model", "start even if the model is not expected to fit in memory or on the disk")
    base: str | None = _option(None, "model", "the base model of an adapter or of the run to resume, if it has moved or was replaced (default: the recorded one)", str, "MODEL")
    thinking: str | None = _option(None, "model", "the mode of thinking for answers without reasoning, if the chat template has a switch (default: off in training, and later as trained)", choices=("on", "off"))
    assistant: str | None = _option(None, "data", "read DATA as dialogue, such as a chat export, and train the messages of this speaker", str, "SPEAKER")
    keep_personal_data: bool = _option(False, "data", "train the card, account and phone numbers, mail addresses and locations in dialogue, instead of masking them")
    hub_public: bool = _option(False, "", "let --push-to-hub create a public repository, and upload an adapter of dialogue to one")
    # fmt: on

    def __post_init__(self) -> None:
        if isinstance(self.thinking, bool):  # as which YAML reads on and off
            object.__setattr__(self, "thinking", "on" if self.thinking else "off")
        for field in dataclasses.fields(self):
            value = getattr(self, field.name)
            try:
                object.__setattr__(self, field.name, _checked(field, value))
            except argparse.ArgumentTypeError as error:
                raise ValueError(f"{field.name}: {error}") from None
        if self.gguf not in (None, "none"):
            object.__setattr__(self, "merge", True)
        if self.hub_public and not self.push_to_hub:
            raise ValueError("hub_public needs push_to_hub, which names the repository")
        if self.keep_best and self.eval_fraction == 0 and self.eval_data is None:
            raise ValueError("keep_best needs held-out data, but eval_fraction is 0")
        if self.global_batch_size and self.per_device_train_batch_size:
            sizes = f"{self.global_batch_size} and {self.per_device_train_batch_size}"
            raise ValueError(f"global_batch_size and per_device_train_batch_size are {sizes}. Set only one of them")
        if self.compression is not None and self.compression < 1:
            raise ValueError(f"compression: {self.compression:g} is less than 1")

    @property
    def memorizes(self) -> bool:
        return self.goal in ("memorize", "answer")

    @classmethod
    def from_dict(cls, values: Mapping[str, Any]) -> FinetuneConfig:
        """Build a config from keys in any spelling of the flags, such as ``lr`` or ``max-steps``."""
        names = {name: f.name for f in dataclasses.fields(cls) for name in (f.name, *f.metadata["option"].aliases)}
        fields = {}
        for key, value in values.items():
            if (name := names.get(str(key).lstrip("-").replace("-", "_"))) is None:
                import difflib

                guesses = difflib.get_close_matches(str(key), names, 1)
                raise ValueError(f"{key!r} is not an option" + "".join(f". Did you mean {g!r}?" for g in guesses))
            fields[name] = value
        if missing := [name for name in ("model", "data") if name not in fields]:
            raise ValueError(f"{' and '.join(missing)} must be given")
        return cls(**fields)

    @classmethod
    def from_yaml(cls, path: str | os.PathLike[str], **overrides: Any) -> FinetuneConfig:
        """Read a config file. Its relative paths start at the working directory, as those of flags do."""
        import yaml

        try:
            values = yaml.safe_load(text := read_text(Path(path)))
        except yaml.YAMLError as error:
            raise ValueError(f"{path} is not valid YAML: {' '.join(str(error).split())}") from None
        if not isinstance(values, dict):
            raise ValueError(f"{path} must hold options as lines of `name: value`, but holds {values!r:.60}")
        if text.startswith(CONFIG_HEADER) and "run_format" not in values:  # an earlier release wrote it
            values["run_format"] = 2
        if "num_train_epochs" in overrides:  # the file's max_steps would override it
            overrides = {"max_steps": None} | overrides
        if {"global_batch_size", "per_device_train_batch_size"} & overrides.keys():
            overrides = {"global_batch_size": None, "per_device_train_batch_size": None} | overrides
        try:
            return cls.from_dict(values | overrides)
        except ValueError as error:
            raise ValueError(f"{path}: {error}") from None


def _checked(field: dataclasses.Field[Any], value: Any) -> Any:
    option: Option = field.metadata["option"]
    if (value is None and field.default is None) or isinstance(value, DefaultLength):
        return value
    if isinstance(field.default, bool):
        if not isinstance(value, bool):
            raise argparse.ArgumentTypeError(f"{value!r} is not true or false")
        return value
    if isinstance(field.default, tuple):
        names = [value] if isinstance(value, str) else value
        if not (isinstance(names, (list, tuple, set)) and all(isinstance(name, str) for name in names)):
            raise argparse.ArgumentTypeError(f"{value!r} is not a list of names")
        return tuple(sorted(names) if isinstance(names, set) else names)
    if field.name in ("data", "eval_data") and isinstance(value, (os.PathLike, Iterable)):
        return value
    if field.name == "columns" and isinstance(value, Mapping):  # a name may contain a comma
        return {next(iter(option.read(f"{key}=_"))): str(name) for key, name in value.items()} or None
    if not isinstance(value, (str, os.PathLike)) and not hasattr(value, "__float__"):
        raise argparse.ArgumentTypeError(f"{value!r} is not {'a name or a path' if option.read in (str, Path) else 'valid'}")
    if option.choices and value not in option.choices:
        raise argparse.ArgumentTypeError(f"{value!r} is not one of {', '.join(option.choices)}")
    return option.read(os.fspath(value) if isinstance(value, os.PathLike) else str(value))


FinetuneConfig.__doc__ = f"{FinetuneConfig.__doc__}\n\nArgs:" + "".join(
    f"\n    {field.name}: {field.metadata['option'].help}" for field in dataclasses.fields(FinetuneConfig)
)
