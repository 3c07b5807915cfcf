"""The table of rewrites. It has every name by which this package recognizes a part of a transformers model.

A name only selects a candidate. Its entry's ``verify`` then shows that the rewrite equals the candidate's own code, and
``decline`` decides about each call. ``base/rewrite.py`` and ``layers/layer_rewrite.py`` describe the fields.
"""

import sys
from collections.abc import Callable
from functools import partial

from peft.tuners.tuners_utils import BaseTunerLayer
from torch import nn
from transformers import PreTrainedModel

from ..core.calls import has_swapped_child
from ..core.plan import original_class
from ..core.refusal import Refusal
from ..frozen.dense import is_experts
from .base.arguments import parameters_of
from .base.grants import block
from .base.rewrite import Rewrite, family_of
from .generation import layers, program, step
from .graphs import replay, state
from .head import chunked as head
from .head import loss, screening, trl_head
from .layers import (
    attention,
    elementwise,
    emulated,
    experts,
    gated_norm,
    grouping,
    mlp,
    norm,
    recurrence,
    recurrent_functions,
    rope,
    sinks,
)
from .layers.layer_rewrite import LayerRewrite
from .packing import batch, last_layer, verification
from .probing.copies import Path, part_at
from .probing.survey import Survey

# ---- names -----------------------------------------------------------------------------------------------------------

_LLAMAS = ("llama", "mistral", "qwen2", "qwen3")
#: The families whose layers are known to have no effect, such as clamping, that a probe of generation could miss.
_WITH_FUSED_STEPS = (
    *(*_LLAMAS, "gemma3", "gemma4", "granite", "lfm2", "qwen3_5", "qwen3_vl"),
    *("gpt_oss", "granitemoe", "mixtral", "qwen3_moe", "qwen3_5_moe"),
)
#: The entries of a config's ``layer_types`` whose behavior does not change with the length, except for their windows.
DENSE_LAYERS = frozenset({"full_attention", "sliding_attention", "mlp", "moe"})
RECURRENT_LAYERS = frozenset({"linear_attention", "conv", "hybrid"})
#: The LoRA variants and the methods of PEFT that treat each token alone. A twin has no adapters, so no probe can tell.
_TOKENWISE_VARIANTS = ("Dora", "QALora", "BdLora", "MiCA", "Kasa", "Arrow")
_TOKENWISE_METHODS = ("lora", "adalora", "loha", "lokr", "ia3", "vera", "oft", "ln_tuning", "trainable_tokens")
_PROJECTIONS = (
    *("q_proj", "k_proj", "v_proj", "q_lin", "k_lin", "v_lin", "q", "k", "v"),
    *("query", "key", "value", "query_proj", "key_proj", "value_proj"),
    *("in_proj_qkv", "in_proj_z", "in_proj_b", "in_proj_a"),
)
_MLPS = (
    mlp.Parts(gate="gate_proj", up="up_proj", down="down_proj", activation="act_fn"),
    mlp.Parts(gate="w1", up="w3", down="w2", activation=None),
    mlp.Parts(gate="gate_up_proj", up="gate_up_proj", down="down_proj", activation="activation_fn"),
    mlp.Parts(gate="input_linear", up="input_linear", down="output_linear", activation="activation"),
)
_OF_EXPERTS = experts.Names(
    weights=("gate_up_proj", "down_proj"),
    biases=("gate_up_proj_bias", "down_proj_bias"),
    alphas=("alpha", "swiglu_alpha"),
    limits=("limit", "swiglu_limit"),
    activation="act_fn",
)
#: The function that the attention layers of a family call with the cosines and sines.
ROPE_FUNCTION = "apply_rotary_pos_emb"
EAGER_ATTENTION = "eager_attention_forward"
#: What the families with fused steps call the part of a layer that has each role.
_NAMES_OF_ROLES = {
    "first norm": ("input_layernorm", "operator_norm"),
    "second norm": ("post_attention_layernorm", "ffn_norm"),
    "third norm": ("pre_feedforward_layernorm",),
    "fourth norm": ("post_feedforward_layernorm",),
    "attention": ("self_attn",),
    "delta net": ("linear_attn",),
    "convolution": ("conv", "conv1d"),
    "mlp": ("mlp", "feed_forward", "block_sparse_moe"),
    "router": ("router",),
    "experts": ("experts",),
    "shared expert": ("shared_expert",),
    "shared gate": ("shared_expert_gate",),
    "mlp norm": ("post_feedforward_layernorm_1",),
    "experts' input norm": ("pre_feedforward_layernorm_2",),
    "experts' output norm": ("post_feedforward_layernorm_2",),
    "embedding gate": ("per_layer_input_gate",),
    "q": ("q_proj",),
    "k": ("k_proj",),
    "v": ("v_proj",),
    "q norm": ("q_norm", "q_layernorm"),
    "k norm": ("k_norm", "k_layernorm"),
    "v norm": ("v_norm",),
    "input": ("in_proj", "in_proj_qkv"),
    "beta": ("in_proj_b",),
    "decay": ("in_proj_a",),
    "gate": ("gate_proj", "w1", "in_proj_z", "gate"),
    "up": ("up_proj", "w3"),
    "activation": ("act_fn",),
    "output": ("o_proj", "out_proj", "down_proj", "w2", "per_layer_projection", "proj"),
    "output norm": ("norm", "post_per_layer_input_norm"),
}


