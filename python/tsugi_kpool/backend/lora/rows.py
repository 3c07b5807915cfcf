"""Per-row adapter selection: ``adapter_names``, aLoRA offsets, and the X-LoRA and Arrow routers."""

import contextlib
import functools
import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import torch
from peft.tuners.lora import LoraLayer, LoraModel
from torch import Tensor, nn
from torch.nn import functional as F

from ... import ops
from ...util.warn import warn_user
from ..core.plan import DISABLED, device_type, in_dispatch_mode
from ..core.refusal import Refusal
from .adapters import kind_of

OTHERS = Refusal("called with arguments that are the base layer's own")
#: With per-row adapters, the operators support only A, B and a scalar scaling.
MIXED = "rows differ in their adapters, and one of these has a bias, hooks, a scaling or a dropout rate of its own"

BASE = "__base__"  # PEFT's name for rows without an adapter


class Runs(NamedTuple):
    """Runs of consecutive rows that use the same adapter, or none."""

    adapters: tuple[int | None, ...]  # per run, an index into the call's adapters
    ends: Tensor  # int32 [runs]: the exclusive end row of each run


#: Device types that compute per-sample adapters as runs. Their row-weight kernels apply every adapter to every row, so
#: one adapter's NaN would spread. The CPU kernels skip rows of weight 0 and are as fast as runs.
RUNS_ON = {"cuda"}
# Minimum rows per sample for runs in eval mode. Even a short run occupies a whole tile.
_LONG = 64


class Gate(Protocol):
    """The adapters of a call, and their ``row_weights``."""

    adapters: tuple[str, ...]

    def weights(self, layer: Any, x: Tensor) -> Tensor | Runs:
        """Return weights [..., K] or runs for x [..., I]."""


def _is_alora(layer: Any, name: str) -> bool:
    return kind_of(layer.lora_variant.get(name)) == "ALoraLinearVariant"


def read_gate(layer: Any, args: tuple, kwargs: dict) -> Gate | Refusal:
    """Return the gate defined by X-LoRA or by the extra call arguments, or a fallback reason."""
    if is_gated(layer):
        return _read_xlora(layer, args, kwargs)
    if args or not kwargs.keys() <= {"adapter_names", "alora_offsets"}:
        return OTHERS
    names, offsets = kwargs.get("adapter_names"), kwargs.get("alora_offsets")
    wanted = layer.active_adapters if names is None else dict.fromkeys(names)
    lora_A, variants = layer._modules["lora_A"]._modules, layer.lora_variant
    adapters = tuple([name for name in wanted if name in lora_A])
    from_offset: tuple[bool, ...] = ()
    if variants:
        for name in adapters:
            if name in variants and not _is_alora(layer, name):
                return Refusal(f"LoRA variant {type(variants[name]).__name__}")
        from_offset = tuple(_is_alora(layer, name) for name in adapters)
    names, offsets = (None if given is None else tuple(given) for given in (names, offsets))
    return Rows(adapters, names, offsets, from_offset if any(from_offset) else ())


@dataclass(slots=True)
class Rows:
    """Each sample uses its named adapter, or all active ones. aLoRA adapters apply only to its last tokens."""

    adapters: tuple[str, ...]
    names: tuple[str, ...] | None
    offsets: tuple[int | None, ...] | None
    from_offset: tuple[bool, ...]  # per adapter, whether it is aLoRA; empty if none is

    def weights(self, layer: Any, x: Tensor) -> Tensor | Runs:
        shape = x.shape[:-1]
        if self.names is not None and (len(self.names) != x.shape[0] or any(layer.use_dora.values())):
            layer._check_forward_args(x, adapter_names=self.names)  # raises PEFT's own error
        # Use the training mode, not grad mode, which differs between forward and checkpoint recomputation.
        in_runs = device_type(x) in RUNS_ON and (layer.training or shape[1:].numel() >= _LONG)
        if self.names is not None and not self.from_offset and in_runs:
            return _cached(_runs, self.adapters, self.names, shape, x.device)
        return _cached(_weights, self.adapters, self.names, self.offsets, self.from_offset, shape, x.device)


