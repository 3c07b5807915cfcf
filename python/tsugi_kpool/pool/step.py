"""Checks that a training loop loses none of a pool's gradients."""

from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from ..util.warn import warn_user
from .members import Members
from .watch import gradient_versions, holds

#: Steps with data but without a loss after which ``routing_strategy="loss_aware"`` warns.
STEPS_WITHOUT_LOSS = 3


class StepChecks:
    """Tracks a step's gradients from the first backward pass until they are applied.

    A loop that would lose gradients or let ranks diverge is an error. On one process, where only the first can happen, the
    other mistakes draw one warning each.
    """

    def __init__(self, members: Members, needs_loss: bool):
        self._members = members
        #: Whether this is the only process, and whether the pool steps the optimizer.
        self.alone, self.steps_itself = True, False
        self._step = 0
        self.active: tuple[int, ...] = ()  # of the open step; empty where none is open
        self.had_backward = False  # whether there was a backward pass in the open step
        self._had_gradient = False  # whether it left a gradient that is not applied yet
        self._applied = False  # in the open step
        self._probe: tuple[nn.Parameter, Tensor] | None = None  # a parameter and its value, to detect a manual update
        self._after_backward: list[Any] = []  # gradient_versions() at the end of the last one
        self._was_nonzero: bool | Tensor = False  # whether the last gradient was nonzero; read lazily
        self.left: tuple[int, ...] = ()  # adapters whose gradients the user must apply
        self.gradient_state: Any = None  # accelerate's, which tells whether its optimizer steps next
        self._without_loss: int | None = 0 if needs_loss else None  # steps so far, or None if not checked
        self._warned: set[str] = set()
        self._held: set[int] = set()  # ids of parameters that the optimizer holds or that were reported

    def begin(self, step: int, active: Sequence[int]) -> None:
        self._step, self.active = step, tuple(active)
        self.had_backward = self._had_gradient = self._applied = False

    def check_not_overridden(self, last: Sequence[int], routed: Sequence[int]) -> None:
        """Warn if the router replaces adapters that were activated by name since the ``last`` step."""
        members = self._members
        now = set(members.now_active())
        expected = [{members.names[i] for i in indices} for indices in (last, routed)]
        if now in expected or members.whole or not now or not now.issubset(members.names):
            return
        self._warn_once(
            "overridden",
            f"pool.step: set_adapter activated {sorted(now)}, but the router selects the adapters of a step, here "
            f"{sorted(expected[1])}. To train the former, call pool.step(adapters={sorted(now)})",
        )

    def refuse(self, what: str, message: str, refuses: bool = True) -> None:
        """Raise RuntimeError on several processes; on one, warn once per ``what``."""
        if refuses and not self.alone:
            raise RuntimeError(message)
        self._warn_once(what, f"{message}. Training continues on one process, but this is an error on several")

    def parameters(self, adapters: Sequence[int]) -> Iterator[nn.Parameter]:
        return (p for i in adapters for p in self._members.parameters[i])

    def _gradients(self) -> list[Tensor]:
        return [p.grad for p in self.parameters(self.active) if p.grad is not None]

    def note_backward(self) -> None:
        """Record the end of a backward pass in the open step."""
        self.had_backward = True
        trained = [p for p in self.parameters(self.active) if p.grad is not None]
        if trained:
            last = trained[-1]
            self._had_gradient, self._was_nonzero = True, last.grad.any()  # type: ignore[union-attr]
            self._after_backward = gradient_versions(self.parameters(self.active))
            self._probe = (last, last.detach().clone()) if self.alone else None

    def check_not_cleared(self) -> None:
        """Raise if gradients were cleared between the step's first backward pass and its end."""
        if self.active and self._had_gradient and self._are_cleared():
            if self._probe is not None and not torch.equal(*self._probe):  # a manual update
                self._note_applied()
                return
            raise RuntimeError(
                f"pool.step: the gradients of step {self._step} were cleared inside the block, after a backward pass; call "
                "zero_grad() after the block and after opt.step()"
            )

    def _note_applied(self) -> None:
        self._had_gradient, self._applied = False, True

    @property
    def is_applied(self) -> bool:
        """Whether an optimizer has already applied the open step's gradients."""
        return self._applied and not self._had_gradient

    def _are_cleared(self) -> bool:
        grads = self._gradients()
        if not grads:
            return True
        if gradient_versions(self.parameters(self.active)) == self._after_backward:
            return False
        # They were modified, by zero_grad(set_to_none=False) or by clipping. This synchronizes the device.
        return bool(self._was_nonzero) and not any(bool(grad.any()) for grad in grads)

    def check_end(self, weight: float, has_loss: bool) -> None:
        """Check the block's result, before anything is sent."""
        self.check_not_cleared()
        if self.gradient_state is not None and self.steps_itself and not self.gradient_state.sync_gradients:
            raise RuntimeError(
                "pool.step: the block ended at a micro-batch after which accelerate's optimizer does not step; put "
                "`with pool.step():` around all micro-batches of a step, and accelerator.accumulate inside it"
            )
        if weight == 0:
            return
        if self._without_loss is not None:
            self._without_loss = None if has_loss else self._without_loss + 1
            if self._without_loss == STEPS_WITHOUT_LOSS:
                warn_user(
                    f"routing_strategy is 'loss_aware', but {STEPS_WITHOUT_LOSS} steps had no loss, so routing is round-robin: call "
                    "pool.record_loss(loss) inside `with pool.step():`, or choose 'round_robin' or 'random'"
                )
        if not self._gradients() and not self._applied:
            self._report_no_gradient()

    def _report_no_gradient(self) -> None:
        names = self._members.names
        candidates = range(len(names) if self.had_backward else 0)
        trained = [names[i] for i in candidates if any(p.grad is not None for p in self.parameters([i]))]
        if trained:
            self.refuse(
                "other adapters",
                f"pool.step: step {self._step} is for {[names[i] for i in self.active]}, but the gradients went to "
                f"{trained}, which the pool does not synchronize. Choose with pool.step(adapters={trained})",
            )
        else:
            self._warn_once(
                "no gradient",
                f"pool.step: no active adapter has a gradient at the end of step {self._step}: call loss.backward() inside "
                "the block; a rank without data uses pool.step(weight=0)",
            )

    def check_held(self, optimizer: torch.optim.Optimizer | None, active: Sequence[int]) -> None:
        """Warn if the optimizer lacks parameters that were unfrozen after ``attach``."""
        if optimizer is None:
            return
        trained = [id(p) for p in self.parameters(active) if p.grad is not None]
        if not self._held.issuperset(trained):
            self._held.update(id(p) for group in optimizer.param_groups for p in group["params"])
            missing = set(trained) - self._held
            self._held |= missing  # warn once
            if missing:
                warn_user(
                    f"pool.step: {len(missing)} parameters of the active adapters do not train: they require gradients, but the "
                    "optimizer that attach was given does not hold them. Were they frozen when it was made? Then call "
                    "opt.add_param_group({'params': [...]}) when you unfreeze them"
                )

    def before_optimizer_step(self, optimizer: torch.optim.Optimizer, closure: bool) -> None:
        """Called before any optimizer of the process steps."""
        if self.active:
            if holds(optimizer, self.parameters(self.active), with_gradient=not closure):
                self.refuse(
                    "step inside",
                    f"{type(optimizer).__name__}.step() inside `with pool.step():`: the gradients there are this rank's "
                    "own and not yet aggregated, so ranks would differ. Call opt.step() after the block",
                )
                self._note_applied()
        elif self.left and holds(optimizer, self.parameters(self.left)):
            self.left = ()

    def check_applied(self, refuses: bool = True) -> None:
        """Check that the user applied the gradients that the last step left in ``.grad``."""
        grads = [p.grad for p in self.parameters(self.left) if p.grad is not None]
        # Gradients that overflowed must not be applied, and zeros are left by zero_grad.
        if any(bool(grad.isfinite().all()) and bool(grad.any()) for grad in grads):
            self.refuse(
                "not applied",
                f"pool.step: the gradients of the step before were never applied: adapters {self.left} still have them, "
                "and no optimizer that holds them stepped (it is made after get_peft_model). One `with pool.step():` is one "
                "optimizer step: put all its micro-batches (accelerator.accumulate too) inside the block, and call opt.step() "
                "and opt.zero_grad() after each block. To drop these, as after an interruption, call opt.zero_grad(). Adapters "
                "that are not active in the next step lose them",
                refuses,
            )
        elif self.left and all(bool(grad.isfinite().all()) for grad in grads):
            self._warn_once(
                "cleared",
                "pool.step: the gradients of the step before were cleared without optimizer.step(), so that step is lost. "
                "One `with pool.step():` is one optimizer step: put all its micro-batches inside. Where a GradScaler "
                "skipped it, call pool.record_found_inf in the block, so that all ranks skip it",
            )
        self.left = ()

    def _warn_once(self, what: str, message: str) -> None:
        if what not in self._warned:
            self._warned.add(what)
            warn_user(message)
