"""Everything that a captured pass has read besides its batch. A graph is replayed only while all of it is unchanged.

A graph holds addresses and numbers, and runs no Python. The values at those addresses may change freely. Anything else
that is missing from the key would train wrongly without an error, so only models of known parts are captured.
"""

import functools
import operator
from collections.abc import Callable, Hashable, Iterator
from typing import NamedTuple

import torch
from peft.tuners.tuners_utils import BaseTunerLayer
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from ...core.calls import CALLS
from ...core.plan import CHECKPOINT, class_name
from ...core.refusal import Refusal
from ...frozen import balancing
from ...frozen.stored_weight import is_stored
from ..base.arguments import Inputs
from ..packing.batch import UNUSED
from ..probing import provenance
from ..probing.evidence import Evidence
from ..probing.survey import SHARED_CODE

#: The classes outside of transformers and torch whose settings the key has.
_KNOWN_CLASSES = (
    "peft.tuners.lora.layer.Linear",
    "peft.tuners.lora.bnb.Linear4bit",
    "bitsandbytes.nn.modules.Linear4bit",
)
#: The hooks of transformers that do nothing on the host which a later step would need.
_KNOWN_HOOKS = ("make_inputs_require_grad", "output_capturing_hook")
_FOUR_BITS = "bitsandbytes.nn.modules.Params4bit"
_PLAIN = (Tensor, nn.Parameter)

_form_of = operator.attrgetter("dtype", "shape", "requires_grad")


class State(NamedTuple):
    key: Hashable
    #: Stands for the survey, which has the classes, functions, configs, modes and dropout rates.
    evidence: Evidence
    #: The arguments of the call, other than its batch.
    options: Inputs
    #: The backbone comes first.
    modules: list[nn.Module]
    tensors: list[Tensor]
    addresses: tuple[int, ...]


def read_state(modules: list[nn.Module], evidence: Evidence, inputs: Inputs) -> State | Refusal:
    """Return a refusal if the model has a class of layers or of tensors whose state this cannot read."""
    if reason := next(filter(None, map(_refuse_class, dict.fromkeys(evidence.survey.classes[1:]))), None):
        return reason
    tensors = _tensors_of(modules, evidence)
    if reason := _refuse_tensors(tensors):
        return reason

    options = {name: value for name, value in inputs.items() if isinstance(value, int | str) and name not in UNUSED}
    state = State(None, evidence, options, modules, tensors, addresses_of(tensors))
    return state._replace(key=tuple([read(state) for read in PARTS.values()]))


def _refuse_class(cls: type[nn.Module]) -> Refusal | None:
    name = class_name(cls)  # which an accelerated class shares with its original
    is_usual = name.startswith(("transformers.", "torch.nn.modules."))
    return None if is_usual or name in _KNOWN_CLASSES else Refusal(f"the model has a layer of type {name}")


def _refuse_tensors(tensors: list[Tensor]) -> Refusal | None:
    with torch._C.DisableTorchFunctionSubclass():
        for tensor in tensors:
            if type(tensor) not in _PLAIN and (tensor.requires_grad or class_name(type(tensor)) != _FOUR_BITS):
                return Refusal(f"a weight is a {type(tensor).__name__}")
            if tensor.layout is not torch.strided:
                return Refusal("a weight is sparse")
    return None


def _tensors_of(modules: list[nn.Module], evidence: Evidence) -> list[Tensor]:
    """Return the parameters, buffers and attributes, with quantized weights as the tensors that store them."""
    found: list[object] = []
    for module in modules:
        own = module.__dict__
        found += own["_parameters"].values()
        if own["_buffers"]:
            found += own["_buffers"].values()
    for index in evidence.survey.settings:
        found += [value for value in modules[index].__dict__.values() if type(value) is Tensor]

    tensors: list[Tensor] = []
    for value in found:
        if type(value) is nn.Parameter:
            tensors.append(value)
        elif isinstance(value, Tensor):
            tensors += _storages_of(value)
    return tensors


def _storages_of(weight: Tensor) -> Iterator[Tensor]:
    if is_stored(weight):
        yield from (each.tensor for each in weight.storages())
        return

    yield weight
    state = vars(weight).get("quant_state") if class_name(type(weight)) == _FOUR_BITS else None
    while state is not None:  # of bitsandbytes, whose scales may be quantized too
        yield from (value for value in vars(state).values() if type(value) is Tensor)
        state = state.state2


