"""Find a pool's N adapters in a model and track which are active.

Each is an ordinary LoRA adapter with its own parameters, so inactive ones get no gradient. All layers share one
``_active_adapter`` list, so writing K names to it activates those adapters everywhere.
"""

import weakref
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from peft import PeftModel
from peft.tuners.lora import LoraLayer, LoraModel
from torch import nn

from ..sync.fragments import adapter_parameters
from ..util.warn import warn_user
from .config import KPoolLoraConfig


def member_names(pool: str, n: int) -> tuple[str, ...]:
    """Return a pool's adapter names: ``adapter_0``, ... for ``default``, otherwise ``{pool}_adapter_0``, ..."""
    prefix = "adapter_" if pool == "default" else f"{pool}_adapter_"
    return tuple(f"{prefix}{i}" for i in range(n))


@dataclass
class Members:
    """A pool's layers and parameters, cached so that steps never traverse the model."""

    names: tuple[str, ...]
    layers: list[LoraLayer]
    parameters: list[list[nn.Parameter]]  # per adapter, in layer order, A before B
    active: list[str]  # shared by all layers
    pool: str = "default"
    tuner_reference: "weakref.ref[PoolTuner] | None" = None  # weak, so the pool registry does not keep the model alive

    @property
    def tuner(self) -> "PoolTuner | None":
        """The pool's tuner, or None for a manually built pool."""
        return None if self.tuner_reference is None else self.tuner_reference()

    @property
    def is_manual(self) -> bool:
        """Whether the pool was built manually from ordinary LoRA adapters."""
        return self.tuner_reference is None

    def activate(self, indices: Sequence[int]) -> None:
        """Activate these adapters in every layer. The cost does not depend on N."""
        names, tuner = [self.names[i] for i in indices], self.tuner
        if tuner is not None:
            tuner.chosen[self.pool] = names  # set_adapter(pool) restores this selection
            if tuner.whole or tuner.active_adapters != [self.pool]:
                tuner.set_adapter(self.pool)
        self._set_active(names)

    def activate_in(self, model: nn.Module | None, indices: Sequence[int]) -> None:
        """Like :meth:`activate`, but first make this pool the active adapter of ``model``."""
        if self.tuner is not None and self.pool not in self.tuner.peft_config:
            raise RuntimeError(
                f"pool.step: the pool {self.pool!r} was deleted from the model; call pool.close(flush=False), then attach(model)"
            )
        if self.tuner is not None and self.tuner.active_adapters != [self.pool] and isinstance(model, PeftModel):
            model.set_adapter(self.pool)  # PeftModel tracks the active adapter too
        self.activate(indices)

    def _set_active(self, names: Sequence[str]) -> None:
        self.active[:] = names
        for layer in self.layers:
            # PEFT's set_adapter replaces the shared list.
            if layer._active_adapter is not self.active:
                layer._active_adapter = self.active

    def now_active(self) -> list[str]:
        """Return the names of the currently active adapters, which may belong to another pool."""
        return list(self.layers[0].active_adapters)

    def now_computing(self) -> list[nn.Parameter]:
        """Return the parameters of this pool's currently active adapters."""
        active = set(self.now_active())
        return [p for name, own in zip(self.names, self.parameters) if name in active for p in own]

    def computes(self) -> tuple:
        """Return a comparable snapshot of the active adapters, their scaling, and whether adapters are disabled."""
        layer = self.layers[0]
        names = tuple(self.now_active())
        scaling = tuple(layer.scaling.get(name) for name in names)
        return names, scaling, bool(layer.disable_adapters)

    def restore_active(self, in_step: bool) -> None:
        """Restore a manually built pool's active adapters after one of them was activated by name.

        Code that switches to a reference adapter and back, such as TRL, can restore only one name. That name stands
        for the K active adapters during a step, and for the whole pool during evaluation.
        """
        if not (in_step or self.shows_whole):
            return
        wanted, active = list(self.names) if self.shows_whole else self.active, self.now_active()
        if self.tuner is not None or active == wanted or not set(active) <= set(self.names):
            return
        if self.shows_whole:
            for layer in self.layers:
                layer._active_adapter = wanted
        else:
            self.activate([self.names.index(name) for name in wanted])

    @property
    def shows_whole(self) -> bool:
        """Whether :meth:`begin_whole` is in effect."""
        return _BEFORE in self._owner.__dict__

    @property
    def whole(self) -> bool:
        """Whether all N adapters are active and already scaled by K / N."""
        return self.shows_whole or (self.tuner is not None and self.tuner.whole)

    @property
    def _owner(self) -> nn.Module:
        """The module that stores the whole-pool state, so that copies of the model inherit it."""
        return self.layers[0] if self.tuner is None else self.tuner

    def begin_whole(self, factor: float) -> None:
        """Activate all N adapters, each scaled by ``factor``, until :meth:`end_whole`.

        Other pools are scaled by their own K / N, in case one of them is activated in the meantime.
        """
        tuner, factors = self.tuner, dict.fromkeys(self.names, factor)
        if tuner is not None:
            for pool, config in tuner.peft_config.items():
                factors |= dict.fromkeys(member_names(pool, config.n_adapters), config.share)
        before = self._owner.__dict__[_BEFORE] = Before(self.pool, self.now_active())
        before.scale(self.layers if tuner is None else tuner._layers(), factors)
        self._set_active(self.names)

    def end_whole(self, model: nn.Module | None = None) -> None:
        """Undo :meth:`begin_whole`, if still in effect. A different pool activated in the meantime stays active.

        Layers of ``model`` that were merged in the meantime are unmerged first, while their scaling still applies.
        """
        if not self.shows_whole:
            return
        merged = {layer for layer in self.layers if layer.merged}
        for layer in () if model is None or not merged else merged.intersection(model.modules()):
            warn_user("the model was merged during evaluation; unmerging it before training")
            layer.unmerge()
        before = self._owner.__dict__.pop(_BEFORE)
        before.restore_scaling()
        if self.tuner is None or self.tuner.active_adapters == [self.pool]:
            self._set_active(before.active)
        else:
            self.tuner.set_adapter(list(self.tuner.active_adapters))  # back to their K adapters


