"""``export``: convert a pool to an ordinary LoRA adapter.

The exported function is that of ``whole_pool``: all N adapters, each scaled by K / N,

    y = W x + sum over i of f_i B_i A_i x,    f_i = s_i K / N.

``concat`` concatenates the adapters, which is exact and has rank N r. ``svd`` keeps the best approximation of a smaller rank.
Other checkpoint tensors (trained biases, modules and tokens, resized embeddings) are copied from PEFT's
``get_peft_model_state_dict``.
"""

import warnings
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Literal

import peft
import torch
from peft import LoraConfig
from peft.tuners.lora import LoraLayer
from peft.tuners.lora.layer import ParamWrapper
from torch import Tensor, nn

from ..adapters.export_config import check_fields, check_initialization, plain_config
from ..adapters.exported import PREFIX, Exported, base_name, lora_tensors
from ..adapters.factors import Factors, compress, to_common_rank
from ..base_record import BaseRecord
from ..handle.base import Adapters
from ..util.warn import warn_user
from ..util.wrappers import unwrap
from . import watch
from .choice import indices_of
from .config import KPoolLoraConfig
from .members import Members, find_members, find_tuner
from .targets import adapted_parameter
from .whole import config_of

MODES = ("concat", "svd", "per_adapter")


def export(
    model: nn.Module,
    folder: str | Path | None = None,
    *,
    mode: str = "concat",
    r: int | None = None,
    adapters: Adapters | None = None,
    config: KPoolLoraConfig | None = None,
    save_embedding_layers: bool | Literal["auto"] = "auto",
    trained_unattached: bool = False,
) -> Exported:
    """Convert a pool to ordinary LoRA, which PEFT, vLLM, SGLang and llama.cpp all interpret the same way.

    All layers are zero-padded to one rank and share an integer ``lora_alpha``. Saving warns about any feature that an
    inference engine does not support.

    Args:
        model: A model with a pool, attached or not. It is not modified.
        folder: Where to save the result. None saves nothing.
        mode: ``"concat"`` gives one exact adapter of rank N r. ``"svd"`` gives the best adapter of rank ``r``; ``energy``
            reports how much was kept. ``"per_adapter"`` gives the N adapters, each with its own scaling and folder.
        r: The rank for ``"svd"``. Default: the pool's r.
        adapters: Export only these, as indices or names, and without the factor K / N. That is the function that
            ``pool.step(adapters=...)`` trains. Default: the whole pool.
        config: Provides K and N for a pool that was built manually.
        save_embedding_layers: Whether to include the base model's embeddings, as in PEFT's ``save_pretrained``.
            ``"auto"`` includes them if they are adapted or resized.
        trained_unattached: Allow a pool that an optimizer updated while it was not attached.

    Returns:
        The configs and tensors, and the retained energy.

    Raises:
        RuntimeError: The pool was trained without ``attach`` and ``folder`` is given.
        ValueError: An argument is invalid, there is no pool, or the pool is not plain LoRA (DoRA, other variants,
            ``lora_bias``). The message names the field or layer.

    Examples:
        ```python
        tsugi_kpool.export(model, "lora", mode="svd", r=16)
        served = PeftModel.from_pretrained(base_model, "lora")
        ```
    """
    if mode not in MODES:
        raise ValueError(f"export: mode is {mode!r}, expected one of {', '.join(map(repr, MODES))}")
    if r is not None and (mode != "svd" or isinstance(r, bool) or not isinstance(r, int) or r < 1):
        raise ValueError(f"export: r is {r!r} with mode {mode!r}; expected None, or a positive integer with mode 'svd'")
    if save_embedding_layers not in (True, False, "auto"):
        raise ValueError(f"export: save_embedding_layers is {save_embedding_layers!r}, expected True, False or 'auto'")
    inner = unwrap(model)
    if adapters is None and not trained_unattached and watch.trained_unattached(find_tuner(inner)):
        message = f"export: {watch.UNATTACHED}. Pass trained_unattached=True if this is intended"
        if folder is not None:  # a saved file would be used without any warning
            raise RuntimeError(message)
        warn_user(message)
    source = _Source(model, config, adapters)
    watch.warn_if_held(inner, "export")
    _check_shared(source, mode)
    with torch.no_grad(), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "save_pretrained: the pool holds")  # already reported above
        if mode == "per_adapter":
            result = _per_adapter(source, save_embedding_layers)
        else:
            result = _one_adapter(source, mode, source.configs[0].r if r is None else r, save_embedding_layers)
        record = BaseRecord.of_model(source.model)
    result.base_record = record if record.samples else None  # a model on the meta device has none
    return result if folder is None else result.written(folder, "export")