def _weights(
    adapters: tuple[str, ...],
    names: tuple[str, ...] | None,
    offsets: tuple[int | None, ...] | None,
    from_offset: tuple[bool, ...],
    shape: torch.Size,
    device: torch.device,
) -> Tensor:
    """Return a 0/1 mask [*shape, K]."""
    samples, tokens = shape[0], shape[1] if len(shape) == 2 and from_offset else 1
    weights = torch.ones(samples, tokens, len(adapters))
    if names is not None:
        chosen = torch.tensor([[name == adapter for adapter in adapters] for name in names])
        weights *= chosen.view(samples, 1, len(adapters))
    for k, late in enumerate(from_offset):
        for sample, offset in enumerate(offsets or [0] * samples) if late else ():
            # Offsets count from the end. A sample without one does not use the adapter.
            weights[sample, : tokens - min(int(offset or 0), tokens), k] = 0.0
    own = (samples, *([tokens] if len(shape) > 1 else []), *[1] * (len(shape) - 2), len(adapters))
    return weights.to(device).view(own).expand(*shape, -1)


def _runs(adapters: tuple[str, ...], names: tuple[str, ...], shape: torch.Size, device: torch.device) -> Runs:
    runs = [(name, len(list(samples))) for name, samples in itertools.groupby(names)]
    ends = itertools.accumulate(samples * shape[1:].numel() for _, samples in runs)
    indices = {name: k for k, name in enumerate(adapters)}
    return Runs(tuple(indices.get(name) for name, _ in runs), torch.tensor([*ends], dtype=torch.int32, device=device))


def _cached(make: Any, *key: Any) -> Any:
    """Return ``make(*key)``, cached because all layers of a model need the same value."""
    # Tensors created under a dispatch mode or while tracing must not escape.
    if torch.compiler.is_compiling() or in_dispatch_mode():
        return make(*key)
    return _remembered(make, torch.is_inference_mode_enabled(), *key)


@functools.lru_cache(maxsize=16)
def _remembered(make: Any, _: bool, *key: Any) -> Any:
    return make(*key)


def onto_runs(
    base: Tensor,
    x: Tensor,
    A: list[Tensor],
    B: list[Tensor],
    scaling: list[float],
    p: float,
    rng: Tensor | None,
    runs: Runs,
) -> Tensor:
    """Compute ``lora_delta`` with one adapter per run of rows, by treating each run as an MoE expert."""

    def stack_runs(factors: list[Tensor]) -> Tensor:
        return torch.stack([torch.zeros_like(factors[0]) if k is None else factors[k] for k in runs.adapters])

    r = max(a.shape[0] for a in A)
    if len(set(scaling)) > 1:
        B, scaling = [b * s for b, s in zip(B, scaling)], [1.0]
    # Zero-pad to the largest rank.
    A = [a if a.shape[0] == r else F.pad(a, (0, 0, 0, r - a.shape[0])) for a in A]
    B = [b if b.shape[1] == r else F.pad(b, (0, r - b.shape[1])) for b in B]
    y, rows = base.reshape(-1, base.shape[-1]), x.reshape(-1, x.shape[-1])
    return ops.lora_experts(y, rows, runs.ends, [stack_runs(A)], [stack_runs(B)], scaling[:1], p, rng).view(base.shape)


#: The attribute in which a swapped layer keeps X-LoRA's replacement forward.
XLORA = "_tsugi_xlora"


def is_gated(layer: Any) -> bool:
    return XLORA in layer.__dict__


def xlora_of(layer: Any) -> Any:
    """Return the X-LoRA wrapper that replaced this layer's forward, or None."""
    owner: Any = getattr(layer.__dict__.get("forward") or layer.__dict__.get(XLORA), "__self__", None)
    return owner if type(owner).__name__ == "XLoraLinearLayer" and owner.target is layer else None


def _read_xlora(layer: Any, args: tuple, kwargs: dict) -> Gate | Refusal:
    xlora = xlora_of(layer)
    if args or kwargs.keys() != {"scalings"}:
        return OTHERS
    if xlora.adapters_disabled:
        return DISABLED
    indices = {name: n for n, name in enumerate(layer.active_adapters) if name in layer.lora_A}
    return XLoraGate(tuple(indices), list(indices.values()), kwargs["scalings"], xlora)


@dataclass(slots=True)
class XLoraGate:
    """X-LoRA (arXiv:2402.07148): a classifier weights every adapter per token and layer."""

    adapters: tuple[str, ...]
    indices: list[int]
    scalings: Tensor
    xlora: Any

    def weights(self, layer: Any, x: Tensor) -> Tensor:
        weights = self.xlora.get_maybe_topk_scalings(self.scalings)[..., self.indices]
        return weights * self.xlora.config.global_scaling_weight


ARROW = "LoRA variant ArrowLinearVariant"


