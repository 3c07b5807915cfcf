"""Finds out whether a pass is called by a trainer that reads only a known part of its output.

The call stack has the functions that will get the output, including a user's wrappers and replaced forwards
(``stack.py``). So no trainer has to be imported or patched. But it lacks the functions that those call afterwards, and
so it proves nothing: ``packing/skipped.py`` checks the conclusion in every backward pass.
"""

import dis
import functools
import sys
from dataclasses import dataclass
from types import CodeType, FrameType

from torch import Tensor, nn

from ...core.plan import class_name
from ...core.refusal import Refusal
from ..base.callers import IGNORED
from ..base.rewrite import warn_of_version
from . import stack
from .provenance import foreign_accelerate_hook, foreign_hook, foreign_origin, package_of

#: What a warning about a version calls the rewrites that depend on this module.
_NAME = "defaults under a trainer"
#: What ``Trainer.compute_loss`` loads just before its variable ``outputs``, or just after it, where it uses that.
_BEFORE_OUTPUTS = ([".compute_loss_func"], [".label_smoother"], ["isinstance"], ["'loss'"], ["return_outputs", "loss"])
_AFTER_OUTPUTS = ("'loss'", "0", ".keys", ".loss")


@dataclass(frozen=True)
class TrainerStep:
    """A call of ``Trainer.compute_loss`` from which only the loss returns."""

    #: Under label smoothing, the trainer keeps the labels, and reads the logits at their positions.
    smoothed_labels: Tensor | None
    #: The objects whose methods lie between the pass and the trainer, the innermost first.
    callers: list[object]


def step_of_trainer(also_through: tuple[str, ...] = ()) -> TrainerStep | None:
    """``also_through`` names other functions that may lie in between."""
    frames = stack.known_callers([stack.TRAINER], also_through)
    if not frames or _refuse_modules(frames) or _refuse_step(frames[-1]):
        return None
    return TrainerStep(frames[-1].f_locals.get("labels"), [frame.f_locals.get("self") for frame in frames])


def is_step_of_sft() -> bool:
    """Return whether TRL makes a plain cross entropy of the log-probabilities of this pass."""
    frames = stack.known_callers([stack.SFT])
    if not frames:
        refuse_caller()  # which warns if a release has moved the call
        return False
    loss_type = getattr(frames[-1].f_locals["self"].args, "loss_type", None)
    return loss_type in ("nll", "chunked_nll") and not _refuse_modules(frames)


def is_step_of_distillation() -> bool:
    """Return whether TRL calls a decoder for the hidden states that predict the tokens of its completions."""
    frames = stack.known_callers([stack.DISTILLATION], stack.OF_DISTILLATION)
    return bool(frames) and not _refuse_modules(frames)


def is_step_with_masked_pooling() -> bool:
    """Return whether sentence-transformers pools the real tokens of this pass, and trains on only that."""
    frames = stack.known_callers(stack.SENTENCE_STEPS, stack.OF_SENTENCES)
    return bool(frames) and not (_refuse_modules(frames) or _refuse_pooling(frames))


def refuse_caller() -> Refusal | None:
    """Return why a trainer may read all of this pass's output, if it is known why. Warn if a release is the cause."""
    frames = stack.callers_in_trainer()
    if not frames:
        return None
    if reason := _refuse_modules([frame for frame in frames if stack.name_of(frame) in stack.KNOWN]):
        return reason

    if unknown := [frame for frame in frames if stack.name_of(frame) not in stack.KNOWN]:
        reason = Refusal(f"the output passes through the unknown function {_full_name(unknown[0])}")
        if all(map(stack.is_of_another_release, unknown)):
            warn_of_version(_NAME, package_of(stack.module_of(unknown[0])), reason)
        return reason

    reader = stack.name_of(frames[-1])
    if reader in stack.SENTENCE_STEPS:
        return _refuse_pooling(frames)
    if reader != stack.TRAINER:
        return None
    if reason := _refuse_code(frames[-1].f_code):
        warn_of_version(_NAME, "transformers", reason)
    return _refuse_step(frames[-1])


def _full_name(frame: FrameType) -> str:
    """Python 3.10 does not know the class."""
    return f"{stack.module_of(frame)}.{getattr(frame.f_code, 'co_qualname', frame.f_code.co_name)}"