def addresses_of(tensors: list[Tensor]) -> tuple[int, ...]:
    with torch._C.DisableTorchFunctionSubclass():  # bitsandbytes' own is slow
        return tuple(map(Tensor.data_ptr, tensors))


def _forms(state: State) -> Hashable:
    with torch._C.DisableTorchFunctionSubclass():
        return tuple(map(_form_of, state.tensors)), tuple(map(Tensor.stride, state.tensors))


def _adapters(state: State) -> Hashable:
    found: list[object] = []
    for module in state.modules:
        own = module.__dict__
        if "_active_adapter" in own:
            found += *module.active_adapters, own["_disable_adapters"], *own["merged_adapters"]  # type: ignore[misc]
            found += own.get("cast_input_dtype_enabled"), *own["scaling"].items()
    return tuple(found)


def _layers(state: State) -> Hashable:
    """The counters say which layers are accelerated. Each call of ``use_backend`` may replace them."""
    found: list[object] = []
    for module in state.modules[1:]:
        own = module.__dict__
        if CALLS in own or CHECKPOINT in own or "compute_dtype" in own:
            calls = own.get(CALLS)
            found += calls, calls and calls.strict, own.get(CHECKPOINT), own.get("compute_dtype")
    return tuple(found)


def _functions(state: State) -> Hashable:
    """The survey has the functions of the classes, but not those of an instance. These may refer to their modules."""
    layers = (state.modules[index].__dict__ for index in state.evidence.survey.settings)
    return tuple([id(value) for own in layers for value in filter(callable, own.values())])


def _hooks(state: State) -> Hashable:
    """The survey has the hooks that may change a result, but not those that only watch."""
    found: list[int] = []
    for module in state.modules[1:]:
        own = module.__dict__
        if own["_forward_hooks"] or own["_forward_pre_hooks"] or own["_backward_hooks"] or own["_backward_pre_hooks"]:
            found += (handle for kind in provenance.HOOKS for handle in own[kind])
    return tuple(found)


def _autocast(state: State) -> Hashable:
    return torch.is_autocast_enabled("cuda") and torch.get_autocast_dtype("cuda")


def _backends(state: State) -> Hashable:
    cuda, matmul = torch.backends.cuda, torch.backends.cuda.matmul
    reductions = matmul.allow_fp16_reduced_precision_reduction, matmul.allow_bf16_reduced_precision_reduction
    attention = cuda.flash_sdp_enabled(), cuda.mem_efficient_sdp_enabled(), cuda.cudnn_sdp_enabled()
    return matmul.fp32_precision, matmul.allow_fp16_accumulation, *reductions, *attention


PARTS: dict[str, Callable[[State], Hashable]] = {
    "survey": lambda state: state.evidence,
    "options": lambda state: tuple(state.options.items()),
    "addresses": lambda state: state.addresses,
    "forms": _forms,
    "adapters": _adapters,
    "layers": _layers,
    "functions": _functions,
    "hooks": _hooks,
    "autocast": _autocast,
    "backends": _backends,
    "int8": lambda state: balancing.running.balanced and balancing.running.balanced.key,
}


def refuse_model(state: State, device: torch.device) -> Refusal | None:
    """Return why a pass of this model may depend on more than the key, or may need Python for more than its result."""
    if reason := state.evidence.first_foreign(*SHARED_CODE):
        return reason
    if state.evidence.survey.variants:
        return Refusal("an adapter is a variant of LoRA")
    if any(tensor.device != device for tensor in state.tensors):
        return Refusal("the model is on several devices")
    return next(filter(None, map(_refuse_module, state.modules[1:])), None)


def _refuse_module(module: nn.Module) -> Refusal | None:
    for hook in provenance.hooks_of(module):
        hook_name = getattr(hook, "__qualname__", type(hook).__name__)
        if not any(known in hook_name for known in _KNOWN_HOOKS):
            return Refusal(f"a {type(module).__name__} has a hook ({hook_name})")

    own = vars(module)
    if isinstance(module, BaseTunerLayer) and not all(
        isinstance(each, int | float) for each in own["scaling"].values()
    ):
        return Refusal("an adapter's scaling is not a number")
    if own.get("gradient_checkpointing") and not _is_plain_checkpoint(own.get(CHECKPOINT)):
        return Refusal("gradient checkpointing offloads its tensors, or has a function of its own")
    return None


def _is_plain_checkpoint(function: object) -> bool:
    if not isinstance(function, functools.partial):
        return False
    return function.func is checkpoint and function.keywords.keys() <= {"use_reentrant", "preserve_rng_state"}
