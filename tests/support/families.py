"""A tiny random model of each family that converts to GGUF, with the family's chat template and kind of tokenizer."""

import importlib.util
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import peft
import torch
import transformers
from tokenizers import AddedToken

from support.causal_models import load_own_class, tiny_model
from support.family_tokenizers import byte_level, sentencepiece_style, start_with
from tsugi_kpool.__main__ import main

LLAMA2 = (
    "{% for m in messages %}{% if m.role == 'user' %}{{ bos_token }}[INST] {{ m.content }} [/INST]"
    "{% elif m.role == 'assistant' %} {{ m.content }} {{ eos_token }}{% endif %}{% endfor %}"
)
ZEPHYR = (
    "{% for m in messages %}<{{ m.role }}>\n{{ m.content + eos_token }}\n{% endfor %}"
    "{% if add_generation_prompt %}<assistant>\n{% endif %}"
)
MISTRAL3 = (
    "{{ bos_token }}{% for m in messages %}{% if m.role == 'user' %}[INST] {{ m.content }}[/INST]"
    "{% elif m.role == 'assistant' %} {{ m.content + eos_token }}{% endif %}{% endfor %}"
)
GRANITE = (
    "{% for m in messages %}<|start_of_role|>{{ m.role }}<|end_of_role|>{{ m.content }}<|end_of_text|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|start_of_role|>assistant<|end_of_role|>{% endif %}"
)


class Family(NamedTuple):
    model_type: str
    tokenizer: Callable
    #: The text of a template, or the name of one that TRL ships.
    template: str
    bos: str | None
    eos: str
    fields: dict = {}
    #: Special tokens besides those of the form <|name|>.
    special: tuple = ()


def _rope(rope_type, **parameters):
    return {"rope_parameters": {"rope_type": rope_type, "rope_theta": 500.0, **parameters}}


# RoPE scaling and sliding windows act within the 96 positions of the tests.
_LLAMA3 = _rope("llama3", factor=8.0, low_freq_factor=1.0, high_freq_factor=4.0, original_max_position_embeddings=64)
_YARN = _rope("yarn", factor=16.0, original_max_position_embeddings=256)
_LONG = _rope("longrope", short_factor=[1 + n / 8 for n in range(12)], long_factor=[1.0 + n for n in range(12)])
_PHI4_MINI = _LONG | {"original_max_position_embeddings": 256, "partial_rotary_factor": 0.75}
_GEMMA2 = {"sliding_window": 16, "attn_logit_softcapping": 3.0, "final_logit_softcapping": 5.0, "head_dim": 64}
_GEMMA3 = {
    "num_hidden_layers": 6,
    "sliding_window": 16,
    "layer_types": ["sliding_attention"] * 5 + ["full_attention"],
    "query_pre_attn_scalar": 32,
    "rope_parameters": {
        "sliding_attention": {"rope_type": "default", "rope_theta": 100.0},
        "full_attention": {"rope_type": "linear", "rope_theta": 5000.0, "factor": 8.0},
    },
}
_GEMMA4 = {"sliding_window": 16, "global_head_dim": 64, "vocab_size_per_layer_input": 600, "initializer_range": 0.03}
_GEMMA4_SMALL = _GEMMA4 | {"use_double_wide_mlp": True, "final_logit_softcapping": 5.0}
_GEMMA4_LARGE = _GEMMA4 | {"hidden_size_per_layer_input": 0, "num_kv_shared_layers": 0}
_GEMMA4_LARGE |= {"attention_k_eq_v": True, "num_global_key_value_heads": 1, "use_bidirectional_attention": "vision"}
_GEMMA4_TOKENS = ("<|turn>", "<turn|>", "<|channel>", "<channel|>")
_QWEN3_5 = {"head_dim": 64, "linear_key_head_dim": 32, "linear_value_head_dim": 32, "linear_num_value_heads": 6}
_QWEN3_5 |= _rope("default", partial_rotary_factor=0.25, mrope_section=[3, 3, 2], mrope_interleaved=True)
_GROWING = {"mscale": 1.0, "mscale_all_dim": 1.0, "llama_4_scaling_beta": 0.1}
_MINISTRAL3 = _rope("yarn", factor=64.0, original_max_position_embeddings=64, **_GROWING) | {"model_type": "ministral3"}
_GRANITE = {"attention_multiplier": 0.1, "embedding_multiplier": 3, "residual_multiplier": 0.5, "logits_scaling": 2}
_GRANITE4_H = _GRANITE | {"num_local_experts": 0, "mamba_d_state": 16, "position_embedding_type": "nope"}
_GRANITE4 = _GRANITE4_H | {"layer_types": ["attention"] * 2, "position_embedding_type": "rope"}
_GRANITE4_TINY = _GRANITE4_H | {"num_local_experts": 4}
_GRANITE4_MOE = _GRANITE4 | {"num_local_experts": 4}
_NARROW = {"moe_intermediate_size": 32}
_QWEN3_MOE = _NARROW | {"norm_topk_prob": True}
_QWEN3_5_MOE = _QWEN3_5 | _NARROW | {"shared_expert_intermediate_size": 64}
_GEMMA4_MOE = _GEMMA4_LARGE | _NARROW | {"enable_moe_block": True, "num_experts": 4, "top_k_experts": 2}
_GPT_OSS = _YARN | {"sliding_window": 16}
_TIED, _TURNS, _INST = {"tie_word_embeddings": True}, ("<start_of_turn>", "<end_of_turn>"), ("[INST]", "[/INST]")
_llama3 = partial(byte_level, "cl100k", ignore_merges=True)
_tekken = partial(byte_level, "tekken", ignore_merges=True)
_inverted = partial(byte_level, "cl100k", is_inverted=True)
_qwen, _gemma = partial(byte_level, "qwen"), partial(sentencepiece_style, "gemma")
_qwen3_5 = partial(byte_level, "qwen3.5")
_first, _legacy = partial(sentencepiece_style, "first"), partial(sentencepiece_style, "legacy")

