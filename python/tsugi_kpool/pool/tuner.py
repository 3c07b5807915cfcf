"""The KPOOL method for PEFT. PEFT treats a pool as one adapter and saves, loads, activates and deletes it by name."""

import contextlib
import copy
import re
import warnings
from collections.abc import Iterator, Sequence
from operator import attrgetter
from typing import Any

import peft
import torch
from peft.mapping import PEFT_TYPE_TO_CONFIG_MAPPING, PEFT_TYPE_TO_PREFIX_MAPPING, PEFT_TYPE_TO_TUNER_MAPPING
from peft.tuners.lora import LoraLayer
from peft.tuners.tuners_utils import BaseTuner, _delete_auxiliary_adapter, onload_layer
from peft.utils.other import AuxiliaryTrainingWrapper
from peft.utils.other import _set_adapter as _set_auxiliary_adapter
from torch import nn

from ..backend.injection import backend_of
from ..backend.swap import use_backend
from ..util.warn import warn_user
from .config import KPOOL, KPoolLoraConfig
from .freezing import preserve_requires_grad, set_requires_grad_flags
from .members import Before, PoolTuner, collect_parameters, member_names
from .named import patch_set_adapter
from .rebuild import replacing_pool, unwrap_base_model
from .targets import translate_fused_experts, warn_of_unmatched
from .tying import tie_heads, untie_bases
from .watch import UNATTACHED, LookForUnattached, trained_unattached, warn_if_held
from .whole import whole_pool

__all__ = ["KPoolLoraConfig", "KPoolModel"]


