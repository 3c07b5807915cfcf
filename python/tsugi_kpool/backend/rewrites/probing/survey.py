"""Everything about a model that a probe's result depends on, read again on every pass.

Equal surveys get the same decisions. A model with LoRA has thousands of modules, so this reads their attributes
directly, and leaves all judging of classes and functions to the time when something has changed.
"""

import functools
import sys
from collections.abc import Sequence
from dataclasses import dataclass

from torch import nn

from ...core.sharding import is_of_zero
from . import provenance

_SCALARS = frozenset({bool, int, float, str, type(None)})
_PLAIN_DATA = _SCALARS | {list, tuple, dict}
#: Python modules whose functions the layers of every decoder call.
SHARED_CODE = ("torch.nn.functional", "transformers.masking_utils", "transformers.integrations.sdpa_attention")


@dataclass(frozen=True)
class Survey:
    """Describes a list of modules without referring to them. Keys are indexes into that list."""

    classes: list[type[nn.Module]]
    #: The scalar attributes of the modules that hold a model's code, and of its dropout layers.
    settings: dict[int, list[object]]
    #: How the calls of an instance differ from those of its class.
    patches: dict[int, str]
    configs: list[str]
    functions: list[object]
    #: The classes of the LoRA variants.
    variants: set[type]


def modules_of(root: nn.Module, leaf: nn.Module | None = None) -> list[nn.Module]:
    """Return the modules below ``root`` but not below ``leaf``, in a tenth of the time that ``root.modules()`` takes.

    It leaves out the dictionaries that hold adapters. They are half of all modules, and are never called.
    """
    found = [root]
    seen = {None, root}
    for module in found:
        children = module.__dict__["_modules"]
        if not children or module is leaf:
            continue
        for child in children.values():
            if type(child) is nn.ModuleDict:
                if adapters := child.__dict__["_modules"]:
                    found += [each for each in adapters.values() if each is not None]
            elif type(child) is not nn.ParameterDict and child not in seen:
                seen.add(child)
                found.append(child)
    return found


def take_survey(modules: list[nn.Module]) -> Survey:
    classes = [*map(type, modules)]
    distinct = [*dict.fromkeys(classes)]
    with_settings = {cls for cls in distinct if _has_settings(cls)}

    settings, patches, configs = {}, {}, {}
    kinds: set[type] = set()
    for index, module in enumerate(modules):
        own = module.__dict__
        patch = None
        if (
            own["_forward_hooks"] or own["_forward_pre_hooks"] or own["_backward_hooks"] or own["_backward_pre_hooks"]
            or "forward" in own or "_compiled_call_impl" in own
        ):  # fmt: skip
            patch = provenance.patch_of(module)

        if classes[index] is nn.Dropout:
            settings[index] = [own["training"], own["p"]]
        elif classes[index] in with_settings:
            values = _without_counters(own) if is_of_zero(module) else own.values()
            settings[index] = [value for value in values if type(value) in _SCALARS]
            settings[index].append(provenance.adds_noise(module))
            if any(map(callable, own.values())):
                patch = patch or provenance.foreign_attribute(module)
            if "_kernel_funcs" in own:
                settings[index].append(provenance.has_hub_kernel(module))
            if "config" in own:
                configs[id(own["config"])] = own["config"]
        elif variants := own.get("lora_variant"):
            kinds.update(map(type, variants.values()))
            patch = "has a LoRA variant of its own" if any(map(provenance.foreign_origin, variants.values())) else patch
        if patch:
            patches[index] = patch
    return Survey(classes, settings, patches, [*map(_describe, configs.values())], _functions(distinct), kinds)


def _without_counters(attributes: dict[str, object]) -> list[object]:
    """DeepSpeed numbers the modules, and counts their passes."""
    return [value for name, value in attributes.items() if not name.startswith(("ds_", "applied_pre_backward"))]


@functools.cache
def _has_settings(cls: type) -> bool:
    """Return whether this is more than a container, a linear layer, or a part of an adapter."""
    is_part = issubclass(cls, nn.Linear | nn.Identity | nn.ModuleDict | nn.ModuleList | nn.ParameterDict)
    package = provenance.package_of(cls.__module__)
    return package == "transformers" or (package == "torch" and not is_part)


def _describe(config: object) -> str:
    """Trainers toggle ``use_cache``, which is part of each call instead."""
    fields = getattr(config, "__dict__", {})
    return repr([value for name, value in fields.items() if type(value) in _PLAIN_DATA and name != "use_cache"])


def _functions(classes: Sequence[type]) -> list[object]:
    """Return every function that these classes may call by name."""
    found: list[object] = [function for _, function in registered_functions()]
    for cls in classes:
        plain: type = getattr(cls, "_tsugi_peft_class", cls)
        found += (getattr(plain, name) for name in ("forward", "__call__"))
        for base in _model_classes(plain):
            found += filter(callable, vars(base).values())

    for name in (*SHARED_CODE, *code_of(classes)):
        found += filter(callable, getattr(sys.modules.get(name), "__dict__", {}).values())
    return found


_model_classes = functools.cache(provenance.model_classes)


def code_of(classes: Sequence[type]) -> list[str]:
    """Return the names of the Python modules that hold the code of these classes."""
    return [*dict.fromkeys(base.__module__ for cls in classes for base in _model_classes(cls))]


def registered_functions() -> list[tuple[str, object]]:
    """Return the functions that transformers looks up for ``attn_implementation="sdpa"``."""
    attention = sys.modules["transformers.modeling_utils"].ALL_ATTENTION_FUNCTIONS
    masks = sys.modules["transformers.masking_utils"].ALL_MASK_ATTENTION_FUNCTIONS
    return [("the attention function 'sdpa'", attention["sdpa"]), ("the mask function 'sdpa'", masks["sdpa"])]
