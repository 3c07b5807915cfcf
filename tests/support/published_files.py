"""Write a tiny random model with a published file's metadata, and with the tensors that llama.cpp loads for it.

Nothing here uses this package, or transformers' models.
"""

import importlib.util
import json
import re
import subprocess
from pathlib import Path

import gguf
import numpy as np
import torch

from support.engines import BUILD
from support.family_tokenizers import byte_level, sentencepiece_style
from support.published import PUBLISHED, SIZES

#: Added tokens that a server shows in the generated text.
_VISIBLE = re.compile(
    r'</?(?:think|tool_call)>|<\|(?:channel|tool_call|tool_response)>|<(?:channel|tool_\w+)\|>|<\|"\|>'
)
#: Trained weights make up for a family's constant factors. Without that, attention would be flat or saturated.
_GRANITE_GAINS = {"attn_q": 8, "attn_output": 8, "ssm_out": 8, "ffn_down": 8, "output_norm": 8}
_GAINS = {"gemma4": {"attn_q_norm": 0.125}, "granite": _GRANITE_GAINS, "granitehybrid": _GRANITE_GAINS}
_GAINS["qwen35"] = {"ssm_norm": 0.25}  # which would scale up the rounding errors of a small random state
_GAINS["qwen35moe"] = _GAINS["qwen35"]
_GAINS["granitemoe"] = _GAINS["granitehybrid"] = _GRANITE_GAINS | {"ffn_down_exps": 8, "ffn_down_shexp": 8}
#: Parts of llama.cpp's names, and what a model of Ollama's converter has in their place.
_RENAMED = {
    "gpt-oss": {"attn_output": "attn_out", "attn_sinks.weight": "attn_sinks", "post_attention_norm": "ffn_norm"},
    "qwen3.6": {"ssm_dt.bias": "ssm_dt"},
    "gemma4:26b": {"ffn_down_exps.scale": "ffn_gate_inp.per_expert_scale"},
}
_Kind = gguf.TokenType
_QWEN35, _GPT_OSS = ("qwen35", "qwen35moe"), ("gpt-oss", "gptoss")


def write_published(name, path="base.gguf", format="F16", changes=(), special=(), tensors=()):
    """Return the path. llama.cpp quantizes the file to any format but F16, BF16 and Q8_0.

    The experts of gpt-oss are always in MXFP4.

    Args:
        changes: Whole keys, such as "tokenizer.chat_template". None removes one.
        special: More control tokens, for example those of a Go template.
        tensors: More tensors, by their names. None removes one.
    """
    model, changes = PUBLISHED[name], dict(changes)
    template = changes.get("tokenizer.chat_template") or _template(model.template)
    vocabulary = _vocabulary(model.tokenizer, template, (*model.special, *special))
    size = len(vocabulary["tokens"])
    keys = SIZES | model.keys | ({"vocab_size": size} if "vocab_size" in model.keys else {})

    metadata = {"general.name": model.name, "general.file_type": 7 if format == "Q8_0" else 1}
    metadata |= {f"{model.architecture}.{key}": value for key, value in keys.items()}
    metadata |= {f"tokenizer.ggml.{key}": value for key, value in vocabulary.items()}
    metadata |= {"tokenizer.chat_template": template, "general.quantization_version": 2} | changes
    arrays = _random(_shapes(name, keys, size), _GAINS.get(model.architecture, {}))
    for usual, own in _RENAMED.get(name, {}).items():
        arrays = {key.replace(usual, own): values for key, values in arrays.items()}
    arrays |= _rope_tensors(name, keys) | dict(tensors)
    arrays = {key: values for key, values in arrays.items() if values is not None}

    architecture = metadata.pop("general.architecture", model.architecture)
    if format in ("F16", "BF16", "Q8_0"):
        _write(path, architecture, metadata, arrays, format)
    else:
        _write(wide := Path(path).with_suffix(".wide"), architecture, metadata, arrays, "F16")
        kept = ["--allow-requantize", "--tensor-type", "_exps=mxfp4"] if architecture == "gpt-oss" else []
        command = [BUILD / "llama.cpp/bin/llama-quantize", *kept, wide, path, format, "1"]
        subprocess.run(command, check=True, capture_output=True)
        wide.unlink()
    return str(path)


