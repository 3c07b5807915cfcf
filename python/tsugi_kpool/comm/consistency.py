"""Checks at ``attach`` that all ranks have the same settings, model and optimizer, and gives them the same adapter weights.

Everything that can be read from the objects is compared: all configuration fields, optimizer hyperparameters, modules,
parameters and buffers. Only the exceptions are listed here. ``base_model.py`` compares the values of frozen weights.
"""

import dataclasses
import hashlib
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Any

import torch
from peft.tuners.tuners_utils import BaseTunerLayer
from torch import Tensor, nn

from .._version import __version__
from ..util.tensors import flatten, unflatten
from ..util.warn import warn_user
from ..util.wrappers import FSDP1, group_indices
from .base_model import BaseModel, describe_base, differing_weights
from .errors import format_ranks
from .fingerprint import adapter_fingerprint, fingerprint
from .ranks import Ranks
from .stored_values import as_hex, stored_bits

#: Fields of the configuration that may differ between ranks: this host's paths, addresses and bandwidth; the origin of the
#: model, whose parameters are compared instead; and PEFT's settings for loading.
LOCAL_FIELDS = {
    *("diagnostics_dir", "sideband_addr", "sideband_peers", "sideband_psk_file", "max_mbit_s"),
    *("base_model_name_or_path", "revision", "peft_version", "auto_mapping", "inference_mode", "runtime_config"),
}
#: Entries of a parameter group that do not affect the result. ``fused`` does, in the last bits.
LOCAL_GROUP_ENTRIES = {"params", "foreach"}
#: The numbers in a parameter group that are compared under local SGD. Others may be per-rank state, such as Prodigy's ``d``.
HYPERPARAMETERS = {"lr", "betas", "eps", "momentum", "weight_decay"}
#: Attributes of a LoRA layer, and entries of a transformers configuration, that do not affect training.
LOCAL_LAYER_ATTRIBUTES = {"training", "ephemeral_gpu_offload"}
LOCAL_MODEL_ENTRIES = {"transformers_version", "use_cache", "name_or_path"}
#: Buffers that depend on a rank's data, as under DistributedDataParallel without ``broadcast_buffers``.
RUNNING_STATISTICS = {"running_mean", "running_var", "num_batches_tracked"}

_SHOWN = 6  # maximum number of differences in a message
_WIDTH = 120  # maximum characters per value
_ABSENT = "nothing"


@dataclass
class Facts:
    """One rank's settings, model and optimizer state, each as name -> comparable text."""

    settings: dict[str, str] = field(default_factory=dict)
    model: dict[str, str] = field(default_factory=dict)
    optimizer_state: dict[str, str] = field(default_factory=dict)
    adapters: dict[str, str] = field(default_factory=dict)  # fingerprints; a difference is resolved by a broadcast
    remarks: dict[str, str] = field(default_factory=dict)  # a difference is only a warning


_ADVICE = {
    "settings": "give every rank the same settings",
    "model": "load the same checkpoint on every rank, and call torch.manual_seed before any random initialization",
    "optimizer_state": "load the same optimizer state on every rank, or on none",
}


def facts_of(
    adapters: Sequence[Sequence[nn.Parameter]],
    config: Any,
    *,
    model: nn.Module | None,
    optimizer: torch.optim.Optimizer | None,
    settings: Mapping[str, Any],
    local_sgd: bool = False,
) -> Facts:
    """Describe this rank. Without ``model``, only the adapters are described. ``settings`` are additional named values."""
    facts = Facts(settings={"the version of tsugi-kpool": __version__})
    # Errors list them in this order: the user's settings before derived ones.
    facts.settings |= {name: plain(value) for name, value in _fields(config) if name not in LOCAL_FIELDS}
    if not local_sgd and not getattr(config, "names_wire", True):
        facts.settings["wire_dtype"] = "none"  # the aggregator agrees on the default
    facts.settings |= _optimizer_settings(optimizer, local_sgd)
    facts.settings |= {name: plain(value) for name, value in settings.items()}
    facts.remarks["the version of torch"] = torch.__version__
    names = {} if model is None else {id(p): name for name, p in model.named_parameters()}
    groups = group_indices(optimizer)
    has_own_state = local_sgd or settings.get("hold_action") == "local"
    states = {} if optimizer is None or has_own_state else optimizer.state
    for i, parameters in enumerate(adapters):
        for k, p in enumerate(parameters):
            name = names.get(id(p), f"{k} of adapter {i}")
            where = "" if optimizer is None else f", group {groups.get(id(p))} of the optimizer"
            facts.model[f"parameter {name}"] = _layout(p) + where
            for key, value in states.get(p, {}).items():
                bits = stored_bits(value) if isinstance(value, Tensor) else plain(value)
                facts.optimizer_state[f"the optimizer's {key} of {name}"] = bits
        facts.adapters[f"adapter {i}"] = as_hex(adapter_fingerprint(parameters))
    if model is not None:
        _add_model(facts, model, {id(p) for parameters in adapters for p in parameters})
    return facts


