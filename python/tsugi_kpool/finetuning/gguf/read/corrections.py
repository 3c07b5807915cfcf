"""Complete the metadata of files that Ollama's converter wrote, as Ollama itself does when it loads them."""

from ..families.mixtures import OLLAMA_GPT_OSS
from .file import GgufFile

#: The layers of Gemma 3 1B, and of the larger models.
_GEMMA_1B, _LARGER_GEMMAS = 26, (34, 48, 62)
_LLAMA3_END_OF_TURN = 128009
#: The prefixes of the towers for images and audio, their projector, and a layer for speculative decoding.
OTHER_MODELS = ("v.", "a.", "mm.", "mtp.", "model.vision_tower.")
#: Endings of llama.cpp's names, and what Ollama has in their place.
_OLLAMA_NAMES = {"ssm_dt.bias": "ssm_dt", "token_embd_norm.weight": "output_norm.weight"}
_OLLAMA_NAMES |= {"ffn_down_exps.scale": "ffn_gate_inp.per_expert_scale"}
_GPT_OSS_NAMES = {"attn_output": "attn_out", "attn_sinks.weight": "attn_sinks", "post_attention_norm": "ffn_norm"}


def is_only_for_ollama(file: GgufFile) -> bool:
    """Return whether the file has tensors or keys with which llama.cpp refuses or misreads it."""
    if any(name.startswith(OTHER_MODELS) or name.endswith(".ssm_dt") for name in file.tensors):
        return True
    if file.architecture == OLLAMA_GPT_OSS:
        return True
    if file.architecture == "lfm2":
        return "output_norm.weight" in file.tensors
    if file.architecture == "gemma4":  # llama.cpp would run SentencePiece instead of the merges
        return has_gemma4_merges(file) and file.get("tokenizer.ggml.model", str) == "llama"
    return "gemma3.rope.local.freq_base" in file.metadata


def has_gemma4_merges(file: GgufFile) -> bool:
    """llama.cpp names that tokenizer as a model, and Ollama as a pre-tokenizer."""
    return "gemma4" in (file.get("tokenizer.ggml.model", str), file.get("tokenizer.ggml.pre", str, ""))


def stored_name(file: GgufFile, name: str) -> str:
    """Return the name under which the file has one of llama.cpp's tensors."""
    names = _GPT_OSS_NAMES if file.architecture == OLLAMA_GPT_OSS else _OLLAMA_NAMES
    for ending, of_ollama in names.items():
        if name not in file.tensors and name.replace(ending, of_ollama) in file.tensors:
            return name.replace(ending, of_ollama)
    return name


def implied_pre_tokenizer(file: GgufFile) -> str | None:
    """Ollama runs the family's own pre-tokenizer where its converter has named none."""
    if file.get("tokenizer.ggml.model", str) != "gpt2" or file.get("tokenizer.ggml.pre", str, "default") != "default":
        return None
    return {"mistral3": "tekken", "lfm2": "lfm2", OLLAMA_GPT_OSS: "gpt-4o"}.get(file.architecture)


def token_differences(file: GgufFile) -> list[str]:
    """Return a warning if an engine is known to tokenize with this file unlike training."""
    if file.architecture != "lfm2" or file.get("tokenizer.ggml.pre", str, "") != "default":
        return []
    return ["Ollama before 0.30 splits words by GPT-2's rule in this file, unlike LFM2 itself. Use a later version"]


def correct(file: GgufFile) -> None:
    if file.architecture == "gemma3":
        _correct_gemma3(file)
    if file.architecture == OLLAMA_GPT_OSS and "gptoss.rope.scaling.type" not in file.metadata:
        file.set("gptoss.rope.scaling.type", "yarn")

    tokens = file.get("tokenizer.ggml.tokens", list)
    is_llama3 = tokens[_LLAMA3_END_OF_TURN : _LLAMA3_END_OF_TURN + 1] == ["<|eot_id|>"]
    if is_llama3 and file.get("tokenizer.ggml.pre", str, "default") == "default":
        file.set("tokenizer.ggml.pre", "llama-bpe")


def _correct_gemma3(file: GgufFile) -> None:
    if not is_only_for_ollama(file) and "gemma3.attention.layer_norm_rms_epsilon" in file.metadata:
        return

    layers = file.get("gemma3.block_count", int)
    defaults = {
        "gemma3.attention.layer_norm_rms_epsilon": 1e-6,
        "gemma3.rope.freq_base": file.get("gemma3.rope.global.freq_base", float, 1e6),
        "gemma3.rope.freq_base_swa": file.get("gemma3.rope.local.freq_base", float, 1e4),
        "tokenizer.ggml.add_space_prefix": False,
        **(
            {"gemma3.rope.scaling.type": "linear", "gemma3.rope.scaling.factor": 8.0}
            if layers in _LARGER_GEMMAS
            else {}
        ),
    }
    for key, value in defaults.items():
        if key not in file.metadata:
            file.set(key, value)
    if layers == _GEMMA_1B:
        file.metadata.pop("gemma3.final_logit_softcapping", None)
