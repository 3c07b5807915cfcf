"""A copy of a model in which some parts are replaced, for one pass.

Only the modules above those parts are copied, and they share all else with the model. So no other thread sees the
change, and any kind of gradient checkpointing keeps it for its second pass.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping
from types import MethodType
from typing import TypeVar

from torch import nn

from ...core.replay import repeated
from ..base.grants import inherit_grant
from ..base.rewrite import family_of
from .provenance import has_own_hooks

M = TypeVar("M", bound=nn.Module)
#: The names that lead from a module to one of its descendants, or to a method of that.
Path = tuple[str, ...]
#: Maps each path to a function that takes the part and returns its replacement.
Replacements = Mapping[Path, Callable[..., object]]
CONTAINERS = (nn.ModuleList, nn.Sequential)


def part_at(root: nn.Module, path: Path) -> nn.Module:
    return root.get_submodule(".".join(path))


def can_replace(root: nn.Module, path: Path) -> bool:
    """Return whether all modules between these two can be copied. FSDP's hooks and PEFT's wrappers rule that out."""
    module = root
    for name in path[:-1]:
        child = module._modules.get(name)
        if child is None or not (family_of(child) or type(child) in CONTAINERS):
            return False
        if repeated((child, can_replace), has_own_hooks(child)):
            return False
        module = child
    return True


@contextlib.contextmanager
def replacing(root: M, replacements: Replacements) -> Iterator[M]:
    """Yield the copy. The attributes that its code sets in this context are then set on the model."""
    pairs: dict[Path, tuple[nn.Module, nn.Module]] = {}
    copy = shallow_copy(root)
    pairs[()] = root, copy
    for path, replace in replacements.items():
        for depth in range(1, len(path)):
            if path[:depth] not in pairs:
                parent, copied_parent = pairs[path[: depth - 1]]
                child = getattr(parent, path[depth - 1])
                pairs[path[:depth]] = child, shallow_copy(child)
                _set_part(copied_parent, path[depth - 1], pairs[path[:depth]][1])

        parent, copied_parent = pairs[path[:-1]]
        _set_part(copied_parent, path[-1], replace(getattr(parent, path[-1])))

    before = [dict(vars(each)) for _, each in pairs.values()]
    try:
        yield copy if replacements else root
    finally:
        for (module, each), old in zip(pairs.values(), before):
            changed = {name: value for name, value in vars(each).items() if name not in old or old[name] is not value}
            vars(module).update(changed)


def _set_part(copy: nn.Module, name: str, part: object) -> None:
    """An attribute hides the child of its name, so that ``_modules`` still has the model's own."""
    own = vars(copy)
    if type(copy) in CONTAINERS:
        own["_modules"] = {**own["_modules"], name: part}
    else:
        own[name] = part


def shallow_copy(module: M) -> M:
    """Return a module with the same parts, which keeps the present mode and settings."""
    copy = object.__new__(type(module))
    own = vars(copy)
    own.update(vars(module))
    inherit_grant(copy, module)

    # accelerate and the Hub's kernels bind these to the instance.
    for name in ("forward", "_old_forward"):
        function = own.get(name)
        if isinstance(function, MethodType) and function.__self__ is module:
            own[name] = MethodType(function.__func__, copy)
        elif isinstance(function, functools.partial) and function.args == (module,):
            own[name] = functools.partial(function.func, copy, **function.keywords)
    return copy
