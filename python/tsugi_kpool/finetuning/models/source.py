"""Everything about a model that is known without its weights: its base, config, tokenizer and stop tokens."""

import contextlib
import copy
import functools
import json
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import huggingface_hub
import torch
from transformers import (
    MODEL_FOR_MASKED_LM_MAPPING,
    MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING,
    AutoConfig,
    AutoTokenizer,
    GenerationConfig,
    PretrainedConfig,
    PreTrainedTokenizerBase,
)

from ...data.rows.trained import Trained
from ...data.tokens.templates import NO_THINKING, PLAIN_TEMPLATE, THINKING
from ...util.texts import read_text
from ...util.warn import warn_user
from ..config import DefaultLength, FinetuneConfig
from ..errors import FinetuneError, is_unreachable, loading
from ..folder import CHAT_SETTINGS, CHAT_TEMPLATE, LABELS, quantizes_experts, settings_in, trained_in
from ..gguf.errors import UnsupportedError
from ..gguf.read import store
from ..gguf.read.chat import begin_with_bos
from ..gguf.read.location import is_gguf_name
from ..gguf.text.prompts import has_thinking_switch
from .base_location import Recorded, base_of, recorded_in
from .files import at_revision, find_file
from .shape import Shape, shape_of

if TYPE_CHECKING:
    from ..gguf.read.model import StoredModel

#: The length to which conversations may grow if the user has not chosen one.
_LONGEST_DEFAULT = 8192
#: The key in the settings of a run and of its adapter, if training has left out a second space before its answers.
SINGLE_SPACE = "single space"


@dataclass
class ModelSource:
    #: The model with the weights, and the adapter on top of it, if the user named one.
    base: str
    adapter: str | None
    config: Any
    tokenizer: Any
    #: The chat template before any extension.
    template: Any
    generation: Any
    #: ``--max-length``, limited to the model's context.
    max_length: int
    trust_remote_code: bool
    #: The base, if it is a GGUF file.
    gguf: "StoredModel | None" = None
    #: The name under which an adapter refers to the base. For an earlier revision on the Hub, ``base`` is its folder.
    base_name: str = ""
    #: The weights on which the adapter was trained, if it has a record of them.
    recorded: Recorded | None = None

    @property
    def context(self) -> int:
        """The most tokens that the model takes, or 0 if it has no limit."""
        positions = max(getattr(self.config.get_text_config(), "max_position_embeddings", None) or 0, 0)
        if not (self.is_encoder and positions):
            return positions
        limit = self.tokenizer.model_max_length
        return limit if limit <= positions else positions - 2  # RoBERTa's positions start at 2

    @property
    def is_encoder(self) -> bool:
        """Whether the model reads a whole text at once, like BERT, and is therefore trained as a classifier."""
        config, kind = self.config, type(self.config)
        is_causal = any(name.endswith(("CausalLM", "LMHeadModel")) for name in config.architectures or ())
        has_heads = kind in MODEL_FOR_MASKED_LM_MAPPING and kind in MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING
        return has_heads and not (is_causal or getattr(config, "is_decoder", False))

    @functools.cached_property
    def shape(self) -> Shape | None:
        return shape_of(self.config, self.is_encoder, self.trust_remote_code)

    @property
    def stored_dtype(self) -> torch.dtype | None:
        """Older configs do not tell."""
        return self.config.dtype or self.config.get_text_config().dtype

    @property
    def quantization(self) -> dict[str, object]:
        """The settings of a checkpoint that is stored quantized."""
        return dict(getattr(self.config, "quantization_config", None) or {})

    def fit_conversations(self, options: FinetuneConfig) -> None:
        """Raise a default ``max_length``, because a truncated answer teaches the model not to stop."""
        if isinstance(options.max_length, DefaultLength) and not self.is_encoder:
            self.max_length = min(self.context or _LONGEST_DEFAULT, _LONGEST_DEFAULT)

    def labels(self) -> list[str]:
        file = find_file(self.adapter or self.base, LABELS)
        stored = json.loads(file.read_bytes()) if file else None
        return [*stored.get("id2label", {}).values()] if isinstance(stored, dict) else []

    @property
    def width(self) -> int:
        return getattr(self.config.get_text_config(), "hidden_size", 4096)

    @property
    def stop_ids(self) -> list[int]:
        ids = self.generation.eos_token_id
        return [] if ids is None else [ids] if isinstance(ids, int) else list(ids)

    @property
    def stops(self) -> list[str]:
        """The tokens that end ``generate``, with the tokenizer's own end token first."""
        added, eos = self.tokenizer.added_tokens_decoder, self.tokenizer.eos_token
        stops = [str(added[token]) for token in self.stop_ids if token in added]
        return sorted(stops, key=lambda token: token != eos) or [eos] * bool(eos)

    def add_stops(self, tokens: list[str]) -> None:
        if new := [token for token in self.tokenizer.convert_tokens_to_ids(tokens) if token not in self.stop_ids]:
            self.generation.eos_token_id = self.stop_ids + new

    def chat_settings(self) -> dict[str, Any]:
        file = find_file(self.adapter or self.base, CHAT_SETTINGS)
        return json.loads(file.read_bytes()) if file else {}

    @functools.cached_property
    def thinking(self) -> str | None:
        """The mode of answers without reasoning: "on", "off", or None for the template's default."""
        return self.chat_settings().get("thinking")

    @functools.cached_property
    def reasons(self) -> bool:
        """Whether new questions are asked with thinking on."""
        return bool(self.chat_settings().get("enable_thinking"))

    @functools.cached_property
    def avoids_double_space(self) -> bool:
        settings = self.chat_settings()
        return not settings or SINGLE_SPACE in settings

    @functools.cached_property
    def quantizes_experts(self) -> bool:
        """Whether ``--load-in-4bit`` includes the experts on a CPU. An adapter gets them as its run had them."""
        return self.adapter is None or quantizes_experts(settings_in(Path(self.adapter)))

    @property
    def thinking_variables(self) -> dict[str, bool]:
        """The template's variables for new questions."""
        if self.reasons:
            return THINKING
        return NO_THINKING if self.thinking == "off" else {}

    def trained(self) -> Trained | None:
        """Return how ``train`` has read this model's rows, or None for a model from elsewhere."""
        name = self.adapter or self.base
        files = [file for each in (CHAT_SETTINGS, LABELS) if (file := find_file(name, each))]  # this downloads them
        return trained_in(files[0].parent if files else Path(name))


