"""Build the trainer of a plan, and train until the adapter is saved."""

import signal
import zlib

from accelerate.utils import gather_object
from peft import PeftModel
from transformers import TrainerCallback, TrainingArguments

from ...sync.config import SyncConfig
from ...util import shell
from ..console import Console
from ..errors import Interrupted
from ..folder import CONFIG, write_config
from ..models.placement import devices_of, visible_gpus
from ..planning.plan import Plan
from .arguments import build_arguments
from .elastic import Synchronized
from .rehearsal import rehearsal_for
from .report import Reporter
from .saving import explain_failure, inference_files, load_best, save_adapter
from .sync_method import Method
from .trainer import AdapterTrainer

#: Settings in which the workers of a run may differ.
_OWN_SETTINGS = ("format", "model", "batch size", "--load-in-4bit")


def arguments_for(plan: Plan) -> TrainingArguments:
    return build_arguments(plan.config, plan.data, plan.source.config.model_type)


def build_trainer(
    plan: Plan,
    model: PeftModel,
    callbacks: list[TrainerCallback],
    sync: SyncConfig,
    method: Method | None,
    console: Console,
) -> AdapterTrainer:
    synchronized = Synchronized(plan.config, sync, _experiment(plan, model), inference_files(plan), console)
    trainer = AdapterTrainer(
        model, arguments_for(plan), plan.task, plan.data, plan.config, callbacks, synchronized, method, console
    )
    variation = plan.task.variation(plan.data.train, plan.config.seed)
    trainer.rehearsal = variation or rehearsal_for(
        plan.task, model, plan.data, plan.config, console, trainer.throughput
    )
    return trainer


def _experiment(plan: Plan, model: PeftModel) -> dict[str, object]:
    """Return what all workers must share. The run compares base models by their weights, in any path and precision."""
    config, settings = plan.config, plan.settings
    shared = {name: value for name, value in settings.items() if name not in _OWN_SETTINGS}
    shared["--global-batch-size"] = None if config.per_device_train_batch_size else settings["batch size"]
    weights = (p.detach().float().cpu() for p in model.parameters() if p.requires_grad and plan.source.adapter)
    adapter = sum(zlib.crc32(each.numpy().tobytes()) for each in weights)
    return shared | {"--warmup-steps": config.warmup_steps, "adapter": adapter}


def train(plan: Plan, trainer: AdapterTrainer, reporter: Reporter, console: Console) -> list[str]:
    """Train to the end of the plan, and return the names of the saved files. After a failure, save and raise."""
    saves, checkpoints = trainer.args.should_save, trainer.checkpoints
    try:
        if saves:
            write_config(plan.config, plan.data.examples, plan.data.eval_examples, plan.task.takes_pairs)
        reporter.measure_start(trainer)
        _mention_idle_gpus(trainer, console)
        trainer.train_or_resume()
    except Exception as error:
        explain_failure(error, trainer, plan)
        raise

    if plan.config.keep_best and not checkpoints.has_stopped:
        load_best(trainer, console)
    # The workers of an elastic run keep its weights, which `pull` also gives.
    if plan.data.held_out and plan.data.is_unseen and not (checkpoints.has_stopped or trainer.is_elastic):
        max_tokens = trainer.collator.max_tokens
        trainer.is_calibrated = saves and plan.task.calibrate(trainer.model, plan.data.held_out, max_tokens)
    saved = save_adapter(trainer, plan) if saves else []

    # All ranks score rank 0's weights. They also wait for the save here, as torchrun ends all once one of them fails.
    trainer.is_calibrated = any(gather_object([trainer.is_calibrated]))

    if (checkpoints.has_stopped or trainer.is_elastic) and trainer.run_step() < trainer.total_steps:
        console.say("stopped", f"saved step {trainer.run_step()}; run the same command to resume")
        raise Interrupted(checkpoints.signal or signal.SIGINT)
    return saved


def _mention_idle_gpus(trainer: AdapterTrainer, console: Console) -> None:
    gpus = visible_gpus(trainer.model.device)
    if gpus > 1 and len(devices_of(trainer.model)) == 1 and not trainer.is_elastic:
        launcher = ["torchrun", "--nproc-per-node", gpus, "-m", "tsugi_kpool"]
        command = shell.join([*launcher, "train", "--config", trainer.out / CONFIG])
        console.say("GPUs", f"this uses 1 of {gpus}. To use all, press Ctrl-C and continue with\n{command}", wrap=False)
