"""Save the adapter of a run that has ended, well or badly."""

import json
from pathlib import Path

from peft import PeftModel
from peft.utils import CONFIG_NAME, SAFETENSORS_WEIGHTS_NAME
from transformers import TrainerState

from ...base_record import RECORD
from ...hf_trainer.shared_run import run_step_of
from ..console import Console
from ..folder import CHAT_SETTINGS, CHAT_TEMPLATE, FROM_DIALOGUE, LABELS, checkpoints_in
from ..planning.plan import Plan
from .trainer import AdapterTrainer


def inference_files(plan: Plan, model: PeftModel) -> dict[str, str]:
    """Return the small files that make an adapter answer as it was trained. An elastic run stores them too."""
    task, tokenizer, examples = plan.task, plan.source.tokenizer, plan.data.examples
    settings = {
        "system": examples.system,
        "enable_thinking": False,
        "tools": examples.tools,
        "columns": plan.config.columns,
        "longest": plan.data.longest,
        "tokenizer": task.tokenizer_settings(),
        "format": task.format.number,
        "dtype": plan.config.dtype,
        "layouts": examples.layouts,
        **({FROM_DIALOGUE: True} if plan.is_from_dialogue else {}),
        **task.answer_settings(),
    }
    files = {CHAT_SETTINGS: json.dumps(settings) + "\n", RECORD: model.base_record.to_json(), **task.files()}
    if tokenizer.chat_template is not None:
        files[CHAT_TEMPLATE] = tokenizer.get_chat_template()
    if task.labels:
        labels = dict(enumerate(task.labels))
        names = {"id2label": labels, "label2id": {label: index for index, label in labels.items()}}
        files[LABELS] = json.dumps(names, indent=2) + "\n"
    return files


def save_adapter(trainer: AdapterTrainer, plan: Plan) -> list[str]:
    """Return the names of the files that others need to use the adapter."""
    out, tokenizer, files = trainer.out, plan.source.tokenizer, inference_files(plan, trainer.model)
    trainer.model.save_pretrained(out)
    plan.task.save(out)

    (out / LABELS).unlink(missing_ok=True)
    for name, text in files.items():
        (out / name).write_text(text, encoding="utf-8", newline="")

    for name, value in plan.task.tokenizer_settings().items():
        setattr(tokenizer, name, value)
    of_tokenizer = [Path(file).relative_to(out).as_posix() for file in tokenizer.save_pretrained(out)]
    converted = [plan.convert_adapter()] if plan.convert_adapter else []
    return [CONFIG_NAME, SAFETENSORS_WEIGHTS_NAME, *files, *of_tokenizer, *converted]


def load_best(trainer: AdapterTrainer, console: Console) -> None:
    """Load the best checkpoint, unless the weights are better. Those of an elastic run may be newer than any."""
    step, best = trainer.state.best_global_step, trainer.state.best_metric
    folder = checkpoints_in(trainer.out) / f"checkpoint-{step}"
    is_earlier = bool(step) and step != trainer.state.global_step
    kept = last = trainer.run_step()

    if is_earlier and best < trainer.mean_loss(trainer.eval_dataset) and trainer.args.should_save and folder.exists():
        trainer.load_weights(folder)
        kept = run_step_of(TrainerState.load_from_json(str(folder / "trainer_state.json")))
    console.say("best", f"keeping step {kept} of {last}, the checkpoint with the lowest held-out loss")
