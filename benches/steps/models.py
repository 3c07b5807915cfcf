"""Whole models with LoRA on all linear layers: training step, single-token decode and peak memory.

Covers small randomly initialized models of real architectures, and pretrained models (``--families pretrained``).

The baselines are the same model under PEFT and the frozen model, whose step computes only the input gradient. The output
and every gradient must match PEFT's before timing.
"""

from __future__ import annotations

import argparse
import warnings
from collections.abc import Callable
from typing import Any

import torch
import transformers
from torch import Tensor, nn

from benches import measure
from benches.measure import format_row, make_parser, print_machine, ratio, time_interleaved, write
from tsugi_kpool import use_backend
from tsugi_kpool.cli.workload import share_weights, silence_transformers

#: Largest allowed relative error against PEFT. Gradient errors are relative to the largest gradient norm.
LIMIT = {torch.float32: 1e-4, torch.bfloat16: 5e-2}
VOCABULARY = 1000

#: transformers class names and architecture-specific config fields.
DENSE = dict(num_attention_heads=8, num_key_value_heads=4, head_dim=64, vocab_size=VOCABULARY, pad_token_id=0)
EXPERTS = dict(num_experts_per_tok=4, moe_intermediate_size=512)
LATENT = dict(q_lora_rank=128, kv_lora_rank=64, qk_rope_head_dim=32, qk_nope_head_dim=32, v_head_dim=64)
FAMILIES: dict[str, tuple[str, dict[str, Any]]] = {
    "Llama": ("LlamaForCausalLM", DENSE),
    "Qwen3": ("Qwen3ForCausalLM", DENSE),
    "Gemma3": ("Gemma3ForCausalLM", DENSE),
    "ViT": ("ViTForImageClassification", dict(num_attention_heads=8, image_size=176, patch_size=16)),
    "Whisper": (
        "WhisperForConditionalGeneration",
        dict(d_model=512, encoder_layers=2, decoder_layers=2, encoder_attention_heads=8, decoder_attention_heads=8)
        | dict(encoder_ffn_dim=1536, decoder_ffn_dim=1536, max_source_positions=128, vocab_size=VOCABULARY)
        | dict(pad_token_id=0, bos_token_id=1, eos_token_id=2, decoder_start_token_id=1),
    ),
    "Qwen3-MoE": ("Qwen3MoeForCausalLM", DENSE | EXPERTS | dict(num_experts=16)),
    "gpt-oss": ("GptOssForCausalLM", DENSE | dict(num_experts_per_tok=4, num_local_experts=16, intermediate_size=512)),
    "DeepSeek-V3": (
        "DeepseekV3ForCausalLM",
        DENSE
        | EXPERTS
        | LATENT
        | dict(n_routed_experts=16, n_group=2, topk_group=1, num_key_value_heads=8, head_dim=32),
    ),
}
#: transformers class names and Hugging Face model IDs.
PRETRAINED = {
    "SmolLM2-135M": ("AutoModelForCausalLM", "HuggingFaceTB/SmolLM2-135M"),
    "DistilGPT-2": ("AutoModelForCausalLM", "distilbert/distilgpt2"),
    "T5 small": ("AutoModelForSeq2SeqLM", "google-t5/t5-small"),
    "RoBERTa base": ("AutoModelForMaskedLM", "FacebookAI/roberta-base"),
    "ViT base": ("AutoModelForImageClassification", "google/vit-base-patch16-224"),
    "Whisper tiny": ("AutoModelForSpeechSeq2Seq", "openai/whisper-tiny"),
}
VARIANTS = {"K = 1": (1, False), "K = 2": (2, False), "DoRA": (1, True)}


def base(family: str, dtype: torch.dtype = torch.float32, **sizes: int) -> Any:
    """Create the base model. ``sizes`` override the default sizes of randomly initialized models."""
    if family in PRETRAINED:
        name, weights = PRETRAINED[family]
        return getattr(transformers, name).from_pretrained(weights, dtype=dtype).eval()
    name, own = FAMILIES[family]
    model: Any = getattr(transformers, name)
    config = model.config_class(**dict(hidden_size=512, intermediate_size=1536, num_hidden_layers=2) | own | sizes)
    torch.manual_seed(0)
    return model(config).to(dtype).eval()


def inputs(model: Any, tokens: int) -> dict[str, Tensor]:
    generator, config = torch.Generator().manual_seed(1), model.config
    ids = torch.randint(3, VOCABULARY, (1, tokens), generator=generator)
    found = {"input_ids": ids}
    if model.main_input_name == "pixel_values":
        pixels = torch.randn(1, 3, config.image_size, config.image_size, generator=generator)
        return {"pixel_values": pixels.to(model.dtype)}
    if model.main_input_name == "input_features":
        frames = 2 * config.max_source_positions
        found = {"input_features": torch.randn(1, config.num_mel_bins, frames, generator=generator).to(model.dtype)}
    return found | ({"decoder_input_ids": ids} if config.is_encoder_decoder else {})


