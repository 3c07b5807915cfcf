"""The model families that are read from GGUF files and written to them.

To add a family:

1. Subclass ``Decoder`` from ``finetuning/gguf/families/decoder.py``, and list it in
   ``finetuning/gguf/families/__init__.py``. ``Granite`` in ``finetuning/gguf/families/dense.py`` is a short example.
   The tensor names come from the ``gguf`` package. A family with experts also inherits from ``Mixture`` in
   ``finetuning/gguf/families/experts.py``.
2. Read the architecture's file in llama.cpp. Write each key that it reads in ``own_metadata``, and refuse a config that
   differs from a value that it fixes. ``rearrange`` changes the values of a tensor, and ``parts`` renames or splits
   one. ``own_fields`` builds the config from a file, which is accepted only if ``own_metadata`` then gives the same
   values.
3. If the tokenizer has a new pattern, add it to ``finetuning/gguf/text/pre_tokenizers.py``.
4. Add a tiny model to ``tests/support/families.py``, in which every setting has an effect within 96 tokens. The tests
   then compare its tokens and log-probabilities in llama.cpp and Ollama with those of transformers.
5. Add the metadata of a published file to ``tests/support/published.py``, and its tensors to
   ``tests/support/published_files.py``. The tests then train on that file. Regenerate the manual's table with ``python
   -m tools.tables``.
"""

from transformers import PretrainedConfig

from ..errors import UnsupportedError
from . import dense, gemma, hybrids, mixtures
from .decoder import Decoder
from .settings import Settings

#: In the order in which messages and the manual list them.
DECODERS: tuple[type[Decoder], ...] = (
    dense.Llama,
    dense.Mistral,
    dense.Ministral3,
    dense.Qwen2,
    dense.Qwen3,
    hybrids.Qwen35,
    gemma.Gemma,
    gemma.Gemma2,
    gemma.Gemma3,
    gemma.Gemma4,
    dense.Phi3,
    dense.SmolLM3,
    dense.Granite,
    hybrids.Granite4,
    hybrids.Lfm2,
    mixtures.Mixtral,
    mixtures.Qwen3Moe,
    mixtures.Qwen35Moe,
    mixtures.Gemma4Moe,
    mixtures.GraniteMoe,
    mixtures.Granite4Moe,
    mixtures.GptOss,
)
#: By the ``model_type`` of the language model. Where a mixture has that of a dense family, this is the dense one.
FAMILIES = {model_type: family for family in DECODERS[::-1] for model_type in family.model_types}
#: Multimodal models whose language model treats text as it would alone.
_MULTIMODAL = ("gemma3", "gemma4", "gemma4_unified", "mistral3", "qwen3_5", "qwen3_5_moe")


def decoder_of(config: PretrainedConfig, trusts_code: bool = False) -> Decoder:
    text = config.get_text_config()
    model_type = text.model_type if config.model_type in _MULTIMODAL else config.model_type
    if model_type not in FAMILIES:
        raise UnsupportedError(f"the architecture {model_type} is not supported")
    if trusts_code and "AutoModelForCausalLM" in (getattr(config, "auto_map", None) or ()):
        raise UnsupportedError("the model runs its own Python code")
    with_experts = (family for family in DECODERS if family.has_experts and family.describes(text))
    return next(with_experts, FAMILIES[model_type])(text)


def family_of(settings: Settings) -> type[Decoder]:
    """Return the family of a file."""
    experts = settings.get("expert_count", int, 0)
    candidates = [family for family in DECODERS if family.has_experts == bool(experts)]
    for family in candidates:
        if family.reads(settings):
            return family

    titles = "; ".join(family.title for family in candidates)
    kind = f" with {experts} experts" if experts else ""
    raise UnsupportedError(
        f"the architecture {settings.architecture}{kind} is not supported, so pass its original checkpoint. "
        f"These {'mixtures' if experts else 'dense families'} are read from GGUF: {titles}"
    )
