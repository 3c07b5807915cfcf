"""Load the model that a plan trains, and fit the plan to it."""

import os
from pathlib import Path

import torch
from peft import PeftModel
from transformers import TrainingArguments

from ...backend.frozen import read_ahead
from ...base_record import BaseRecord
from ...comm.consistency import describe_values
from ...comm.job import from_all_ranks
from ...ops.selftest import dtype_name
from ..config import DefaultLength
from ..console import Console
from ..errors import FinetuneError
from ..folder import quantizes_experts, record, settings_in
from ..models.base_weights import record_base, require_base_of_run, warn_of_other_base
from ..models.decoding import decode_if_room
from ..models.memory import longest_example
from ..models.model import accelerate, choose_dtype, dtype_for, find_device, load_adapter
from ..models.source import ModelSource
from ..planning.footprint import room_for_training
from ..planning.plan import Plan, recorded_checkpoint
from ..tasks import writes_text
from .parallel.elastic import is_elastic


def with_common_dtype(plan: Plan, console: Console) -> Plan:
    """Return the plan with a dtype that suits all ranks, whose processors may have different defaults."""
    config = plan.config
    source, device = plan.source, find_device(config)
    fastest = dtype_name(choose_dtype(config.dtype, device, source.config.model_type))
    # An encoder is loaded in float32, but a GPU computes in the fastest dtype.
    own = dtype_name(dtype_for(source, config, device)) if writes_text(source) else fastest
    is_tight = own != fastest
    choices, requests, tight = zip(*from_all_ranks("agree on a dtype", (own, config.dtype, is_tight)))
    if len(set(choices)) == len(set(requests)) == 1:
        return plan

    described = describe_values(choices, range(len(choices)))
    requested = set(requests) - {None}
    if len(requested) > 1:
        raise FinetuneError(f"the ranks differ in --dtype: {described}. Give every machine the same command")
    if requested:
        return plan.in_dtype(requested.pop())

    common = "float16" if "float32" not in choices and writes_text(plan.source) else "float32"
    if any(tight) and common == "float32":
        common = "bfloat16"
    console.say("dtype", f"{common} on all ranks, because their defaults differ: {described}")
    return plan.in_dtype(common)


def load(plan: Plan, args: TrainingArguments, device: torch.device, console: Console) -> tuple[Plan, PeftModel]:
    """Return the model with its adapter, and the plan, which its weights and the free memory may have changed."""
    task, source, config = plan.task, plan.source, plan.config
    encoder = task.encoder
    if config.load_in_4bit:  # not every machine has the run's folder
        own = quantizes_experts(settings_in(Path(config.out)))
        source.quantizes_experts = all(from_all_ranks("agree on the experts", own))
    with console.phase("loading", source.base):
        base = task.load(config, device)
        base_record = _checked_base(plan, console)
    planned = choose_dtype(config.dtype, device, source.config.model_type)
    if planned is torch.float16 and base.get_input_embeddings().weight.dtype is torch.float32:
        plan = plan.in_dtype("float32")
    if task.encoder is not encoder:
        plan = plan.again(console)
    if source.gguf and source.shape:
        decode_if_room(base, reserve=room_for_training(plan, source.shape, device))
        read_ahead.enable(base, base.get_output_embeddings().weight)

    torch.manual_seed(config.seed)
    with console.phase("preparing", "the adapter"):
        if source.adapter is None:
            model = task.adapt(base, config, plan.data.train, console)
        else:
            model = load_adapter(base, source.adapter, is_trainable=True)
        model.base_record = base_record  # which every save writes
        model.active_peft_config.base_model_name_or_path = _name_for_peft(source)
        console.say("model", accelerate(model, config))
        task.check_scoring(model)

    # Workers must agree on the length, whatever their memory.
    default = plan.given.max_length
    is_free = isinstance(default, DefaultLength) and args.world_size == 1 and not is_elastic(config)
    if is_free and plan.data.longest > default and not plan.is_resumed:
        if (length := max(longest_example(model) // 256 * 256, default)) < plan.data.longest:
            console.warn(f"only {length:,} tokens fit in the free memory, so that is the --max-length")
            source.max_length = task.encoder.max_length = length
            plan = plan.again(console)
            record(Path(config.out), plan.settings)
    return plan, model


def _checked_base(plan: Plan, console: Console) -> BaseRecord:
    """Return the record of the base that was just loaded, unless the run began on other weights."""
    source = plan.source
    found = record_base(source)
    if not found.samples:
        console.warn(f"the weight files of {source.base} cannot be sampled, so a change of them would go unnoticed")

    require_base_of_run(source, recorded_checkpoint(plan.config), found)
    warn_of_other_base(source, found)
    return found


def _name_for_peft(source: ModelSource) -> str:
    """At each save, PEFT would ask the Hub for a repository with the name of a file such as ``base.gguf``."""
    name = source.base_name
    is_bare_file = source.gguf and os.path.exists(name) and not name.startswith(".")
    return os.path.join(os.curdir, name) if is_bare_file else name
