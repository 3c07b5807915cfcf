"""Shrinks the default config of any architecture, and turns on the features that a rewrite could miss."""

import copy
import re

import torch
import transformers

_SIZES = {
    64: """hidden_size d_model n_embd embedding_size word_embed_proj_dim emb_dim embed_dim lru_width
        input_embedding_size output_embedding_size attention_hidden_size out_hidden_size embedding_dim""",
    128: """intermediate_size ffn_dim decoder_ffn_dim encoder_ffn_dim n_inner d_inner dff dim_ff ffn_hidden_size
        intermediate_size_mlp dense_intermediate_size prefix_dense_intermediate_size mamba_d_ssm""",
    32: """moe_intermediate_size shared_expert_intermediate_size shared_intermediate_size expert_ffn_hidden_size
        kv_lora_rank q_lora_rank moe_shared_expert_intermediate_size o_lora_rank mamba_d_head mamba_head_dim
        global_head_dim max_position_embeddings n_positions max_target_positions""",
    16: """head_dim v_head_dim qk_head_dim d_head dim_head kv_channels swa_head_dim index_head_dim linear_head_dim
        linear_key_head_dim linear_value_head_dim index_topk""",
    8: """qk_rope_head_dim qk_nope_head_dim rotary_dim mamba_d_state ssm_state_size state_size mamba_chunk_size
        chunk_size hidden_size_per_layer_input""",
    4: """num_attention_heads n_head n_heads num_heads attention_heads decoder_attention_heads encoder_attention_heads
        num_experts num_local_experts n_routed_experts moe_num_experts mamba_n_heads mamba_num_heads
        linear_num_value_heads linear_num_heads swa_num_attention_heads index_n_heads num_hidden_layers""",
    2: """n_layer n_layers num_layers decoder_layers encoder_layers num_key_value_heads num_experts_per_tok moe_topk
        moe_k depth linear_num_key_heads swa_num_key_value_heads zero_expert_num num_layers_per_stack o_groups
        eos_token_id""",
    1: "n_group topk_group n_groups mamba_n_groups first_k_dense_replace bos_token_id decoder_start_token_id",
    0: "pad_token_id num_kv_shared_layers",
    256: "vocab_size vocab_size_per_layer_input",
    0.1: "initializer_range init_std",
}
#: Each limit is longer than the probe's batch, and shorter than that of the tests.
_FEATURES = dict(
    sliding_window=11, use_sliding_window=True, max_window_layers=2, attention_chunk_size=16, local_attention=22,
    floor_scale=26, attention_bias=True, mlp_bias=True, use_qk_norm=True, qk_layernorm=True, rms_norm_eps=1e-2,
    clip_qkv=1.0, final_logit_softcapping=3.0, attn_logit_softcapping=None, logit_scale=0.5, logits_scaling=2.0,
    residual_multiplier=0.7, embedding_multiplier=1.5, attention_multiplier=0.2, query_pre_attn_scalar=9,
    scale_attn_by_inverse_layer_idx=True, scale_embedding=True, hidden_act="gelu_pytorch_tanh", norm_topk_prob=True,
    use_parallel_residual=False,
)  # fmt: skip


#: More sizes for the models that are not causal LMs.
_OTHER_SIZES = dict(
    image_size=64, dim=64, hidden_dim=128, d_ff=128, d_kv=16, num_decoder_layers=2, num_encoder_layers=2,
    pooler_hidden_size=64, true_hidden_size=32, intra_bottleneck_size=32, output_hidden_size=64, num_frames=4,
    max_source_positions=40, max_position_embeddings=80, entity_vocab_size=16, src_vocab_size=256, tgt_vocab_size=256,
    decoder_vocab_size=256, num_queries=20, num_detection_tokens=4, sep_token_id=2, cls_token_id=1,
)  # fmt: skip
#: The largest entries of the lists that describe the stages of a model of images or sound.
_LISTS = dict(depths=1, conv_dim=32, image_size=64, num_heads=2, num_attention_heads=2, embed_dim=64)
#: Replaces a backbone from timm.
_RESNET = dict(model_type="resnet", depths=[1], hidden_sizes=[16], embedding_size=16, out_features=["stage1"])


def shrunk_model(model_type, with_features, auto=transformers.AutoModelForCausalLM, dropout=0.0, is_wide=False):
    """Return a model with one rate for all dropout. Some architectures raise, because these sizes do not suit them."""
    changes = {name: size for size, names in _SIZES.items() for name in names.split()}
    changes |= {"is_decoder": True} if auto is transformers.AutoModelForCausalLM else _OTHER_SIZES
    changes |= _FEATURES if with_features else {}
    changes |= _widened(changes) if is_wide else {}
    fields = _shrink(transformers.AutoConfig.for_model(model_type).to_dict(), changes, dropout)
    if auto is transformers.AutoModelForSeq2SeqLM:
        fields["decoder_start_token_id"] = 1
    config = transformers.AutoConfig.for_model(model_type, **fields)
    with torch.device("meta"):
        assert auto.from_config(copy.deepcopy(config)).num_parameters() < (6e7 if is_wide else 2e7)

    torch.manual_seed(0)
    model = auto.from_config(config, dtype=torch.float32)
    for parameter in model.parameters():  # constant norms, biases and gates would hide errors
        if parameter.is_floating_point() and parameter.numel() and parameter.min() == parameter.max():
            parameter.data += torch.randn_like(parameter) * (0.2 if parameter.ndim < 2 else 0.05)
    return model


def _widened(sizes):
    """Return sizes from which the int8 GEMM and the sampled output layer run."""
    names = " ".join(_SIZES[size] for size in (16, 64, 128)).split()
    names += "dim hidden_dim d_ff d_kv pooler_hidden_size mamba_d_head mamba_head_dim".split()
    wide = {name: 4 * sizes[name] for name in names if name in sizes}
    wide |= {name: 30_011 for name in sizes if "vocab_size" in name and sizes[name] == 256}
    return wide | {"initializer_range": 0.03, "init_std": 0.03}


def _shrink(fields, changes, dropout):
    found = {}
    for name, value in fields.items():
        if name == "backbone_config" and (value or {}).get("model_type") == "timm_backbone":
            found[name] = dict(_RESNET)
        elif isinstance(value, dict) and name.endswith(("config", "coder")):
            kept = {key: value[key] for key in ["model_type"] if value.get(key)}
            found[name] = _shrink(value, changes, dropout) | kept
        elif name in _LISTS and isinstance(value, list | tuple):
            found[name] = [min(each, _LISTS[name]) for each in value]
        elif name in changes:
            found[name] = changes[name]
        elif re.search("drop|jitter", name) and isinstance(value, float):
            found[name] = dropout
        elif isinstance(value, list) and len(value) == fields.get("num_hidden_layers"):
            if other := next((each for each in value if each != value[0]), None):
                found[name] = [value[0], other] * 2
    return _made_to_fit(found, fields)


def _made_to_fit(found, fields):
    if any(re.search("conv_kernel$|conv_kernel_dim|d_conv", name) for name in fields):
        found.pop("hidden_act", None)  # the kernel of a causal convolution has only SiLU
    if "kv_lora_rank" in found:  # latent attention has no grouped queries
        found |= {"num_key_value_heads": 4} | ({"head_dim": 8} if "head_dim" in found else {})
    return found
