"""A model in a GGUF file, as transformers' classes."""

import copy
import os
from collections import Counter

import torch
from accelerate import init_empty_weights
from torch import nn
from transformers import AutoModelForCausalLM, GenerationConfig, PreTrainedModel

from ..errors import UnsupportedError
from ..text.pre_tokenizers import byte_level_steps
from .chat import Chat
from .config import read_decoder
from .corrections import correct, implied_pre_tokenizer, is_only_for_ollama, token_differences
from .file import GgufFile
from .location import locate
from .manifest import manifest_beside
from .tokenizer import read_tokenizer, stop_ids
from .weights import Weights


class StoredModel:
    """Opening makes every check, and reads no weight."""

    def __init__(self, name: str, revision: str = ""):
        location = locate(name, revision)
        self.revision = location.revision
        self.manifest = location.manifest or manifest_beside(location.path)
        self.file = file = GgufFile(location.path)
        if (kind := file.get("general.type", str, "model")) != "model":
            raise UnsupportedError(f"its general.type is {kind}, expected a model")
        file.join(location.others)

        correct(file)
        self.is_only_for_ollama = is_only_for_ollama(file)
        self.decoder = read_decoder(file)
        #: Warnings of the engines that compute another model from this file.
        self.differences = self.decoder.differences() + token_differences(file)
        self.weights = Weights(file, self.decoder)
        self.config = config = self.decoder.config
        config.name_or_path = os.path.abspath(name) if os.path.exists(name) else name

        self.tokenizer = tokenizer = read_tokenizer(file, config.vocab_size)
        #: The pre-tokenizer, if it is not the one that the file names.
        self.implied_pre_tokenizer = implied_pre_tokenizer(file)
        config.bos_token_id, config.eos_token_id = tokenizer.bos_token_id, tokenizer.eos_token_id
        #: The tokens on which the file itself makes an engine stop.
        self.stop_ids = stop_ids(file, tokenizer)
        embedded = file.get("tokenizer.chat_template", str, "")
        self.chat = Chat(tokenizer, embedded, self.manifest, tokenizer.convert_ids_to_tokens(self.stop_ids))

        closing = [tokenizer.convert_tokens_to_ids(self.chat.closing)] if self.chat.closing else []
        stops = [*dict.fromkeys([*self.stop_ids, *closing])]
        self.generation = GenerationConfig(bos_token_id=tokenizer.bos_token_id, eos_token_id=stops)

    def use_named_pre_tokenizer(self) -> None:
        """Split words as earlier releases did, for a run that one of them began."""
        if self.implied_pre_tokenizer:
            backend = self.tokenizer.backend_tokenizer
            backend.pre_tokenizer, backend.model.ignore_merges = byte_level_steps("default")
            self.implied_pre_tokenizer = None

    @property
    def format(self) -> str:
        """The type of most weights, such as "Q4_K"."""
        counts = Counter[str]()
        for tensor in self.file.tensors.values():
            counts[tensor.format] += tensor.shape.numel()
        return counts.most_common(1)[0][0]

    def load(self, device: torch.device, dtype: torch.dtype) -> PreTrainedModel:
        config, attention = copy.deepcopy(self.config), self.decoder.attention
        with init_empty_weights(include_buffers=False):
            model = AutoModelForCausalLM.from_config(config, dtype=dtype, attn_implementation=attention)

        buffers = dict(model.named_buffers())
        for name, weight in self.weights.load(dtype):
            owner, _, attribute = name.rpartition(".")
            value = weight.to(device) if name in buffers else nn.Parameter(weight.to(device), requires_grad=False)
            setattr(model.get_submodule(owner), attribute, value)
        if self.config.tie_word_embeddings:
            model.get_output_embeddings().weight = model.get_input_embeddings().weight

        model.generation_config = copy.deepcopy(self.generation)
        return model.to(device).eval()
