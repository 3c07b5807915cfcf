"""Popular model families with random weights, at their real width and with a part of their layers.

The vocabulary shrinks with the depth, so that the head keeps its share of a step. A language model has enough layers
for over 30,000 classes, because a smaller head would not be sampled as the published model's is.
"""

import copy
from typing import Literal, NamedTuple

import torch
import transformers
from peft import LoraConfig, PeftModel, get_peft_model
from torch import Tensor, nn

Fields = dict[str, object]
Batch = dict[str, Tensor]
_PAD, _IMAGE, _TOKENS_PER_IMAGE = 1, 9, 64
_LAYERS = {"F": "full_attention", "S": "sliding_attention", "L": "linear_attention", "C": "conv"}
_HEADS = {"text": "ForCausalLM", "image": "ForImageTextToText", "label": "ForSequenceClassification", "embedding": ""}


class Family(NamedTuple):
    model_type: str
    fields: Fields
    task: Literal["text", "image", "label", "embedding"] = "text"
    #: That of the published checkpoint.
    dtype: torch.dtype = torch.bfloat16


def _sizes(layers: str, width: int, mlp: int, heads: tuple[int, int], vocabulary: int, **others: object) -> Fields:
    return {
        "num_hidden_layers": len(layers),
        "layer_types": [_LAYERS[letter] for letter in layers],
        "hidden_size": width,
        "intermediate_size": mlp,
        "num_attention_heads": heads[0],
        "num_key_value_heads": heads[1],
        "vocab_size": vocabulary,
        "tie_word_embeddings": True,
        "bos_token_id": 0,
        "pad_token_id": _PAD,
        "eos_token_id": 2,
        **others,
    }


_MROPE = {"rope_type": "default", "rope_theta": 1e7, "mrope_interleaved": True}
_QWEN3_5 = _sizes("LLLF", 1024, 3584, (8, 2), 41344, head_dim=256) | {
    "linear_num_key_heads": 16,
    "linear_num_value_heads": 16,
    "rope_parameters": _MROPE | {"mrope_section": [11, 11, 10], "partial_rotary_factor": 0.25},
}
_GEMMA4 = _sizes("SFSF", 1536, 6144, (8, 1), 30016, head_dim=256, global_head_dim=512) | {
    "num_kv_shared_layers": 2,
    "vocab_size_per_layer_input": 4096,
    "final_logit_softcapping": 30.0,
}
_GRANITE = _sizes("LLLLLFLLLL", 768, 2048, (12, 4), 31360, mamba_n_heads=48, mamba_d_head=32, mamba_d_state=128) | {
    "shared_intermediate_size": 2048,
    "num_local_experts": 0,
    "num_experts_per_tok": 0,
    "position_embedding_type": "nope",
    "attention_multiplier": 1 / 64,
    "embedding_multiplier": 12,
    "residual_multiplier": 0.246,
    "logits_scaling": 3,
}
#: It has only the 4 experts that a token uses, of 32.
_GPT_OSS = _sizes("SFSF", 2880, 2880, (64, 8), 33536, head_dim=64, num_local_experts=4, tie_word_embeddings=False)
_QWEN3_VL_ROPE = _MROPE | {"mrope_section": [24, 20, 20]}
_QWEN3_VL: Fields = {
    "text_config": _sizes("F" * 6, 2048, 6144, (16, 8), 32576, rope_parameters=_QWEN3_VL_ROPE),
    "vision_config": {
        "depth": 5,
        "hidden_size": 1024,
        "intermediate_size": 4096,
        "num_heads": 16,
        "out_hidden_size": 2048,
        "deepstack_visual_indexes": [],
    },
    "image_token_id": _IMAGE,
    "tie_word_embeddings": True,
}
_SMOLVLM: Fields = {
    "text_config": _sizes("F" * 19, 576, 1536, (9, 3), 31232, model_type="llama"),
    "vision_config": {
        "num_hidden_layers": 8,
        "hidden_size": 768,
        "intermediate_size": 3072,
        "num_attention_heads": 12,
        "image_size": 512,
        "patch_size": 16,
    },
    "image_token_id": _IMAGE,
    "pad_token_id": _PAD,
    "scale_factor": 4,
}
_MODERNBERT = _sizes("FSSFSS", 768, 1152, (12, 12), 13696, classifier_pooling="mean", cls_token_id=0, sep_token_id=2)
_DEBERTA = _sizes("FFF", 768, 3072, (12, 12), 4096, pooler_hidden_size=768) | {
    "relative_attention": True,
    "position_buckets": 256,
    "position_biased_input": False,
    "pos_att_type": ["p2c", "c2p"],
    "share_att_key": True,
    "norm_rel_ebd": "layer_norm",
}
_EMBEDDINGGEMMA = _sizes("SSSSSF", 768, 1152, (3, 1), 4096, sliding_window=512, use_bidirectional_attention=True)

