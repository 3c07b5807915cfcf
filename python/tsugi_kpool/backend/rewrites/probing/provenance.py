"""Tells the libraries' own modules and functions from those that a user or another package has replaced."""

import functools
import inspect
import sys
from collections.abc import Callable, Iterable, Iterator
from types import BuiltinFunctionType, FunctionType, MethodType

from torch import nn

from ...core.plan import original_class
from ...core.refusal import Refusal
from ...core.sharding import is_gathered_in_parts, is_gathering_hook
from . import liger

#: Packages whose layers are quantized equivalents of ``nn.Linear``.
QUANTIZERS = frozenset("aqlm awq bitsandbytes compressed_tensors eetq gptqmodel hqq optimum torchao".split())
_LIBRARIES = frozenset(
    {
        *"accelerate huggingface_hub kernels peft torch transformers trl tsugi_kpool typing_extensions".split(),
        *QUANTIZERS,
        *sys.stdlib_module_names - {"unittest"},  # whose mocks are the user's
    }
)
#: The code of DeepSpeed that only moves weights and gradients, or times a pass.
_OF_ZERO = ("deepspeed.runtime.zero.", "deepspeed.runtime.engine", "deepspeed.utils.nvtx")
#: The modules of torch whose classes keep a layer's code and shapes. FSDP1 and ``torch.compile`` do not.
_TORCH_LAYERS = (
    "torch.nn.modules.",
    "torch.distributed.algorithms._checkpoint.",
    "torch.distributed.fsdp._fully_shard",
)
#: transformers leaves this on its layers for good. It does nothing unless a call asks for their outputs.
_CAPTURING_HOOK = "output_capturing_hook"
#: Hooks of the libraries that treat all tokens alike, by a part of their qualified name.
_HARMLESS_HOOKS = ("make_inputs_require_grad", _CAPTURING_HOOK, "_with_input_gradient")
#: ``packing/neftune.py`` gives this hook the rows that it expects.
_NEFTUNE_HOOK = "neftune_post_forward_hook"
#: The parts of this package whose hooks only count passes, and read their losses or their real tokens.
_OBSERVERS = tuple(f"tsugi_kpool.{part}." for part in ("finetuning.tasks", "handle", "hf_trainer", "pool", "sync"))
HOOKS = ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks")
#: Functions on an instance that call its layers, and change no result.
_WRAPPERS = ("forward", "_old_forward", "_gradient_checkpointing_func")
#: Functions that only ``repr`` calls.
_DESCRIPTIONS = ("extra_repr", "_get_name")
_COMPILED = "torch.compile"
#: Dynamo leaves these in the Python module of a function that it has compiled. Only its own code calls them.
_OF_DYNAMO = ("__compiled_fn_", "__resume_at_")


def package_of(name: str) -> str:
    return name.partition(".")[0]


def foreign_origin(function: object) -> str | None:
    """Return the name of the code outside the libraries that this function runs or wraps, or None."""
    for each in _unwrapped(function):
        if hasattr(each, "_torchdynamo_orig_callable") and not hasattr(each, "_torchdynamo_disable"):
            return _COMPILED
        if package_of(origin := _origin_of(each)) not in _LIBRARIES and not (
            origin.startswith(_OF_ZERO) or liger.is_known(each)
        ):
            return origin
    return None


def functions_from(package: str, function: object) -> list[FunctionType]:
    """Return the functions of a package that this one is or wraps."""
    found = (each for each in _unwrapped(function) if isinstance(each, FunctionType))
    return [each for each in found if package_of(_origin_of(each)) == package]


def _unwrapped(function: object) -> Iterator[object]:
    """Yield a function and all that it wraps. ``functools.wraps`` hides a patch from ``__module__``, but not here."""
    pending, seen = [function], set()
    while pending:
        each = pending.pop()
        if id(each) in seen:
            continue
        seen.add(id(each))
        yield each

        if isinstance(each, MethodType):
            pending.append(each.__func__)
        elif isinstance(each, functools.partial):
            pending += filter(callable, (each.func, *each.args, *each.keywords.values()))
        if (wrapped := getattr(each, "__wrapped__", None)) is not None:
            pending.append(wrapped)