def check_ranks_match(
    ranks: Ranks,
    adapters: Sequence[Sequence[nn.Parameter]],
    config: Any,
    *,
    model: nn.Module | None,
    optimizer: torch.optim.Optimizer | None,
    settings: Callable[[], Mapping[str, Any]],
    local_sgd: bool = False,
) -> None:
    """Compare this rank with the others, and close ``ranks`` on failure. Raises as :func:`compare`.

    Args:
        settings: Returns additional values to compare, and may reject this rank's arguments.
        local_sgd: Whether each rank has its own optimizer state.
    """
    try:
        try:
            check_parameters(adapters, None if local_sgd else optimizer)
            more = settings()
            if ranks.size == 1:
                return
            facts = facts_of(adapters, config, model=model, optimizer=optimizer, settings=more, local_sgd=local_sgd)
            base = None if model is None else describe_base(model, {id(p) for each in adapters for p in each})
        except Exception as error:
            ranks.gather_objects("compare ranks", f"{type(error).__name__}: {error}")
            raise
        compare(ranks, facts, adapters, base)
    except BaseException as error:
        ranks.close(None if isinstance(error, (ValueError, TypeError)) else error)  # all ranks raise these
        raise


def base_model_difference(ranks: Ranks, own: BaseModel) -> str | None:
    """Describe, alike on all ranks, how their frozen weights differ. Equal descriptions stay off the link."""
    what = "compare the base models"
    if len(set(ranks.gather_objects(what, digest_of({"base": repr(own)})))) == 1:
        return None

    first, *others = ranks.gather_objects(what, own)
    for rank, other in zip(ranks.names[1:], others):
        if names := differing_weights(first, other):
            weights = f"{len(names)} weight{'s' * (len(names) > 1)}"
            example = names[0].removeprefix("base_model.model.")
            return f"ranks {ranks.names[0]} and {rank} differ in {weights}, such as {example}"
    return None


def compare(
    ranks: Ranks, facts: Facts, adapters: Sequence[Sequence[nn.Parameter]], base: BaseModel | None = None
) -> None:
    """Compare all ranks' facts. If only the adapters' weights differ, broadcast those of the first rank.

    Raises:
        ValueError: On every rank, naming the differences; or if another rank rejected its arguments.
        SyncError: If a rank did not take part in time.
    """
    parts = [part.name for part in dataclasses.fields(Facts)]
    digest = {name: digest_of(getattr(facts, name)) for name in parts}
    digests = ranks.gather_objects("compare ranks", digest)
    refused = {name: reason for name, reason in zip(ranks.names, digests) if isinstance(reason, str)}
    if refused:
        first, reason = next(iter(refused.items()))
        raise ValueError(f"{format_ranks(list(refused))} could not attach. Rank {first}: {reason}")
    differing = [name for name in parts if any(each[name] != digests[0][name] for each in digests)]
    own = {name: getattr(facts, name) for name in differing}
    gathered = ranks.gather_objects("compare ranks", own) if differing else []
    differences = {name: _differences([each[name] for each in gathered], ranks.names) for name in differing}
    remarks, unequal = differences.pop("remarks", {}), differences.pop("adapters", {})
    if any(differences.values()):
        raise ValueError(_mismatch_message(differences))
    if base is not None and (difference := base_model_difference(ranks, base)):
        raise ValueError(f"the base models of {difference}: {_ADVICE['model']}")
    if ranks.rank == 0:
        for name, who in remarks.items():
            warn_user(f"the ranks differ in {name}: {who}; check that this is intended")
    if unequal:
        if ranks.rank == 0:
            warn_user(
                f"{len(unequal)} of {len(adapters)} adapters differed between ranks, so the weights of rank {ranks.names[0]} were "
                "copied to all. PEFT initializes them randomly: call torch.manual_seed with one seed on every rank before get_peft_model"
            )
        broadcast_from_first(ranks, [adapters[int(name.split()[1])] for name in unequal])