def _refuse_modules(frames: list[FrameType]) -> Refusal | None:
    """Hooks run after the pass, and PEFT's prompt learning adds tokens or computes a loss of its own."""
    for frame in frames:
        module = frame.f_locals.get("self", frame.f_locals.get("module"))  # the name in accelerate's hooks
        if not isinstance(module, nn.Module):
            continue
        if hook := foreign_hook(module) or foreign_accelerate_hook(module):
            return Refusal(f"{type(module).__name__} has a hook ({hook})")
        for name, config in getattr(module, "peft_config", {}).items():
            if config.peft_type != "LORA":
                return Refusal(f"the adapter {name!r} is not a plain LoRA adapter")
    return None


# ---- Trainer ---------------------------------------------------------------------------------------------------------


def _refuse_step(frame: FrameType) -> Refusal | None:
    """Return why this call of ``Trainer.compute_loss`` may use more than the loss, or the logits that have labels."""
    if reason := _refuse_code(frame.f_code):
        return reason

    variables = frame.f_locals
    trainer = variables["self"]
    if variables["return_outputs"]:
        return Refusal("compute_loss is called with return_outputs=True")
    if trainer.compute_loss_func is not None:
        return Refusal("the trainer has a compute_loss_func")
    if variables.get("labels") is not None and not _is_usual_smoother(trainer.label_smoother):
        return Refusal(f"the trainer has a label_smoother of its own ({type(trainer.label_smoother).__name__})")
    return None


def _is_usual_smoother(smoother: object) -> bool:
    usual = getattr(sys.modules.get("transformers.trainer_pt_utils"), "LabelSmoother", None)
    if type(smoother) is not usual or getattr(smoother, "ignore_index", None) != IGNORED:
        return False
    return foreign_origin(type(smoother).__call__) is None


@functools.lru_cache(maxsize=8)
def _refuse_code(code: CodeType) -> Refusal | None:
    """A later release might log the logits, or pass the output to a new method."""
    for name in ("self", "return_outputs", "outputs"):
        if name not in code.co_varnames:
            return Refusal(f"Trainer.compute_loss has no {name}")

    loads = _loads_of(code)
    for index in (index for index, name in enumerate(loads) if name == "outputs"):
        follows_known = any(loads[index - len(names) : index] == names for names in _BEFORE_OUTPUTS)
        precedes_known = any(name in _AFTER_OUTPUTS for name in loads[index + 1 : index + 2])
        if not (follows_known or precedes_known):
            return Refusal("Trainer.compute_loss uses the model's output in an unknown way")
    return None


def _loads_of(code: CodeType) -> list[str]:
    """Return the variables, attributes and constants that some code reads, in order and as it spells them."""
    loads: list[str] = []
    for instruction in dis.get_instructions(code):
        if instruction.opname in ("LOAD_CONST", "LOAD_SMALL_INT"):
            loads.append(repr(instruction.argval))
        elif instruction.opname in ("LOAD_ATTR", "LOAD_METHOD"):
            loads.append(f".{instruction.argval}")
        elif instruction.opname.startswith("LOAD_"):  # from Python 3.13, one instruction may load two variables
            loads += instruction.argval if isinstance(instruction.argval, tuple) else [str(instruction.argval)]
    return loads


# ---- sentence-transformers -------------------------------------------------------------------------------------------


def _refuse_pooling(frames: list[FrameType]) -> Refusal | None:
    models = [frame.f_locals["self"] for frame in frames if stack.name_of(frame) == stack.SENTENCE_MODEL]
    parts = [*models[0].children()] if len(models) == 1 else []
    names = [type(part).__name__ for part in parts]
    inputs = {getattr(part, "module_input_name", "sentence_embedding") for part in parts[2:]}

    is_pooled = names[:2] == ["Transformer", "Pooling"] and inputs <= {"sentence_embedding"}
    if not (is_pooled and set(names[2:]) <= {"Dense", "Dropout", "LayerNorm", "Normalize"}):
        return Refusal("the modules of the sentence model may read more than its pooled embeddings")

    for part in parts:
        origins = class_name(type(part)), foreign_origin(type(part).forward) or ""
        has_own_forward = "forward" in vars(part) and part is not parts[0]  # whose forward is on the stack
        if has_own_forward or foreign_hook(part) or not all(each.startswith(stack.SENTENCES) for each in origins):
            return Refusal(f"{type(part).__name__} has a hook, or is not the code of sentence-transformers")
    return None
