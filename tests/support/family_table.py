"""The manual's table of families, from what a tiny model of each really runs. Running this module rewrites it."""

import re
from unittest import mock

import peft
import torch
import transformers

from support.causal_models import MULTIMODAL, SIZES, TEXT, tiny_model
from support.manual import DOCS
from tsugi_kpool import check_backend, use_backend
from tsugi_kpool.backend.rewrites.base import grants
from tsugi_kpool.finetuning.gguf.families import UnsupportedError, decoder_of

PAGE = DOCS / "support.md"
HEADER = (
    "| Family | Packing | CPU kernels besides LoRA and matmuls | Fused `generate` | GGUF |\n" + "| --- " * 5 + "|\n"
)
#: The model type of each family, and what its published models have and the usual tiny one lacks.
FAMILIES = {
    "Llama, SmolLM2": ("llama", {}),
    "SmolLM3": ("smollm3", {"num_hidden_layers": 4}),
    "Mistral": ("mistral", {}),
    "Mixtral": ("mixtral", {}),
    "Ministral 3": ("ministral3", {}),
    "Qwen2.5": ("qwen2", {}),
    "Qwen3": ("qwen3", {}),
    "Qwen3-MoE": ("qwen3_moe", {"norm_topk_prob": True}),
    "Qwen3-VL, on text": ("qwen3_vl", {}),
    "Qwen3.5": ("qwen3_5", {}),
    "Qwen3.5 MoE": ("qwen3_5_moe", {}),
    "Gemma 2": ("gemma2", {}),
    "Gemma 3": ("gemma3_text", {"num_hidden_layers": 6}),
    "Gemma 4, dense": ("gemma4", {}),
    "Gemma 4 MoE": ("gemma4", dict(enable_moe_block=True, num_experts=4, top_k_experts=2, moe_intermediate_size=16)),
    "Phi-3 and 4": ("phi3", {}),
    "LFM2": ("lfm2", {}),
    "Granite 3": ("granite", {}),
    "Granite 3 MoE": ("granitemoe", {}),
    "Granite 4 H, dense": ("granitemoehybrid", {"num_local_experts": 0}),
    "gpt-oss": ("gpt_oss", {}),
    "GPT-2": ("gpt2", {}),
    "BERT, MiniLM": ("bert", {}),
    "XLM-R": ("xlm-roberta", {}),
    "ModernBERT": ("modernbert", {}),
    "MPNet": ("mpnet", {"pad_token_id": 1}),
    "DeBERTa-v3": ("deberta-v2", {"relative_attention": True, "pos_att_type": ["p2c", "c2p"]}),
}
KERNELS = (
    *("attention", "attention with sinks", "RoPE", "RMSNorm", "gated MLP", "experts", "GELU"),
    *("causal convolution", "delta rule", "Mamba-2 scan"),
)


def model_and_batch(model_type, fields):
    torch.manual_seed(0)
    mask = torch.arange(48) < torch.tensor([[48], [30], [20]])
    ids = torch.randint(5, 200, mask.shape).where(mask, fields.get("pad_token_id", 0))
    if model_type in TEXT | MULTIMODAL:
        base, labels = tiny_model(model_type, **fields), ids.where(mask, -100)
    else:
        config = transformers.AutoConfig.for_model(model_type, **SIZES | fields)
        base, labels = transformers.AutoModelForSequenceClassification.from_config(config), torch.tensor([0, 1, 1])

    model = peft.get_peft_model(base, peft.LoraConfig(target_modules="all-linear"))
    return model.train(), {"input_ids": ids, "attention_mask": mask.long(), "labels": labels}


def rewrites_that_ran(report):
    return {name for name, calls in report.rewrite_calls.items() if calls.fast_calls}


def has_fused_generation(model, batch):
    with use_backend(model.eval()) as report:
        model.generate(input_ids=batch["input_ids"][:1, :6], min_new_tokens=3, max_new_tokens=3, do_sample=False)
    return "generation" in rewrites_that_ran(report)


def converts(config):
    try:
        return bool(decoder_of(config))
    except UnsupportedError:
        return False


@mock.patch.object(grants, "MIN_ELEMENTS", 0)
def row_of(name):
    model, batch = model_and_batch(*FAMILIES[name])
    with use_backend(model, packing=True) as report:
        model(**batch).loss.backward()
        ran = rewrites_that_ran(report)
        assert check_backend(model, batch).agrees

    cells = [name, "no", ", ".join(kernel for kernel in KERNELS if kernel in ran), "–", "–"]
    if "packing" in ran:
        cells[1] = "one row" if "packing into one row" in ran else "blocks"
    if model.can_generate():
        cells[3:] = ("yes" if works else "no" for works in (has_fused_generation(model, batch), converts(model.config)))
    return f"| {' | '.join(cells)} |\n"


if __name__ == "__main__":
    table = HEADER + "".join(map(row_of, FAMILIES))
    PAGE.write_text(re.sub(r"(?m)^\| Family \|.*\n(\|.*\n)*", table, PAGE.read_text("utf-8")), "utf-8")