def errors_in_llama_cpp(server, model, ids, **more):
    """Return the differences of the 50 largest log-probabilities after these tokens.

    Rounding sends an occasional token to another expert, so a mixture gets the median of 5 prompts.
    """
    prompts = 5 if any("experts" in name for name, _ in model.named_modules()) else 1
    errors = [_errors(server, model, ids[: len(ids) - cut], more) for cut in range(0, 4 * prompts, 4)]
    return sorted(errors, key=torch.max)[prompts // 2]


@torch.no_grad()
def _errors(server, model, ids, more):
    body = {"n_predict": 1, "n_probs": 50, "grammar": 'root ::= "a"', "cache_prompt": False, **more}
    (found,) = server.request("/completion", prompt=ids.tolist(), **body)["completion_probabilities"]
    expected = model(input_ids=ids[None]).logits[0, -1].log_softmax(-1)
    return torch.tensor([abs(each["logprob"] - expected[each["id"]]) for each in found["top_logprobs"]])


def write_projector(path="projector.gguf"):
    """Write an image encoder with LLaVA's projector, for a model of the usual width."""
    sizes = {"image_size": 28, "patch_size": 14, "embedding_length": 32, "feed_forward_length": 64, "block_count": 2}
    sizes |= {"projection_dim": 32, "attention.head_count": 2, "attention.layer_norm_epsilon": 1e-5}
    sizes |= {"image_mean": [0.5] * 3, "image_std": [0.3] * 3}
    metadata = {"clip.has_vision_encoder": True, "clip.has_llava_projector": True, "clip.projector_type": "mlp"}
    metadata |= {"general.type": "projector"} | {f"clip.vision.{key}": value for key, value in sizes.items()}

    width = SIZES["embedding_length"]
    block = {f"attn_{name}": (32, 32) for name in ("q", "k", "v", "out")}
    block |= {"ln1": (32,), "ln2": (32,), "ffn_up": (64, 32), "ffn_down": (32, 64)}
    modules = {f"v.blk.{layer}.{name}": shape for layer in range(2) for name, shape in block.items()}
    modules |= {"v.pre_ln": (32,), "mm.0": (width, 32), "mm.2": (width, width)}
    shapes = {"v.class_embd": (32,), "v.patch_embd.weight": (32, 3, 14, 14), "v.position_embd.weight": (5, 32)}
    for name, shape in modules.items():
        shapes |= {f"{name}.weight": shape, f"{name}.bias": shape[:1]}

    _write(path, "clip", metadata, {name: np.full(shape, 0.01) for name, shape in shapes.items()}, "F16")
    return str(path)


def _template(text):
    folder = Path(importlib.util.find_spec("trl").origin).with_name("chat_templates")
    return text if "{" in text else (folder / f"{text}.jinja").read_text(encoding="utf-8")


def _vocabulary(keys, template, special):
    is_bytes = keys["model"] == "gpt2"
    learned = json.loads((byte_level("gpt2") if is_bytes else sentencepiece_style("legacy")).to_str())["model"]
    types = dict.fromkeys(sorted(learned["vocab"], key=learned["vocab"].get), _Kind.NORMAL)
    merges = [" ".join(merge) for merge in learned["merges"]]
    if not is_bytes:
        types |= {token: _Kind.BYTE for token in types if token.startswith("<0x")}
        types |= {"<unk>": _Kind.UNKNOWN, "<s>": _Kind.CONTROL, "</s>": _Kind.CONTROL}
    is_gemma4 = "gemma4" in (keys["model"], keys["pre"])
    if is_gemma4:
        types |= dict.fromkeys(("\n", "\n\n"), _Kind.NORMAL)
        merges.append("\n \n")

    named = {key: token for key, token in keys.items() if key.endswith("_token_id")}
    controls = [*named.values(), *special, *re.findall(r"<\|\w+\|>", template)]
    types |= {token: _Kind.CONTROL for token in controls if token != "<unk>"}
    types |= dict.fromkeys(_VISIBLE.findall(template), _Kind.USER_DEFINED)

    tokens = list(types)
    vocabulary = keys | {"tokens": tokens, "token_type": [*map(int, types.values())]}
    vocabulary |= {key: tokens.index(token) for key, token in named.items()}
    vocabulary["eos_token_ids"] = [*map(tokens.index, keys.get("eos_token_ids", ()))] or None
    vocabulary["merges"] = merges if is_bytes or is_gemma4 else None
    vocabulary["scores"] = None if is_bytes else [-float(index) for index in range(len(tokens))]
    return vocabulary


def _of_layer(keys, key, layer):
    return keys[key][layer] if isinstance(keys[key], list) else keys[key]


def _shapes(name, keys, size):
    model, width = PUBLISHED[name], keys["embedding_length"]
    shapes = {"token_embd": (size, width), "token_embd_norm" if name == "lfm2" else "output_norm": (width,)}
    if not model.is_tied:
        shapes["output"] = (size, width)
    if extra := keys.get("embedding_length_per_layer_input"):
        total = extra * keys["block_count"]
        shapes |= {"per_layer_token_embd": (size, total), "per_layer_model_proj": (total, width)}
        shapes |= {"per_layer_proj_norm": (extra,)}

    for layer in range(keys["block_count"]):
        own = _mixer(model.architecture, keys, layer) | _mlp(name, keys, layer) | _norms(model.architecture, keys)
        shapes |= {f"blk.{layer}.{module}": shape for module, shape in own.items()}
    has_suffix = (".bias", ".scale", "ssm_a", "ssm_d")
    return {each if each.endswith(has_suffix) else f"{each}.weight": shape for each, shape in shapes.items()}


def _mixer(architecture, keys, layer):
    width = keys["embedding_length"]
    has_heads = _of_layer(keys, "attention.head_count_kv", layer)
    if architecture == "lfm2" and not has_heads:
        projections = {"shortconv.in_proj": (3 * width, width), "shortconv.out_proj": (width, width)}
        return projections | {"shortconv.conv": (width, keys["shortconv.l_cache"])}
    if not has_heads or (architecture in _QWEN35 and keys["attention.recurrent_layers"][layer]):
        return _recurrence(architecture, keys)
    return _attention(architecture, keys, layer)


def _recurrence(architecture, keys):
    width, inner, heads = keys["embedding_length"], keys["ssm.inner_size"], keys["ssm.time_step_rank"]
    channels = inner + 2 * keys["ssm.group_count"] * keys["ssm.state_size"]
    shapes = {"ssm_conv1d": (channels, keys["ssm.conv_kernel"]), "ssm_dt.bias": (heads,), "ssm_out": (width, inner)}
    if architecture in _QWEN35:
        shapes |= {"attn_qkv": (channels, width), "attn_gate": (inner, width), "ssm_norm": (keys["ssm.state_size"],)}
        return shapes | {"ssm_alpha": (heads, width), "ssm_beta": (heads, width), "ssm_a": (heads,)}
    shapes |= {"ssm_in": (inner + channels + heads, width), "ssm_conv1d.bias": (channels,), "ssm_norm": (1, inner)}
    return shapes | {"ssm_a": (heads, 1), "ssm_d": (heads, 1)}


def _attention(architecture, keys, layer):
    """Gemma 4's files have keys and values also in the layers that reuse those of others."""
    width, heads = keys["embedding_length"], keys["attention.head_count"]
    is_local = architecture == "gemma4" and keys["attention.sliding_window_pattern"][layer]
    head = keys.get("attention.key_length_swa" if is_local else "attention.key_length", width // heads)
    queries, values = heads * head, _of_layer(keys, "attention.head_count_kv", layer) * head
    if architecture == "phi3":
        return {"attn_qkv": (queries + 2 * values, width), "attn_output": (width, queries)}

    gated = 2 * queries if architecture in _QWEN35 else queries
    shapes = {"attn_q": (gated, width), "attn_k": (values, width), "attn_v": (values, width)}
    if architecture in ("qwen2", *_GPT_OSS):
        shapes |= {f"{module}.bias": shape[:1] for module, shape in shapes.items()}
    if architecture in _GPT_OSS:
        shapes |= {"attn_output.bias": (width,), "attn_sinks": (heads,)}
    if architecture in ("qwen3", "qwen3moe", *_QWEN35, "gemma3", "gemma4", "lfm2"):
        shapes |= {"attn_q_norm": (head,), "attn_k_norm": (head,)}
    if architecture == "gemma4" and not is_local and not keys["embedding_length_per_layer_input"]:
        del shapes["attn_v"]  # the large models use their keys as values
    return shapes | {"attn_output": (width, queries)}


def _gated(inner, width, suffix="", experts=()):
    shapes = {"gate": (inner, width), "up": (inner, width), "down": (width, inner)}
    return {f"ffn_{module}{suffix}": (*experts, *shape) for module, shape in shapes.items()}


def _mlp(name, keys, layer):
    architecture, width = PUBLISHED[name].architecture, keys["embedding_length"]
    inner = _of_layer(SIZES if architecture == "lfm2" else keys, "feed_forward_length", layer)
    if architecture == "phi3":
        return {"ffn_up": (2 * inner, width), "ffn_down": (width, inner)}
    if not keys.get("expert_count"):
        return _gated(inner, width)
    return (_gated(inner, width) if architecture == "gemma4" else {}) | _experts(name, keys)


def _experts(name, keys):
    architecture, width, count = PUBLISHED[name].architecture, keys["embedding_length"], keys["expert_count"]
    inner = keys.get("expert_feed_forward_length", keys["feed_forward_length"])
    shapes = {"ffn_gate_inp": (count, width)} | _gated(inner, width, "_exps", [count])
    if architecture in _GPT_OSS:
        shapes |= {f"{module}.bias": shape[:-1] for module, shape in shapes.items()}
    if shared := keys.get("expert_shared_feed_forward_length"):
        shapes |= _gated(shared, width, "_shexp")
    if architecture in _QWEN35:
        shapes["ffn_gate_inp_shexp"] = (width,)
    if architecture == "gemma4":
        shapes |= {"ffn_gate_inp.scale": (width,), "ffn_down_exps.scale": (count,)}
        shapes |= dict.fromkeys(("pre_ffw_norm_2", "post_ffw_norm_1", "post_ffw_norm_2"), (width,))
    if name == "gemma4:26b-a4b":
        del shapes["ffn_gate_exps"], shapes["ffn_up_exps"]
        shapes["ffn_gate_up_exps"] = (count, 2 * inner, width)
    return shapes


def _norms(architecture, keys):
    width, shapes = keys["embedding_length"], {}
    norms = ["attn_norm", "post_attention_norm" if architecture in (*_QWEN35, *_GPT_OSS) else "ffn_norm"]
    if architecture in ("gemma2", "gemma3", "gemma4"):
        norms += ["post_attention_norm", "post_ffw_norm"]
    if architecture == "gemma4":
        shapes["layer_output_scale"] = (1,)
    if extra := keys.get("embedding_length_per_layer_input"):
        shapes |= {"inp_gate": (extra, width), "proj": (width, extra)}
        norms.append("post_norm")
    return shapes | dict.fromkeys(norms, (width,))


def _random(shapes, gains):
    generator, arrays = np.random.default_rng(0), {}
    for name, shape in shapes.items():
        values = generator.standard_normal(shape, np.float32)
        if name.endswith("ssm_a"):
            values = -np.exp(values)
        elif "norm" in name or name.endswith(("ssm_d", "scale.weight", ".scale", "sinks.weight")):
            values = 1 + 0.2 * values
        else:
            values *= 0.3 if "conv" in name and min(shape) < 8 else 0.04
        arrays[name] = values * gains.get(name.split(".")[-2], 1)
    return arrays


def _rope_tensors(name, keys):
    pairs = keys.get("rope.dimension_count", 0) // 2
    if name in ("llama3.1", "llama3.2"):
        factor = 8 if name == "llama3.1" else 32
        turns = 8192 * keys["rope.freq_base"] ** -(np.arange(pairs) / pairs) / (2 * np.pi)
        share = np.clip((turns - 1) / 3, 0, 1)
        return {"rope_freqs.weight": 1 / (share + (1 - share) / factor)}
    if "rope.dimension_count_swa" in keys:
        return {"rope_freqs.weight": np.where(np.arange(pairs) < pairs // 4, 1, 1e30)}
    if "rope.scaling.attn_factor" in keys:
        factors = {"short": np.linspace(1, 3, pairs), "long": np.linspace(1, 60, pairs)}
        return {f"rope_factors_{length}.weight": values for length, values in factors.items()}
    return {}


def _write(path, architecture, metadata, arrays, format):
    writer = gguf.GGUFWriter(path, architecture)
    for key, value in metadata.items():
        if value is not None:
            kind = gguf.GGUFValueType.UINT32 if type(value) is int else gguf.GGUFValueType.get_type(value)
            writer.add_key_value(key, value, kind)

    for name, values in arrays.items():
        is_matrix = values.ndim > 1 and min(values.shape) > 1 and values.shape[-1] % 32 == 0
        kind = gguf.GGMLQuantizationType[format if is_matrix and not re.search(r"gate_inp|\.bias", name) else "F32"]
        if architecture in _GPT_OSS and name.endswith("_exps.weight"):
            kind = gguf.GGMLQuantizationType.MXFP4
        writer.add_tensor(name, gguf.quantize(values.astype(np.float32), kind), raw_dtype=kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