class _Source:
    """A validated pool with the tensors and layers to export."""

    def __init__(self, model: nn.Module, config: KPoolLoraConfig | None, adapters: Adapters | None):
        inner = unwrap(model)
        # A user's module may contain the PeftModel. Adapters that were injected in place have none.
        self.model = next((module for module in inner.modules() if isinstance(module, peft.PeftModel)), inner)
        tuner, config = find_tuner(self.model), config_of(model, config, "export")
        self.members = find_members(self.model, config.n_adapters)
        names = self.members.names
        self.indices = range(len(names)) if adapters is None else indices_of(adapters, names, "export")
        self.members = replace(self.members, names=tuple(names[i] for i in self.indices))
        #: One config, or one per adapter for a manually built pool.
        self.configs: list[LoraConfig] = [config] if tuner is not None else _member_configs(self.model, self.members)
        for each in self.configs:
            check_fields(each)
            check_initialization(each)
        self.share = config.share if adapters is None else 1.0  # K / N
        paths = {module: name for name, module in self.model.named_modules()}
        self.layers = {base_name(paths[layer]): layer for layer in self.members.layers}  # by checkpoint path
        self.state = _state_dict(self.model)
        applied = config.share if self.members.whole else 1.0  # the part of K / N that the scalings already include
        self.adapters = {
            path: _adapters(path, paths[layer], layer, self.members, self.state, applied)
            for path, layer in self.layers.items()
        }
        self.pool = None if tuner is None else tuner.active_pool  # PEFT's adapter name, unless built manually

    def extra_tensors(self, save_embedding_layers: bool | str, member: str | None = None) -> dict[str, Tensor]:
        """Copy the checkpoint's tensors other than A and B. ``member`` selects one adapter of a manually built pool."""
        owners = [self.pool] if self.pool is not None else [member] if member else list(self.members.names)
        found: dict[str, Tensor] = {}
        for owner in owners:
            found |= peft.get_peft_model_state_dict(
                self.model, state_dict=self.state, adapter_name=owner, save_embedding_layers=save_embedding_layers
            )
        found = {PREFIX + base_name(name): tensor for name, tensor in found.items()}
        lora = tuple(f"{PREFIX}{path}.lora_" for path in self.layers)
        return {name: _copy(name, tensor) for name, tensor in found.items() if not name.startswith(lora)}

    def exported(
        self, config: LoraConfig, layers: dict[str, list[Factors]], extra: dict[str, Tensor]
    ) -> tuple[LoraConfig, dict[str, Tensor]]:
        """Return the config and tensors of the adapter that sums ``layers`` and includes ``extra``."""
        r, alpha, plain = to_common_rank(layers)
        names = {base_name(name) for name in _names_without_adapters(self.model)}
        parameters = {path: name for path in layers if (name := adapted_parameter(path, self.layers[path])) is not None}
        return plain_config(config, set(layers), r, alpha, self.model, names, parameters), extra | lora_tensors(plain)


def _names_without_adapters(module: nn.Module, name: str = "") -> Iterator[str]:
    """Yield the names of all modules except the many inside LoRA layers."""
    yield name
    for child_name, child in module.named_children():
        if not (isinstance(module, LoraLayer) and child_name != "base_layer"):
            yield from _names_without_adapters(child, f"{name}.{child_name}" if name else child_name)


def _member_configs(model: nn.Module, members: Members) -> list[LoraConfig]:
    known: dict[str, LoraConfig] = next(
        (module.__dict__["peft_config"] for module in model.modules() if "peft_config" in module.__dict__), {}
    )
    missing = [name for name in members.names if name not in known]
    if missing:
        raise ValueError(
            f"export: the model's peft_config has no {missing[0]!r}, only {list(known)}: build the pool with PEFT"
        )
    return [known[name] for name in members.names]


