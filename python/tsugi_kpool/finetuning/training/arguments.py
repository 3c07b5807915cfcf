"""Turn the config of a run into the arguments and the trackers of transformers' ``Trainer``."""

import os
from collections.abc import Sequence
from pathlib import Path

import torch
from transformers import TrainerCallback, TrainingArguments

from ...util.texts import first_line
from ..errors import FinetuneError
from ..folder import checkpoints_in
from ..models.model import choose_dtype, find_device
from ..planning.plan import Plan
from ..planning.steps import batch_size, steps_per_epoch
from .parallel.elastic import is_elastic


def build_arguments(plan: Plan, saves_results: bool) -> TrainingArguments:
    config, data, steps = plan.config, plan.data, plan.steps
    device, per_epoch = find_device(config), steps_per_epoch(config, len(data.train))
    dtype = choose_dtype(config.dtype, device, plan.source.config.model_type) if device.type == "cuda" else None
    ranks, has_coordinator = int(os.environ.get("WORLD_SIZE", 1)), is_elastic(config)
    # Logging makes the ranks wait for each other, and the history stays in memory.
    logging_steps = max(1, steps // 2000, min(10, steps // 10) * (ranks > 1))
    args = TrainingArguments(
        str(checkpoints_in(Path(config.out))),
        # An elastic run's epochs count the examples of all workers. Trainer rounds their steps up.
        max_steps=-1 if has_coordinator and not config.max_steps else steps,
        num_train_epochs=(steps - 0.5) / per_epoch,
        per_device_train_batch_size=batch_size(config),
        learning_rate=config.learning_rate,
        lr_scheduler_type=config.lr_scheduler_type,
        warmup_steps=steps // 20 if config.warmup_steps is None else config.warmup_steps,
        seed=config.seed,
        use_cpu=device.type == "cpu",
        bf16=dtype is torch.bfloat16,  # autocast is for CUDA only
        fp16=dtype is torch.float16,
        logging_steps=logging_steps,
        logging_nan_inf_filter=False,
        eval_strategy="steps" if data.held_out else "no",
        eval_steps=steps,  # HeldOutSchedule decides
        metric_for_best_model="eval_loss" if config.keep_best else None,
        save_steps=config.save_steps or steps,
        save_on_each_node=config.save_on_each_node and saves_results,
        disable_tqdm=True,
        report_to="none",
        log_level_replica="error",
        run_name=Path(config.out).resolve().name,
    )
    if ranks > args.world_size and not has_coordinator:
        raise FinetuneError(
            f"torchrun started {ranks} processes, but they cannot form a group on {device.type}. Pass --use-cpu, or "
            "start one process on each machine with --coordinator"
        )
    args._n_gpu = min(args.n_gpu, 1)  # further GPUs need torchrun; Trainer would use DataParallel
    return args


def trackers(names: Sequence[str]) -> list[TrainerCallback]:
    """Return the callbacks of ``--report-to``. Creating them checks that their packages are installed."""
    from transformers.integrations import get_reporting_integration_callbacks

    names = [name for given in names for name in given.split(",") if name != "none"]
    try:
        return [tracker() for tracker in get_reporting_integration_callbacks("all" if "all" in names else names)]
    except (ValueError, RuntimeError, ImportError) as error:
        raise FinetuneError(f"--report-to {' '.join(names)}: {first_line(error)}") from error
