"""Limitations of inference engines that affect an exported or merged adapter.

Based on the sources of vLLM 0.35, SGLang 1.0.1, llama.cpp b9222 and Ollama as of August 2026.

Some engines drop part of an adapter without an error:

- SGLang fuses q/k/v and gate/up, and skips or fails on incomplete groups.
- TGI applies a layer type only if every block has it, which rules out ``layers_to_transform``.
- llama.cpp ignores ``use_rslora`` in its own converter. Its server reuses cached prompts across adapters unless started
  with ``--cache-ram 0``.
- Ollama permutes ``q_proj`` and ``k_proj`` when it converts a safetensors adapter, and takes no adapter since 0.34.1.
  Give it the merged model.

vLLM rejects fully trained tensors except for a classifier's head, SGLang and TGI ignore them, and llama.cpp ignores
norms and rejects the others.
"""

from collections.abc import Mapping

from peft import LoraConfig
from torch import Tensor

VLLM_MAX_RANK = 512
#: SGLang fuses each of these groups into one layer, and loads a group only if the listed projections are adapted.
STACKED = {"self_attn": ({"q_proj", "k_proj", "v_proj"}, ["q_proj", "v_proj"]), "mlp": ({"up_proj"}, ["gate_proj"])}
_MERGE = "merge the adapter into the model with merge_and_unload()"
_COMPRESS = "compress it (mode='svd' in export, r= in merge)"


def limitations(config: LoraConfig, tensors: Mapping[str, Tensor]) -> list[str]:
    """Return one message, with a workaround, for each feature that an engine rejects, ignores or misreads."""
    found = []
    # The frozen weight that is saved with an adapted embedding equals the base model's.
    full = [name for name in tensors if ".lora_" not in name and not name.endswith(".base_layer.weight")]
    if full:
        if all(name.split(".")[-2] in ("classifier", "score") for name in full):
            behavior = "llama.cpp rejects them and SGLang ignores them"
        elif all("norm" in name.split(".")[-2] for name in full):
            behavior = "vLLM rejects them, and SGLang and llama.cpp ignore them"
        else:
            behavior = "vLLM and llama.cpp reject them and SGLang ignores them"
        found.append(f"the adapter has fully trained tensors ({_summarize(full)}); {behavior}: {_MERGE}")
    if config.r > VLLM_MAX_RANK:
        found.append(f"vLLM supports ranks up to {VLLM_MAX_RANK}, and this one is {config.r}: {_COMPRESS}")
    wide = [
        name
        for name, tensor in tensors.items()
        if (name.endswith(".lora_A.weight") and tensor.shape[0] > tensor.shape[1])
        or (name.endswith(".lora_B.weight") and tensor.shape[0] < tensor.shape[1])
    ]
    if wide:
        found.append(
            f"Ollama transposes matrices whose r is larger than the layer ({_summarize(wide)}): convert the adapter with "
            f"llama.cpp's convert_lora_to_gguf.py, or {_COMPRESS}"
        )
    if unsupported := _unsupported_by_sglang({name.partition(".lora_")[0] for name in tensors if ".lora_" in name}):
        found.append(
            "SGLang loads attention projections only if q_proj and v_proj are adapted, and up_proj only with gate_proj; it "
            f"skips or fails on {_summarize(unsupported)}: adapt those projections too, or {_MERGE}"
        )
    if config.target_parameters:
        names = _summarize(list(config.target_parameters))
        found.append(f"SGLang, llama.cpp and Ollama do not support target_parameters ({names}): {_MERGE}")
    elif isinstance(config.target_modules, str):
        found.append(f"SGLang does not support a regular expression in target_modules: {_MERGE}")
    return found


def _unsupported_by_sglang(layers: set[str]) -> list[str]:
    found = []
    for layer in sorted(layers):
        parent, _, name = layer.rpartition(".")
        group, required = STACKED.get(parent.rpartition(".")[2], (set(), []))
        if name in group and not all(f"{parent}.{other}" in layers for other in required):
            found.append(layer)
    return found


def _summarize(names: list[str]) -> str:
    first = names[0].removeprefix("base_model.model.")
    return first if len(names) == 1 else f"{first} and {len(names) - 1} more"
