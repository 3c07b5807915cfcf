"""``python -m tsugi_kpool export``: write an adapter's merged model, or convert a saved pool to ordinary LoRA."""

import argparse
import json
import sys
from pathlib import Path
from typing import Any

from peft import LoraConfig, PeftConfig, PeftModel
from safetensors import safe_open

from ..adapters.exported import Exported
from ..finetuning.console import Console
from ..finetuning.gguf.read.location import is_gguf_name
from ..pool.export import MODES, export
from ..pool.tuner import KPoolLoraConfig
from .common import CommandError, first_line
from .finetuning import config_from, explained
from .outline import class_of, empty_model, kind_of, read_adapter
from .workload import silence_transformers


def base_of(base: str, config: PeftConfig, pool: Path, with_weights: bool) -> Any:
    """Build the base model, with the checkpoint's number of labels and tokens."""
    import transformers

    sizes = {}
    if (file := pool / "adapter_model.safetensors").is_file():
        with safe_open(file, "pt") as tensors:
            sizes = {name: tensors.get_slice(name).get_shape() for name in tensors.keys()}
    model_class, settings = class_of(config), {}
    weights = {name: size for name, size in sizes.items() if name.endswith(".weight") and ".lora_" not in name}
    heads = [size[0] for size in weights.values() if len(size) == 2]
    if config.task_type in ("SEQ_CLS", "TOKEN_CLS") and heads:
        settings["num_labels"] = min(heads)
    if with_weights:
        named = transformers.AutoConfig.from_pretrained(base).architectures or [""]
        model_class = model_class or getattr(transformers, named[0], transformers.AutoModelForCausalLM)
        model = model_class.from_pretrained(base, **settings)
    else:
        model = empty_model(base, model_class, **settings)
    embeddings = model.get_input_embeddings()
    name = next(name for name, module in model.named_modules() if module is embeddings)
    saved = sizes.get(f"base_model.model.{name}.weight")
    if saved is not None and saved[0] != embeddings.weight.shape[0]:
        model.resize_token_embeddings(saved[0], mean_resizing=False)
    return model


@explained
def write_model(options: argparse.Namespace) -> int:
    from ..finetuning.export.merged import write_merged
    from ..finetuning.gguf.write import GGUF_FILE

    console, config = Console(file=sys.stderr if options.json else None), config_from(options, model=str(options.pool))
    with console.capturing():
        rounding, commands = write_merged(config, options.pool, options.folder, console, dtype=options.dtype)
    if options.json:
        gguf = str(file) if (file := options.folder / GGUF_FILE).exists() else None
        print(json.dumps({"folder": str(options.folder), "mode": "merged", "rounding": rounding, "gguf": gguf}))
    hint = "\ncompare the loss of both with `tsugi-kpool evaluate`, or pass --dtype float32" * (rounding > 0.25)
    change = f"\nrounding changed the adapter's update by {rounding:.0%}{hint}"
    console.say("merged", f"{options.folder}{'' if is_gguf_name(str(options.folder)) else change}")
    if commands:
        console.say("next", "\n".join(commands), wrap=False)
    return 0


@explained
def write_adapter(options: argparse.Namespace) -> int:
    from ..finetuning.export.gguf_adapter import ADAPTER_FILE, serving_commands, write_gguf_adapter
    from ..finetuning.models.base_weights import warn_of_other_base
    from ..finetuning.models.source import open_model

    console, file = Console(file=sys.stderr if options.json else None), options.folder / ADAPTER_FILE
    with console.capturing():
        source = open_model(config_from(options, model=str(options.pool)))
        warn_of_other_base(source)
        write_gguf_adapter(source, file)
        commands = serving_commands(source, file)
    if options.json:
        print(json.dumps({"folder": str(options.folder), "mode": "gguf", "gguf": str(file)}))
    console.say("saved", str(file))
    if commands:
        console.say("next", "\n".join(commands), wrap=False)
    return 0


def main(options: argparse.Namespace) -> int:
    if not (options.pool / "adapter_config.json").is_file():
        raise CommandError(f"{options.pool} has no adapter_config.json: pass a folder written by save_pretrained")
    config = read_adapter(str(options.pool))
    if getattr(options, "gguf", "none") != "none" and options.mode != "merged":
        raise CommandError(f"--gguf {options.gguf} needs --mode merged, but the mode is {options.mode}")
    adapters = getattr(options, "adapters", None)
    if adapters and options.mode not in MODES:
        raise CommandError(f"--adapters {','.join(map(str, adapters))} is for a pool, but the mode is {options.mode}")
    if options.mode in ("merged", "gguf"):
        if isinstance(config, KPoolLoraConfig) or not isinstance(config, LoraConfig):
            raise CommandError(
                f"--mode {options.mode} needs ordinary LoRA, but {options.pool} is {kind_of(config)}. "
                "Export a pool first"
            )
        return write_model(options) if options.mode == "merged" else write_adapter(options)
    if not isinstance(config, KPoolLoraConfig):
        raise CommandError(
            f"{options.pool} is a {kind_of(config)} adapter, not a pool; it needs no export. For the full model, pass "
            "--mode merged"
        )
    base = options.base or config.base_model_name_or_path
    if not base:
        raise CommandError(f"{options.pool}/adapter_config.json has no base_model_name_or_path: pass --base")
    if options.folder.resolve() == options.pool.resolve():
        raise CommandError(f"{options.folder} is the pool's own folder: choose another one")
    silence_transformers()
    # Saved modules, tokens and biases start from the base model's weights.
    needs_weights = config.modules_to_save or config.trainable_token_indices or config.bias != "none"
    try:
        model = base_of(base, config, options.pool, bool(needs_weights))
        pool = PeftModel.from_pretrained(
            model, options.pool, config=config, torch_device="cpu", low_cpu_mem_usage=not needs_weights
        )
        exported = export(pool, mode=options.mode, r=options.r, adapters=adapters)
        exported.save_pretrained(options.folder)
    except (OSError, ValueError, RuntimeError) as error:
        raise CommandError(first_line(error).removeprefix("export: ")) from error
    ranks = {name: {"r": each.r, "lora_alpha": each.lora_alpha} for name, each in exported.configs.items()}
    print_result(exported, options.folder, options.json, mode=exported.mode, adapters=ranks)
    return 0


def print_result(exported: Exported, folder: Path, as_json: bool, **facts: Any) -> None:
    """Print what was saved, and any limitations of inference engines."""
    limitations = exported.not_taken()
    if as_json:
        print(json.dumps({"folder": str(folder), "energy": exported.energy, **facts, "not_taken": limitations}))
        return
    print(f"{exported}\nWritten to {folder}; PeftModel.from_pretrained(base, {str(folder)!r}) loads it.")
    for message in limitations:
        print(f"! {message}")