def _state_dict(model: nn.Module) -> dict[str, Tensor]:
    """Return the state dict, including tensors that accelerate offloaded."""
    state = model.state_dict()
    if any(hasattr(module, "_hf_hook") for module in model.modules()):
        from accelerate.utils.modeling import get_state_dict_offloaded_model

        state = state | get_state_dict_offloaded_model(model)
    return state


def _copy(name: str, tensor: Tensor) -> Tensor:
    if tensor.is_meta:
        raise ValueError(
            f"export: {name} has no values (it is on the meta device): load or materialize the model first"
        )
    return tensor.detach().clone(memory_format=torch.contiguous_format)


def _adapters(
    path: str, name: str, layer: LoraLayer, members: Members, state: dict[str, Tensor], applied: float
) -> dict[str, Factors]:
    """Return a layer's adapters, and raise ValueError if one is not plain LoRA."""
    if layer.merged:
        raise ValueError(f"export: {path} is merged; unmerge it first")
    found = {}
    for member in members.names:
        embedding = member in layer.lora_embedding_A
        if not embedding and member not in layer.lora_A:
            continue
        if member in layer.lora_variant:
            variant = type(layer.lora_variant[member]).__name__
            raise ValueError(f"export: {path} has the variant {variant}, not plain LoRA")
        keys = (f"lora_embedding_{x}.{member}" if embedding else f"lora_{x}.{member}.weight" for x in "AB")
        A, B = (state[f"{name}.{key}"].detach() for key in keys)
        if A.is_meta or B.is_meta:
            raise ValueError(f"export: the adapter {member} of {path} has no values (meta device): load it first")
        experts = layer.num_experts if isinstance(layer, ParamWrapper) else 1
        groups = 1 if isinstance(layer, ParamWrapper) else getattr(layer.get_base_layer(), "groups", 1)
        found[member] = Factors(A, B, layer.scaling[member] / applied, experts, groups, embedding)
    return found


def _one_adapter(source: _Source, mode: str, max_rank: int, save_embedding_layers: bool | str) -> Exported:
    """Export the whole pool as one adapter, of rank at most ``max_rank`` in ``"svd"`` mode."""
    layers = {
        path: [replace(adapter, scaling=adapter.scaling * source.share) for adapter in adapters.values()]
        for path, adapters in source.adapters.items()
        if adapters
    }
    energy, layer_energy = 1.0, dict[str, float]()
    if mode == "svd":
        layers, energy, layer_energy = compress(layers, max_rank, "export")
    config, tensors = source.exported(source.configs[0], layers, source.extra_tensors(save_embedding_layers))
    return Exported(mode, {"default": config}, {"default": tensors}, energy, layer_energy)


def _per_adapter(source: _Source, save_embedding_layers: bool | str) -> Exported:
    shared = source.extra_tensors(save_embedding_layers) if source.pool is not None else {}
    configs, tensors = {}, {}
    for place, (i, member) in enumerate(zip(source.indices, source.members.names)):
        own = {path: [adapters[member]] for path, adapters in source.adapters.items() if member in adapters}
        extra = source.extra_tensors(save_embedding_layers, member) if source.pool is None else shared
        config = source.configs[place if source.pool is None else 0]
        configs[f"adapter_{i}"], tensors[f"adapter_{i}"] = source.exported(config, own, extra)
    return Exported("per_adapter", configs, tensors)


def _check_shared(source: _Source, mode: str) -> None:
    """Reject per-adapter modules in a single exported adapter, and shared biases in per-adapter exports."""
    other = "concat" if mode == "per_adapter" else "per_adapter"
    for member, config in zip(source.members.names, source.configs if source.pool is None else []):
        for name in ("bias",) if mode == "per_adapter" else ("modules_to_save", "trainable_token_indices"):
            value = getattr(config, name, None)
            if value and value != "none":
                scope = "is shared by all adapters" if name == "bias" else "belongs to one adapter"
                raise ValueError(
                    f"export: {name} of {member!r} is {value!r}. In a manually built pool it {scope}, so mode {mode!r} "
                    f"would lose it; use mode={other!r}"
                )