#: By the published model whose widths they have.
FAMILIES = {
    "Llama-3.2-1B": Family("llama", _sizes("FFFF", 2048, 8192, (32, 8), 32064)),
    "Qwen3-0.6B": Family("qwen3", _sizes("FFFFFF", 1024, 3072, (16, 8), 32576, head_dim=128)),
    "Qwen3.5-0.8B": Family("qwen3_5_text", _QWEN3_5),
    "Gemma-3-270M": Family("gemma3_text", _sizes("SSSSSF", 640, 2048, (4, 1), 87360, sliding_window=512)),
    "Gemma-4-E2B": Family("gemma4", {"text_config": _GEMMA4}),
    "LFM2.5-350M": Family("lfm2", _sizes("CCFCCFCF", 1024, 4608, (16, 8), 32768, block_auto_adjust_ff_dim=False)),
    "Granite-4-H-350M": Family("granitemoehybrid", _GRANITE),
    "gpt-oss-20B": Family("gpt_oss", _GPT_OSS),
    "Qwen3-VL-2B": Family("qwen3_vl", _QWEN3_VL, "image"),
    "SmolVLM-256M": Family("idefics3", _SMOLVLM, "image"),
    "XLM-R": Family("xlm-roberta", _sizes("FFFFFF", 768, 3072, (12, 12), 4096), "label", torch.float32),
    "ModernBERT": Family("modernbert", _MODERNBERT, "label", torch.float32),
    "DeBERTa-v3": Family("deberta-v2", _DEBERTA, "label", torch.float16),
    "MPNet": Family("mpnet", _sizes("FFF", 768, 3072, (12, 12), 7616), "embedding", torch.float32),
    "EmbeddingGemma": Family("gemma3_text", _EMBEDDINGGEMMA, "embedding", torch.float32),
    "Qwen3-Embedding-0.6B": Family("qwen3", _sizes("FF", 1024, 3072, (16, 8), 10816, head_dim=128), "embedding"),
}


@torch.no_grad()
def adapted_model(family: Family) -> PeftModel:
    """Return a float32 model whose frozen weights bfloat16 holds exactly, with r=16 on all linear layers."""
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(family.model_type, **copy.deepcopy(family.fields))
    base = getattr(transformers, f"AutoModel{_HEADS[family.task]}").from_config(config)
    task_type = "SEQ_CLS" if family.task == "label" else None
    model = get_peft_model(base, LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type=task_type))

    # As they are initialized, a recurrence would keep nothing, and Gemma 4 would attend to single tokens.
    for name, parameter in model.named_parameters():
        if "lora_B" in name:
            parameter.normal_(std=0.005)
        elif "dt_bias" in name:
            parameter.uniform_(-7, -2.3)
        elif "k_norm" in name and family.model_type == "gemma4":
            parameter.div_(parameter.numel() ** 0.5)
        parameter.copy_(parameter.bfloat16())
    return model


def loaded_as(model: PeftModel, dtype: torch.dtype) -> PeftModel:
    """Return a copy with the base weights in this dtype. Those that have it already are shared."""
    memo = {}
    for name, parameter in model.named_parameters():
        if "lora_" not in name:
            memo[id(parameter)] = nn.Parameter(parameter.data.to(dtype), parameter.requires_grad)
    return copy.deepcopy(model, memo)


def batch_for(family: Family, lengths: list[int]) -> Batch:
    rows, mask = len(lengths), torch.arange(max(lengths)) < torch.tensor(lengths)[:, None]
    ids = torch.randint(_IMAGE + 1, 4096, mask.shape).where(mask, _PAD)
    batch = {"input_ids": ids, "attention_mask": mask.long()}
    if family.task in ("label", "embedding"):
        return batch | {"labels": torch.ones(rows, dtype=torch.long) if family.task == "label" else torch.arange(rows)}

    if family.task == "image":
        if min(lengths) <= _TOKENS_PER_IMAGE:
            raise ValueError(f"lengths is {lengths}, but a row with an image has over {_TOKENS_PER_IMAGE} tokens")
        ids[:, 1 : _TOKENS_PER_IMAGE + 1] = _IMAGE
    if family.model_type == "idefics3":
        batch["pixel_values"] = torch.randn(rows, 1, 3, 512, 512)
    if family.model_type == "qwen3_vl":
        batch["pixel_values"] = torch.randn(rows * 16 * 16, 1536)
        batch["image_grid_thw"] = torch.tensor([1, 16, 16]).repeat(rows, 1)
        batch["mm_token_type_ids"] = ids.eq(_IMAGE).int()
    return batch | {"labels": ids.where(ids > _IMAGE, -100)}
