"""The metadata of published GGUF files, by their names in Ollama's library, at the sizes of a tiny model.

The keys, their types and the other values are those of llama.cpp's and Ollama's converters. Sliding windows are shrunk
too, so that they act within 96 tokens. ``published_files.py`` writes the files.
"""

from typing import NamedTuple

from support.families import GRANITE, LLAMA2, MISTRAL3


class Published(NamedTuple):
    architecture: str
    #: The keys after ``ARCHITECTURE.``, besides SIZES.
    keys: dict
    #: The keys after ``tokenizer.ggml.``, with tokens instead of their IDs.
    tokenizer: dict
    #: The text of a Jinja template, or the name of one that TRL ships.
    template: str
    is_tied: bool = False
    name: str | None = None
    #: Control tokens besides those of the form <|name|> in the template.
    special: tuple = ()


SIZES = {
    "block_count": 2,
    "context_length": 32768,
    "embedding_length": 256,
    "feed_forward_length": 512,
    "attention.head_count": 4,
    "attention.head_count_kv": 2,
    "attention.layer_norm_rms_epsilon": 1e-5,
}
_HEADS = {"attention.key_length": 64, "attention.value_length": 64}
_WIDE_HEADS = {"attention.key_length": 128, "attention.value_length": 128}
_SMALL_EPSILON = {"attention.layer_norm_rms_epsilon": 1e-6}


def _llama(theta):
    """The builder fills in ``vocab_size``."""
    return {"rope.freq_base": theta, "rope.dimension_count": 64, "vocab_size": 0}


def _pieces(bos="<s>", eos="</s>", **more):
    ids = {"bos_token_id": bos, "eos_token_id": eos, "unknown_token_id": "<unk>"}
    return {"model": "llama", "pre": "default", **ids, "add_bos_token": True, "add_eos_token": False, **more}


def _bytes(pre, bos, eos, **more):
    return {"model": "gpt2", "pre": pre, "bos_token_id": bos, "eos_token_id": eos, **more}


_LLAMA3 = _bytes("llama-bpe", "<|begin_of_text|>", "<|eot_id|>")
_QWEN = _bytes("qwen2", "<|endoftext|>", "<|im_end|>", padding_token_id="<|endoftext|>", add_bos_token=False)
_QWEN_KEYS = {"rope.freq_base": 1e6} | _SMALL_EPSILON
_QWEN3_YARN = {"rope.scaling.type": "yarn", "rope.scaling.factor": 4.0, "rope.scaling.original_context_length": 8192}
_QWEN35 = _QWEN_KEYS | _HEADS | {"block_count": 4, "full_attention_interval": 4, "rope.freq_base": 1e7}
_QWEN35 |= {"ssm.conv_kernel": 4, "ssm.state_size": 64, "ssm.group_count": 2, "ssm.time_step_rank": 4}
_QWEN35 |= {"ssm.inner_size": 256, "rope.dimension_count": 16, "rope.dimension_sections": [3, 3, 2, 0]}
_QWEN35 |= {"attention.recurrent_layers": [True, True, True, False]}

_INST, _TURNS = ("[INST]", "[/INST]"), ("<start_of_turn>", "<end_of_turn>")
_TEKKEN = _bytes("tekken", "<s>", "</s>", add_bos_token=True, add_space_prefix=False)
_UNNAMED_TEKKEN = _bytes("default", "<s>", "</s>", add_bos_token=True)
_MISTRAL3 = _llama(1e9) | _HEADS | {"image_token_index": 10, "spatial_merge_size": 2, "mm.projector_bias": False}
_GROWING = {"rope.scaling.type": "yarn", "rope.scaling.factor": 16.0, "rope.scaling.original_context_length": 2048}
_GROWING |= {"rope.scaling.beta_fast": 32.0, "rope.scaling.beta_slow": 1.0, "rope.scaling_beta": 0.1}
_GROWING |= {"rope.scaling.mscale": 1.0, "rope.scaling.mscale_all_dim": 1.0, "rope.freq_base": 1e6}

