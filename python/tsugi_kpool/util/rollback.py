"""Atomic updates: an exception or Ctrl-C at any point leaves weights and counters as they were."""

import copy
import signal
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from types import FrameType
from typing import Any

import torch
from torch import Tensor, nn

Undo = list[Callable[[], object]]  # see atomic


@contextmanager
def atomic(*objects: Any, undo: Sequence[Callable[[], object]] = ()) -> Iterator[None]:
    """Restore the objects' attributes and run the ``undo`` callbacks if the block raises.

    The snapshot is shallow: the block must rebind attributes, and register in-place changes in ``undo``.
    """
    before = [(each, dict(vars(each))) for each in objects]
    try:
        yield
    except BaseException:
        with uninterrupted():
            for each, attributes in before:
                each.__dict__ = attributes
            for step in undo:
                step()
        raise


@contextmanager
def uninterrupted() -> Iterator[None]:
    """Defer SIGINT until the block exits, so that Ctrl-C cannot interrupt a rollback or an update in place."""
    handler = signal.getsignal(signal.SIGINT)
    if threading.current_thread() is not threading.main_thread() or not callable(handler):
        yield  # only the main thread gets signals, and a non-Python handler cannot be reinstalled
        return
    received: list[tuple[int, FrameType | None]] = []
    signal.signal(signal.SIGINT, lambda *arguments: received.append(arguments))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, handler)
    if received:
        handler(*received[-1])


#: Owner -> unused CPU backup tensors. Reusing them avoids page faults in every step, which cost more than the copy.
_spare: weakref.WeakKeyDictionary[object, list[Tensor]] = weakref.WeakKeyDictionary()


@torch.no_grad()
def backup_tensors(tensors: Iterable[Tensor], owner: object) -> Callable[[], None]:
    """Back up ``tensors`` and return a function that restores them. Backup memory is cached per ``owner``."""
    batches: dict[tuple[torch.dtype, torch.device, torch.Size], list[Tensor]] = {}
    alone = []
    for t in tensors:
        if type(t) in (Tensor, nn.Parameter) and t.layout is torch.strided:
            batches.setdefault((t.dtype, t.device, t.shape), []).append(t)
        else:
            alone.append((t, t.detach().clone()))
    spare, stacks = _spare.setdefault(owner, []), []
    for (dtype, device, shape), group in batches.items():
        whole = (len(group), *shape)
        fitting = (at for at, old in enumerate(spare) if (old.dtype, old.device, old.shape) == (dtype, device, whole))
        at = next(fitting, None)
        stack = torch.empty(whole, dtype=dtype, device=device) if at is None else spare.pop(at)
        stacks.append((group, torch.stack(group, out=stack)))

    @torch.no_grad()
    def restore() -> None:
        before = [pair for group, stack in stacks for pair in zip(group, stack)]
        for tensor, value in (*before, *alone):
            tensor.copy_(value)

    weakref.finalize(restore, spare.extend, [stack for _, stack in stacks if stack.device.type == "cpu"]).atexit = False
    return restore


def backup_optimizer(optimizer: torch.optim.Optimizer, params: Sequence[nn.Parameter]) -> Callable[[], None]:
    """Back up the parameters, gradients and optimizer state, and return a function that restores them."""
    grads = [p.grad for p in params]
    states = [_copied(optimizer.state[p]) if p in optimizer.state else None for p in params]
    tensors = [value for state in states if state for value in state.values() if isinstance(value, Tensor)]
    restore_values = backup_tensors([*params, *tensors], optimizer)
    groups = [(group, dict(group)) for group in optimizer.param_groups]

    def restore() -> None:
        optimizer.param_groups = [group for group, _ in groups]
        for group, entries in groups:
            group.clear()
            group.update(entries)
        restore_values()
        for p, grad, state in zip(params, grads, states):
            p.grad = grad
            if state is None:
                optimizer.state.pop(p, None)
            else:
                optimizer.state[p] = state

    return restore


def _copied(state: dict) -> dict:
    """Copy optimizer state but share its tensors, whose values are restored in place."""
    return {key: value if isinstance(value, Tensor) else copy.copy(value) for key, value in state.items()}