@dataclass
class Before:
    """The state to restore after whole-pool evaluation. Pickled models refer to this class by name."""

    pool: str
    active: list[str]
    scaling: list[tuple[LoraLayer, dict[str, float]]] = field(default_factory=list)

    def scale(self, layers: Iterable[LoraLayer], factors: Mapping[str, float]) -> None:
        """Multiply the adapters' scaling by ``factors`` until :meth:`restore_scaling`."""
        for layer in layers:
            own = {name: layer.scaling[name] for name in factors if name in layer.scaling}
            self.scaling.append((layer, own))
            # Not in place: prepare_model_for_compiled_hotswap turns the values into tensors.
            layer.scaling.update({name: value * factors[name] for name, value in own.items()})

    def restore_scaling(self) -> None:
        for layer, scaling in self.scaling:
            layer.scaling.update({name: value for name, value in scaling.items() if name in layer.scaling})


#: Attribute that holds the :class:`Before` state, on the tuner or on a manually built pool's first layer.
_BEFORE = "_kpool_before_whole"


def find_tuner(model: nn.Module) -> "PoolTuner | None":
    return next((module for module in model.modules() if isinstance(module, PoolTuner)), None)


def find_members(model: nn.Module, n: int, pool: str | None = None) -> Members:
    """Find a KPOOL model's pool (default: the active one), or ``adapter_0`` ... ``adapter_{n - 1}`` of a LoRA model.

    ``n`` applies only to manually built pools. Raises ValueError if any adapter is missing.
    """
    tuner = find_tuner(model)
    name = "default" if tuner is None else pool or tuner.active_pool
    names = member_names(name, n) if tuner is None else tuner.members(name)
    layers = [module for module in model.modules() if isinstance(module, LoraLayer)]
    parameters: dict[str, list[nn.Parameter]] = {name: [] for name in names}
    layers = [layer for layer in layers if collect_parameters(layer, parameters)]
    missing = [name for name in names if not parameters[name]]
    if missing:
        raise ValueError(
            f"the model has no LoRA adapter named {missing[0]!r} ({len(missing)} of {len(names)} are missing). Build the "
            "pool with get_peft_model(base, KPoolLoraConfig(...)), or manually with get_peft_model(base, lora_config, "
            "adapter_name='adapter_0'), model.add_adapter('adapter_1', lora_config) and so on. An ordinary adapter needs "
            "no pool: train it with attach(model) and save it with model.save_pretrained(folder)"
        )
    if tuner is None:
        return Members(names, layers, list(parameters.values()), [])
    return Members(names, layers, list(parameters.values()), tuner.active_members, name, weakref.ref(tuner))


