"""The model families that can be converted."""

from transformers import PretrainedConfig

from ..errors import UnsupportedError
from . import dense, gemma, hybrids
from .decoder import Decoder

#: By the ``model_type`` of the language model.
FAMILIES: dict[str, type[Decoder]] = {
    "gemma2": gemma.Gemma2,
    "gemma3_text": gemma.Gemma3,
    "gemma4_text": gemma.Gemma4,
    "gemma4_unified_text": gemma.Gemma4,
    "granite": dense.Granite,
    "granitemoehybrid": hybrids.Granite4,
    "lfm2": hybrids.Lfm2,
    "llama": dense.Llama,
    "ministral3": dense.Ministral3,
    "mistral": dense.Mistral,
    "phi3": dense.Phi3,
    "qwen2": dense.Qwen2,
    "qwen3": dense.Qwen3,
    "qwen3_5_text": hybrids.Qwen35,
    "smollm3": dense.SmolLM3,
}
#: Multimodal models whose language model treats text as it would alone.
_MULTIMODAL = ("gemma3", "gemma4", "gemma4_unified", "mistral3", "qwen3_5")


def decoder_of(config: PretrainedConfig, trusts_code: bool = False) -> Decoder:
    text = config.get_text_config()
    model_type = text.model_type if config.model_type in _MULTIMODAL else config.model_type
    if model_type not in FAMILIES:
        raise UnsupportedError(f"the architecture {model_type} is not supported")
    if trusts_code and "AutoModelForCausalLM" in (getattr(config, "auto_map", None) or ()):
        raise UnsupportedError("the model runs its own Python code")
    return FAMILIES[model_type](text)