class KPoolModel(PoolTuner):
    """PEFT tuner that builds and manages the N adapters of each pool.

    Examples:
        >>> model = get_peft_model(base, KPoolLoraConfig(n_adapters=8, k_active=2))
        >>> model.base_model.active_members
        ['adapter_0', 'adapter_1']
    """

    def __init__(self, model: nn.Module, peft_config: Any, adapter_name: str, *args: Any, **kwargs: Any):
        # inject_adapter_in_model passes a bare config and then discards the tuner, which tracks the active adapters.
        if not isinstance(peft_config, dict):
            raise ValueError(
                "a pool requires a PeftModel: use get_peft_model(model, KPoolLoraConfig(...)) or PeftModel.from_pretrained("
                "model, folder). To use transformers' add_adapter or from_pretrained, export the pool first"
            )
        #: Maps a reference pool added by TRL to the trained pool, until the reference is first activated.
        self._references: dict[str, str] = {}
        self._copied_from: dict[str, str] = {}
        #: Pools activated for training. Any of their parameters that are frozen were frozen by the user.
        self._training: list[str] = []
        #: The requires_grad flags of inactive pools, saved when they were deactivated.
        self._flags_of_others: dict[str, list[bool]] = {}
        model = unwrap_base_model(model)
        with replacing_pool(model, adapter_name):
            super().__init__(model, peft_config, adapter_name, *args, **kwargs)

    def _check_new_adapter_config(self, config: Any) -> None:
        if not isinstance(config, KPoolLoraConfig):
            raise ValueError(f"a pool requires a KPoolLoraConfig, got {type(config).__name__}")
        super()._check_new_adapter_config(config)

    def inject_adapter(self, model: nn.Module, adapter_name: str, *args: Any, **kwargs: Any) -> None:
        config = self.peft_config[adapter_name]
        is_new = not config.inference_mode  # a loaded checkpoint was already checked when it was built
        if is_new:
            translate_fused_experts(config, model)
        requested = copy.copy(config)  # PEFT resolves the targets in place
        others = [pool for pool in self.pools if pool != adapter_name]
        for other in others:
            # TRL passes the same config object when it adds a reference.
            if self.peft_config[other] is config and self._is_trained(other):
                self._references[adapter_name] = other
        training = self._training
        # PEFT preserves the flags itself since 0.22.
        with preserve_requires_grad(p for pool in others for p in self._parameters_of(pool)):
            super().inject_adapter(model, adapter_name, *args, **kwargs)
        if others:
            self._training = training
        self._retie_heads()
        if self.before_whole is not None:  # match the scaling that begin_whole gave the other pools
            factors = dict.fromkeys(self.members(adapter_name), config.share)
            self.before_whole.scale(self._layers(), factors)
        if is_new:
            warn_of_unmatched(requested, model, adapter_name, self.members(adapter_name)[0])

    def _create_and_replace(
        self,
        lora_config: Any,
        adapter_name: str,
        target: nn.Module,
        target_name: str,
        parent: nn.Module,
        current_key: str,
        **kwargs: Any,
    ) -> None:
        parameter = kwargs.get("parameter_name")
        for member in self.members(adapter_name):
            # Parameter wrappers can be nested, so the parent's child is not always the wrapper for this parameter.
            if parameter is None or getattr(target, "parameter_name", None) != parameter:
                target = getattr(parent, target_name)
            with _hide_other_adapters(target, member):
                super()._create_and_replace(lora_config, member, target, target_name, parent, current_key, **kwargs)

    def _post_injection_hook(self, model: nn.Module, config: Any, adapter_name: str) -> None:
        super()._post_injection_hook(model, config, adapter_name)
        if getattr(config, "target_modules_to_tie", None):
            self.register_load_state_dict_post_hook(_tie_after_load)
        use_backend(self)
        LookForUnattached.install(self)

    def _unload_and_optionally_merge(self, *args: Any, **kwargs: Any) -> nn.Module:
        LookForUnattached.remove(self.model)
        return super()._unload_and_optionally_merge(*args, **kwargs)

    def _get_module_names_tied_with_embedding(self) -> list[str]:
        # If another pool already wraps the layer, the tied weight is in its base layer, but PEFT expects the wrapper.
        return [name.removesuffix(".base_layer") for name in super()._get_module_names_tied_with_embedding()]

    def _retie_heads(self) -> None:
        for pool, config in self.peft_config.items():
            tie_heads(self.model, config, self.members(pool))

    def _apply(self, fn: Any, recurse: bool = True) -> nn.Module:
        super()._apply(fn, recurse)
        self._retie_heads()
        return self

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state)
        if "_modules" not in self.model.__dict__:
            return  # the copy started from the base model, which is not restored yet
        self._retie_heads()
        if (backend := backend_of(self)) in ("auto", "tsugi"):  # layers are pickled as plain PEFT layers
            use_backend(self, backend)

    def _cast_adapter_dtype(self, adapter_name: str, autocast_adapter_dtype: bool = True) -> None:
        parameters: dict[str, list[nn.Parameter]] = {name: [] for name in self.members(adapter_name)}
        for layer in self._layers():
            collect_parameters(layer, parameters)
        for member, own in parameters.items():
            if any(p.dtype not in (torch.float32, torch.float64) for p in own):  # each call traverses the model
                super()._cast_adapter_dtype(member, autocast_adapter_dtype)
        self._retie_heads()

    def copy_pool(self, source: str, target: str) -> None:
        """Copy all trainable weights of ``source`` to the existing pool ``target``, such as a DPO or GRPO reference.

        ``set_adapter(target)`` then activates the counterparts of the K active adapters of ``source``, so both pools
        give the same output until ``source`` is updated.

        Raises:
            ValueError: If a pool does not exist, or they differ in n_adapters, scaling, r or layers. Nothing is copied.

        Examples:
            >>> model.add_adapter("ref", model.peft_config["default"])
            >>> model.base_model.copy_pool("default", "ref")
        """
        for argument, pool in (("source", source), ("target", target)):
            if pool not in self.peft_config:
                raise ValueError(f"copy_pool: {argument} is {pool!r}; the pools are {list(self.peft_config)}")
        if source == target:
            raise ValueError(f"copy_pool: source and target must differ, but are both {source!r}")
        for name in ("n_adapters", "k_active", "all_learn", "lora_alpha", "use_rslora", "alpha_pattern"):
            one, other = (getattr(self.peft_config[pool], name) for pool in (source, target))
            if one != other:
                raise ValueError(f"copy_pool: {name} is {one!r} in {source!r} and {other!r} in {target!r}")
        source_member, target_member = (self.members(pool)[0] for pool in (source, target))
        if any((source_member in layer.scaling) != (target_member in layer.scaling) for layer in self._layers()):
            raise ValueError(
                f"copy_pool: {source!r} and {target!r} adapt different layers; use the same target_modules"
            )
        parameters, copies = self._parameters_of(source), self._parameters_of(target)
        if [p.shape for p in parameters] != [p.shape for p in copies]:
            raise ValueError(
                f"copy_pool: {source!r} and {target!r} differ in parameter shapes; use the same r and modules_to_save"
            )
        with torch.no_grad():
            for parameter, copied in zip(parameters, copies):
                copied.copy_(parameter)
        self._references.pop(target, None)
        self._copied_from[target] = source
        if source in self.trained_unattached:
            self.trained_unattached.add(target)

    def _active_of_source(self, pool: str) -> list[str]:
        """Return a copied pool's counterparts of the adapters that are active in its source."""
        source = self._copied_from.get(pool)
        if source is None or source not in self.peft_config or self.active_adapters != [source]:
            return []
        counterparts = dict(zip(self.members(source), self.members(pool)))
        return [counterparts[name] for name in self.active_members]

    def _is_trained(self, pool: str) -> bool:
        """Return whether any adapter has moved from PEFT's no-op initialization (B = 0, or A = 0 for embeddings)."""
        for layer in self._layers():
            for member in self.members(pool):
                zero = layer.lora_B[member].weight if member in layer.lora_B else layer.lora_embedding_A.get(member)
                if zero is not None and not zero.is_meta and bool(zero.any()):
                    return True
        return False

    def _check_reference(self, pools: Sequence[str], inference_mode: bool) -> None:
        """Warn if a reference pool is first used without gradients and is not a copy of the trained pool."""
        for pool in [pool for pool in pools if pool in self._references]:
            trained = self._references.pop(pool)
            is_to_train = torch.is_grad_enabled() and not inference_mode
            pairs = zip(self._parameters_of(trained), self._parameters_of(pool))
            if not is_to_train and not all(torch.equal(p, q) for p, q in pairs):
                fresh = "still has B = 0, so it matches the base model"
                warn_user(
                    f"pool {pool!r} was added after pool {trained!r} was trained and "
                    f"{'is not a copy of it' if self._is_trained(pool) else fresh}. To use it as a reference (as TRL does), "
                    f"call model.base_model.copy_pool({trained!r}, {pool!r}) before training"
                )

    def set_adapter(self, adapter_name: str | list[str], inference_mode: bool = False) -> None:
        """Activate a pool, or individual adapters of a pool, by name.

        For training, a pool activates the K adapters of its current or last step. Before the first step these are the
        first K, or the source's K after :meth:`copy_pool`. For inference or inside ``whole_pool``, it activates all N,
        scaled by K / N. ``requires_grad`` is set on all N, so an optimizer created at any time covers the whole pool.
        Parameters that you froze are frozen again when the pool is reactivated.
        """
        names = [adapter_name] if isinstance(adapter_name, str) else list(adapter_name)
        pools: list[str] = []
        active: list[str] = []
        for name in names:
            owner = name if name in self.peft_config else self.pool_of(name)
            if owner is None:
                raise ValueError(f"set_adapter: there is no pool or adapter {name!r}; pools: {list(self.peft_config)}")
            if owner not in pools:
                pools.append(owner)
            active += [name] if name != owner else self._resolve_members(owner, inference_mode)
        self.is_named = not set(names) <= set(self.peft_config)
        if inference_mode or self.is_named:
            self.leave_whole()
        self._check_reference(pools, inference_mode)
        flags = {pool: [p.requires_grad for p in self._parameters_of(pool)] for pool in self._training}
        _set_auxiliary_adapter(self.model, pools[0] if len(pools) == 1 else pools, inference_mode=inference_mode)

        whole = inference_mode and any(name in self.peft_config for name in names)
        members = [member for pool in pools for member in self.members(pool)]
        self.active_members[:] = active
        for layer in self._layers():
            if layer.merged:
                warn_user("set_adapter: the model is merged; unmerging it first")
                layer.unmerge()
            layer.set_adapter(dict.fromkeys(members), inference_mode=inference_mode)  # sets requires_grad
            layer._active_adapter = self.active_members
            for pool, config in self.peft_config.items():
                scale = config.share if whole and pool in pools else 1.0
                if whole or self.whole:
                    for member in self.members(pool):
                        layer.set_scale(member, scale)
        self.whole = whole
        self.active_adapter = pools[0] if len(pools) == 1 else pools
        self._restore_requires_grad(flags, [] if inference_mode else pools)

    def _enable_peft_forward_hooks(self, *args: Any, **kwargs: Any) -> contextlib.AbstractContextManager[None]:
        hooks = super()._enable_peft_forward_hooks(*args, **kwargs)
        return hooks if kwargs.get("adapter_names") is None else self._answering_alone(hooks)

    @contextlib.contextmanager
    def _answering_alone(self, hooks: contextlib.AbstractContextManager[None]) -> Iterator[None]:
        """Enter PEFT's hooks for ``adapter_names``. An adapter that has a sample to itself is not scaled by K / N."""
        scaled = self.pools if self.before_whole is not None else self.active_adapters if self.whole else []
        factors = {member: 1 / self.peft_config[pool].share for pool in scaled for member in self.members(pool)}
        before = Before("", [])
        before.scale(self._layers() if factors else [], factors)
        was_named = self.is_named
        self.is_named = True
        try:
            with hooks:
                yield
        finally:
            self.is_named = was_named
            before.restore_scaling()

    def _parameters_of(self, pool: str) -> list[nn.Parameter]:
        """Return the parameters of a pool's adapters and of its auxiliary modules, such as ``modules_to_save``."""
        members: dict[str, list[nn.Parameter]] = {member: [] for member in self.members(pool)}
        auxiliary: list[nn.Parameter] = []
        for module in self.model.modules():
            if isinstance(module, LoraLayer):
                collect_parameters(module, members)
            elif isinstance(module, AuxiliaryTrainingWrapper):
                for copies in (attrgetter(name)(module) for name in module.adapter_layer_names):
                    if pool in copies:
                        own = copies[pool]
                        auxiliary += [own] if isinstance(own, nn.Parameter) else own.parameters()
        return [p for own in members.values() for p in own] + auxiliary

    def _restore_requires_grad(self, flags: dict[str, list[bool]], pools: list[str]) -> None:
        """Restore user-set flags after PEFT unfroze ``pools``. ``flags`` belong to the previously training pools."""
        for pool in pools:
            before = flags[pool] if pool in flags else self._flags_of_others.pop(pool, [])
            if any(before) or pool not in flags:  # activating a fully frozen pool by name unfreezes it
                set_requires_grad_flags(self._parameters_of(pool), before)
        self._flags_of_others.update({pool: own for pool, own in flags.items() if pool not in pools})
        self._training = pools

    def _resolve_members(self, pool: str, inference_mode: bool) -> list[str]:
        """Return the adapters that ``set_adapter(pool)`` activates."""
        members = self.members(pool)
        if inference_mode or self.before_whole is not None:
            return list(members)
        if pool in self.chosen:
            return self.chosen[pool]
        k = self.peft_config[pool].learning
        now = [name for name in self.active_members if name in members]
        if len(now) == k and not self.whole:
            return now
        return self._active_of_source(pool) or list(members[:k])

    def set_requires_grad(self, adapter_names: str | Sequence[str], requires_grad: bool = True) -> None:
        names = [adapter_names] if isinstance(adapter_names, str) else adapter_names
        members = [member for name in names for member in (self.members(name) if name in self.peft_config else (name,))]
        super().set_requires_grad(members, requires_grad)

    def disable_adapter_layers(self) -> None:
        with preserve_requires_grad(self.model.parameters()):
            super().disable_adapter_layers()

    def enable_adapter_layers(self) -> None:
        with preserve_requires_grad(self.model.parameters()):
            super().enable_adapter_layers()

    def delete_adapter(self, adapter_name: str) -> None:
        """Delete a pool and all N of its adapters."""
        if adapter_name not in self.peft_config:
            owner = self.pool_of(adapter_name)
            if owner is None:
                raise ValueError(f"delete_adapter: there is no pool {adapter_name!r}; pools: {list(self.peft_config)}")
            raise ValueError(
                f"delete_adapter: {adapter_name!r} is one of the {self.peft_config[owner].n_adapters} adapters of pool "
                f"{owner!r} and cannot be deleted individually; call delete_adapter({owner!r})"
            )
        members = self.members(adapter_name)
        layers = self._layers()
        if any(set(members) & set(layer.merged_adapters) for layer in layers):
            raise ValueError(f"delete_adapter: pool {adapter_name!r} is merged; unmerge it first")
        was_active = adapter_name in self.active_adapters
        self._references = {
            pool: other for pool, other in self._references.items() if adapter_name not in (pool, other)
        }
        self._training = [pool for pool in self._training if pool != adapter_name]
        self.trained_unattached.discard(adapter_name)
        for mapping in (self.peft_config, self.chosen, self._copied_from, self._flags_of_others):
            mapping.pop(adapter_name, None)
        if self.before_whole is not None and self.before_whole.pool == adapter_name:
            self.leave_whole()
        remaining = list(self.peft_config)
        for layer in layers:
            layer._active_adapter = []  # keeps PEFT from activating a replacement
            for member in members:
                layer.delete_adapter(member)
            layer._active_adapter = self.active_members
        _delete_auxiliary_adapter(self.model, adapter_name=adapter_name, new_active_adapters=remaining[:1] or None)
        if not was_active:
            return
        self.active_members.clear()
        if remaining:
            warn_user(f"delete_adapter: deleted the active pool {adapter_name!r}; activating {remaining[0]!r}")
            self.set_adapter(remaining[0], inference_mode=self.peft_config[remaining[0]].inference_mode)
        else:
            self.active_adapter = []

    def merge_and_unload(
        self, progressbar: bool = False, safe_merge: bool = False, adapter_names: list[str] | None = None
    ) -> nn.Module:
        """Merge all N adapters, scaled by K / N, into the base model and return it."""
        if adapter_names is not None and list(adapter_names) != [self.active_pool]:
            raise ValueError(
                f"merge_and_unload: adapter_names is {adapter_names!r}, but only the whole active pool can be merged. "
                "Omit adapter_names, and call set_adapter first to select a different pool"
            )
        if trained_unattached(self):
            warn_user(f"merge_and_unload: {UNATTACHED}")
        self._check_merge_allowed()  # fail before modifying any weights
        heads = untie_bases(self.model, self.peft_config[self.active_pool])
        with whole_pool(self), warnings.catch_warnings():
            warnings.filterwarnings(
                "ignore", "All adapters are already merged|Input and output embeddings are no longer tied"
            )
            for layer in self._layers():
                with onload_layer(layer), _upcast_to_float32(layer.get_base_layer()):
                    layer.merge(safe_merge, list(self.members(self.active_pool)))
            merged = super().merge_and_unload(progressbar, safe_merge)  # handles PEFT's remaining wrappers
        for key in heads:
            merged.get_submodule(key).weight = merged.get_input_embeddings().weight
        if heads:
            merged.config.tie_word_embeddings = True
        return merged

    def merge_adapter(self, adapter_names: list[str] | None = None, safe_merge: bool = False) -> None:
        raise NotImplementedError(
            "merge_adapter: not supported, because a pool's active adapters change; call merge_and_unload() or export()"
        )

    def add_weighted_adapter(self, *args: Any, **kwargs: Any) -> None:
        raise NotImplementedError(
            "add_weighted_adapter: not supported; combine a pool's adapters with export(model, mode='concat' or 'svd')"
        )

    @classmethod
    def _get_adapter_state_dict(
        cls, model: nn.Module, config: Any, adapter_name: str, state_dict: Any, unwanted_adapter_names: Any
    ) -> dict[str, Any]:
        warn_if_held(model, "save_pretrained")
        found = super()._get_adapter_state_dict(model, config, adapter_name, state_dict, unwanted_adapter_names)
        return _without_other_pools(model, found, adapter_name)

    @classmethod
    def _remove_adapter_name_from_key(cls, key: str, adapter_name: str) -> str:
        """Convert a parameter name to its checkpoint key, which uses ``adapter_{i}`` regardless of the pool's name."""
        if adapter_name == "default":
            return key
        return re.sub(rf"(\.lora_\w+\.){re.escape(adapter_name)}_(adapter_\d+)(?=\.|$)", r"\1\2", key)

    @classmethod
    def _remap_adapter_state_dict_for_load(
        cls, model: nn.Module, config: KPoolLoraConfig, adapter_name: str, state_dict: dict[str, Any]
    ) -> dict[str, Any]:
        """Convert checkpoint keys to parameter names. Raises ValueError unless all N adapters are present."""
        if adapter_name != "default":
            pattern = re.compile(r"(\.lora_\w+\.)(adapter_\d+)(?=\.|$)")
            state_dict = {pattern.sub(rf"\1{adapter_name}_\2", key): value for key, value in state_dict.items()}
        members = set(member_names(adapter_name, config.n_adapters))
        plain = {key.removeprefix("base_model.model.") for key in state_dict}
        keys = (name.removeprefix("base_model.model.") for name in model.state_dict())
        own = (key for key in keys if ".lora_" in key and not members.isdisjoint(key.split(".")))
        if missing := [key for key in own if key not in plain]:
            raise ValueError(
                f"the checkpoint is incomplete for a pool with n_adapters={config.n_adapters}: "
                f"{len(missing)} tensors are missing, the first is {missing[0]}"
            )
        return state_dict


