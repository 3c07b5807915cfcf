"""How much GRPO's probability ratios move when the same completions are scored in other batches.

With shared prefixes, the rounding of a row depends on the other rows of its batch. GRPO shuffles its completions
between the pass for the old probabilities and the pass that it trains on. The weights stay the same here, so every
ratio should be 1. For scale, the last row compares PEFT in bfloat16 with PEFT in float32.
"""

import argparse
import re
from collections.abc import Iterator
from pathlib import Path

import peft
import torch
import transformers
from torch import Tensor, nn

from benches import measure
from tsugi_kpool import use_backend
from tsugi_kpool.cli.workload import PLAYS, packaged_text, read, silence_transformers

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
#: The completions for each prompt, the rows of a batch, and the clipping range, as in TRL's defaults.
GENERATIONS, BATCH, EPSILON = 8, 8, 0.2


def sample(model: transformers.PreTrainedModel, prompts: int, tokens: int) -> dict[str, Tensor]:
    """Return sampled replies to speeches of a play, after their left-padded prompts."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL, padding_side="left")
    speeches = [" ".join(text.split()) for text in re.split(r"\n\s*\n", read(packaged_text(min(PLAYS.values()))))]
    chosen = [speech for speech in speeches if 60 <= len(speech) <= 160][:prompts]
    chats = [[{"role": "user", "content": speech}] for speech in chosen for _ in range(GENERATIONS)]
    inputs = tokenizer.apply_chat_template(chats, add_generation_prompt=True, padding=True, return_tensors="pt")

    torch.manual_seed(0)
    ids = model.generate(**inputs, do_sample=True, top_k=0, min_new_tokens=tokens, max_new_tokens=tokens)
    mask = nn.functional.pad(inputs["attention_mask"], (0, tokens), value=1)
    is_prompt = torch.arange(ids.shape[1]) < ids.shape[1] - tokens
    return {"input_ids": ids, "attention_mask": mask, "labels": ids.masked_fill(is_prompt, -100)}


@torch.no_grad()
def log_probs(model: nn.Module, rows: dict[str, Tensor], order: Tensor) -> Tensor:
    """Score the rows in batches of this order, and return the completions' values in the original order."""
    outputs = [
        model(**{name: each[part] for name, each in rows.items()}, fused_lm_head=True) for part in order.split(BATCH)
    ]
    values = torch.cat([output.log_probs for output in outputs])[order.argsort()]
    return values[rows["labels"][:, 1:] != -100]


def describe(name: str, new: Tensor, old: Tensor) -> dict[str, object]:
    ratios = (new - old).exp()
    deviations = (ratios - 1).abs()
    return {
        "comparison": name,
        "tokens": len(ratios),
        "mean_ratio": ratios.mean().item(),
        "mean_deviation": deviations.mean().item(),
        "largest_deviation": deviations.max().item(),
        "clipped": int((deviations > EPSILON).sum()),
    }


def compare(prompts: int, tokens: int) -> Iterator[dict[str, object]]:
    from trl.trainer.utils import add_fused_lm_head

    def load(dtype: torch.dtype) -> peft.PeftModel:
        base = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=dtype)
        add_fused_lm_head(base)
        return peft.get_peft_model(base, peft.LoraConfig(r=16, target_modules="all-linear"))

    exact, model = load(torch.float32), load(torch.bfloat16)
    rows = sample(exact, prompts, tokens)
    in_order, shuffled = torch.arange(prompts * GENERATIONS), torch.randperm(prompts * GENERATIONS)

    with use_backend(model) as report:
        yield describe("use_backend, regrouped", log_probs(model, rows, shuffled), log_probs(model, rows, in_order))
    assert report.packed_share < 1, report

    plain = log_probs(model, rows, in_order)
    yield describe("PEFT, regrouped", log_probs(model, rows, shuffled), plain)
    yield describe("PEFT, bfloat16 over float32", plain, log_probs(exact, rows, in_order))


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches regroup", description=__doc__)
    parser.add_argument("--prompts", type=int, default=4, help=f"prompts, each with {GENERATIONS} completions")
    parser.add_argument("--tokens", type=int, default=32, help="tokens of each completion")
    parser.add_argument("--json", type=Path, help="output file for the results")
    options = parser.parse_args(arguments)
    silence_transformers()
    measure.write(options.json, {"rows": measure.print_rows(compare(options.prompts, options.tokens))})
