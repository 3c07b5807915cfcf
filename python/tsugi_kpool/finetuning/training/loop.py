"""Build the trainer of a plan, and train until the adapter is saved."""

import signal
import zlib

from peft import PeftModel
from transformers import TrainerCallback

from ...comm.job import from_all_ranks
from ...sync.config import SyncConfig
from ...util import shell
from ..console import Console
from ..errors import Interrupted
from ..folder import CONFIG, note_success, write_config
from ..models.placement import devices_of, visible_gpus
from ..planning.plan import Plan
from .arguments import build_arguments
from .failures import save_and_explain
from .folders import OutputFolders
from .mapped_files import MappedFiles
from .parallel.elastic import Synchronized
from .parallel.sync_method import Method
from .questions import save_questions
from .rehearsal import rehearsal_for
from .report import Reporter
from .saving import inference_files, load_best, save_adapter
from .trainer import AdapterTrainer

#: Settings in which the workers of a run may differ.
_OWN_SETTINGS = ("format", "model", "batch size", "--load-in-4bit")


def build_trainer(
    plan: Plan,
    model: PeftModel,
    folders: OutputFolders,
    callbacks: list[TrainerCallback],
    sync: SyncConfig,
    method: Method | None,
    console: Console,
) -> AdapterTrainer:
    config, args = plan.config, build_arguments(plan, folders.saves_results)
    experiment = _experiment(plan, model)
    synchronized = Synchronized(config, sync, experiment, inference_files(plan, model), folders.is_owner, console)
    with console.phase("preparing", "the steps"):
        trainer = AdapterTrainer(model, args, plan, folders, callbacks, synchronized, method, console)
        trainer.rehearsal = plan.task.variation(plan.data.train, config.seed) or rehearsal_for(plan, trainer)
    return trainer


def _experiment(plan: Plan, model: PeftModel) -> dict[str, object]:
    """Return what all workers must share. The run compares base models by their weights, in any path and precision."""
    config, settings = plan.config, plan.settings
    shared = {name: value for name, value in settings.items() if name not in _OWN_SETTINGS}
    shared["--global-batch-size"] = None if config.per_device_train_batch_size else settings["batch size"]
    weights = (p.detach().float().cpu() for p in model.parameters() if p.requires_grad and plan.source.adapter)
    adapter = sum(zlib.crc32(each.numpy().tobytes()) for each in weights)
    return shared | {"--warmup-steps": config.warmup_steps, "adapter": adapter}


def train(plan: Plan, trainer: AdapterTrainer, reporter: Reporter, mapped: MappedFiles, resume: str) -> list[str]:
    """Train to the end of the plan, and return the names of the saved files. After a failure, save and raise.

    Args:
        resume: Tells the user how to continue a run that has stopped.
    """
    trainer.add_callback(mapped)
    with trainer.signals.catching():
        try:
            if trainer.args.should_save:
                write_config(plan.config, plan.data.examples, plan.data.eval_examples, plan.task.takes_pairs)
                save_questions(plan, trainer.console)
            reporter.measure_start(trainer)
            _mention_idle_gpus(trainer, trainer.console)
            trainer.train_or_resume()
            saved = _save_result(plan, trainer)
        except (Exception, Interrupted) as error:
            mapped.end_step()
            save_and_explain(error, trainer, plan, resume)
            raise

        may_be_early = trainer.checkpoints.has_stopped or trainer.is_elastic
        if may_be_early and trainer.run_step() < trainer.total_steps:
            trainer.console.say("stopped", f"saved step {trainer.run_step()}; {resume}")
            raise Interrupted(trainer.signals.received or signal.SIGINT)
    return saved


def _save_result(plan: Plan, trainer: AdapterTrainer) -> list[str]:
    saves, has_stopped = trainer.args.should_save, trainer.checkpoints.has_stopped
    trainer.send_weights()
    trainer.folders.share_run(trainer.console, is_wanted=saves)

    if plan.config.keep_best and not has_stopped:
        load_best(trainer, trainer.console)
    is_final = not has_stopped
    if trainer.is_elastic:
        is_final &= plan.task.format.fits_decisions and trainer.run_step() >= trainer.total_steps
    if saves and is_final and plan.data.held_out and plan.data.is_unseen:
        trainer.calibration = plan.task.calibrate(trainer.model, plan.data.held_out, trainer.collator.max_tokens)

    saved = []
    if saves:
        with trainer.signals.deferred():
            saved = save_adapter(trainer, plan)
            note_success(trainer.out)
    if trainer.calibration and trainer.sync is not None:
        trainer.sync.share_calibration(trainer.calibration.divisors, inference_files(plan, trainer.model))

    # All ranks score rank 0's weights. They also wait for the save here, as torchrun ends all once one of them fails.
    trainer.calibration = next(filter(None, from_all_ranks("save the adapter", trainer.calibration)), None)
    return saved


def _mention_idle_gpus(trainer: AdapterTrainer, console: Console) -> None:
    gpus = visible_gpus(trainer.model.device)
    if gpus > 1 and len(devices_of(trainer.model)) == 1 and not trainer.is_elastic:
        launcher = ["torchrun", "--nproc-per-node", gpus, "-m", "tsugi_kpool"]
        command = shell.join([*launcher, "train", "--config", trainer.out / CONFIG])
        console.say("GPUs", f"this uses 1 of {gpus}. To use all, press Ctrl-C and continue with\n{command}", wrap=False)