@contextlib.contextmanager
def _hide_other_adapters(layer: nn.Module, member: str) -> Iterator[None]:
    """Hide a layer's other adapters while PEFT adds ``member``. PEFT iterates over all of them, which is O(N^2)."""
    if not isinstance(layer, LoraLayer):
        yield
        return
    names, hidden = layer.adapter_layer_names, {}
    for name in dict.fromkeys((*names, *layer.other_param_names)):
        adapters = getattr(layer, name, None)
        if isinstance(adapters, (nn.ModuleDict, nn.ParameterDict)):
            hidden[name] = adapters
            setattr(layer, name, type(adapters)({member: adapters[member]} if member in adapters else {}))
    try:
        yield
    finally:
        for name, adapters in hidden.items():
            adapters.update(getattr(layer, name))
            setattr(layer, name, adapters)
        if set(layer.adapter_layer_names) == set(names):
            layer.adapter_layer_names = names  # DoRA appends to it whenever it sees a "first" adapter


def _tie_after_load(tuner: KPoolModel, incompatible: Any) -> None:
    tuner._retie_heads()


def _without_other_pools(model: Any, state: dict[str, Any], pool: str) -> dict[str, Any]:
    """Drop the weights of all other adapters, whether they belong to a pool or not."""
    members = set(member_names(pool, model.peft_config[pool].n_adapters))
    is_lora = re.compile(r"\.lora_(A|B|embedding_A|embedding_B|magnitude_vector)\b").search
    return {key: value for key, value in state.items() if not is_lora(key) or members.intersection(key.split("."))}