def _named(*endings: str) -> Callable[[nn.Module], bool]:
    return lambda module: type(module).__name__.endswith(endings) and bool(family_of(module))


def _of_class(*classes: type[nn.Module]) -> Callable[[nn.Module], bool]:
    return lambda module: original_class(module) in classes


_is_mlp = _named("MLP")
is_token_classifier = _named("ForTokenClassification")


def is_sequence_classifier(model: nn.Module) -> bool:
    return any(cls.__name__.endswith("ForSequenceClassification") for cls in type(model).__mro__)


def decodes(module: nn.Module) -> bool:
    """Return whether this module makes the backbone around it a decoder."""
    if not isinstance(module, PreTrainedModel):
        return bool(vars(module).get("is_causal"))
    takes_cache = not {"use_cache", *batch.CACHES}.isdisjoint(parameters_of(original_class(module).forward))
    return takes_cache and getattr(module.config, "is_decoder", True) and getattr(module.config, "causal", True)


def _parts_of_mlp(module: nn.Module) -> mlp.Parts | None:
    fitting = (parts for parts in _MLPS if module._modules.keys() == set(parts) - {None})
    return next(fitting, None) if _is_mlp(module) else None


def _may_call(function: str) -> Callable[[nn.Module], bool]:
    """Recurrent layers all have a convolution, which PEFT may have wrapped."""

    def matches(module: nn.Module) -> bool:
        if not (family_of(module) and vars(sys.modules[type(module).__module__]).get(function)):
            return False
        wrapped = (each for child in module.children() if not family_of(child) for each in child.children())
        return any(isinstance(each, nn.Conv1d) for each in (*module.children(), *wrapped))

    return matches


def has_capacity(module: nn.Module) -> bool:
    """Such a router drops tokens once an expert is full, which no short probe would see."""
    return "expert_capacity" in vars(module)


def refuse_adapters(survey: Survey) -> Refusal | None:
    """Return a refusal if an adapter may depend on the rest of the batch, as VeLoRA's gradient does."""
    layers = (cls for cls in set(survey.classes) if issubclass(cls, BaseTunerLayer))
    methods = {cls.__module__.split(".")[2] for cls in layers if cls.__module__.startswith("peft.tuners.")}
    unknown = methods.difference(_TOKENWISE_METHODS)
    unknown |= {cls.__name__ for cls in survey.variants if not cls.__name__.startswith(_TOKENWISE_VARIANTS)}
    return Refusal(f"the adapter ({min(unknown)}) is not known to treat each token alone") if unknown else None


def is_mixer(module: nn.Module) -> bool:
    return any(rewrite.matches(module) for rewrite in RECURRENCES)


def _has_projections(module: nn.Module) -> bool:
    is_layer = bool(family_of(module)) and not isinstance(module, PreTrainedModel)
    return is_layer and len(module._modules.keys() & _PROJECTIONS) > 1


def _is_attention(module: nn.Module) -> bool:
    return "is_causal" in vars(module) and bool(family_of(module)) and not isinstance(module, PreTrainedModel)


def _has_sinks(module: nn.Module) -> bool:
    has_parameter = _is_attention(module) and module._parameters.get(sinks.PARAMETER) is not None
    return has_parameter and EAGER_ATTENTION in vars(sys.modules[type(module).__module__])


