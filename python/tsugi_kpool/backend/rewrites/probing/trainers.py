"""Finds out whether a pass is called by a trainer that reads only a known part of its output.

The call stack has every function that will get the output, including a user's wrappers and replaced forwards. If all of
them up to the trainer's are known to hand it on, nothing else can read it. So no trainer has to be imported or patched.
"""

import sys
from collections.abc import Collection
from dataclasses import dataclass
from types import FrameType

from torch import Tensor, nn

from ...core.plan import class_name
from .provenance import foreign_hook

#: Python modules whose functions hand a model's output on, at most in another dtype or on another device.
_WRAPPERS = frozenset(
    """accelerate.hooks accelerate.utils.operations peft.peft_model peft.tuners.tuners_utils torch.amp.autocast_mode
    torch.nn.modules.module torch.nn.parallel.distributed torch.utils._contextlib transformers.utils.deprecation
    transformers.utils.generic""".split()
)

_SENTENCES = "sentence_transformers."
#: The parts of sentence-transformers that read only pooled embeddings.
_OF_SENTENCES = frozenset(
    _SENTENCES + name for name in ("base.losses.merged_forward", "base.model", "base.modules.transformer")
) | frozenset(
    f"{_SENTENCES}sentence_transformer.losses.{name}"
    for name in """angle batch_all_triplet batch_hard_soft_margin_triplet batch_hard_triplet batch_semi_hard_triplet
    contrastive cosent cosine_similarity distill_kl_div embed_distill gist_embed margin_mse matryoshka mse
    multiple_negatives_ranking multiple_negatives_symmetric_ranking online_contrastive softmax triplet""".split()
)
#: A cached loss repeats its passes during the backward pass. Both must pack, or their dropout would differ.
_SENTENCE_STEPS = (f"{_SENTENCES}base.trainer.compute_loss", f"{_SENTENCES}base.losses.gradcache.embed_minibatch")


@dataclass(frozen=True)
class TrainerStep:
    """A call of ``Trainer.compute_loss`` from which only the loss returns."""

    #: Under label smoothing, the trainer keeps the labels, and reads the logits at their positions.
    smoothed_labels: Tensor | None
    #: The objects whose methods lie between the pass and the trainer, the innermost first.
    callers: list[object]


def step_of_trainer(also_through: Collection[str] = ()) -> TrainerStep | None:
    """``also_through`` names other Python modules whose functions may lie in between."""
    frames = _frames_up_to(["transformers.trainer.compute_loss"], also_through)
    if not frames:
        return None

    code, variables = frames[-1].f_code, frames[-1].f_locals
    if "logits" in (*code.co_names, *code.co_consts):  # a later version might log them
        return None
    if variables.get("return_outputs", True) or variables["self"].compute_loss_func is not None:
        return None
    return TrainerStep(variables.get("labels"), [frame.f_locals.get("self") for frame in frames])


def is_step_of_sft() -> bool:
    """Return whether TRL makes a plain cross entropy of the log-probabilities of this pass."""
    frames = _frames_up_to(["trl.trainer.sft_trainer.compute_loss"])
    return bool(frames) and getattr(frames[-1].f_locals["self"].args, "loss_type", None) in ("nll", "chunked_nll")


def is_step_of_distillation() -> bool:
    """Return whether TRL calls a decoder for the hidden states that predict the tokens of its completions."""
    module = "trl.trainer.distillation_trainer"
    return bool(_frames_up_to([f"{module}._compute_loss"], (module, "trl.extras.profiling", "trl.models.utils")))


def is_step_with_masked_pooling() -> bool:
    """Return whether sentence-transformers pools the real tokens of this pass, and trains on only that."""
    frames = _frames_up_to(_SENTENCE_STEPS, _OF_SENTENCES)
    models = [frame.f_locals["self"] for frame in frames if _name_of(frame) == f"{_SENTENCES}base.model.forward"]
    parts = [*models[0].children()] if len(models) == 1 else []
    if any(not class_name(type(part)).startswith(_SENTENCES) or foreign_hook(part) for part in parts):
        return False

    names = [type(part).__name__ for part in parts]
    if names[:2] != ["Transformer", "Pooling"] or not set(names[2:]) <= {"Dense", "Dropout", "LayerNorm", "Normalize"}:
        return False
    inputs = {getattr(part, "module_input_name", "sentence_embedding") for part in parts[2:]}
    return inputs <= {"sentence_embedding"} and not any("forward" in vars(part) for part in parts[1:])


def _frames_up_to(readers: Collection[str], also_through: Collection[str] = ()) -> list[FrameType]:
    """Return the callers up to one of these functions, or none unless all before it only hand the output on."""
    frames = []
    frame: FrameType | None = sys._getframe(2)  # a frame that held itself would keep the pass's tensors alive
    while frame is not None and _name_of(frame) not in readers:
        module = str(frame.f_globals.get("__name__"))
        if module in _WRAPPERS or module in also_through:
            frames.append(frame)
        elif not module.startswith("tsugi_kpool."):
            return []
        frame = frame.f_back

    if frame is None or any(_reads_output(each.f_locals.get("self")) for each in frames):
        return []
    return [*frames, frame]


def _name_of(frame: FrameType) -> str:
    return f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}"


def _reads_output(caller: object) -> bool:
    """Hooks run after the pass, and PEFT's prompt learning adds tokens or computes a loss of its own."""
    if not isinstance(caller, nn.Module):
        return False
    configs = getattr(caller, "peft_config", {}).values()
    return bool(foreign_hook(caller)) or any(config.peft_type != "LORA" for config in configs)