class ArrowGate:
    """Arrow (arXiv:2405.11157): each token is routed to the adapters with the most similar prototypes."""

    __slots__ = ("adapters", "router")

    def __init__(self, router: Any):
        self.router, self.adapters = router, tuple(router.task_adapter_names)

    def weights(self, layer: Any, x: Tensor) -> Tensor:
        router = self.router
        # Both PEFT methods are idempotent. The first modifies A and B in place.
        router.gen_know_sub(layer.lora_A, layer.lora_B)
        router.build_prototypes(layer.lora_A, layer.lora_B)
        similarity = (x.to(router.prototypes.dtype) @ router.prototypes.T).abs()
        best = similarity.topk(router.top_k, dim=-1)
        return torch.zeros_like(similarity).scatter(-1, best.indices, (best.values / router.temperature).softmax(-1))


def read_arrow(layer: Any) -> Gate | Refusal:
    """Return the gate of a layer with an active Arrow router, or a fallback reason."""
    active = [name for name in layer.active_adapters if name in layer.lora_A]
    if len(active) != 1:
        return Refusal("Arrow's router is active beside other adapters")
    dropout = layer.lora_dropout[active[0]]
    if dropout.training and getattr(dropout, "p", 0.0) > 0.0:
        return Refusal("Arrow drops elements of its output, not of its input")
    return ArrowGate(layer.lora_arrow[active[0]])


@contextlib.contextmanager
def adapter_rows(model: nn.Module, names: Sequence[str]) -> Iterator[None]:
    """Assign one adapter to each sample of a batch, to train several adapters independently at once.

    Each adapter gets gradients only from its own samples, and none if it has no sample. If the loss is a mean over the
    whole batch, the gradients are scaled accordingly. Works with and without ``use_backend``.

    Args:
        model: A ``PeftModel`` with LoRA adapters, in training or eval mode.
        names: One adapter name per sample, or ``"__base__"`` for no adapter.

    Raises:
        TypeError: If ``model`` has no LoRA adapters.
        ValueError: From PEFT, for an unknown name or, in the forward pass, a wrong number of names.
        RuntimeError: If the model uses gradient checkpointing and the block ends before the backward pass.

    Examples:
        >>> model.base_model.set_adapter(["fr", "de"])  # makes both trainable
        >>> with tsugi_kpool.adapter_rows(model, ["fr", "de", "de", "__base__"]):
        ...     model(**batch).loss.backward()
    """
    tuner: Any = getattr(model, "base_model", model)
    if not isinstance(tuner, LoraModel):
        raise TypeError(f"adapter_rows: model is a {type(model).__name__}, expected a PeftModel with LoRA adapters")
    if isinstance(names, str):
        raise TypeError(f"adapter_rows: names is {names!r}, expected a list with a name for each sample")
    names = list(names)
    # PEFT rejects adapter_names while the tuner is in training mode. That flag affects nothing else.
    mode, tuner.training = tuner.training, False
    hooks = tuner._enable_peft_forward_hooks(adapter_names=names)
    try:
        hooks.__enter__()
    finally:
        tuner.training = mode
    passes = set()

    def record_pass(layer: nn.Module, args: Any) -> None:
        if torch._C._current_graph_task_id() != -1:
            passes.add("recomputed")
        elif layer.training:
            passes.add("forward")

    with contextlib.ExitStack() as stack:
        # Do not pass the exception: PEFT's context manager would then leave its hooks installed.
        stack.callback(hooks.__exit__, None, None, None)
        layers = [layer for layer in tuner.modules() if isinstance(layer, LoraLayer)]
        _warn_if_frozen(layers, names)
        if any(getattr(module, "gradient_checkpointing", False) and module.training for module in tuner.modules()):
            stack.enter_context(layers[0].register_forward_pre_hook(record_pass))
        yield
        if passes == {"forward"} and torch.is_grad_enabled():
            raise RuntimeError(
                "adapter_rows: the block ended before the backward pass, but gradient checkpointing would recompute the "
                "layers without the adapter names; call backward() inside the block"
            )


def _warn_if_frozen(layers: list[Any], names: list[str]) -> None:
    if not torch.is_grad_enabled():
        return
    wanted = dict.fromkeys(name for name in names if name != BASE)
    trained = {
        name
        for layer in layers
        for factors in (layer.lora_A, layer.lora_embedding_A)
        for name in wanted
        if name in factors and any(p.requires_grad for p in _parameters(factors[name]))
    }
    frozen = [name for name in wanted if name not in trained]
    if trained and frozen:
        warn_user(
            f"adapter_rows: {', '.join(map(repr, frozen))} will not train (frozen); "
            "call model.base_model.set_adapter([...]) with all adapters that should train"
        )


def _parameters(factor: Any) -> list[Tensor]:
    return list(factor.parameters()) if isinstance(factor, nn.Module) else [factor]