def _origin_of(function: object) -> str:
    if isinstance(function, MethodType):
        return _origin_of(function.__func__)
    if isinstance(function, FunctionType):
        name = function.__globals__.get("__name__", "")
        # Some packages edit the source of a function, and execute it in the namespace of its module.
        is_edited = function.__code__.co_filename != function.__globals__.get("__file__")
        return "edited source code" if is_edited and package_of(name) == "transformers" else name or "generated code"
    if isinstance(function, type | BuiltinFunctionType):
        return function.__module__ or "builtins"
    return type(function).__module__


def foreign_function(functions: Iterable[tuple[str, object]]) -> Refusal | None:
    """Return which of these named functions is not the libraries' own, or None."""
    for name, function in functions:
        if origin := foreign_origin(function):
            return Refusal(f"{name} is compiled") if origin == _COMPILED else Refusal(f"{name} is replaced by {origin}")
    return None


def functions_of(module_name: str) -> list[tuple[str, object]]:
    """Return the functions that the code of a Python module can call by name."""
    namespace = vars(sys.modules[module_name]) if module_name in sys.modules else {}
    short_name = module_name.rpartition(".")[2]
    found = ((name, value) for name, value in namespace.items() if callable(value) and not isinstance(value, type))
    return [(f"{short_name}.{name}", value) for name, value in found if not name.startswith(_OF_DYNAMO)]


def model_classes(cls: type) -> list[type]:
    """Return those of a class's bases that hold the code of a model."""
    return [base for base in cls.__mro__ if base.__module__.startswith(("transformers.models.", "transformers.activ"))]


def foreign_class(cls: type[nn.Module]) -> Refusal | None:
    """Return why the modules of this class do not run the libraries' own code, or None."""
    bases = [base for base in cls.__mro__ if "_tsugi_peft_class" not in vars(base)]
    accepted = _LIBRARIES | {"liger_kernel"} if liger.is_known(cls.forward) else _LIBRARIES
    if any(package_of(base.__module__) not in accepted for base in bases):
        return Refusal(f"{cls.__name__} is not a class of transformers, PEFT or torch")

    for home in (base.__module__ for base in bases if issubclass(base, nn.Module)):
        if package_of(home) == "torch" and not home.startswith(_TORCH_LAYERS):
            return (
                Refusal("a module is compiled")
                if home.startswith("torch._dynamo")
                else Refusal(f"{cls.__name__} wraps a module")
            )

    plain = getattr(cls, "_tsugi_peft_class", cls)
    methods = [("forward", plain.forward), ("__call__", plain.__call__)]
    for base in model_classes(plain):
        methods += [(name, value) for name, value in vars(base).items() if callable(value)]
    return foreign_function((f"{cls.__name__}.{name}", value) for name, value in methods if not isinstance(value, type))


def patch_of(module: nn.Module) -> str | None:
    """Return how the calls of this instance differ from those of its class, or None."""
    own = vars(module)
    if own.get("_compiled_call_impl") is not None:
        return "is compiled"

    if name := foreign_hook(module):
        return f"has a hook ({name})"
    if is_gathered_in_parts(module):
        return "is gathered in parts by ZeRO"

    if "forward" in own and not _has_usual_forward(module):
        return "is compiled" if foreign_origin(own["forward"]) == _COMPILED else "has a forward of its own"
    return None


def foreign_hook(module: nn.Module) -> str | None:
    """Return the name of a hook of this instance that may read or change any result, or None."""
    for hook in hooks_of(module):
        name = getattr(hook, "__qualname__", None) or type(hook).__name__
        is_harmless = _origin_of(hook).startswith(_OBSERVERS + _OF_ZERO) or is_gathering_hook(hook)
        is_harmless |= any(part in name for part in _HARMLESS_HOOKS)
        is_harmless |= name == _NEFTUNE_HOOK and isinstance(module, nn.Embedding)
        if foreign_origin(hook) or not is_harmless:
            return name
    return None


