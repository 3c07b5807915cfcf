"""The forward pass of a transformers decoder, on a packed batch (``layout.py``) wherever that gives the same results.

The decoder gets one row of tokens with their positions. Only ``attention.py`` tells the sequences apart, so packing needs
a model whose tokens interact through nothing else. Callers get padded outputs.
"""

import functools
import inspect
import re
import sys
from collections.abc import Callable
from contextvars import ContextVar
from types import CodeType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from . import attention
from .calls import CALLS, DecoderCalls
from .layout import Layout, upload
from .plan import is_ordinary_call, original_class
from .recompute import dropping_results

#: Set by ``head.py`` to take over a decoder's pass. It gets a function that runs the pass, given the mask of the positions
#: whose outputs will be read.
caller: ContextVar[Callable[[Callable[[Tensor | None], Any]], Any] | None] = ContextVar("caller", default=None)

_INPUTS = ("input_ids", "inputs_embeds", "attention_mask", "position_ids")
#: Arguments that pass through a decoder, and that SDPA ignores.
_UNUSED = ("labels", "shift_labels", "num_items_in_batch", "cu_seq_lens_q", "cu_seq_lens_k", "seq_idx")
#: Hooks that treat all tokens alike, by a part of their function's qualified name.
_HARMLESS_HOOKS = ("make_inputs_require_grad", "output_capturing_hook", "FSDPState", "_register_group_forward_hooks")
_HOOKS = ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks")
_RATE = re.compile("(?!classifier|summary).*(dropout|jitter)")  # the fields of a config that make the layers random
_MIN_SAVING = 0.1  # the share of the positions from which packing pays for the copies that torch's attention then needs


def is_decoder(cls: type) -> bool:
    """Return whether this is a class of transformers for a whole model. :func:`find_decoders` selects among those."""
    return hasattr(cls, "base_model_prefix") and cls.__module__.startswith("transformers.models.")


def find_decoders(model: Any) -> list[nn.Module]:
    """Return the language models without their heads. That of a multimodal model includes its other towers."""
    if is_decoder(type(model)) and model.base_model is model:
        is_causal = any(vars(m).get("is_causal") or type(m).__name__.endswith("RMSNorm") for m in model.modules())
        return [model] if is_causal and not getattr(model.config, "is_encoder_decoder", False) else []
    return [decoder for child in model.children() for decoder in find_decoders(child)]


def _modules_of(root: nn.Module) -> list[Any]:
    """Return ``root.modules()`` in a tenth of its time, which every pass would pay on the host."""
    found, seen = [root], {None, root}
    for module in found:
        if module._modules:
            found += [child for child in module._modules.values() if child not in seen]  # type: ignore[misc]
            seen.update(module._modules.values())
    return found


def refuse_model(decoder: Any) -> str | None:
    """Return why this decoder cannot run on a packed batch in its present state, or None."""
    text = decoder.get_decoder()
    config, modules = text.config, _modules_of(text)
    attending = [module for module in modules if "is_causal" in module.__dict__]
    others = set(getattr(config, "layer_types", None) or ()) - {"full_attention", "sliding_attention"}
    if others or any(isinstance(module, (nn.Conv1d, nn.RNNBase)) for module in modules):
        return f"the model has {min(others, default='recurrent or convolutional')} layers"
    functions = sys.modules["transformers.modeling_utils"].ALL_ATTENTION_FUNCTIONS
    if config._attn_implementation != "sdpa" or not attention.is_installed(functions):
        return f"attn_implementation is {config._attn_implementation!r}, not the usual 'sdpa'"
    if not (getattr(config, "is_causal", True) and attending and all(module.is_causal for module in attending)):
        return "the attention is not causal"
    if not (text._supports_attention_backend and all(map(_uses_only_sdpa, attending))):
        return "the model has attention or positions of its own"
    for module in modules:
        own, plain = vars(module), original_class(module)
        if own.get("_compiled_call_impl") or hasattr(own.get("forward", plain.forward), "_torchdynamo_orig_callable"):
            return "a module of the decoder is compiled"
        for hook in (hook for kind in _HOOKS if own[kind] and module is not decoder for hook in own[kind].values()):
            name = getattr(hook, "__qualname__", None) or type(hook).__name__
            if not any(part in name for part in _HARMLESS_HOOKS):
                return f"a hook ({name}) would see the packed batch"
    return None


def _code_of(module: nn.Module) -> CodeType:
    return inspect.unwrap(type(module).forward).__code__


def _uses_only_sdpa(module: nn.Module) -> bool:
    names = set(_code_of(module).co_names)
    return "ALL_ATTENTION_FUNCTIONS" in names and not names & {"arange", "cumsum", "roll", "indexer"}


def _is_random(decoder: Any) -> bool:
    """Return whether rows with the same prefix get different results, because of dropout."""
    rates = (rate for name, rate in vars(decoder.get_decoder().config).items() if _RATE.match(name))
    layers = (module for module in _modules_of(decoder) if isinstance(module, nn.modules.dropout._DropoutNd))
    return decoder.training and (any(rates) or any(layer.p and layer.training for layer in layers))


def decoder_forward(plain: Any) -> Callable[..., Any]:
    """Return the forward that replaces that of a decoder class."""
    names = [*inspect.signature(plain.forward).parameters][1:]

    @functools.wraps(plain.forward)
    def forward(self: Any, *args: Any, **kwargs: Any) -> Any:
        calls = self.__dict__.get(CALLS)
        if calls is None or len(args) > 1 or not is_ordinary_call():
            return plain.forward(self, *args, **kwargs)
        run = functools.partial(_run, self, plain.forward, calls, dict(zip(names, args)) | kwargs)
        return run(None) if (take_over := caller.get()) is None else take_over(run)

    return forward