_GEMMA = _pieces("<bos>", "<eos>", padding_token_id="<pad>")
_UNSPACED = _GEMMA | {"add_space_prefix": False}
_GEMMA_KEYS = _WIDE_HEADS | _SMALL_EPSILON
_GEMMA2 = {"attention.sliding_window": 16, "attn_logit_softcapping": 50.0, "final_logit_softcapping": 30.0}
_GEMMA3 = {"block_count": 6, "attention.sliding_window": 16, "rope.freq_base": 1e6}
_GEMMA3 |= {"rope.scaling.type": "linear", "rope.scaling.factor": 8.0}
_GEMMA4 = _GEMMA_KEYS | {"block_count": 4, "attention.sliding_window_pattern": [True, False] * 2}
_GEMMA4 |= {"attention.key_length_swa": 64, "attention.value_length_swa": 64, "attention.sliding_window": 16}
_GEMMA4 |= {"rope.freq_base": 1e6, "rope.freq_base_swa": 1e4, "final_logit_softcapping": 30.0}
_GEMMA4 |= {"rope.dimension_count": 128, "rope.dimension_count_swa": 64}
_GEMMA4_E4B = _GEMMA4 | {"attention.shared_kv_layers": 2, "embedding_length_per_layer_input": 32}
_GEMMA4_E2B = _GEMMA4_E4B | {"feed_forward_length": [256, 256, 512, 512], "attention.head_count_kv": 1}
_GEMMA4_31B = _GEMMA4 | {"attention.shared_kv_layers": 0, "embedding_length_per_layer_input": 0}
_GEMMA4_31B |= {"attention.head_count_kv": [2, 1] * 2}
_GEMMA4_TOKENS = ("<|turn>", "<turn|>", "<|tool>", "<tool|>", "<|think|>")
_GEMMA4_OF_LLAMA_CPP = _UNSPACED | {"model": "gemma4", "pre": None}
_GEMMA4_OF_OLLAMA = _GEMMA | {"pre": "gemma4", "add_bos_token": False}
_GEMMA4_OF_OLLAMA |= {"eos_token_ids": ["<eos>", "<turn|>", "<|tool_response>"]}

_PHI = {"rope.freq_base": 1e4, "rope.dimension_count": 64, "attention.sliding_window": 262144}
_LONGROPE = {"context_length": 131072, "rope.scaling.original_context_length": 4096}
_LONGROPE |= {"rope.scaling.attn_factor": 1.1902381}
_PHI3 = _PHI | _LONGROPE | {"attention.head_count_kv": 4}
_PHI3_4K = _PHI | {"rope.scaling.original_context_length": 32768, "attention.sliding_window": 15}
_PHI4 = _PHI3_4K | {"rope.freq_base": 2.5e5, "attention.sliding_window": 131072}
_PHI4_MINI = _PHI | _LONGROPE | {"rope.dimension_count": 48}
_PHI3_TOKENS = _pieces(eos="<|endoftext|>", padding_token_id="<|endoftext|>", add_bos_token=False)
_O200K = _bytes("gpt-4o", "<|endoftext|>", "<|endoftext|>", add_bos_token=False, add_eos_token=False)
_ROLES = ("<|system|>", "<|user|>", "<|assistant|>", "<|end|>")

_SMOLLM3 = _bytes("smaug-bpe", "<|begin_of_text|>", "<|im_end|>", padding_token_id="<|im_end|>")
_GRANITE = _llama(1e7) | {"attention.scale": 0.015625, "embedding_scale": 12.0, "residual_scale": 0.22}
_GRANITE |= {"logit_scale": 8.0}
_GRANITE4 = _GRANITE | {"expert_count": 0, "expert_used_count": 0, "expert_shared_feed_forward_length": 512}
_GRANITE4 |= {"ssm.conv_kernel": 4, "ssm.state_size": 32, "ssm.group_count": 1, "ssm.inner_size": 512}
_GRANITE4 |= {"ssm.time_step_rank": 8, "attention.head_count_kv": [2, 2], "rope.scaling.finetuned": True}
_GRANITE4_H = _GRANITE4 | {"attention.head_count_kv": [0, 2], "rope.scaling.finetuned": False}
_REFACT = _bytes("refact", "<|end_of_text|>", "<|end_of_text|>", add_bos_token=False, add_space_prefix=False)
_DBRX = _REFACT | {"pre": "dbrx"}
_LFM2 = {"attention.head_count_kv": [0, 2], "rope.freq_base": 1e6, "shortconv.l_cache": 3, "vocab_size": 0}
_LFM2_TOKENS = _bytes("lfm2", "<|startoftext|>", "<|im_end|>", add_bos_token=True, add_eos_token=False)

