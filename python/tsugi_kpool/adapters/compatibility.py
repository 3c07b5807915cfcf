"""Check that adapters describe the same base model under the same names, so that their tensors can be summed."""

import itertools
import re
from collections import defaultdict

from ..base_record import RECORD, base_difference
from .checkpoint import FUSED_EXPERTS, SINGLE_EXPERT, Adapter, Layer, is_targeted

_RESAVE = "Load each adapter onto the same model with PeftModel.from_pretrained, save it again and merge the copies"
#: Path components that model classes and transformers versions add, drop or reorder around the same layers.
_CONTAINERS = {"model", "language_model", "base_model", "module"}


def check_compatible(adapters: list[Adapter]) -> None:
    """Raise ValueError if two adapters disagree on their base, or on a layer's name, shape or kind of training."""
    for one, other in itertools.permutations(adapters, 2):
        _check_names(one, other)
        _check_layers(one, other)
        _check_bases(one, other)


def _check_bases(one: Adapter, other: Adapter) -> None:
    if one.base_record is None or other.base_record is None:
        return
    if difference := base_difference(one.base_record, other.base_record, one.folder):
        raise ValueError(
            f"merge: the weights on which {other.name} was trained differ from those of the base model of {one.name}: "
            f"{difference}. Train both on one model, or delete {other.name}/{RECORD} to merge them regardless"
        )


def _by_module(adapter: Adapter) -> dict[str, set[Layer]]:
    layers = defaultdict(set)
    for layer in adapter.layers:
        layers[layer.module.replace(".base_layer", "")].add(layer)
    return dict(layers)


def _check_layers(one: Adapter, other: Adapter) -> None:
    for layer in sorted(one.layers.keys() & other.layers.keys()):
        shapes = [
            {"in": [*each.A.shape[1:]], "out": each.B.shape[0], "experts": each.experts, "groups": each.groups}
            | {"embedding": each.embedding}
            for each in (one.layers[layer], other.layers[layer])
        ]
        if differing := [key for key in shapes[0] if shapes[0][key] != shapes[1][key]]:
            first, second = (", ".join(f"{key}={shape[key]}" for key in differing) for shape in shapes)
            raise ValueError(
                f"merge: the adapters belong to different base models: {layer.module} has {first} in {one.name} and "
                f"{second} in {other.name}"
            )
    ours, theirs = _by_module(one), _by_module(other)
    for module in sorted(ours.keys() & theirs.keys()):
        fused = {Layer(module, (name,), position) for position, name in enumerate(FUSED_EXPERTS)}
        if ours[module] != theirs[module] and not ours[module] | theirs[module] <= fused:
            raise ValueError(
                f"merge: target_modules and target_parameters of {one.name} and {other.name} adapt {module} in different "
                "ways, which only the base model can combine; use merge_and_unload() instead"
            )
    saved = {key.rpartition(".")[0] for key in one.trained if not key.endswith(".bias")}
    if conflicts := sorted(saved & theirs.keys() - ours.keys()):
        raise ValueError(
            f"merge: {conflicts[0]} is fully trained in {one.name} (modules_to_save) and has LoRA in {other.name}; use "
            "merge_and_unload() instead"
        )
    if one.config.trainable_token_indices and not other.config.trainable_token_indices and other.touches_embeddings:
        raise ValueError(
            f"merge: {one.name} has trainable_token_indices and {other.name} changes the embeddings in another way; use "
            "merge_and_unload() instead"
        )


def _check_names(one: Adapter, other: Adapter) -> None:
    """Detect one layer under two names, which PEFT would load as two layers and then overwrite or ignore."""
    ours, theirs = _by_module(one).keys(), _by_module(other).keys()
    # Had the first adapter's model had a module that its config targets, the adapter would have tensors for it.
    unseen = {_signature(module): module for module in sorted(theirs - ours) if is_targeted(one.config, module)}
    pairs = [(module, unseen[_signature(module)]) for module in sorted(ours - theirs) if _signature(module) in unseen]
    # The adapters may have no target in common, so compare the names of the layer stacks too.
    stacks = [
        {found[1]: module for module in each if (found := re.match(r"(.+?)\.\d+\.", module))} for each in (ours, theirs)
    ]
    for a, b in itertools.product(stacks[0].keys() - stacks[1].keys(), stacks[1].keys() - stacks[0].keys()):
        if _is_alias(a.split("."), b.split(".")):
            pairs.append((stacks[0][a], stacks[1][b]))
    single = next(filter(SINGLE_EXPERT.search, ours), None)
    pairs += [(single, layer.module) for layer in other.layers if single and layer.module.endswith(".experts")]
    if pairs:
        raise ValueError(
            f"merge: the adapters name the model's layers differently: {one.name} has {pairs[0][0]} and {other.name} has "
            f"{pairs[0][1]}. They were saved from different model classes or transformers versions. {_RESAVE}"
        )


def _signature(module: str) -> tuple[str, ...]:
    """Return the layer indices and the last name of a path, which survive a renaming of the containers."""
    *parents, leaf = module.split(".")
    return (*filter(str.isdigit, parents), leaf)


def _is_alias(a: list[str], b: list[str]) -> bool:
    """Return whether two paths differ only in containers, or in one component that ``b`` has in addition."""
    same_core = [part for part in a if part not in _CONTAINERS] == [part for part in b if part not in _CONTAINERS]
    return same_core or any(a == b[:i] + b[i + 1 :] for i in range(len(b) - 1))