@torch.no_grad()
def broadcast_from_first(ranks: Ranks, adapters: Sequence[Sequence[nn.Parameter]]) -> None:
    """Overwrite these adapters with the weights of the first rank, in one message per adapter and dtype."""
    for parameters in adapters:
        for dtype in dict.fromkeys(p.dtype for p in parameters):
            same_dtype = [p for p in parameters if p.dtype == dtype]
            flat = flatten(same_dtype)
            ranks.broadcast("copy the adapters", [flat.view(torch.uint8)])
            for p, part in zip(same_dtype, unflatten(flat, same_dtype)):
                p.copy_(part)


def digest_of(part: Mapping[str, str]) -> bytes:
    return hashlib.blake2b(repr(sorted(part.items())).encode(), digest_size=16).digest()


def check_parameters(adapters: Sequence[Sequence[nn.Parameter]], optimizer: torch.optim.Optimizer | None) -> None:
    """Raise, on this rank only, for adapters that cannot be synchronized."""
    if not adapters:
        raise ValueError("adapters is empty: there is nothing to synchronize")
    known = group_indices(optimizer)
    seen: set[int] = set()
    for i, params in enumerate(adapters):
        if not params:
            raise ValueError(f"adapters[{i}] has no parameters")
        devices = {p.device for p in params}
        if len(devices) > 1:
            raise ValueError(f"adapters[{i}] is on {sorted(map(str, devices))}, expected one device per adapter")
        for p in params:
            if getattr(p, "_fsdp_flattened", False):
                raise TypeError(FSDP1)
            if type(p.data).__name__ == "DTensor":
                raise TypeError(
                    f"adapters[{i}] is sharded: call fully_shard(..., ignored_params=the adapters' parameters), so that "
                    "adapters stay whole on every rank"
                )
            if not p.is_floating_point():
                raise TypeError(f"adapters[{i}] has a parameter of {p.dtype}, not a floating point one")
            if id(p) in seen:
                raise ValueError(f"adapters[{i}] has a parameter that appears twice")
            seen.add(id(p))
            if optimizer is not None and p.requires_grad and id(p) not in known:
                raise ValueError(
                    f"adapters[{i}] has parameters that the optimizer does not hold: build it from all adapters' parameters, "
                    "the inactive ones' too"
                )


def plain(value: Any) -> str:
    """Return a representation that is the same in every process for equivalent values."""
    if isinstance(value, Enum):
        return plain(value.value)
    if isinstance(value, Tensor):
        return plain(value.tolist()) if value.numel() <= 16 else as_hex(fingerprint(value))
    if isinstance(value, Mapping):
        return "{" + ", ".join(sorted(f"{plain(k)}: {plain(v)}" for k, v in value.items())) + "}"
    if isinstance(value, (set, frozenset)):  # their order varies between processes
        return "{" + ", ".join(sorted(map(plain, value))) + "}"
    if isinstance(value, (list, tuple)):
        return "[" + ", ".join(map(plain, value)) + "]"
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return plain(dict(_fields(value)))
    if value is None or isinstance(value, (bool, int, float, complex, str, bytes, torch.dtype)):
        return repr(value)
    return _without_addresses(repr(value))


def _fields(config: Any) -> list[tuple[str, Any]]:
    if dataclasses.is_dataclass(config):
        return [(f.name, getattr(config, f.name)) for f in dataclasses.fields(config)]
    return [(name, value) for name, value in vars(config).items() if not name.startswith("_")]


def _without_addresses(text: str) -> str:
    """Remove memory addresses and device indices, which always differ between ranks."""
    text = re.sub(r"(device\(type='\w+'), index=\d+", r"\1", text)
    return re.sub(r"\b(cuda|xpu|npu|hpu):\d+", r"\1", re.sub(r"0x[0-9a-f]{6,}", "0x", text))


def _layout(tensor: Tensor) -> str:
    frozen = "requires grad" if tensor.requires_grad else "frozen"
    return f"{str(tensor.dtype).removeprefix('torch.')} {list(tensor.shape)} on {tensor.device.type}, {frozen}"


def _optimizer_settings(optimizer: torch.optim.Optimizer | None, local_sgd: bool) -> dict[str, str]:
    if optimizer is None:
        return {"optimizer": "none"}
    settings = {"optimizer": type(optimizer).__qualname__, "parameter groups": str(len(optimizer.param_groups))}
    for number, group in enumerate(optimizer.param_groups):
        for name, value in group.items():
            may_be_state = local_sgd and name not in HYPERPARAMETERS and not isinstance(value, (bool, str))
            if name not in LOCAL_GROUP_ENTRIES and not may_be_state:
                settings[f"{name} of the optimizer's group {number}"] = plain(value)
    return settings


