"""The table of rewrites. It has every name by which this package recognizes a part of a transformers model.

A name only selects a candidate. Its entry's ``verify`` then shows that the rewrite equals the candidate's own code, and
``decline`` decides about each call. ``rewrite.py`` describes the fields.
"""

from collections.abc import Callable
from functools import partial

from torch import nn
from transformers import PreTrainedModel

from ..calls import has_swapped_child
from ..plan import original_class
from . import (
    attention,
    elementwise,
    encoder_packing,
    generation,
    grouping,
    head,
    last_layer,
    loss,
    mlp,
    norm,
    packing,
    rope,
    trl_head,
)
from .grants import block
from .rewrite import Rewrite, family_of

# ---- names -----------------------------------------------------------------------------------------------------------

#: The families whose layers are known to have no effect, such as clamping, that a probe of generation could miss.
_LLAMAS = ("llama", "mistral", "qwen2", "qwen3")
_QKV = ("q_proj", "k_proj", "v_proj")
_PROJECTIONS = (*_QKV, "query", "key", "value", "q_lin", "k_lin", "v_lin", "q", "k", "v")
_MLP = mlp.Parts(gate="gate_proj", up="up_proj", down="down_proj", activation="act_fn")
#: The function that the attention layers of a family call with the cosines and sines.
ROPE_FUNCTION = "apply_rotary_pos_emb"
LLAMA = generation.Parts(
    embedding="embed_tokens",
    rotary="rotary_emb",
    layers="layers",
    final_norm="norm",
    attention="self_attn",
    projections=(*_QKV, "o_proj"),
    mlp="mlp",
    of_mlp=_MLP,
    norms=("input_layernorm", "post_attention_layernorm"),
    head_norms=("q_norm", "k_norm"),
)


def _named(*endings: str) -> Callable[[nn.Module], bool]:
    return lambda module: type(module).__name__.endswith(endings) and bool(family_of(module))


def _of_class(*classes: type[nn.Module]) -> Callable[[nn.Module], bool]:
    return lambda module: original_class(module) in classes


_is_mlp = _named("MLP")
is_token_classifier = _named("ForTokenClassification")


def is_sequence_classifier(model: nn.Module) -> bool:
    return any(cls.__name__.endswith("ForSequenceClassification") for cls in type(model).__mro__)


def marks_a_decoder(module: nn.Module) -> bool:
    return bool(vars(module).get("is_causal")) or type(module).__name__.endswith("RMSNorm")


def _is_attention(module: nn.Module) -> bool:
    return "is_causal" in vars(module) and bool(family_of(module)) and not isinstance(module, PreTrainedModel)


def _is_gelu(module: nn.Module) -> bool:
    cls = original_class(module)
    is_known = cls is nn.GELU or cls.__module__ == "transformers.activations"
    return is_known and "GELU" in cls.__name__ and "Quick" not in cls.__name__


def _is_backbone(module: nn.Module) -> bool:
    return isinstance(module, PreTrainedModel) and bool(family_of(module)) and module.base_model is module


def _can_generate(module: nn.Module) -> bool:
    return isinstance(module, PreTrainedModel) and module.can_generate()


def stack_of(encoder: nn.Module) -> nn.Module | None:
    """Return the module that runs an encoder's layers, between its embeddings and its pooler."""
    stack = encoder._modules.get("encoder") or encoder._modules.get("transformer")
    return stack if stack is not None and family_of(stack) and not isinstance(stack, PreTrainedModel) else None


def feed_forward_of(layer: nn.Module) -> str | None:
    """Return the attribute that holds a layer's feed-forward block, unless that has experts."""
    if type(layer._modules.get("mlp")).__name__.endswith("MLP"):
        return "mlp"
    return next((name for name in ("feed_forward_chunk", "ffn") if hasattr(layer, name)), None)


# ---- rewrites of a layer ---------------------------------------------------------------------------------------------

