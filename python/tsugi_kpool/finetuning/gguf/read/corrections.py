"""Complete the metadata of files that Ollama's converter wrote, as Ollama itself does when it loads them."""

from .file import GgufFile

#: The layers of Gemma 3 1B, and of the larger models.
_GEMMA_1B, _LARGER_GEMMAS = 26, (34, 48, 62)
_LLAMA3_END_OF_TURN = 128009


def is_only_for_ollama(file: GgufFile) -> bool:
    """Return whether the file has tensors or keys with which llama.cpp refuses or misreads it."""
    has_own_tensors = any(name.startswith(("v.", "mm.", "mtp.")) or name.endswith(".ssm_dt") for name in file.tensors)
    return has_own_tensors or "gemma3.rope.local.freq_base" in file.metadata


def correct(file: GgufFile) -> None:
    if file.architecture == "gemma3":
        _correct_gemma3(file)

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
