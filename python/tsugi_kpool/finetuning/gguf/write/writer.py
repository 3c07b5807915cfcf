"""Write a GGUF file, one tensor at a time."""

from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import gguf
import numpy as np
import torch

from ..errors import UnsupportedError
from ..families import decoder_of
from ..families.experts import ROUTERS
from ..families.names import EMBEDDING, OUTPUT, module_of
from ..read.file import typed
from ..text.template import chat_templates
from .container import bytes_of, write_tensors, writing
from .inputs import Checkpoint, Source
from .tensors import Tensors
from .vocabulary import Vocabulary

_Type = gguf.GGMLQuantizationType
_DTYPES = {_Type.F32: torch.float32, _Type.F16: torch.float16, _Type.BF16: torch.bfloat16}
#: Matrices that llama.cpp takes only in float32, as it does all vectors.
_FLOAT32 = ("ssm_a", "ssm_d", "ssm_conv1d", "shortconv.conv", *ROUTERS)
#: The values that are converted at once. Quantizing takes about 30 bytes for each.
_CHUNK = 2**20
#: A generous size of a token with its type, and its score or merges.
_TOKEN_BYTES = 80


class GgufModel:
    """A model that is known to convert. Its matrices get Q8_0 if ``is_quantized``, and otherwise 16 bits."""

    def __init__(self, source: Source, checkpoint: Checkpoint, is_quantized: bool):
        self._source = source
        self.decoder = decoder_of(source.config, source.trust_remote_code)
        self._tensors = Tensors(checkpoint, self.decoder, source.config.tie_word_embeddings)
        self.vocabulary = Vocabulary(source.tokenizer, self._tensors.shapes[EMBEDDING][0])

        self._half = _Type.BF16 if self._tensors.dtype == torch.bfloat16 else _Type.F16
        self._matrix_type = _Type.Q8_0 if is_quantized else self._half

    @property
    def warnings(self) -> list[str]:
        return self.decoder.warnings + self.vocabulary.warnings

    @property
    def nbytes(self) -> int:
        """About the size of the file."""
        return sum(map(self._bytes_of, self._tensors.shapes)) + _TOKEN_BYTES * len(self.vocabulary.tokens)

    def write(self, path: Path, name: str, progress: Callable[[Iterable[str], int], Iterable[str]]) -> None:
        layout = {key: (shape, self._type_of(key)) for key, shape in self._without_tied_output().items()}
        with writing(path, self.decoder.architecture) as writer:
            writer.add_name(self.vocabulary.model_name(name))
            self._add_decoder(writer)
            self._add_vocabulary(writer)
            self._add_chat(writer)
            write_tensors(writer, layout, map(self._encode, progress(layout, len(layout))))

    def _without_tied_output(self) -> dict[str, torch.Size]:
        """Some checkpoints hold a copy of the embedding as their output layer."""
        shapes, decoder = dict(self._tensors.shapes), self.decoder
        if OUTPUT in shapes and torch.equal(self._tensors[OUTPUT], self._tensors[EMBEDDING]):
            del shapes[OUTPUT]
        if OUTPUT in shapes and not decoder.has_output_layer:
            raise UnsupportedError(f"llama.cpp's {decoder.architecture} has no output layer apart from the embedding")
        return shapes

    def _type_of(self, name: str) -> gguf.GGMLQuantizationType:
        shape = self._tensors.shapes[name]
        if self._tensors.is_mxfp4(name):
            return _Type.MXFP4
        if len(shape) == 1 or name.endswith(".bias") or module_of(name) in _FLOAT32:
            return _Type.F32
        block, _ = gguf.GGML_QUANT_SIZES[self._matrix_type]
        return self._half if shape[-1] % block else self._matrix_type

    def _bytes_of(self, name: str) -> int:
        return bytes_of(self._tensors.shapes[name], self._type_of(name))

    def _encode(self, name: str) -> Iterator[np.ndarray]:
        kind = self._type_of(name)
        if kind == _Type.MXFP4:
            yield self._tensors[name].contiguous().numpy()
            return

        for chunk in self._tensors[name].contiguous().flatten().split(_CHUNK):
            values = chunk.to(_DTYPES.get(kind, torch.float32))
            if not all(bound.isfinite() for bound in values.aminmax()):
                raise UnsupportedError(f"{name} has values that are not finite in {kind.name}")
            if kind in _DTYPES:
                yield values.view(torch.uint8).numpy()
            else:
                yield gguf.quantize(values.numpy(), kind)

    def _add_decoder(self, writer: gguf.GGUFWriter) -> None:
        writer.add_type(gguf.GGUFType.MODEL)
        writer.add_file_type(gguf.LlamaFileType[f"MOSTLY_{self._matrix_type.name}"])
        writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
        for name, value in self.decoder.metadata.items():
            writer.add_key_value(f"{self.decoder.architecture}.{name}", value, typed(value).type)

    def _add_vocabulary(self, writer: gguf.GGUFWriter) -> None:
        vocabulary = self.vocabulary
        is_bos_in_prompt = self.decoder.has_bos_in_template and bool(self._source.tokenizer.chat_template)

        writer.add_tokenizer_model("llama" if vocabulary.is_sentencepiece else "gpt2")
        writer.add_tokenizer_pre(vocabulary.pre_tokenizer)
        writer.add_token_list(vocabulary.tokens)
        writer.add_token_types([int(kind) for kind in vocabulary.types])
        if vocabulary.is_sentencepiece:
            writer.add_token_scores(vocabulary.scores)
        if not vocabulary.is_sentencepiece or self.decoder.needs_merges:
            # llama.cpp needs a merge, and "▁" is not a byte-level token.
            writer.add_token_merges([" ".join(merge) for merge in vocabulary.merges or [("▁", "▁")]])
        writer.add_add_space_prefix(vocabulary.adds_spaces)
        writer.add_add_bos_token(vocabulary.adds_bos and not is_bos_in_prompt)
        writer.add_add_eos_token(False)

    def _add_chat(self, writer: gguf.GGUFWriter) -> None:
        """Add the special tokens, the chat template, and greedy decoding as a server's default."""
        tokenizer, size = self._source.tokenizer, len(self.vocabulary.tokens)
        stops = [token for token in (tokenizer.eos_token_id, *self._source.stop_ids[::-1]) if token is not None]
        stops = [token for token in dict.fromkeys(stops) if token < size]
        # llama.cpp stores three stop tokens, and knows the usual ones by their text. Training appends its own.
        for add, token in zip((writer.add_eos_token_id, writer.add_eot_token_id, writer.add_eom_token_id), stops):
            add(token)

        for add, token in (
            (writer.add_bos_token_id, tokenizer.bos_token_id),
            (writer.add_unk_token_id, tokenizer.unk_token_id),
            (writer.add_pad_token_id, tokenizer.pad_token_id),
        ):
            if token is not None and token < size:
                add(token)

        system = self._source.chat_settings().get("system")
        templates = chat_templates(tokenizer, system, self.vocabulary.prompt_prefix)
        writer.add_chat_template([{"name": name, "template": text} for name, text in templates.items()])
        writer.add_sampling_temp(0.0)
