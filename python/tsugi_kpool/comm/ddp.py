"""Stops a DistributedDataParallel wrapper from averaging the gradients of parameters that are synchronized here."""

import weakref
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.nn.parallel import DistributedDataParallel

from ..util.warn import warn_user


@dataclass(repr=False)
class _HookState:
    """What a wrapper still has to communicate. Parameters are identified by ``id``."""

    local: set[int]  # parameters that it must not average
    reduced: set[int]  # parameters in its buckets
    group: Any
    has_buffers: bool  # persistent buffers, such as running statistics, which it broadcasts
    is_permanent: bool = False  # set by keep_ddp_local

    @property
    def is_needed(self) -> bool:
        return self.has_buffers or not self.reduced <= self.local


def keep_local(ddp: Any, params: Iterable[nn.Parameter], rotates: bool) -> _HookState:
    """Exclude ``params`` from the wrapper's all-reduce. ``rotates`` means that some have no gradient in each step."""
    state: _HookState | None = getattr(ddp, "_tsugi_kept_local", None)
    local = set(map(id, params))
    if state is None:
        if rotates:
            _check_options(ddp)
        reduced = {id(p) for bucket in ddp.reducer._get_zeros_like_grad_buckets() for p in bucket.parameters()}
        persistent = any(m._buffers.keys() - m._non_persistent_buffers_set for m in ddp.module.modules())
        state = _HookState(local, reduced, ddp.process_group, ddp.broadcast_buffers and persistent)
        _register_hook(ddp, state, rotates)
        ddp._tsugi_kept_local = state
    state.local |= local
    if not state.is_needed and not ddp.static_graph:  # a static graph needs its reducer in every step
        # As inside no_sync(). Leaving that context resets the flag, so this runs in every forward pass.
        ddp.require_backward_grad_sync = ddp.require_forward_param_sync = False
    return state


def _register_hook(ddp: Any, state: _HookState, rotates: bool) -> None:
    try:
        ddp.register_comm_hook(state, _average_others)
    except RuntimeError as error:
        if "once" not in str(error):
            raise
        problem = (
            "DistributedDataParallel has a communication hook already (comm_hook in accelerate's "
            "DistributedDataParallelKwargs, ddp_comm_hook in Lightning's DDPStrategy), so it would average the adapters' "
            "gradients in every step. Remove that hook"
        )
        if rotates and state.is_needed:
            raise ValueError(problem) from None
        if state.is_needed or ddp.static_graph:
            warn_user(f"{problem} to save the traffic")


def _check_options(ddp: Any) -> None:
    if ddp.static_graph:
        raise ValueError(
            "DistributedDataParallel has static_graph=True (ddp_static_graph in TrainingArguments), but the active "
            "adapters change. Turn it off"
        )
    if not ddp.find_unused_parameters:
        raise ValueError(
            "DistributedDataParallel has find_unused_parameters=False (ddp_find_unused_parameters in TrainingArguments), "
            "but inactive adapters are unused. Set it to True: in accelerate with Accelerator(kwargs_handlers=["
            "DistributedDataParallelKwargs(find_unused_parameters=True)]), in Lightning with strategy="
            "'ddp_find_unused_parameters_true'. Or leave the model unwrapped; the pool synchronizes its own gradients"
        )


def _average_others(state, bucket):  # type: ignore[no-untyped-def]  # DDP rejects annotations that are strings
    others = [grad for p, grad in zip(bucket.parameters(), bucket.gradients()) if id(p) not in state.local]
    if not others:
        future: torch.futures.Future[Tensor] = torch.futures.Future()
        future.set_result(bucket.buffer())
        return future
    flat = torch.cat([grad.flatten() for grad in others]).div_(dist.get_world_size(state.group))

    def scatter(done: Any) -> Tensor:
        for grad, mean in zip(others, done.value()[0].split([grad.numel() for grad in others])):
            grad.copy_(mean.view_as(grad))
        return bucket.buffer()

    return dist.all_reduce(flat, group=state.group, async_op=True).get_future().then(scatter)


class DDPWatcher:
    """Finds the wrappers around a model and applies :func:`keep_local` to them.

    A wrapper is visible from inside only during its forward pass, and not at all under torch.compile. So the outermost
    module of the first forward pass is searched as well.
    """

    def __init__(self, params: Iterable[nn.Parameter], rotates: bool):
        self._params, self._rotates = list(params), rotates
        self._found: weakref.WeakKeyDictionary[Any, _HookState] = weakref.WeakKeyDictionary()
        self._handle = register_module_forward_pre_hook(self._search)

    def on_forward(self) -> None:
        ddp = DistributedDataParallel._get_active_ddp_module()
        if ddp is not None and (ddp in self._found or self._wraps_model(ddp)):
            self._found[ddp] = keep_local(ddp, self._params, self._rotates)

    def check_idle(self) -> None:
        """Raise if a wrapper waits for this rank in a step in which the rank did not run the model."""
        if any(state.is_needed for state in self._found.values()):
            raise RuntimeError(
                "pool.step: DistributedDataParallel synchronizes the model's buffers or extra trainable parameters in "
                "every backward pass, but this rank had none. Run any batch here too, and call (0 * loss).backward()"
            )

    def remove(self) -> None:
        """Stop watching. After local SGD the wrappers average all gradients again, unless the user made them local."""
        self._handle.remove()
        for ddp, state in self._found.items():
            if not self._rotates and not state.is_permanent:
                state.local.clear()
                ddp.require_backward_grad_sync = True

    def _search(self, module: nn.Module, _: Any) -> None:
        if self._wraps_model(module):
            self._handle.remove()
            for ddp in module.modules():
                if isinstance(ddp, DistributedDataParallel) and self._wraps_model(ddp):
                    self._found[ddp] = keep_local(ddp, self._params, self._rotates)

    def _wraps_model(self, module: nn.Module) -> bool:
        return any(p is self._params[0] for p in module.parameters())