def _is_gelu(module: nn.Module) -> bool:
    cls = original_class(module)
    is_known = cls is nn.GELU or cls.__module__ == "transformers.activations"
    return is_known and "GELU" in cls.__name__ and "Quick" not in cls.__name__


def _is_backbone(module: nn.Module) -> bool:
    return isinstance(module, PreTrainedModel) and bool(family_of(module)) and module.base_model is module


def _can_generate(module: nn.Module) -> bool:
    return isinstance(module, PreTrainedModel) and module.can_generate()


def _stack_of(backbone: nn.Module) -> Path:
    """Return the child that runs the layers, between the embeddings and the pooler. Most decoders have none."""
    for name in ("encoder", "transformer"):
        child = backbone._modules.get(name)
        if child is not None and family_of(child) and not isinstance(child, PreTrainedModel):
            return (name,)
    return ()


def _layers_of(backbone: nn.Module) -> Path:
    """Return the list of layers, which a multimodal model has in its language model, or an empty path."""
    path = _stack_of(backbone) or tuple(backbone._modules.keys() & {"language_model", "text_model"})[:1]
    children = part_at(backbone, path)._modules.items()
    lists = [name for name, child in children if type(child) is nn.ModuleList and len(child)]
    return (*path, *lists) if len(lists) == 1 else ()


def last_block_of(backbone: nn.Module) -> Path:
    """Return the last layer's feed-forward block unless that has experts, or else an empty path."""
    if not (path := _layers_of(backbone)):
        return ()
    *_, (index, layer) = vars(part_at(backbone, path))["_modules"].items()
    names = [name for name in ("mlp", "feed_forward", "shared_mlp") if _is_mlp(getattr(layer, name, layer))]
    names += [name for name in ("feed_forward_chunk", "ffn") if hasattr(layer, name)]
    return (*path, index, names[0]) if names and not hasattr(getattr(layer, names[0]), "experts") else ()


def _has_fused_steps(decoder: nn.Module) -> bool:
    path = _layers_of(decoder)
    return bool(path) and family_of(part_at(decoder, path[:-1])) in _WITH_FUSED_STEPS


LAYER_NAMES = layers.Names(
    find_layers=_layers_of,
    roles={name: role for role, names in _NAMES_OF_ROLES.items() for name in names},
    gates={"silu": program.SILU, "SiLU": program.SILU, "SiLUActivation": program.SILU, "GELUTanh": program.GELU},
    centered_norms=("Gemma3RMSNorm", "Qwen3_5RMSNorm", "Qwen3_5MoeRMSNorm"),
    with_half_angles=("GptOssAttention",),
    clamped_experts=("GptOssExperts",),
    expert_weights=_OF_EXPERTS.weights,
)

# ---- rewrites of a layer ---------------------------------------------------------------------------------------------