def _run(decoder: Any, forward: Any, calls: DecoderCalls, inputs: dict[str, Any], read: Tensor | None) -> Any:
    tokens = inputs.get("input_ids") if inputs.get("inputs_embeds") is None else inputs["inputs_embeds"]
    if type(tokens) is not Tensor or tokens.ndim < 2 or tokens.shape[1] < 2:  # such as a step of generation
        return forward(decoder, **inputs)
    # With packing=True, the batch may stay on the host, where it is packed without waiting for a GPU.
    device = decoder.device if calls.packing and not decoder.device.type == "meta" else tokens.device
    layout = _refuse_call(decoder, calls, inputs) or _plan(decoder, calls, inputs, tokens, device, read)
    calls.count(layout if isinstance(layout, str) else len(layout.kept), tokens.shape[:2].numel())
    with dropping_results():
        if isinstance(layout, str):
            inputs |= {name: upload(inputs[name], device) for name in _INPUTS if type(inputs.get(name)) is Tensor}
            return forward(decoder, **inputs)
        positions = inputs.get("position_ids")
        positions = torch.arange(tokens.shape[1], device="cpu") if positions is None else positions
        packed = {
            "input_ids" if tokens is inputs.get("input_ids") else "inputs_embeds": layout.pack(tokens),
            "position_ids": layout.pack(positions.expand(tokens.shape[:2])),
            "attention_mask": attention.mask_of(layout),
        }
        output = forward(decoder, **inputs | packed | {"use_cache": False, "return_dict": True})
    output["last_hidden_state"] = layout.unpack(output.last_hidden_state)
    if "hidden_states" in output:
        output["hidden_states"] = tuple(each if each is None else layout.unpack(each) for each in output.hidden_states)
    return output if _option(decoder, inputs, "return_dict") else output.to_tuple()


def _option(decoder: Any, inputs: dict[str, Any], name: str) -> Any:
    return getattr(decoder.get_decoder().config, name, None) if inputs.get(name) is None else inputs[name]


def _refuse_call(decoder: Any, calls: DecoderCalls, inputs: dict[str, Any]) -> str | None:
    if calls.packing is False:
        return "packing is False"
    # The config asks for a cache by default, which training does not need.
    drops_cache = calls.packing and decoder.training and not inputs.get("use_cache")
    if _option(decoder, inputs, "use_cache") and not drops_cache:
        return "the pass returns a cache (use_cache)"
    for name in {"output_attentions", "output_router_logits", *inputs} - {"output_hidden_states", *_INPUTS, *_UNUSED}:
        value = _option(decoder, inputs, name)
        if not isinstance(value, int | None) or (value and name.startswith("output_")):
            return f"the pass has {name}"
    if inputs.get("is_causal") is False or (torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()):
        return "the pass is not causal, or is captured in a CUDA graph"
    return None


def _plan(
    decoder: Any, calls: DecoderCalls, inputs: dict[str, Any], tokens: Tensor, device: torch.device, read: Tensor | None
) -> Layout | str:
    """Return the layout of a batch, or the reason to leave it padded."""
    mask, given, shape = inputs.get("attention_mask"), inputs.get("position_ids"), tokens.shape[:2]
    if tokens.is_meta or (mask is not None and not (type(mask) is Tensor and mask.shape == shape)):
        return "attention_mask does not just mark the padding"
    if given is not None and given.shape not in (shape, (1, shape[1])):
        return f"position_ids has {given.ndim} dimensions or another length"
    real = np.ones(shape, bool) if mask is None else mask.bool().cpu().numpy()
    if not (calls.packing or real.all() or (read is not None and (real | ~read.cpu().numpy()).all())):
        return "the caller may read the outputs of padding; pass packing=True to use_backend"
    positions = np.broadcast_to(np.arange(shape[1]) if given is None else given.cpu().numpy(), shape)
    # Without a mask, transformers starts a new sequence wherever the positions jump.
    follows = real[:, :-1] if mask is not None else np.diff(positions) == 1
    starts = real & ~np.pad(follows, ((0, 0), (1, 0)))
    if not real.any() or (mask is not None and starts.sum(1).max() > 1):
        return "attention_mask does not just mark the padding"
    config = decoder.get_decoder().config
    rope = str(getattr(config, "rope_parameters", None))
    if positions[real].max() != positions.max() and ("dynamic" in rope or "longrope" in rope):
        return "the model's RoPE depends on the padded length"
    keys = np.arange(real.size)  # which all differ
    if tokens is inputs.get("input_ids") and not _is_random(decoder):
        keys = tokens.cpu().numpy().astype(np.int64) << 32 | positions
    layout = Layout(real, starts, keys, device)
    saves_little = len(layout.sequences) <= shape[0] and len(layout.kept) > (1 - _MIN_SAVING) * real.size
    if saves_little and not (calls.packing or attention.has_kernel(device)):
        return "packing would save too little"
    if layout.longest > (getattr(config, "sliding_window", None) or layout.longest) and not _passes_window(decoder):
        return "the model's sliding window is only in its mask"
    return refuse_model(decoder) or layout


def _passes_window(decoder: Any) -> bool:
    """Return whether the attention layers tell the attention function their window, as FlashAttention needs it."""
    attending = (module for module in _modules_of(decoder.get_decoder()) if "is_causal" in module.__dict__)
    return all("sliding_window" in str(_code_of(module).co_consts) for module in attending)