@contextlib.contextmanager
def _upcast_to_float32(base: nn.Module) -> Iterator[None]:
    """Temporarily upcast a layer's 16-bit parameters: rounding after each of N merges would lose most of the update."""
    own = base.named_parameters(recurse=False)
    dtypes = {name: p.dtype for name, p in own if p.dtype in (torch.bfloat16, torch.float16)}
    for name in dtypes:
        getattr(base, name).data = getattr(base, name).data.float()
    try:
        yield
    finally:
        for name, dtype in dtypes.items():  # look up by name: lora.MultiheadAttention replaces the tensor
            getattr(base, name).data = getattr(base, name).data.to(dtype)


def _patch_peft_0_20() -> None:
    """Patch the state dict functions of PEFT 0.20, which do not let a tuner rename its checkpoint keys."""
    import peft.peft_model as user
    import peft.utils.save_and_load as owner

    get, put = owner.get_peft_model_state_dict, owner.set_peft_model_state_dict

    def get_peft_model_state_dict(
        model: Any, state_dict: Any = None, adapter_name: str = "default", *args: Any, **kwargs: Any
    ) -> dict[str, Any]:
        found = get(model, state_dict, adapter_name, *args, **kwargs)
        if model.peft_config[adapter_name].peft_type == KPOOL:
            warn_if_held(model, "save_pretrained")
            found = _without_other_pools(model, found, adapter_name)
            found = {KPoolModel._remove_adapter_name_from_key(key, adapter_name): value for key, value in found.items()}
        return found

    def set_peft_model_state_dict(
        model: Any, peft_model_state_dict: Any, adapter_name: str = "default", *args: Any, **kwargs: Any
    ) -> Any:
        config = model.peft_config[adapter_name]
        if config.peft_type != KPOOL:
            return put(model, peft_model_state_dict, adapter_name, *args, **kwargs)
        state = KPoolModel._remap_adapter_state_dict_for_load(model, config, adapter_name, dict(peft_model_state_dict))
        insert = owner._insert_adapter_name_into_state_dict
        owner._insert_adapter_name_into_state_dict = lambda state_dict, **_: state_dict
        try:
            return put(model, state, adapter_name, *args, **kwargs)
        finally:
            owner._insert_adapter_name_into_state_dict = insert

    for module in (owner, user, peft.utils, peft):
        module.get_peft_model_state_dict = get_peft_model_state_dict
        module.set_peft_model_state_dict = set_peft_model_state_dict


# register_peft_method rejects a duplicate prefix, but KPOOL shares LoRA's on purpose.
PEFT_TYPE_TO_PREFIX_MAPPING[KPOOL] = KPoolModel.prefix
PEFT_TYPE_TO_CONFIG_MAPPING[KPOOL] = KPoolLoraConfig
PEFT_TYPE_TO_TUNER_MAPPING[KPOOL] = KPoolModel
patch_set_adapter()
if not hasattr(BaseTuner, "_get_adapter_state_dict"):
    _patch_peft_0_20()