NORM = LayerRewrite(
    "RMSNorm",
    matches=_named("RMSNorm", "T5LayerNorm"),
    verify=norm.verify,
    decline=norm.decline,
    forward=block(norm.compute, norm.without_kernel),
    expected_in=_LLAMAS,
)
MLP = LayerRewrite(
    "gated MLP",
    matches=lambda module: _parts_of_mlp(module) is not None,
    verify=partial(mlp.verify, _parts_of_mlp),
    decline=mlp.decline,
    forward=block(mlp.compute, mlp.compute),
    expected_in=_LLAMAS,
)
EXPERTS = LayerRewrite(
    "experts",
    matches=lambda module: is_experts(type(module)),
    verify=partial(experts.verify, _OF_EXPERTS),
    decline=experts.decline,
    forward=experts.forward_of,
    expected_in=("gemma4", "gpt_oss", "granitemoe", "mixtral", "qwen3_moe", "qwen3_5_moe"),
)
ROPE = LayerRewrite(
    "RoPE",
    matches=_named("RotaryEmbedding"),
    verify=partial(rope.verify, ROPE_FUNCTION),
    decline=rope.decline,
    forward=rope.forward_of,
    install=partial(rope.install, ROPE_FUNCTION),
    expected_in=_LLAMAS,
)
ATTENTION = LayerRewrite(
    attention.NAME,
    matches=lambda module: _is_attention(module) and not _has_sinks(module),
    verify=attention.verify,
    decline=attention.decline,
    forward=attention.forward_of,
    expected_in=_LLAMAS,
)
SINKS = LayerRewrite(
    "attention with sinks",
    matches=_has_sinks,
    verify=partial(sinks.verify, EAGER_ATTENTION),
    decline=sinks.decline,
    forward=sinks.forward_of,
    install=partial(sinks.install, EAGER_ATTENTION),
    expected_in=("gpt_oss",),
)
GROUPS = LayerRewrite(
    "grouped projections",
    matches=_has_projections,
    verify=partial(grouping.verify, _PROJECTIONS),
    decline=grouping.decline,
    forward=grouping.forward_of,
)
GELU = LayerRewrite(
    "GELU",
    matches=_is_gelu,
    verify=elementwise.verify_gelu,
    decline=elementwise.decline_gelu,
    forward=block(elementwise.gelu),
)
DROPOUT = LayerRewrite(
    "dropout",
    matches=_of_class(nn.Dropout),
    verify=elementwise.verify_dropout,
    decline=elementwise.decline_dropout,
    forward=elementwise.dropout_forward,
)
CONVOLUTION = LayerRewrite(
    "convolution",
    matches=_of_class(nn.Conv1d, nn.Conv2d, nn.Conv3d),
    verify=elementwise.verify_convolution,
    decline=elementwise.decline_convolution,
    forward=block(elementwise.convolution),
)
GATED_NORM = LayerRewrite(
    "gated RMSNorm",
    matches=_named("RMSNormGated"),
    verify=gated_norm.verify,
    decline=gated_norm.decline,
    forward=gated_norm.forward_of,
)
EMULATED = LayerRewrite(
    "float32 matmul",
    matches=partial(emulated.has_matmuls, EAGER_ATTENTION),
    verify=emulated.verify,
    decline=emulated.decline,
    forward=emulated.forward_of,
)
RECURRENCES = [
    LayerRewrite(
        name,
        matches=_may_call(function.name),
        verify=partial(recurrence.verify, function),
        decline=recurrence.decline,
        forward=recurrence.forward_of,
        install=partial(recurrence.install, function),
        expected_in=("granitemoehybrid", "lfm2", "qwen3_5"),
    )
    for name, function in {
        "causal convolution": recurrence.Recurrence(
            "causal_conv1d_fn", recurrent_functions.Convolution, "causal_conv1d_update"
        ),
        "delta rule": recurrence.Recurrence("torch_chunk_gated_delta_rule", recurrent_functions.DeltaRule),
        "Mamba-2 scan": recurrence.Recurrence("mamba2_chunk_scan", recurrent_functions.Mamba2Scan),
    }.items()
]
#: ``installation.py`` swaps the layers that these match, and ``decisions.py`` verifies them.
OF_LAYERS: tuple[LayerRewrite, ...] = (
    *(NORM, GATED_NORM, MLP, EXPERTS, ROPE, ATTENTION, SINKS, *RECURRENCES),
    *(GROUPS, GELU, DROPOUT, CONVOLUTION, EMULATED),
)

# ---- rewrites of a pass ----------------------------------------------------------------------------------------------

#: It counts every packed pass, and its probe is that of the least that is packed: the blocks between the attentions.
PACKING = Rewrite(
    "packing",
    matches=_is_backbone,
    verify=partial(verification.verify_blocks, last_block_of),
    decline=batch.decline,
    expected_in=_LLAMAS,
)
PACKED_ROW = Rewrite(
    "packing into one row",
    matches=_is_backbone,
    verify=partial(verification.verify_row, _stack_of, last_block_of),
    decline=partial(batch.decline_row, _stack_of),
    expected_in=(*_LLAMAS, "bert", "distilbert", "roberta"),
)
LAST_LAYER = Rewrite(
    "last layer",
    matches=lambda backbone: bool(last_block_of(backbone)),
    verify=verification.verify_narrowing,
    decline=last_layer.decline,
)
GRAPHS = Rewrite(
    "CUDA graphs",
    matches=_is_backbone,
    verify=state.refuse_model,
    decline=replay.decline,
)
GENERATION = Rewrite(
    "generation",
    matches=_has_fused_steps,
    verify=partial(step.verify, LAYER_NAMES),
    decline=step.decline,
    expected_in=_LLAMAS,
)
CHUNKED_HEAD = Rewrite(
    "chunked head",
    matches=_can_generate,
    verify=head.verify,
    decline=head.decline,
)
SCREENING = Rewrite(
    "screened logits",
    matches=_can_generate,
    verify=screening.verify,
    decline=screening.decline,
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
