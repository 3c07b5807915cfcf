"""Tiny checkpoints of many architectures, in the layout of the real ones."""

from __future__ import annotations

import torch
import transformers

from support.chat_models import VOCABULARY, byte_tokenizer

SIZES = dict(
    hidden_size=32, intermediate_size=64, num_hidden_layers=2, num_attention_heads=4, num_key_value_heads=2, head_dim=8,
    vocab_size=VOCABULARY, pad_token_id=0, bos_token_id=1, eos_token_id=2, initializer_range=0.2,
)  # fmt: skip
_MOE = dict(num_experts=4, num_experts_per_tok=2, moe_intermediate_size=16)
_SHARED = _MOE | dict(shared_expert_intermediate_size=16)
_LOCAL = dict(num_local_experts=4, num_experts_per_tok=2)
_SLIDING = dict(sliding_window=8, layer_types=["sliding_attention", "full_attention"])
_MAMBA = dict(mamba_n_heads=4, mamba_d_state=8, mamba_chunk_size=16)
_DELTA = dict(
    layer_types=["linear_attention", "full_attention"], head_dim=32, linear_key_head_dim=8, linear_value_head_dim=8,
    linear_num_key_heads=2, linear_num_value_heads=4,
)  # fmt: skip
_GEMMA4 = dict(
    num_hidden_layers=4, sliding_window=8, layer_types=_SLIDING["layer_types"] * 2, global_head_dim=16,
    num_kv_shared_layers=2, vocab_size_per_layer_input=VOCABULARY, hidden_size_per_layer_input=8,
)  # fmt: skip
_VISION = dict(hidden_size=16, intermediate_size=32, num_hidden_layers=1, num_attention_heads=2)
_QWEN_VISION = dict(depth=1, hidden_size=16, intermediate_size=32, num_heads=2, out_hidden_size=32)
TEXT = {
    **dict.fromkeys("llama gemma gemma3_text granite mistral ministral3 olmo2 phi phi3 qwen2 qwen3 smollm3 glm4".split(), {}),
    **dict.fromkeys(("gemma2", "olmo3"), _SLIDING),
    "gpt2": dict(resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0),
    "gpt_neox": {},
    "cohere": {},
    "gemma4_text": _GEMMA4,
    "gemma4_unified_text": _GEMMA4,
    "lfm2": dict(layer_types=["conv", "full_attention"]),
    "qwen3_moe": _MOE,
    "qwen3_next": _DELTA | _SHARED,
    "mixtral": _LOCAL,
    "granitemoe": _LOCAL,
    "gpt_oss": _LOCAL | _SLIDING,
    "granitemoehybrid": _MAMBA | _LOCAL | dict(layer_types=["mamba", "attention"], shared_intermediate_size=32),
    "falcon_h1": _MAMBA | dict(mamba_d_ssm=32),
    "falcon_mamba": dict(state_size=4),
    "nemotron_h": dict(
        layers_block_type=["mamba", "attention", "mlp"], mamba_num_heads=4, mamba_head_dim=8, n_groups=1, ssm_state_size=8,
        chunk_size=16,
    ),
}  # fmt: skip
MULTIMODAL = {
    "gemma3": (_SLIDING, _VISION | dict(image_size=28, patch_size=14)),
    "gemma4": (_GEMMA4, _VISION | dict(num_key_value_heads=2, head_dim=8, position_embedding_size=16)),
    "mistral3": (dict(model_type="mistral"), _VISION | dict(head_dim=8, image_size=28, patch_size=14)),
    "qwen3_5": (_DELTA, _QWEN_VISION),
    "qwen3_5_moe": (_DELTA | _SHARED, _QWEN_VISION),
    "qwen3_vl": ({}, _QWEN_VISION | dict(deepstack_visual_indexes=[0])),
}


def tiny_model(model_type: str = "llama", /, **fields):
    torch.manual_seed(0)
    if model_type in MULTIMODAL:
        text, vision = MULTIMODAL[model_type]
        config = transformers.AutoConfig.for_model(
            model_type, text_config=SIZES | text | fields, vision_config=dict(vision)
        )
        return transformers.AutoModelForImageTextToText.from_config(config).eval()
    config = transformers.AutoConfig.for_model(model_type, **SIZES | TEXT[model_type] | fields)
    return transformers.AutoModelForCausalLM.from_config(config).eval()


def save_model(folder, model_type: str = "llama", **fields) -> str:
    tiny_model(model_type, **fields).save_pretrained(folder)
    byte_tokenizer().save_pretrained(folder)
    return str(folder)


def load_own_class(folder, **arguments):
    name = transformers.AutoConfig.from_pretrained(folder).architectures[0]
    return getattr(transformers, name).from_pretrained(folder, **arguments)


def facts(count: int = 40) -> list[dict[str, str]]:
    return [{"question": f"Is {n**3} big?", "answer": "Yes it is."} for n in range(count)]
