"""GGUF files with random blocks in the shapes of large mixtures of experts, which are written at the disk's rate.

Each layer adds little to the embedding, so that the activations stay finite and rounding errors do not grow.
"""

import functools
import json
import math
import os
from collections.abc import Iterator
from pathlib import Path
from statistics import NormalDist
from typing import BinaryIO, NamedTuple

import gguf
import numpy as np
import transformers

from benches.steps.trainer import MODEL

#: The distinct blocks of each kind. A prime number of them gives every row other values.
_BLOCKS = 200_003
#: The standard deviation of the outputs of an attention block, of an MLP and of the head, for inputs of 1.
_ATTENTION, _MLP, _HEAD = 0.03, 0.3, 2.0
#: The rows of the busiest expert, relative to the mean, before its competitors take some.
_BUSIEST = 4.4


class Model(NamedTuple):
    architecture: str
    layers: int
    width: int
    vocabulary: int
    heads: int
    key_heads: int
    head_size: int
    #: The width of an MLP or of an expert.
    inner: int
    experts: int = 0
    chosen: int = 0


QWEN = Model("qwen3moe", 48, 2048, 151_936, 32, 4, 128, 768, 128, 8)
MODELS = {
    "dense": QWEN._replace(architecture="qwen3", inner=QWEN.inner * QWEN.chosen, experts=0, chosen=0),
    "qwen3-30b-a3b": QWEN,
    "gpt-oss-20b": Model("gpt-oss", 24, 2880, 201_088, 64, 8, 64, 2880, 32, 4),
}


class Blocks(NamedTuple):
    """A quantized tensor. Only Q4_K can have a mean, which then equals the standard deviation."""

    shape: tuple[int, ...]
    format: str
    std: float
    has_mean: bool = False

    @property
    def nbytes(self) -> int:
        values, nbytes = gguf.GGML_QUANT_SIZES[gguf.GGMLQuantizationType[self.format]]
        return math.prod(self.shape) // values * nbytes


Tensors = Iterator[tuple[str, Blocks | np.ndarray]]


