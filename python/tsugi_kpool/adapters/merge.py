"""``merge``: the weighted sum of LoRA adapters, computed without the base model.

The sum of ``w_i s_i B_i A_i`` needs only A and B (:mod:`.factors`). A fully trained tensor, such as a head or a bias, is
``base + delta``, so its weighted sum is independent of the base only if the weights add up to 1.
"""

import math
import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import replace
from numbers import Real
from pathlib import Path

import torch
from torch import Tensor

from .checkpoint import FUSED_PATTERN, Adapter, Layer, fuses_experts, load_adapter
from .compatibility import check_compatible
from .exported import PREFIX, Exported, lora_tensors
from .factors import Factors, compress, to_common_rank
from .merge_config import merged_config


def merge(
    adapters: Sequence[str | Path],
    weights: Sequence[float] | None = None,
    folder: str | Path | None = None,
    *,
    r: int | None = None,
    base: str | None = None,
) -> Exported:
    """Merge LoRA adapters of one base model into their weighted sum. They may differ in rank, layers and scaling.

    Args:
        adapters: Folders written by ``save_pretrained``, or Hugging Face Hub names. The base model is not loaded.
        weights: One nonzero weight per adapter, possibly negative. Default: 1 each.
        folder: Where to save the result. None saves nothing.
        r: Compress the result to this rank by SVD; ``energy`` reports how much was kept. None gives the exact sum, whose
            rank is the sum of the ranks. A fused ``gate_up_proj`` for which PEFT doubled the rank gets ``2 * r``.
        base: The base model's name, if the adapters refer to it by different names.

    Returns:
        The config and tensors of the merged adapter.

    Raises:
        ValueError: An argument is invalid, the adapters belong to different base models, or one has a config field or
            tensor that cannot be merged without the base model. The message names it.

    Examples:
        ```python
        merged = tsugi_kpool.merge(["law", "medicine"], [1.0, 0.5], "law-medicine", r=16)
        print(merged.energy)
        model = PeftModel.from_pretrained(base_model, "law-medicine")
        ```
    """
    names = [str(adapter) for adapter in adapters] if not isinstance(adapters, (str, Path)) else []
    if len(names) < 2:
        raise ValueError(f"merge: adapters is {adapters!r}, expected at least two folders")
    weights = [1.0] * len(names) if weights is None else list(weights)
    if len(weights) != len(names):
        raise ValueError(f"merge: weights has {len(weights)} numbers for {len(names)} adapters")
    for i, weight in enumerate(weights):
        if isinstance(weight, bool) or not isinstance(weight, Real) or not math.isfinite(weight) or not weight:
            raise ValueError(f"merge: weights[{i}] is {weight!r}, expected a finite, nonzero number")
    if r is not None and (isinstance(r, bool) or not isinstance(r, int) or r < 1):
        raise ValueError(f"merge: r is {r!r}, expected a positive integer or None")
    with torch.no_grad():
        result = _merge([load_adapter(name) for name in names], [float(weight) for weight in weights], r, base)
    return result if folder is None else result.written(folder, "merge")


def _merge(adapters: list[Adapter], weights: list[float], r: int | None, base: str | None) -> Exported:
    check_compatible(adapters)
    config = merged_config(adapters, base)
    paths = _paths({layer for adapter in adapters for layer in adapter.layers})
    layers = defaultdict[str, list[Factors]](list)
    for adapter, weight in zip(adapters, weights):
        for layer, factors in adapter.layers.items():
            layers[paths[layer]].append(replace(factors, scaling=factors.scaling * weight))

    doubled = set()
    if fuses_experts(config) or any(FUSED_PATTERN in adapter.config.rank_pattern for adapter in adapters):
        names = {path: ".".join([layer.module, *layer.parameters]) for layer, path in paths.items()}
        doubled = {path for path, name in names.items() if re.fullmatch(FUSED_PATTERN, name)}
        if not any(layer.parameters for layer, path in paths.items() if path in doubled):
            doubled = set()
    parts, energy, layer_energy = (layers, 1.0, {}) if r is None else compress(layers, r, "merge", doubled)
    config.r, config.lora_alpha, summed = to_common_rank(parts, doubled)
    if doubled:
        config.rank_pattern = {FUSED_PATTERN: 2 * config.r}
        config.alpha_pattern = {FUSED_PATTERN: 2 * config.lora_alpha}

    wrappers = Counter(layer.module.replace(".base_layer", "") for layer in paths)
    tensors = {_wrapped_key(key, wrappers): tensor for key, tensor in _sum_full_tensors(adapters, weights).items()}
    tensors |= lora_tensors(summed)
    mode = "concat" if r is None else "svd"
    record = next((adapter.base_record for adapter in adapters if adapter.base_record), None)
    source = f"{len(adapters)} adapters"
    return Exported(mode, {"default": config}, {"default": tensors}, energy, layer_energy, source, record)


def _paths(layers: set[Layer]) -> dict[Layer, str]:
    """Return each layer's path in the result. PEFT nests one wrapper per adapted parameter of a module."""
    outer, paths = Counter[str](), {}
    for layer in sorted(layers, key=lambda layer: -layer.position):
        paths[layer] = layer.module + ".base_layer" * outer[layer.module]
        outer[layer.module] += 1
    return paths


def _wrapped_key(key: str, wrappers: Counter[str]) -> str:
    """Return the checkpoint key of a base model's tensor, given the number of LoRA wrappers around each module."""
    parts = key.split(".")
    return PREFIX + ".".join(part + ".base_layer" * wrappers[".".join(parts[: i + 1])] for i, part in enumerate(parts))


def _sum_full_tensors(adapters: list[Adapter], weights: list[float]) -> dict[str, Tensor]:
    result = {}
    for key in dict.fromkeys(key for adapter in adapters for key in (*adapter.trained, *adapter.frozen)):
        names = " and ".join(each.name for each in adapters if key in each.trained or key in each.frozen)
        terms = [(weight, each.trained[key]) for each, weight in zip(adapters, weights) if key in each.trained]
        frozen = [each.frozen[key] for each in adapters if key in each.frozen]
        total = sum(weight for weight, _ in terms)
        if frozen:  # the base value is known, so any weights are possible
            terms.append((1 - total, frozen[0]))
        elif not math.isclose(total, 1.0, rel_tol=1e-6):
            raise ValueError(
                f"merge: {key} is fully trained in {names}, with a total weight of {total:g}. Without the base model it can "
                "be merged only if these weights add up to 1"
            )
        first = terms[0][1]
        if any(value.shape != first.shape for _, value in terms) or not all(torch.equal(x, frozen[0]) for x in frozen):
            raise ValueError(f"merge: {key} differs in shape or frozen value between {names}; use the same base model")
        if len(terms) == 1 or not first.is_floating_point():  # integer buffers are counters or indices
            result[key] = first.clone()
        else:
            result[key] = torch.as_tensor(sum(weight * value.double() for weight, value in terms)).to(first.dtype)
    return result