def _add_model(facts: Facts, model: nn.Module, adapters: set[int]) -> None:
    seen: set[int] = set()
    for name, module in model.named_modules():
        facts.model[f"module {name or '(the model)'}"] = _module(module)
        if isinstance(module, BaseTunerLayer):
            facts.settings |= _layer_settings(name, module)
        config = vars(module).get("config")  # a transformers configuration, which modules read at run time
        if hasattr(config, "to_dict") and id(config) not in seen:
            seen.add(id(config))
            for key, value in config.to_dict().items():
                if key not in LOCAL_MODEL_ENTRIES and not key.startswith("_"):
                    facts.settings[f"{key} of the model's configuration"] = plain(value)
        for key, buffer in module.named_buffers(recurse=False):
            if key in RUNNING_STATISTICS:
                continue
            # A non-persistent buffer may be a data-dependent cache.
            part = facts.remarks if key in module._non_persistent_buffers_set else facts.model
            part[f"buffer {name}.{key}".replace(" .", " ")] = f"{_layout(buffer)}: {stored_bits(buffer)}"
    for name, p in model.named_parameters():
        if id(p) not in adapters:
            facts.model[f"parameter {name}"] = _layout(p) + (f": {stored_bits(p)}" if p.requires_grad else "")


def _module(module: nn.Module) -> str:
    # The backend may differ between ranks, so compare PEFT's class.
    kind = next(cls for cls in type(module).__mro__ if not cls.__module__.startswith("tsugi_kpool."))
    return _without_addresses(f"{kind.__qualname__}({module.extra_repr()})")


def _layer_settings(name: str, layer: nn.Module) -> dict[str, str]:
    """Return a LoRA layer's scaling, r, alpha and similar attributes, which its repr omits."""
    settings = {}
    for attribute, value in vars(layer).items():
        if attribute.startswith("_") or attribute in LOCAL_LAYER_ATTRIBUTES or not _is_plain(value):
            continue
        entries = value.items() if isinstance(value, Mapping) else [(None, value)]
        for key, entry in entries:
            place = attribute if key is None else f"{attribute}[{key!r}]"
            settings[f"{place} of {name}"] = plain(entry)
    return settings


def _is_plain(value: Any) -> bool:
    if isinstance(value, Mapping):
        return all(map(_is_plain, value.values()))
    if isinstance(value, (list, tuple, set, frozenset)):
        return all(map(_is_plain, value))
    return value is None or isinstance(value, (bool, int, float, str))


def _differences(gathered: Sequence[Mapping[str, str]], names: Sequence[int]) -> dict[str, str]:
    """Return name -> each rank's value, for all entries that differ."""
    differences = {}
    for name in dict.fromkeys(name for each in gathered for name in each):
        values = [each.get(name, _ABSENT) for each in gathered]
        if any(value != values[0] for value in values):
            differences[name] = describe_values(values, names)
    return differences


def describe_values(values: Sequence[str], names: Sequence[int]) -> str:
    """Return text such as ``rank 0 has 6, ranks 1, 2 have 7``."""
    holders: dict[str, list[int]] = {}
    for value, name in zip(values, names):
        holders.setdefault(value, []).append(name)
    each = [
        f"{format_ranks(ranks)} {'has' if len(ranks) == 1 else 'have'} {_short(value)}"
        for value, ranks in holders.items()
    ]
    return ", ".join(each[:_SHOWN]) + (f" and {len(each) - _SHOWN} other values" if len(each) > _SHOWN else "")


def _short(value: str) -> str:
    return value if len(value) <= _WIDTH else f"{value[: _WIDTH - 20]}... ({len(value)} characters)"


def _mismatch_message(differences: Mapping[str, Mapping[str, str]]) -> str:
    differences = {part: names for part, names in differences.items() if names}
    every = [f"{name}: {who}" for part in differences.values() for name, who in part.items()]
    shown = "; ".join(every[:_SHOWN])
    more = f"; and in {len(every) - _SHOWN} more" if len(every) > _SHOWN else ""
    advice = "; ".join(_ADVICE[name] for name in differences)
    return f"the ranks differ in {shown}{more}. Ranks that differ would train different models: {advice}"