def write(path: Path, model: Model) -> None:
    """The file gets its name only once it is whole."""
    partial, tensors = path.with_suffix(".partial"), dict(_tensors(model))
    writer = gguf.GGUFWriter(partial, model.architecture)
    _add_sizes(writer, model)
    _add_tokenizer(writer, model.vocabulary)
    for name, tensor in tensors.items():
        kind = gguf.GGMLQuantizationType[tensor.format if isinstance(tensor, Blocks) else "F32"]
        writer.add_tensor_info(name, tensor.shape, np.dtype(np.float32), tensor.nbytes, kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_ti_data_to_file()
    writer.close()

    generator = np.random.default_rng(0)
    with partial.open("ab") as file:
        for tensor in tensors.values():
            file.write(bytes(-file.tell() % gguf.GGUF_DEFAULT_ALIGNMENT))
            if isinstance(tensor, Blocks):
                _write_tiled(file, tensor, int(generator.integers(_BLOCKS)))
            else:
                file.write(tensor.astype(np.float32).tobytes())
        file.flush()
        os.fsync(file.fileno())
    partial.rename(path)


def _add_sizes(writer: gguf.GGUFWriter, model: Model) -> None:
    writer.add_block_count(model.layers)
    writer.add_context_length(131_072)
    writer.add_embedding_length(model.width)
    writer.add_feed_forward_length(model.inner)
    writer.add_head_count(model.heads)
    writer.add_head_count_kv(model.key_heads)
    writer.add_key_length(model.head_size)
    writer.add_value_length(model.head_size)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_rope_freq_base(150_000.0)
    if model.experts:
        writer.add_expert_count(model.experts)
        writer.add_expert_used_count(model.chosen)
        writer.add_expert_feed_forward_length(model.inner)
    if model.architecture == "gpt-oss":
        writer.add_sliding_window(128)
        writer.add_rope_scaling_type(gguf.RopeScalingType.YARN)
        writer.add_rope_scaling_factor(32.0)
        writer.add_rope_scaling_orig_ctx_len(4096)


def _add_tokenizer(writer: gguf.GGUFWriter, vocabulary: int) -> None:
    """This is SmolLM2's, with unused tokens up to the model's vocabulary."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    tokens = tokenizer.convert_ids_to_tokens(range(len(tokenizer)))
    added = tokenizer.get_added_vocab()
    types = [gguf.TokenType.CONTROL if token in added else gguf.TokenType.NORMAL for token in tokens]
    unused = [f"[PAD{index}]" for index in range(len(tokens), vocabulary)]
    merges = json.loads(tokenizer.backend_tokenizer.to_str())["model"]["merges"]

    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(tokens + unused)
    writer.add_token_types(types + [gguf.TokenType.UNUSED] * len(unused))
    writer.add_token_merges([" ".join(pair) for pair in merges])
    writer.add_eos_token_id(tokenizer.eos_token_id)
    writer.add_chat_template(tokenizer.chat_template)


def _tensors(model: Model) -> Tensors:
    """The types are those of Q4_K_M, and for gpt-oss those of llama.cpp's published file."""
    shape, is_gpt_oss = (model.vocabulary, model.width), model.architecture == "gpt-oss"
    yield "output.weight", _matrix(shape, "Q8_0" if is_gpt_oss else "Q6_K", _HEAD)
    yield "output_norm.weight", np.ones(model.width, np.float32)
    yield "token_embd.weight", Blocks(shape, "Q8_0", 1) if is_gpt_oss else Blocks(shape, "Q4_K", 1, has_mean=True)
    for layer in range(model.layers):
        for name, tensor in _gpt_oss_layer(model, layer) if is_gpt_oss else _qwen_layer(model, layer):
            yield f"blk.{layer}.{name}", tensor


def _qwen_layer(model: Model, layer: int) -> Tensors:
    finer = "Q4_K" if layer % 2 else "Q6_K"
    yield from _matrices(model, "Q4_K", finer, "Q4_K", finer)
    for name in "attn_norm", "ffn_norm":
        yield f"{name}.weight", np.ones(model.width, np.float32)
    for name in "attn_q_norm", "attn_k_norm":
        yield f"{name}.weight", np.ones(model.head_size, np.float32)

    if model.experts:
        # Without a bias, this router reads the mean of the embeddings, which has half of their energy.
        weight, bias = _router(model, layer)
        yield "ffn_gate_inp.weight", math.sqrt(2) * (weight + bias[:, None] / model.width)


def _gpt_oss_layer(model: Model, layer: int) -> Tensors:
    for name, matrix in _matrices(model, "Q8_0", "Q8_0", "MXFP4", "MXFP4"):
        yield name, matrix
        yield name.replace(".weight", ".bias"), np.zeros(matrix.shape[:-1], np.float32)
    for name in "attn_norm", "post_attention_norm":
        yield f"{name}.weight", np.ones(model.width, np.float32)
    yield "attn_sinks.weight", np.zeros(model.heads, np.float32)
    yield from zip(("ffn_gate_inp.weight", "ffn_gate_inp.bias"), _router(model, layer))


def _matrices(model: Model, attention: str, value: str, up: str, down: str) -> Tensors:
    """The arguments name the types of the blocks."""
    queries, keys = model.heads * model.head_size, model.key_heads * model.head_size
    yield "attn_q.weight", _matrix((queries, model.width), attention)
    yield "attn_k.weight", _matrix((keys, model.width), attention)
    yield "attn_v.weight", _matrix((keys, model.width), value)
    yield "attn_output.weight", _matrix((model.width, queries), attention, _ATTENTION)

    stack, ending = ((model.experts,), "_exps.weight") if model.experts else ((), ".weight")
    yield f"ffn_gate{ending}", _matrix((*stack, model.inner, model.width), up)
    yield f"ffn_up{ending}", _matrix((*stack, model.inner, model.width), up)
    yield f"ffn_down{ending}", _matrix((*stack, model.width, model.inner), down, _MLP)


def _matrix(shape: tuple[int, ...], format: str, gain: float = 1.0) -> Blocks:
    return Blocks(shape, format, gain / math.sqrt(shape[-1]))


def _router(model: Model, layer: int) -> tuple[np.ndarray, np.ndarray]:
    """Return a weight that gives normal logits, and biases under which the experts' rows have a gamma distribution.

    As in Granite 3.1 1B-A400M, a tenth of the experts get under 0.25 of the mean, and a tenth over 1.8 times it.
    """
    generator = np.random.default_rng(layer)
    weight = generator.standard_normal((model.experts, model.width), np.float32) / math.sqrt(model.width)
    weight -= weight.mean(1, keepdims=True)

    loads = np.quantile(generator.gamma(1.7, 1 / 1.7, 10**5), (np.arange(model.experts) + 0.5) / model.experts)
    loads[-1] = _BUSIEST
    bias = [NormalDist().inv_cdf(load * model.chosen / model.experts) for load in generator.permutation(loads)]
    return weight, np.array(bias, np.float32)


def _write_tiled(file: BinaryIO, tensor: Blocks, start: int) -> None:
    blocks = _random_blocks(tensor.format, tensor.std, tensor.has_mean)
    left = tensor.nbytes // blocks.shape[1]
    while left:
        tile = blocks[start : start + left]
        file.write(tile.data)
        left -= len(tile)
        start = 0


@functools.cache
def _random_blocks(format: str, std: float, has_mean: bool) -> np.ndarray:
    """The codes are uniform. Each divisor below is their standard deviation."""
    generator = np.random.default_rng(0)
    _, nbytes = gguf.GGML_QUANT_SIZES[gguf.GGMLQuantizationType[format]]
    blocks = generator.integers(256, size=(_BLOCKS, nbytes), dtype=np.uint8)
    if format == "Q4_K":
        step = std / 4.61
        blocks[:, :4] = np.array([step, step * (7.5 - 4.61 * has_mean)], np.float16).view(np.uint8)
        blocks[:, 4:16] = [0x01] * 8 + [0x11] * 4  # every scale and minimum is 1
    elif format == "Q6_K":
        blocks[:, 192:208] = generator.choice([1, 255], (_BLOCKS, 16))  # 1 or -1
        blocks[:, 208:] = np.array([std / 18.5], np.float16).view(np.uint8)
    elif format == "Q8_0":
        blocks[:, :2] = np.array([std / 73.9], np.float16).view(np.uint8)
    else:
        blocks[:, 0] = 127 + round(math.log2(std / 2.93))  # MXFP4's exponent
    return blocks