_EXPERTS = {"expert_count": 8, "expert_used_count": 2}
_NARROW_EXPERTS = _EXPERTS | {"expert_feed_forward_length": 256}
_QWEN3_MOE = _QWEN_KEYS | _WIDE_HEADS | _NARROW_EXPERTS | {"expert_shared_feed_forward_length": 0}
_QWEN35_MOE = _QWEN35 | _NARROW_EXPERTS | {"expert_shared_feed_forward_length": 512, "feed_forward_length": None}
_QWEN36_OF_OLLAMA = _QWEN35_MOE | {"feed_forward_length": 0, "attention.head_count_kv": [0, 0, 0, 2]}
_QWEN36_OF_OLLAMA |= {"ssm.v_head_reordered": True, "rope.mrope_interleaved": True, "mrope_sections": [3, 3, 2]}
_QWEN36_OF_OLLAMA |= {"rope.dimension_sections": [3, 3, 2]}
_GEMMA4_26B = _GEMMA4_31B | _EXPERTS | {"expert_feed_forward_length": 96}
_GRANITE_MOE = _GRANITE | _EXPERTS | {"feed_forward_length": 256}
_GRANITE4_TINY = _GRANITE4_H | _EXPERTS | {"feed_forward_length": 256}
_GPT_OSS = _WIDE_HEADS | _EXPERTS | {"feed_forward_length": 288, "attention.sliding_window": 16}
_GPT_OSS |= {"rope.freq_base": 1.5e5, "rope.scaling.factor": 32.0, "rope.scaling.original_context_length": 4096}
_GPT_OSS |= {"context_length": 131072}
_GPT_OSS_OF_LLAMA_CPP = _GPT_OSS | {"expert_feed_forward_length": 288, "rope.scaling.type": "yarn"}
_HARMONY = _bytes("gpt-4o", "<|startoftext|>", "<|return|>", padding_token_id="<|endoftext|>")
_HARMONY_OF_OLLAMA = _HARMONY | {"pre": "default", "eos_token_id": "<|endoftext|>", "add_bos_token": False}
_HARMONY_OF_OLLAMA |= {"eos_token_ids": ["<|endoftext|>", "<|return|>", "<|call|>"]}
_CONSTRAIN = ("<|constrain|>",)