def foreign_accelerate_hook(module: nn.Module) -> str | None:
    """Return the class name of a ``ModelHook`` on this instance that is not accelerate's own, or None."""
    pending = [vars(module).get("_hf_hook")]
    while pending:
        if (hook := pending.pop()) is None:
            continue
        if type(hook).__module__ != "accelerate.hooks":
            return type(hook).__name__
        pending += getattr(hook, "hooks", ())
    return None


def adds_noise(module: nn.Module) -> bool:
    """Return whether NEFTune is active on these embeddings."""
    if not (isinstance(module, nn.Embedding) and module.training):
        return False
    return any(getattr(hook, "__name__", None) == _NEFTUNE_HOOK for hook in module._forward_hooks.values())


def foreign_attribute(module: nn.Module) -> str | None:
    """Return which function on this instance replaces a method of its class or is not the libraries' own, or None."""
    for name, value in vars(module).items():
        if not callable(value) or name in _WRAPPERS or name in _DESCRIPTIONS:
            continue
        is_method = hasattr(type(module), name) and getattr(value, "__self__", None) is module
        if foreign_origin(value) or (is_method and "generat" not in name):  # PEFT replaces methods of generation
            return f"has a function of its own ({name})"
    return None


def hooks_of(module: nn.Module) -> list[Callable[..., object]]:
    return [hook for kind in HOOKS for hook in vars(module)[kind].values()]


def has_own_hooks(module: nn.Module) -> bool:
    """Return whether this instance has hooks other than transformers' capturing of outputs."""
    names = ((package_of(_origin_of(hook)), getattr(hook, "__name__", "")) for hook in hooks_of(module))
    return any(each != ("transformers", _CAPTURING_HOOK) for each in names)


def only_captures(module: nn.Module) -> bool:
    """Return whether nothing but that capturing tells this instance from its class."""
    return _has_class_forward(module) and not has_own_hooks(module)


def _has_class_forward(module: nn.Module) -> bool:
    """Some versions of the kernels package set that on the instances for which the Hub has nothing."""
    forward = module.forward
    return getattr(forward, "__func__", None) is type(module).forward and getattr(forward, "__self__", None) is module


def has_hub_kernel(module: nn.Module) -> bool:
    """Return whether a kernel from the Hub computes this layer, or a function that it calls."""
    own = vars(module)
    is_replaced = "forward" in own and _is_hub_kernel(module, own.get("_old_forward", own["forward"]))
    return is_replaced or not all(map(_has_class_forward, own.get("_kernel_funcs", {}).values()))


def _has_usual_forward(module: nn.Module) -> bool:
    """Return whether the instance's forward is its class's, the Hub's or Liger's. accelerate or TRL may wrap it."""
    own = vars(module)
    forward = own["forward"]
    if own.get("_hf_hook") is not None:
        if foreign_accelerate_hook(module):
            return False
        if type(forward) is functools.partial and _origin_of(forward.func) == "accelerate.hooks":
            forward = own["_old_forward"]

    if getattr(forward, "__self__", module) is not module:
        return False
    if getattr(forward, "__func__", None) is type(module).forward or _is_hub_kernel(module, forward):
        return True
    inner = _innermost(forward)
    is_usual = inner is _innermost(original_class(module).forward) or liger.is_known(inner)
    return is_usual and foreign_origin(forward) is None


def wraps_class_forward(module: nn.Module) -> bool:
    """Return whether the forward on this instance says that it wraps that of the instance's present class."""
    forward = vars(module)["forward"]
    if type(forward) is functools.partial:
        forward = vars(module).get("_old_forward", forward)
    return any(each is type(module).forward for each in _unwrapped(forward))


def _is_hub_kernel(module: nn.Module, forward: object) -> bool:
    """The kernels package records where it took a forward from, which is a method of the layer of that name."""
    layer_name = getattr(vars(module).get("_kernel_repo"), "layer_name", None)
    is_named = getattr(forward, "__qualname__", None) == f"{layer_name}.forward"
    return is_named and not hasattr(forward, "__wrapped__")


def _innermost(function: Callable[..., object]) -> object:
    function = inspect.unwrap(function)
    return getattr(function, "__func__", function)
