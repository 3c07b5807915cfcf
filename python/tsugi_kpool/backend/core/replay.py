"""Lets the recomputation of a checkpointed function repeat the choices of its forward pass.

Which code computes a layer depends on conditions such as hooks, and each code draws its own dropout masks and saves its
own tensors. Those conditions may change before the backward pass. So whatever reads one passes it through
:func:`repeated`, which records it in the forward pass of ``torch.utils.checkpoint``, and returns the recorded value in
the recomputation.
"""

import contextlib
import functools
import inspect
import threading
import weakref
from collections.abc import Callable, Generator, Hashable, Iterator
from typing import TypeVar, cast

import torch
import torch.utils.checkpoint

from ...util.warn import warn_user

T = TypeVar("T")
Function = Callable[..., object]
#: Stands for a condition that the checkpointed function changes by itself, and will change again.
_VARIES = object()
_is_compiling = torch.compiler.is_dynamo_compiling


class _Pass:
    """One run of a checkpointed function. A recomputation knows its ``forward`` pass."""

    def __init__(self, forward: "_Pass | None" = None):
        self.forward = forward
        self.conditions: dict[Hashable, object] = {}

    def see(self, key: Hashable, value: T) -> T:
        if self.conditions.setdefault(key, value) is not value:
            self.conditions[key] = _VARIES
        recorded = _VARIES if self.forward is None else self.forward.conditions.get(key, _VARIES)
        return value if recorded is _VARIES else cast(T, recorded)


class _Running(threading.local):
    def __init__(self) -> None:
        self.passes: list[_Pass] = []  # the outermost first


_running = _Running()


def repeated(key: Hashable | tuple[object, ...], value: T) -> T:
    """Return the value of a condition, or in a recomputation the value that it had in the forward pass."""
    if not _is_compiling() and _running.passes:
        key = tuple(map(_weakly, key)) if type(key) is tuple else _weakly(key)
        for each in _running.passes:
            value = each.see(key, value)
    return value


def is_recording() -> bool:
    return bool(_running.passes)


def _weakly(part: Hashable) -> Hashable:
    """An interrupted pass lasts as long as its exception, and must not keep the module copies of later ones."""
    return weakref.ref(part) if isinstance(part, torch.nn.Module) else part


@contextlib.contextmanager
def _inside(current: _Pass) -> Iterator[None]:
    # After an exception, torch leaves its generator to the garbage collector, so this may end late, in any thread.
    passes = _running.passes
    passes.append(current)
    try:
        yield
    finally:
        passes.remove(current)


def _recomputing(function: Function, forward: _Pass) -> Function:
    def recompute(*args: object, **kwargs: object) -> object:
        with _inside(recomputation := _Pass(forward)):
            output = function(*args, **kwargs)
        if bool(forward.conditions) != bool(recomputation.conditions):
            warn_user(
                "use_backend: the backend was switched between a checkpointed forward pass and its backward pass, so "
                "with dropout the gradients are wrong. Call backward() before switching."
            )
        return output

    return recompute


class _Context(torch.autograd.function.FunctionCtx):
    run_function: Function


def _find_generator() -> str | None:
    """Return the name of the non-reentrant kind, as the function that chooses between the two kinds calls it."""
    for function in filter(inspect.isfunction, vars(torch.utils.checkpoint).values()):
        called = inspect.unwrap(function).__code__.co_names
        if "CheckpointFunction" in called:
            return next((name for name in called if name.startswith("_checkpoint_without_reentrant_generator")), None)
    return None


@functools.cache
def install() -> None:
    """Wrap both kinds of torch's checkpointing, once. Its function ``checkpoint`` looks them up on every call."""
    names = vars(torch.utils.checkpoint)
    if (generator_name := _find_generator()) is None:
        warn_user(
            f"tsugi_kpool cannot follow the checkpointing of torch {torch.__version__}. Add or remove no hook between "
            "a checkpointed forward pass and its backward pass."
        )
        return

    reentrant = names["CheckpointFunction"].forward
    generator = names[generator_name]

    @functools.wraps(reentrant)
    def recording_forward(ctx: _Context, function: Function, /, *args: object) -> object:
        with _inside(forward := _Pass()):
            output = reentrant(ctx, function, *args)
        ctx.run_function = _recomputing(function, forward)
        return output

    @functools.wraps(generator)
    def recording_generator(function: Function, /, *args: object, **kwargs: object) -> Generator[None, None, None]:
        """The caller runs the forward pass while this is suspended."""
        with _inside(forward := _Pass()):
            yield from generator(_recomputing(function, forward), *args, **kwargs)

    names["CheckpointFunction"].forward = staticmethod(recording_forward)
    names[generator_name] = recording_generator