NORM = Rewrite(
    "RMSNorm",
    matches=_named("RMSNorm", "T5LayerNorm"),
    verify=norm.verify,
    decline=norm.decline,
    forward=block(norm.compute, norm.without_kernel),
    expected_in=_LLAMAS,
)
MLP = Rewrite(
    "gated MLP",
    matches=lambda module: _is_mlp(module) and module._modules.keys() == set(_MLP),
    verify=partial(mlp.verify, _MLP),
    decline=mlp.decline,
    forward=block(mlp.compute, mlp.compute),
    expected_in=_LLAMAS,
)
ROPE = Rewrite(
    "RoPE",
    matches=_named("RotaryEmbedding"),
    verify=partial(rope.verify, ROPE_FUNCTION),
    decline=rope.decline,
    forward=rope.forward_of,
    expected_in=_LLAMAS,
)
ATTENTION = Rewrite(
    attention.NAME,
    matches=_is_attention,
    verify=attention.verify,
    decline=attention.decline,
    forward=attention.forward_of,
    expected_in=_LLAMAS,
)
GROUPS = Rewrite(
    "grouped projections",
    matches=lambda module: _is_attention(module) and len(module._modules.keys() & _PROJECTIONS) > 1,
    verify=partial(grouping.verify, _PROJECTIONS),
    decline=grouping.decline,
    forward=grouping.forward_of,
)
GELU = Rewrite(
    "GELU",
    matches=_is_gelu,
    verify=elementwise.verify_gelu,
    decline=elementwise.decline_gelu,
    forward=block(elementwise.gelu),
)
DROPOUT = Rewrite(
    "dropout",
    matches=_of_class(nn.Dropout),
    verify=elementwise.verify_dropout,
    decline=elementwise.decline_dropout,
    forward=elementwise.dropout_forward,
)
CONVOLUTION = Rewrite(
    "convolution",
    matches=_of_class(nn.Conv1d, nn.Conv2d),
    verify=elementwise.verify_convolution,
    decline=elementwise.decline_convolution,
    forward=block(elementwise.convolution),
)
#: ``installation.py`` swaps the layers that these match, and ``decisions.py`` verifies them.
OF_LAYERS: tuple[Rewrite, ...] = (NORM, MLP, ROPE, ATTENTION, GROUPS, GELU, DROPOUT, CONVOLUTION)

# ---- rewrites of a pass ----------------------------------------------------------------------------------------------

PACKING = Rewrite(
    "packing",
    matches=_is_backbone,
    verify=partial(packing.verify, feed_forward_of),
    decline=packing.decline,
    expected_in=_LLAMAS,
)
ENCODER_PACKING = Rewrite(
    PACKING.name,
    matches=lambda encoder: stack_of(encoder) is not None,
    verify=partial(encoder_packing.verify, stack_of, feed_forward_of),
    decline=encoder_packing.decline,
    expected_in=("bert", "distilbert", "roberta"),
)
LAST_LAYER = Rewrite(
    "last layer",
    matches=partial(last_layer.has_block, feed_forward_of),
    verify=last_layer.verify,
    decline=last_layer.decline,
)
GENERATION = Rewrite(
    "generation",
    matches=lambda decoder: family_of(decoder) in _LLAMAS,
    verify=partial(generation.verify, LLAMA),
    decline=partial(generation.decline, LLAMA),
    expected_in=_LLAMAS,
)
CHUNKED_HEAD = Rewrite(
    "chunked head",
    matches=_can_generate,
    verify=head.verify,
    decline=head.decline,
)
LOSS = Rewrite(
    loss.NAME,
    matches=has_swapped_child,
    verify=loss.verify,
    decline=loss.decline,
)
TRL_HEAD = Rewrite(
    trl_head.NAME,
    matches=trl_head.has_forward_of_trl,
    verify=trl_head.verify,
    decline=trl_head.decline,
)
