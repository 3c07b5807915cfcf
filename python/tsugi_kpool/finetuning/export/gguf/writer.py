"""Write a GGUF file, one tensor at a time."""

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import gguf
import numpy as np
import torch
from torch import Tensor

from ...models.checkpoint import Checkpoint
from ...models.source import ModelSource
from .decoder import Decoder
from .families import UnsupportedError, family_of
from .tensors import EMBEDDING, OUTPUT, name_tensors, rearrange
from .vocabulary import Vocabulary

_Type = gguf.GGMLQuantizationType
_DTYPES = {_Type.F32: torch.float32, _Type.F16: torch.float16, _Type.BF16: torch.bfloat16}
#: The values that are converted at once. Quantizing takes about 30 bytes for each.
_CHUNK = 2**20
#: A generous size of a token with its type, and its score or merges.
_TOKEN_BYTES = 80


class GgufModel:
    """A model that is known to convert. Its matrices get Q8_0 if ``is_quantized``, and otherwise 16 bits."""

    def __init__(self, source: ModelSource, checkpoint: Checkpoint, is_quantized: bool):
        self._source, self._checkpoint = source, checkpoint
        self.decoder = Decoder(source.config.get_text_config(), family_of(source))
        self._keys = name_tensors(checkpoint, self.decoder, source.config.tie_word_embeddings)

        embedding = checkpoint.stored(self._keys[EMBEDDING])
        self.vocabulary = Vocabulary(source.tokenizer, embedding.shape[0])
        self._half = _Type.BF16 if embedding.dtype == torch.bfloat16 else _Type.F16
        self._matrix_type = _Type.Q8_0 if is_quantized else self._half

    @property
    def warnings(self) -> list[str]:
        return self.decoder.warnings + self.vocabulary.warnings

    @property
    def nbytes(self) -> int:
        """About the size of the file."""
        shapes = (self._checkpoint.stored(key).shape for key in self._keys.values())
        return sum(map(self._bytes_of, shapes)) + _TOKEN_BYTES * len(self.vocabulary.tokens)

    def write(self, path: Path, progress: Callable[[Iterable[str], int], Iterable[str]]) -> None:
        """Write the file under a temporary name, and rename it once it is complete."""
        partial = path.with_name(f"{path.name}.partial")
        try:
            with contextlib.closing(gguf.GGUFWriter(partial, self.decoder.family.architecture)) as writer:
                self._add_decoder(writer)
                self._add_vocabulary(writer)
                self._add_chat(writer)
                self._write_with_tensors(writer, progress)
            partial.replace(path)
        finally:
            partial.unlink(missing_ok=True)

    def _write_with_tensors(
        self, writer: gguf.GGUFWriter, progress: Callable[[Iterable[str], int], Iterable[str]]
    ) -> None:
        rope, keys = self.decoder.rope.tensors, self._without_tied_output()
        shapes = {name: tuple(tensor.shape) for name, tensor in rope.items()}
        shapes |= {name: self._checkpoint.stored(key).shape for name, key in keys.items()}
        for name, shape in shapes.items():
            writer.add_tensor_info(name, shape, np.dtype("f"), self._bytes_of(shape), self._type_of(shape))

        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_ti_data_to_file()

        # The writer's own method needs a whole converted tensor, and loses the cause of a failed write.
        assert writer.fout is not None
        (file,) = writer.fout
        writer.write_padding(file, file.tell())
        for name in progress(shapes, len(shapes)):
            tensor = rope[name] if name in rope else rearrange(name, self._checkpoint[keys[name]], self.decoder)
            file.writelines(self._encode(name, tensor))
            writer.write_padding(file, file.tell())

    def _without_tied_output(self) -> dict[str, str]:
        """Some checkpoints hold a copy of the embedding as their output layer."""
        keys, family = dict(self._keys), self.decoder.family
        if OUTPUT in keys and torch.equal(self._checkpoint[keys[OUTPUT]], self._checkpoint[keys[EMBEDDING]]):
            del keys[OUTPUT]
        if OUTPUT in keys and not family.has_output_layer:
            raise UnsupportedError(f"llama.cpp's {family.architecture} has no output layer apart from the embedding")
        return keys

    def _type_of(self, shape: tuple[int, ...]) -> gguf.GGMLQuantizationType:
        if len(shape) == 1:
            return _Type.F32
        block, _ = gguf.GGML_QUANT_SIZES[self._matrix_type]
        return self._half if shape[-1] % block else self._matrix_type

    def _bytes_of(self, shape: tuple[int, ...]) -> int:
        block, size = gguf.GGML_QUANT_SIZES[self._type_of(shape)]
        return math.prod(shape) // block * size

    def _encode(self, name: str, tensor: Tensor) -> Iterator[bytes]:
        kind = self._type_of(tuple(tensor.shape))
        for chunk in tensor.flatten().split(_CHUNK):
            values = chunk.to(_DTYPES.get(kind, torch.float32))
            if not values.isfinite().all():
                raise UnsupportedError(f"{name} has values that are not finite in {kind.name}")
            if kind in _DTYPES:
                yield values.view(torch.uint8).numpy().tobytes()
            else:
                yield gguf.quantize(values.numpy(), kind).tobytes()

    def _add_decoder(self, writer: gguf.GGUFWriter) -> None:
        writer.add_type(gguf.GGUFType.MODEL)
        writer.add_file_type(gguf.LlamaFileType[f"MOSTLY_{self._matrix_type.name}"])
        writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
        for name, value in self.decoder.metadata.items():
            key = f"{self.decoder.family.architecture}.{name}"
            if isinstance(value, str):
                writer.add_string(key, value)
            elif isinstance(value, float):
                writer.add_float32(key, value)
            else:
                writer.add_uint32(key, value)

    def _add_vocabulary(self, writer: gguf.GGUFWriter) -> None:
        vocabulary = self.vocabulary
        if vocabulary.name is not None:
            writer.add_name(vocabulary.name)
        writer.add_tokenizer_model("llama" if vocabulary.is_sentencepiece else "gpt2")
        writer.add_tokenizer_pre(vocabulary.pre_tokenizer)
        writer.add_token_list(vocabulary.tokens)
        writer.add_token_types([int(kind) for kind in vocabulary.types])
        if vocabulary.is_sentencepiece:
            writer.add_token_scores(vocabulary.scores)
        else:  # llama.cpp needs a merge, and "▁" is not a byte-level token
            writer.add_token_merges([" ".join(merge) for merge in vocabulary.merges or [("▁", "▁")]])
        writer.add_add_space_prefix(vocabulary.adds_spaces)
        writer.add_add_bos_token(vocabulary.adds_bos)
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

        templates = tokenizer.chat_template or {}
        templates = templates if isinstance(templates, dict) else {"default": templates}
        prefix = self.vocabulary.prompt_prefix and f"{{{{ '{self.vocabulary.prompt_prefix}' }}}}"
        writer.add_chat_template([{"name": name, "template": prefix + text} for name, text in templates.items()])
        writer.add_sampling_temp(0.0)