#: The families that llama.cpp's converter has written. The builder gives "llama3.1" and "llama3.2" scaled frequencies.
OF_LLAMA_CPP = {
    "llama2": Published("llama", _llama(1e4), _pieces(), LLAMA2),
    "tinyllama": Published("llama", _llama(1e4), _pieces(), "tinyllama"),
    "llama3": Published("llama", _llama(5e5), _LLAMA3, "llama3"),
    "llama3.1": Published("llama", _llama(5e5), _LLAMA3, "llama3_1"),
    "llama3.2": Published("llama", _llama(5e5) | _HEADS, _LLAMA3, "llama3_2", True),
    "mistral": Published("llama", _llama(1e6), _pieces(), MISTRAL3, special=_INST),
    "mistral-nemo": Published("llama", _llama(1e6) | _WIDE_HEADS | {"rope.dimension_count": 128}, _TEKKEN, MISTRAL3),
    "qwen": Published("qwen2", _SMALL_EPSILON | {"use_parallel_residual": True}, _QWEN | {"pre": None}, "qwen2"),
    "qwen2.5": Published("qwen2", _QWEN_KEYS, _QWEN, "qwen2_5"),
    "qwen3": Published("qwen3", _QWEN_KEYS | _WIDE_HEADS, _QWEN, "qwen3", True),
    "deepseek-r1": Published("qwen3", _QWEN_KEYS | _HEADS | _QWEN3_YARN, _QWEN, "qwen3"),
    "qwen3.5": Published("qwen35", _QWEN35, _QWEN | {"pre": "qwen35"}, "qwen3_5_think"),
    "gemma": Published("gemma", _GEMMA_KEYS, _GEMMA | {"pre": None}, "gemma", True, special=_TURNS),
    "gemma2": Published("gemma2", _GEMMA_KEYS | _GEMMA2, _UNSPACED, "gemma", True, special=_TURNS),
    "gemma3": Published("gemma3", _GEMMA_KEYS | _GEMMA3, _UNSPACED, "gemma3", True, special=_TURNS),
    "gemma4:e2b": Published("gemma4", _GEMMA4_E2B, _GEMMA4_OF_LLAMA_CPP, "gemma4", True, special=_GEMMA4_TOKENS),
    "gemma4:31b": Published("gemma4", _GEMMA4_31B, _GEMMA4_OF_LLAMA_CPP, "gemma4", True, special=_GEMMA4_TOKENS),
    "phi3": Published("phi3", _PHI3, _PHI3_TOKENS, "phi3", name="Phi 3 Mini 128k Instruct", special=_ROLES),
    "phi3:4k": Published("phi3", _PHI3_4K, _PHI3_TOKENS, "phi3", name="Phi3", special=_ROLES),
    "phi4": Published("phi3", _PHI4, _bytes("dbrx", "<|endoftext|>", "<|im_end|>"), "phi4", name="Phi 4"),
    "phi4-mini": Published("phi3", _PHI4_MINI, _O200K, "phi4_mini", True, "Phi 4 Mini Instruct", _ROLES),
    "smollm3": Published("smollm3", _llama(5e6) | _SMALL_EPSILON | {"block_count": 4}, _SMOLLM3, "smollm3", True),
    "granite3.3": Published("granite", _GRANITE, _REFACT, GRANITE, True),
    "granite4": Published("granite", _GRANITE4, _DBRX, GRANITE, True),
    "granite4:h": Published("granitehybrid", _GRANITE4_H, _DBRX, GRANITE, True),
    "lfm2": Published("lfm2", _LFM2, _LFM2_TOKENS, "lfm2", True),
    "mixtral": Published("llama", _llama(1e6) | _EXPERTS, _pieces(), MISTRAL3, special=_INST),
    "qwen3-coder": Published("qwen3moe", _QWEN3_MOE, _QWEN, "qwen3_coder"),
    "qwen3.5:35b": Published("qwen35moe", _QWEN35_MOE, _QWEN | {"pre": "qwen35"}, "qwen3_5_think"),
    "gemma4:26b-a4b": Published("gemma4", _GEMMA4_26B, _GEMMA4_OF_LLAMA_CPP, "gemma4", True, special=_GEMMA4_TOKENS),
    "granite3.1-moe": Published("granitemoe", _GRANITE_MOE, _REFACT, GRANITE, True),
    "granite4:tiny-h": Published("granitehybrid", _GRANITE4_TINY, _DBRX, GRANITE, True),
    "gpt-oss:20b": Published("gpt-oss", _GPT_OSS_OF_LLAMA_CPP, _HARMONY, "gptoss", special=_CONSTRAIN),
}
#: Those of Ollama's own converter, which llama.cpp refuses or misreads. The builder renames the last norm of "lfm2.5".
OF_OLLAMA = {
    "gemma4": Published("gemma4", _GEMMA4_E4B, _GEMMA4_OF_OLLAMA, "gemma4", True, special=_GEMMA4_TOKENS),
    "mistral-small3.2": Published("mistral3", _MISTRAL3, _UNNAMED_TEKKEN, MISTRAL3, special=_INST),
    "ministral-3": Published("mistral3", _MISTRAL3 | _GROWING, _UNNAMED_TEKKEN, MISTRAL3, True, special=_INST),
    "lfm2.5": Published("lfm2", _LFM2 | {"feed_forward_length": 768}, _LFM2_TOKENS, "lfm2", True),
    "gpt-oss": Published("gptoss", _GPT_OSS, _HARMONY_OF_OLLAMA, "gptoss", special=_CONSTRAIN),
    "qwen3.6": Published("qwen35moe", _QWEN36_OF_OLLAMA, _QWEN | {"pre": "qwen35"}, "qwen3_6"),
    "gemma4:26b": Published("gemma4", _GEMMA4_26B, _GEMMA4_OF_OLLAMA, "gemma4", True, special=_GEMMA4_TOKENS),
}
PUBLISHED = OF_LLAMA_CPP | OF_OLLAMA
WITH_EXPERTS = [name for name, model in PUBLISHED.items() if model.keys.get("expert_count")]