def adapted(model: nn.Module, variant: str, r: int) -> nn.Module:
    adapters, use_dora = VARIANTS[variant]
    head = {"exclude_modules": ["classifier"]} if "classifier" in dict(model.named_children()) else {}
    return measure.adapted(model, adapters, r, "all-linear", lora_alpha=2 * r, use_dora=use_dora, **head).eval()


class Contender:
    """A model and its inputs."""

    def __init__(self, model: nn.Module, arguments: dict[str, Tensor]):
        self.model, self.arguments = model, arguments

    def logits(self, **arguments: Tensor) -> Tensor:
        return self.model(**arguments).logits

    def step(self) -> None:
        self.model.zero_grad(set_to_none=True)
        self.logits(**self.arguments).float().square().mean().backward()

    @torch.no_grad()
    def one_token(self) -> None:
        self.logits(**{name: value[:, :1] if "ids" in name else value for name, value in self.arguments.items()})

    def answer(self) -> dict[str, Tensor]:
        self.step()
        found = {name: p.grad for name, p in self.model.named_parameters() if p.grad is not None}
        with torch.no_grad():
            return found | {"output": self.logits(**self.arguments)}


def frozen(model: nn.Module, arguments: dict[str, Tensor]) -> Contender:
    """Create the baseline without adapters, which still backpropagates through every layer."""
    model.requires_grad_(False)
    inputs = [module for module in model.modules() if isinstance(module, (nn.Embedding, nn.Conv1d, nn.Conv2d))]
    for module in inputs:
        if module.weight is inputs[0].weight:  # T5's encoder and decoder share this weight
            module.register_forward_hook(lambda module, args, output: output.requires_grad_())
    return Contender(model, arguments)


def check(ours: Contender, theirs: Contender) -> None:
    answer, wanted = ours.answer(), theirs.answer()
    limit = LIMIT[wanted["output"].dtype]
    assert answer.keys() == wanted.keys()
    largest = max(float(value.norm()) for name, value in wanted.items() if name != "output")
    for name, value in answer.items():
        error = float((value - wanted[name]).norm()) / (float(wanted[name].norm()) if name == "output" else largest)
        if not error <= limit:
            raise AssertionError(f"{name} has relative error {error:.1e}, above the limit of {limit:.0e}")


def peak(step: Callable[[], object]) -> int:
    """Return the peak bytes that torch allocates during a step, excluding earlier allocations."""
    step()
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU], profile_memory=True) as profile:
        step()
    events = [event for event in profile.profiler.kineto_results.events() if event.name() == "[memory]"]
    now = most = 0
    for event in sorted(events, key=lambda event: event.start_ns()):
        now += event.nbytes()
        most = max(most, now)
    return most


def cell(family: str, variant: str, o: argparse.Namespace) -> dict[str, float]:
    plain = base(family, getattr(torch, o.dtype))
    plain.config.use_cache = False
    arguments = inputs(plain, o.tokens)
    theirs = adapted(share_weights(plain), variant, o.r)
    models = {
        "frozen": frozen(plain, arguments),
        "peft": Contender(theirs, arguments),
        "ours": Contender(share_weights(theirs), arguments),
    }
    use_backend(models["ours"].model)
    check(models["ours"], models["peft"])
    row = {}
    calls: dict[str, Callable[[Contender], None]] = {"step": Contender.step}
    if "input_ids" in arguments and plain.can_generate():
        calls["token"] = Contender.one_token
    for what, call in calls.items():
        times = time_interleaved({name: lambda m=model, c=call: c(m) for name, model in models.items()}, o.seconds)
        row |= {f"{what}_peft_over_ours": ratio(times["peft"], times["ours"])}
        row |= {f"{what}_ours_over_frozen": ratio(times["ours"], times["frozen"])}
    peaks = {name: peak(model.step) for name, model in models.items()}
    row |= {f"peak_mb_{name}": value / 1e6 for name, value in peaks.items()}
    return {name: round(value, 3) for name, value in row.items()}


def main(arguments: list[str] | None = None) -> None:
    parser = make_parser("models", __doc__, seconds=2.0)
    parser.add_argument("--families", nargs="+", default=list(FAMILIES), choices=[*FAMILIES, *PRETRAINED, "pretrained"])
    parser.add_argument("--variants", nargs="+", default=list(VARIANTS), choices=VARIANTS)
    parser.add_argument("--tokens", type=int, default=128)
    parser.add_argument("--dtype", choices=["float32", "bfloat16"], default="float32")
    parser.add_argument("--r", type=int, default=16)
    o = parser.parse_args(arguments)
    families = list(PRETRAINED) if o.families == ["pretrained"] else o.families
    print_machine()
    silence_transformers()
    rows: dict[str, dict[str, float]] = {}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # PEFT's adapter and pattern warnings, and use_backend's fallback warnings
        for family in families:
            for variant in o.variants:
                if variant == "DoRA" and "num_experts_per_tok" in FAMILIES.get(family, ("", {}))[1]:
                    continue  # PEFT does not support DoRA on experts
                rows[f"{family}, {variant}"] = row = cell(family, variant, o)
                print(f"{family}, {variant}: {format_row(row)}", flush=True)
    write(o.json, {"tokens": o.tokens, "dtype": o.dtype, "models": rows})
