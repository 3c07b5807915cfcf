"""Which positions of a backbone's output are read: by the head around it, or by a trainer that calls it."""

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from transformers import PreTrainedModel

from ..core.calls import DecoderCalls
from ..core.plan import has_hooks, is_capturing, original_class
from ..core.refusal import Refusal
from .backbones import is_decoder
from .base.arguments import Inputs
from .base.callers import IGNORED, Caller, has_labels, targets_of
from .base.rewrite import family_of
from .decisions import has_usual_head, reach_of, refuse_head
from .packing.batch import tokens_of
from .packing.forms import first_tokens_of
from .probing import trainers
from .table import is_sequence_classifier, is_token_classifier

#: Encoder-decoders whose only use of the encoder's output is masked attention. Each has a test.
MASKED_CROSS_ATTENTION = ("bart", "marian", "mbart", "mt5", "pegasus", "t5")
#: The heads that transformers' decoders share. They read one token of each row, or each token by itself.
_GENERIC_HEADS = ("GenericForSequenceClassification.forward", "GenericForTokenClassification.forward")


def training_step(model: nn.Module) -> trainers.TrainerStep | None:
    return trainers.step_of_trainer() if model.training and not is_capturing() else None


def read_by_trainer(
    model: PreTrainedModel, calls: DecoderCalls, inputs: Inputs, step: trainers.TrainerStep
) -> Tensor | None:
    """Return the positions that a decoder's loss depends on in a pass with logits, or None unless that is certain."""
    labelled = inputs if step.smoothed_labels is None else inputs | {"labels": step.smoothed_labels}
    if not has_labels(labelled):
        return None

    if model.can_generate():
        has_to_keep_logits = calls.options.logits or step.smoothed_labels is not None
        is_known = has_to_keep_logits and refuse_head(model, labelled) is None
    else:
        is_generic = getattr(original_class(model).forward, "__qualname__", "") in _GENERIC_HEADS
        is_known = is_generic and has_usual_head(model, model.base_model)
    return positions_read(model, labelled) if is_known else None


def caller_without_head(backbone: PreTrainedModel, inputs: Inputs) -> Caller | None:
    """Return what a trainer reads of a backbone that no known head is calling, or None if it is no such call."""
    mask = inputs.get("attention_mask")
    if type(mask) is not Tensor or mask.ndim != 2:
        return None

    if is_decoder(backbone) and trainers.is_step_of_distillation():
        return Caller.under_trainer(backbone, mask.bool())
    if backbone.training and (trainers.is_step_with_masked_pooling() or _is_read_by_masked_attention(backbone)):
        return Caller.under_trainer(backbone, mask.bool() if is_decoder(backbone) else None)
    return None


def _is_read_by_masked_attention(backbone: PreTrainedModel) -> bool:
    if family_of(backbone) not in MASKED_CROSS_ATTENTION:
        return False
    step = trainers.step_of_trainer((f"{type(backbone).__module__}.forward",))
    models = [each for each in step.callers if isinstance(each, PreTrainedModel)] if step else []
    if not models or not (models[-1].config.is_encoder_decoder and models[-1].can_generate()):
        return False
    return models[-1].get_encoder() is backbone and has_usual_head(models[-1], backbone)


def positions_read(model: PreTrainedModel, inputs: Inputs) -> Tensor | None:
    """Return the positions that this call's loss depends on, or None if it may depend on all."""
    mask, labels = inputs.get("attention_mask"), inputs.get("labels")
    if not isinstance(mask, Tensor) or mask.ndim != 2:
        return None

    if is_sequence_classifier(model):
        return _pooled(model, inputs, mask)
    if not (model.can_generate() or is_token_classifier(model)):
        return None
    if not has_labels(inputs):
        # The caller has labels of its own. As collators write them, a row's first token is predicted from left padding.
        return F.pad(mask, (0, 1))[:, 1:].bool()

    read = targets_of(inputs) != IGNORED
    if isinstance(labels, Tensor) and labels.shape == read.shape:
        read = read | (labels != IGNORED)  # some models do not shift their labels
    return read


def _pooled(model: PreTrainedModel, inputs: Inputs, mask: Tensor) -> Tensor:
    """A classifier reads the first token, or the last that is not its config's padding, whatever the mask says."""
    padding_token = model.config.get_text_config().pad_token_id
    columns = torch.arange(mask.shape[1], device=tokens_of(inputs).device)
    if padding_token is None or inputs.get("input_ids") is None:
        last = columns[-1:].expand(len(mask))
    else:
        last = (columns * (inputs["input_ids"] != padding_token)).argmax(1)
    return (columns == last[:, None]) | (columns == 0)


def caller_of_encoder(model: PreTrainedModel, calls: DecoderCalls, inputs: Inputs) -> Caller:
    """Return what this call of a model with a head reads of its encoder's output."""
    tokens, mask, labels = tokens_of(inputs), inputs.get("attention_mask"), inputs.get("labels")
    if not (type(tokens) is Tensor and tokens.ndim >= 2 and tokens.numel()):
        return Caller(model.base_model)
    if not tokens.is_cpu and (not calls.options.packing or tokens.is_meta or is_capturing()):
        return Caller(model.base_model)

    is_padded = type(mask) is Tensor and not mask.all()
    is_classifier = is_sequence_classifier(model)
    if not (is_padded or is_classifier) or isinstance(reach := reach_of(model), Refusal):
        return Caller(model.base_model)
    # A hook of `train` averages the real tokens.
    if reach.reads_first_tokens and is_classifier and not has_hooks(model.base_model):
        return Caller(model.base_model, torch.from_numpy(first_tokens_of(tokens.shape[:2])), hides_the_rest=True)
    if reach.hides_padding or not is_padded:
        return Caller(model.base_model, hides_the_rest=reach.hides_padding)

    # The head has an output for each token.
    if labels is None:
        return Caller(model.base_model, tokens.new_zeros(tokens.shape[:2], dtype=torch.bool))
    if type(labels) is not Tensor or labels.shape != tokens.shape[:2]:
        return Caller(model.base_model)
    read = positions_read(model, inputs) if model.can_generate() else labels != IGNORED
    if read is not None and mask is not None and mask.shape == read.shape and training_step(model) and mask[read].all():
        return Caller.under_trainer(model.base_model, None)
    return Caller(model.base_model, read)