FAMILIES = {
    "llama2": Family("llama", _legacy, LLAMA2, "<s>", "</s>", _rope("linear", factor=4.0)),
    "tinyllama": Family("llama", _first, ZEPHYR, "<s>", "</s>", {"attention_bias": True, "mlp_bias": True}),
    "smollm2": Family("llama", partial(byte_level, "smollm"), "smollm2", None, "<|im_end|>", _TIED),
    "llama3": Family("llama", _llama3, "llama3", "<|begin_of_text|>", "<|eot_id|>", _LLAMA3 | {"head_dim": 64}),
    "mistral": Family("mistral", _first, MISTRAL3, "<s>", "</s>", {"sliding_window": None}, _INST),
    "nemo": Family("mistral3", _tekken, MISTRAL3, "<s>", "</s>", {"sliding_window": None}, _INST),
    "qwen2.5": Family("qwen2", _qwen, "qwen2_5", None, "<|im_end|>", _YARN),
    "qwen3": Family("qwen3", _qwen, "qwen3", None, "<|im_end|>", _TIED | {"head_dim": 64}),
    "gemma": Family("gemma", _gemma, "gemma", "<bos>", "<end_of_turn>", {"head_dim": 64}, _TURNS),
    "gemma2": Family("gemma2", _gemma, "gemma", "<bos>", "<end_of_turn>", _GEMMA2, _TURNS),
    "gemma3": Family("gemma3_text", _gemma, "gemma3", "<bos>", "<end_of_turn>", _GEMMA3, _TURNS),
    "gemma3-vision": Family("gemma3", _gemma, "gemma3", "<bos>", "<end_of_turn>", _GEMMA3 | {"head_dim": 64}, _TURNS),
    "phi3": Family("phi3", _legacy, "phi3", None, "<|endoftext|>"),
    "phi4": Family("phi3", _inverted, "phi4", None, "<|im_end|>"),
    "phi4-mini": Family("phi3", partial(byte_level, "o200k"), "phi4_mini", None, "<|end|>", _PHI4_MINI | _TIED),
    "qwen3.5": Family("qwen3_5", _qwen3_5, "qwen3_5_nothink", None, "<|im_end|>", _QWEN3_5),
    "gemma4": Family("gemma4", _gemma, "gemma4", "<bos>", "<turn|>", _GEMMA4_SMALL, _GEMMA4_TOKENS),
    "gemma4-large": Family("gemma4_text", _gemma, "gemma4", "<bos>", "<turn|>", _GEMMA4_LARGE, _GEMMA4_TOKENS),
    "gemma4-12b": Family("gemma4_unified_text", _gemma, "gemma4", "<bos>", "<turn|>", _GEMMA4_LARGE, _GEMMA4_TOKENS),
    "lfm2.5": Family("lfm2", partial(byte_level, "respelled"), "lfm2", "<|startoftext|>", "<|im_end|>"),
    "lfm2": Family("lfm2", partial(byte_level, "cl100k"), "lfm2", "<|startoftext|>", "<|im_end|>"),
    "ministral3": Family("mistral3", _tekken, MISTRAL3, "<s>", "</s>", _MINISTRAL3, _INST),
    "smollm3": Family("smollm3", _llama3, "smollm3", None, "<|im_end|>", {"num_hidden_layers": 4}),
    "granite3": Family("granite", partial(byte_level, "smollm"), GRANITE, None, "<|end_of_text|>", _GRANITE),
    "granite4": Family("granitemoehybrid", _inverted, GRANITE, None, "<|end_of_text|>", _GRANITE4),
    "granite4-h": Family("granitemoehybrid", _inverted, GRANITE, None, "<|end_of_text|>", _GRANITE4_H | _TIED),
}
MIXTURES = {
    "mixtral": Family("mixtral", _first, MISTRAL3, "<s>", "</s>", {}, _INST),
    "qwen3-moe": Family("qwen3_moe", _qwen, "qwen3", None, "<|im_end|>", _QWEN3_MOE),
    "qwen3.5-moe": Family("qwen3_5_moe", _qwen3_5, "qwen3_5_nothink", None, "<|im_end|>", _QWEN3_5_MOE),
    "gemma4-moe": Family("gemma4", _gemma, "gemma4", "<bos>", "<turn|>", _GEMMA4_MOE, _GEMMA4_TOKENS),
    "granite3-moe": Family("granitemoe", partial(byte_level, "smollm"), GRANITE, None, "<|end_of_text|>", _GRANITE),
    "granite4-moe": Family("granitemoehybrid", _inverted, GRANITE, None, "<|end_of_text|>", _GRANITE4_MOE),
    "granite4-tiny": Family("granitemoehybrid", _inverted, GRANITE, None, "<|end_of_text|>", _GRANITE4_TINY),
    "gpt-oss": Family("gpt_oss", partial(byte_level, "o200k"), "gptoss", None, "<|return|>", _GPT_OSS),
}
FAMILIES |= MIXTURES