def collect_parameters(layer: LoraLayer, parameters: dict[str, list[nn.Parameter]]) -> bool:
    """Append the layer's parameters to their adapters' lists, and return whether any were found."""
    names = [name for name in layer._get_available_adapters() if name in parameters]
    for name in names:
        parameters[name] += adapter_parameters(layer, name)
    return bool(names)


class PoolTuner(LoraModel):
    """Base class of :class:`.tuner.KPoolModel` that tracks a PEFT model's pools and their active adapters."""

    #: Whether the caller chose the adapters that compute, instead of a router.
    is_named = False

    def __init__(self, *args: Any, **kwargs: Any):
        #: The list of active adapters that all layers share.
        self.active_members: list[str] = []
        #: Per pool, the adapters selected by its last step. Activating the pool by name restores them.
        self.chosen: dict[str, list[str]] = {}
        #: Whether all N adapters are active, scaled by K / N, as in a pool loaded for inference.
        self.whole = False
        #: Pools that an optimizer updated while they were not attached. Copies of the model inherit this.
        self.trained_unattached: set[str] = set()
        super().__init__(*args, **kwargs)  # builds the first pool, so it must come last

    @property
    def before_whole(self) -> Before | None:
        """The saved state while :meth:`Members.begin_whole` is in effect, otherwise None."""
        return self.__dict__.get(_BEFORE)

    def leave_whole(self) -> None:
        """Remove the K / N scaling applied by :meth:`Members.begin_whole`."""
        before = self.__dict__.pop(_BEFORE, None)
        if before is not None:
            before.restore_scaling()

    @property
    def active_pool(self) -> str:
        pools = self.active_adapters
        if len(pools) != 1:
            raise ValueError(f"the active pools are {list(pools)}, expected one: call model.set_adapter(name)")
        return pools[0]

    @property
    def pools(self) -> list[str]:
        """The pool names. ``peft_config`` also lists adapters that were added directly to the base model."""
        return [name for name, config in self.peft_config.items() if isinstance(config, KPoolLoraConfig)]

    def check_alone(self, call: str) -> None:
        """Raise ValueError if the base model has non-pool adapters, for example from transformers' ``add_adapter``."""
        others = [name for name in self.peft_config if name not in self.pools]
        if others:
            raise ValueError(
                f"{call}: the adapter {', '.join(map(repr, others))} was added to the pool's base model and would affect its "
                "output. Reload the base model, merge that adapter into it if needed, and rebuild the pool"
            )

    def members(self, pool: str) -> tuple[str, ...]:
        return member_names(pool, self.peft_config[pool].n_adapters)

    def pool_of(self, member: str) -> str | None:
        return next((pool for pool in self.peft_config if member in self.members(pool)), None)

    def _layers(self) -> list[LoraLayer]:
        return [module for module in self.model.modules() if isinstance(module, LoraLayer)]
