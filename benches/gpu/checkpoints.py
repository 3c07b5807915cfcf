"""Writes checkpoints with random weights in the shapes of published models, for the benchmark of whole steps."""

import argparse
import contextlib

import torch
import transformers

from benches.gpu import step_turns, workloads
from support.llamas import SHAPES

_LLAMA = dict(model_type="llama", rms_norm_eps=1e-5)
#: 6 of the 48 layers of Qwen3-30B-A3B.
_MIXTURE = dict(
    model_type="qwen3_moe",
    num_hidden_layers=6,
    vocab_size=151936,
    hidden_size=2048,
    head_dim=128,
    num_attention_heads=32,
    num_key_value_heads=4,
    num_experts=128,
    num_experts_per_tok=8,
    moe_intermediate_size=768,
    norm_topk_prob=True,
    max_position_embeddings=40960,
)
MODELS = {"1B": _LLAMA | SHAPES["Llama-3.2-1B"], "8B": _LLAMA | SHAPES["Llama-3.1-8B"], "MoE": _MIXTURE}
_TINY = dict(
    num_hidden_layers=1,
    vocab_size=49152,
    hidden_size=64,
    intermediate_size=128,
    head_dim=32,
    num_attention_heads=2,
    num_key_value_heads=1,
)
_TINY_MIXTURE = _TINY | dict(num_experts=2, num_experts_per_tok=2, moe_intermediate_size=32)


def build(model: str, is_tiny: bool, **changes: int) -> transformers.PreTrainedModel:
    """Return the model on the GPU, in bfloat16."""
    fields = MODELS[model] | changes
    if is_tiny:
        fields |= _TINY_MIXTURE if model == "MoE" else _TINY
    config = transformers.AutoConfig.for_model(**fields, bos_token_id=1, eos_token_id=2, pad_token_id=2)

    torch.manual_seed(0)
    with torch.device("cuda"):
        return transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--short", action="store_true")
    parser.add_argument("--tiny", action="store_true")
    options = parser.parse_args()
    changes = dict(num_hidden_layers=2) if options.short else {}

    with step_turns.beside_others():
        tokenizer = transformers.AutoTokenizer.from_pretrained(workloads.PRETRAINED)
        for model in MODELS:
            folder = workloads.folder_of(model, options.short)
            with contextlib.suppress(torch.OutOfMemoryError):  # its workloads are then skipped
                build(model, options.tiny, **changes).save_pretrained(folder)
                tokenizer.save_pretrained(folder)
            torch.cuda.empty_cache()


if __name__ == "__main__":
    main()
