"""Load the model that a plan trains, and fit the plan to it."""

from pathlib import Path

import torch
from peft import PeftModel
from transformers import TrainingArguments

from ..config import DefaultLength
from ..console import Console
from ..folder import record
from ..models.memory import longest_example
from ..models.model import accelerate, choose_dtype, load_adapter
from ..planning.plan import Plan
from .elastic import is_elastic


def load(plan: Plan, args: TrainingArguments, device: torch.device, console: Console) -> tuple[Plan, PeftModel]:
    """Return the model with its adapter, and the plan, which its weights and the free memory may have changed."""
    task, source, config = plan.task, plan.source, plan.config
    encoder = task.encoder
    base = task.load(config, device)
    planned = choose_dtype(config.dtype, device, source.config.model_type)
    if planned is torch.float16 and base.get_input_embeddings().weight.dtype is torch.float32:
        plan = plan.in_float32()
    if task.encoder is not encoder:
        plan = plan.again(console)

    torch.manual_seed(config.seed)
    if source.adapter is None:
        model = task.adapt(base, config, plan.data.train, console)
    else:
        model = load_adapter(base, source.adapter, is_trainable=True)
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