def _go_offline_if_unreachable(model: str) -> None:
    """Use only the cache if the Hub does not answer. Otherwise every absent file would be retried for 20 s."""
    try:
        if not (is_gguf_name(model) or Path(model).exists()):
            huggingface_hub.get_hf_file_metadata(huggingface_hub.hf_hub_url(model, "config.json"))
    except Exception as error:  # Console.capturing restores the setting
        huggingface_hub.constants.HF_HUB_OFFLINE |= is_unreachable(error)


def open_for_inference(options: FinetuneConfig) -> ModelSource:
    source = open_model(options)
    if options.thinking and not has_thinking_switch(source.tokenizer):
        warn_user(f"--thinking {options.thinking} has no effect, because the chat template has no such switch")
    if options.base and source.adapter is None:
        raise FinetuneError(f"--base {options.base} is for an adapter, but {options.model} is a whole model")
    return source


def open_model(
    options: FinetuneConfig, checkpoint: Recorded | None = None, stored: "StoredModel | None" = None
) -> ModelSource:
    """Open ``options.model``. An adapter's own tokenizer and stop tokens take precedence over those of its base.

    Args:
        checkpoint: That of the run to resume. Its revision of the base is preferred, or else the adapter's.
        stored: The base in GGUF, if it is open already.
    """
    name, trust, adapter = os.path.expanduser(options.model), options.trust_remote_code, None
    with _suggesting_ollama(name), loading(name):
        _go_offline_if_unreachable(name)
        if Path(name).is_file() and not is_gguf_name(name):
            raise FinetuneError(
                f"the model {name} is a file, but not in GGUF. Pass MODEL, a folder or a Hub name, before DATA"
            )
        base_name = os.path.expanduser(options.base or name)
        if file := find_file(name, "adapter_config.json"):
            adapter = name
            base_name = base_name if options.base else base_of(name, file)

    recorded = recorded_in(adapter) if adapter else None
    earlier = None if options.base else checkpoint or recorded
    if stored:
        base, config = base_name, stored.config
    else:
        with _suggesting_ollama(name), _suggesting_base(adapter or (checkpoint and str(checkpoint.folder)), options):
            revision = earlier.revision_of(base_name) if earlier else ""
            base, config, stored = _open_base(base_name, revision, trust, is_reached=base_name == name)

    with loading(base):
        if getattr(config, "is_encoder_decoder", False):
            raise FinetuneError(f"{base} is an encoder-decoder model. Choose a causal language model or an encoder")
        tokenizer = _open_tokenizer(adapter, base, stored, trust)
        if home := next((each for each in (adapter, base) if each and find_file(each, "generation_config.json")), ""):
            generation = GenerationConfig.from_pretrained(home)
        else:
            generation = copy.deepcopy(stored.generation) if stored else GenerationConfig.from_model_config(config)

    if options.chat_template is not None:
        tokenizer.chat_template = _read_template(options.chat_template, trust)
    if stored:
        _check_gguf(options, base, stored, adapter is not None or tokenizer.chat_template is not None)
        begin_with_bos(tokenizer)
    template, length = tokenizer.chat_template, options.max_length
    source = ModelSource(
        base, adapter, config, tokenizer, template, generation, length, trust, stored, base_name, recorded
    )
    if options.thinking:
        source.thinking = options.thinking
        source.reasons = options.thinking == "on"
    if source.context > 1:
        source.max_length = min(options.max_length, source.context)
    return source


