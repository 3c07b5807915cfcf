"""Load the tokenizer and the model in the fastest configuration for this machine, generate, and merge."""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer, BitsAndBytesConfig

from ... import ops
from ...backend import frozen, use_backend
from ...data.report import counted
from ...data.tokens import Tokens
from ...ops.selftest import dtype_name
from ..common import CommandError, first_line
from ..workload import silence_transformers
from .console import say

_SAMPLE_TOKENS = 48


@contextlib.contextmanager
def _loading(name: str) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError, ImportError) as error:
        raise CommandError(f"the model {name} could not be loaded: {first_line(error)}") from error


def load_tokenizer(options: argparse.Namespace) -> tuple[Any, int]:
    """Return the tokenizer, and ``--max-length`` limited to the model's context."""
    silence_transformers()
    if Path(options.model, "adapter_config.json").exists():
        raise CommandError(f"{options.model} is an adapter. Pass its base model, or a model written by --merge")
    with _loading(options.model):
        config = AutoConfig.from_pretrained(options.model).get_text_config()
        tokenizer = AutoTokenizer.from_pretrained(options.model)
    if not getattr(tokenizer, "is_fast", False):
        raise CommandError(f"{options.model} has no fast tokenizer, which is needed to locate the assistant's tokens")
    context = getattr(config, "max_position_embeddings", None) or 0
    return tokenizer, min(options.max_length, context) if context > 1 else options.max_length


def choose_dtype(name: str | None, device: torch.device) -> torch.dtype:
    """Return the named dtype, or else 16 bits wherever they are fast."""
    if name is not None:
        return getattr(torch, name)
    if device.type == "cuda":
        return torch.bfloat16 if torch.cuda.is_bf16_supported(including_emulation=False) else torch.float16
    if device.type == "mps":
        return torch.bfloat16 if torch.backends.mps.is_macos_or_newer(14, 0) else torch.float32
    if device.type == "cpu" and ops.available():
        is_fast = frozen.uses_int16(torch.bfloat16) or not frozen.is_slow_in_torch(torch.empty(0, dtype=torch.bfloat16))
        return torch.bfloat16 if is_fast else torch.float32
    return torch.float32


def load_model(options: argparse.Namespace, device: torch.device, dtype: torch.dtype) -> Any:
    """Load the base model, add a new adapter, and switch to the fused kernels."""
    arguments: dict[str, Any] = {"dtype": dtype, "device_map": {"": device}}
    if options.load_in_4bit:
        arguments["quantization_config"] = BitsAndBytesConfig(
            load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True, bnb_4bit_compute_dtype=dtype
        )
    with _loading(options.model):
        base = AutoModelForCausalLM.from_pretrained(options.model, **arguments)
    targets = [name for names in options.lora_target_modules for name in names.split(",") if name]
    modules = [f".{name}" for name, _ in base.named_modules()]
    for target in set(targets) - {"all-linear"}:  # PEFT ignores a name that matches nothing
        if not any(name.endswith(f".{target}") for name in modules):
            raise CommandError(f"--lora-target-modules {target}: {options.model} has no such layer")
    config = LoraConfig(
        r=options.lora_r,
        lora_alpha=options.lora_alpha,
        lora_dropout=options.lora_dropout,
        target_modules="all-linear" if targets == ["all-linear"] else targets,
        use_dora=options.use_dora,
        task_type="CAUSAL_LM",
    )
    torch.manual_seed(options.seed)
    try:
        model = get_peft_model(base, config)
    except ValueError as error:
        raise CommandError(f"--lora-target-modules {' '.join(targets)}: {first_line(error)}") from error
    if ops.available():
        torch.set_float32_matmul_precision("high")  # lets float32 models use the int16 GEMM, or TF32 on a GPU
    report = use_backend(model)
    precision = f"{'NF4, ' * options.load_in_4bit}{dtype_name(dtype)} on {device}"
    kernels = "".join(
        f", {kernel}" for kernel in sorted({layer.kernel for layer in report.accelerated} - {"", "torch"})
    )
    layers = f"{len(report.accelerated)} of {counted(len(report.layers), 'LoRA layer')} accelerated"
    say("model", f"{options.model}, {precision}\n{layers}{kernels}")
    return model


@torch.no_grad()
def sample(model: Any, tokenizer: Any, example: Tokens) -> dict[str, str]:
    """Continue the example's first prompt, or the start of its text, without and with the adapter."""
    is_text = bool(example.trained[1:].all())
    length = min((len(example.ids) + 1) // 2, 32) if is_text else int(np.argmax(example.trained))
    prompt = torch.tensor(example.ids[None, :length], device=model.device)
    stops = [tokenizer.eos_token_id, *np.ravel(model.generation_config.eos_token_id or []).tolist()]
    context = getattr(model.config, "max_position_embeddings", None) or 0
    count = min(_SAMPLE_TOKENS, context - length) if context > length else _SAMPLE_TOKENS

    def generate() -> str:
        output = model.generate(
            input_ids=prompt,
            attention_mask=torch.ones_like(prompt),
            max_new_tokens=count,
            do_sample=False,
            use_cache=True,
            eos_token_id=[token for token in stops if token is not None] or None,
        )[0, length:]
        return tokenizer.decode(output, skip_special_tokens=True).strip() + " ..." * (output[-1].item() not in stops)

    model.eval()
    with model.disable_adapter():
        before = generate()
    return {"prompt": _question(tokenizer, prompt[0].tolist()), "before": before, "after": generate()}


def _question(tokenizer: Any, ids: list[int]) -> str:
    """Decode a prompt, without the chat template's markup and system prompt where they can be recognized."""
    text = tokenizer.decode(ids)
    with contextlib.suppress(Exception):  # no template, or one that rejects this conversation
        message = {"role": "user", "content": "\ue000"}
        before, after = tokenizer.apply_chat_template([message], tokenize=False, add_generation_prompt=True).split(
            "\ue000"
        )
        text = text.removesuffix(after).rpartition(before[-16:])[2]
    return text.strip() if len(text) <= 300 else "... " + text[-300:].strip()


def write_merged(name: str, adapter: Path, tokenizer: Any, folder: Path) -> None:
    """Merge the saved adapter into the original weights, which are never quantized for this."""
    with _loading(name):
        base = AutoModelForCausalLM.from_pretrained(name, dtype="auto")
    PeftModel.from_pretrained(base, adapter, torch_device="cpu").merge_and_unload().save_pretrained(folder)
    tokenizer.save_pretrained(folder)