def tokenizer_of(name, **arguments):
    family = FAMILIES[name]
    template, backend = family.template, family.tokenizer(**arguments)
    if "{" not in template:
        folder = Path(importlib.util.find_spec("trl").origin).with_name("chat_templates")
        template = (folder / f"{template}.jinja").read_text(encoding="utf-8")

    special = sorted({family.eos, family.bos or family.eos, *family.special, *re.findall(r"<\|\w+\|>", template)})
    special += ["<|system|>", "<|user|>"] * (name == "phi4-mini")
    strips = [name == "phi3" and token != "<|endoftext|>" for token in special]
    backend.add_special_tokens([AddedToken(token, rstrip=strip) for token, strip in zip(special, strips)])
    backend.add_tokens([AddedToken(token, normalized=False) for token in ("<think>", "</think>") if token in template])
    if family.bos:
        start_with(backend, family.bos)
    unknown = "<unk>" if backend.model.byte_fallback else None
    tokens = {"bos_token": family.bos, "eos_token": family.eos, "unk_token": unknown}
    return transformers.PreTrainedTokenizerFast(tokenizer_object=backend, chat_template=template, **tokens)


def save_adapter(name, tokenizer=None, dtype=torch.float16, targets="all-linear", **fields):
    """Write ``base`` and ``adapter`` into the working directory. Norms and biases get random values too."""
    family, tokenizer = FAMILIES[name], tokenizer or tokenizer_of(name)
    sizes = {"hidden_size": 128, "intermediate_size": 96, "head_dim": 32, "max_position_embeddings": 4096}
    sizes |= {"vocab_size": len(tokenizer) + 5, "initializer_range": 0.1}
    sizes |= {"bos_token_id": tokenizer.bos_token_id, "eos_token_id": tokenizer.eos_token_id}
    model = tiny_model(family.model_type, **sizes | family.fields | fields)
    for parameter in (each for each in model.state_dict().values() if each.ndim == 1):
        parameter.data += 0.2 * torch.randn_like(parameter)
    model.to(dtype).save_pretrained("base")
    tokenizer.save_pretrained("base")

    config = peft.LoraConfig(target_modules=targets, init_lora_weights=False)
    peft.get_peft_model(load_own_class("base"), config).save_pretrained("adapter")


def export(*options):
    """Merge ``adapter`` into ``merged``, and return the exit status."""
    return main(["export", "adapter", "merged", "--mode", "merged", *options])


@torch.no_grad()
def log_probabilities(ids):
    """Return those of the merged model in transformers. Only eager attention has Gemma 2's soft cap."""
    model = load_own_class("merged", dtype=torch.float32, attn_implementation="eager")
    return model(input_ids=torch.tensor([ids])).logits[0].log_softmax(-1)


def conversation(*texts, system=None):
    """Return turns that end with the user's."""
    turns = [{"role": ("assistant", "user")[(len(texts) - n) % 2], "content": text} for n, text in enumerate(texts)]
    return [{"role": "system", "content": system}] * bool(system) + turns