def _open_base(
    name: str, revision: str, trust: bool, is_reached: bool
) -> tuple[str, PretrainedConfig, "StoredModel | None"]:
    """Return the name or folder from which the base is loaded, its config, and its file if that is in GGUF."""
    if is_gguf_name(name):
        stored = open_gguf(name, revision)
        return name, stored.config, stored

    with loading(name):
        if not is_reached:
            _go_offline_if_unreachable(name)
        base = at_revision(name, revision) if revision else name
        return base, AutoConfig.from_pretrained(base, trust_remote_code=trust), None


@contextlib.contextmanager
def _suggesting_base(adapter: str | None, options: FinetuneConfig) -> Iterator[None]:
    try:
        yield
    except FinetuneError as error:
        if adapter is None or options.base:
            raise
        raise FinetuneError(f"{error}. If the base model of {adapter} has moved, pass --base with its place") from error


@contextlib.contextmanager
def _suggesting_ollama(name: str) -> Iterator[None]:
    try:
        yield
    except FinetuneError as error:
        if Path(name).exists() or not store.has(name):
            raise
        raise FinetuneError(
            f"{name} is not a folder, but Ollama has a model of this name. Pass ollama:{name}"
        ) from error


def open_gguf(name: str, revision: str = "") -> "StoredModel":
    with loading(name):
        from ..gguf.read.model import StoredModel  # which needs the gguf package

        try:
            return StoredModel(name, revision)
        except UnsupportedError as error:
            raise FinetuneError(f"the model {name} could not be loaded: {error}") from error


def _check_gguf(options: FinetuneConfig, base: str, stored: "StoredModel", has_prompt: bool) -> None:
    if options.load_in_4bit:
        raise FinetuneError(
            f"--load-in-4bit: {base} is a GGUF file, which stays in its own {stored.format}. Leave the option out"
        )
    if not has_prompt:
        raise FinetuneError(
            f"the prompt of {base} is not known, because {stored.chat.error}. Pass --chat-template with a Jinja "
            "file or the name of the original model, or 'plain' for a model that has not learned to chat"
        )


def _open_tokenizer(
    adapter: str | None, base: str, stored: "StoredModel | None", trust: bool
) -> PreTrainedTokenizerBase:
    home = adapter if adapter and find_file(adapter, "tokenizer_config.json") else base
    tokenizer = (
        stored.tokenizer if stored and home == base else AutoTokenizer.from_pretrained(home, trust_remote_code=trust)
    )
    if len(tokenizer) <= len(tokenizer.all_special_tokens) + 1:  # transformers builds an empty one without a word
        raise FinetuneError(f"{home} has no tokenizer files. Copy them from the model that it was made from")

    if adapter and home != adapter:
        _restore_tokenizer(tokenizer, adapter)
    if tokenizer.chat_template is None and (file := find_file(base, "chat_template.json")):  # a processor's
        tokenizer.chat_template = json.loads(file.read_bytes())["chat_template"]
    return tokenizer


def _restore_tokenizer(tokenizer: Any, adapter: str) -> None:
    """A folder from ``pull`` has no tokenizer, but has what training changed in the base model's."""
    if file := find_file(adapter, CHAT_TEMPLATE):
        tokenizer.chat_template = file.read_bytes().decode()
    if file := find_file(adapter, CHAT_SETTINGS):
        changed = json.loads(file.read_bytes()).get("tokenizer", {})
        for name in changed.keys() & {"eos_token", "model_max_length"}:
            setattr(tokenizer, name, changed[name])


def _read_template(value: str, trust_remote_code: bool) -> Any:
    if value == "plain":
        return PLAIN_TEMPLATE
    if "{{" in value or "{%" in value:
        return value
    try:
        if not Path(value).is_file():
            template = AutoTokenizer.from_pretrained(value, trust_remote_code=trust_remote_code).chat_template
        elif value.endswith(".json"):
            template = json.loads(read_text(Path(value)))["chat_template"]
        else:
            template = read_text(Path(value))
    except Exception:  # the HTTP clients have no common base class
        template = None
    if not template or "messages" not in str(template):
        raise FinetuneError(
            f"--chat-template {value} has no chat template. Pass a Jinja file, the name of a model that has one, or 'plain'"
        )
    return template
