"""User training loops: each either trains correctly or gets an error or warning that gives the fix."""

from __future__ import annotations

import contextlib
import copy
import re
import warnings

import pytest
import torch
from accelerate import Accelerator
from accelerate.state import GradientState

from support import pool_models
from support.peft_models import tiny_llama
from support.pool_models import adapters, belongs, loss_of, pool_by_hand, pool_model, take_steps
from support.sync_worker import launch
from tsugi_kpool import KPoolLoraConfig, attach, export, plesio_init, plesio_shutdown, whole_pool
from tsugi_kpool import apply_kpool_step as begin_step
from tsugi_kpool import post_backward_step as end_step

pytestmark = pytest.mark.long("trains many pools")

HELD = dict(aggregation_mode="buffer_convergence", buffer_convergence_eps=1e-12, lr_scaling="none")


def build(**settings):
    """Return a pool model in training mode and an optimizer over all its adapters."""
    model = pool_model(**(dict(n=4, k=2) | settings))
    model.train()
    return model, torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1)


def gradients(model):
    return {name: p.grad for name, p in model.named_parameters() if p.grad is not None}


def with_gradient(model):
    return {int(name.split("adapter_")[1].split(".")[0]) for name in gradients(model)}


def assert_same_gradients(ours, theirs):
    assert ours.keys() == theirs.keys() and ours
    for name, grad in theirs.items():
        torch.testing.assert_close(ours[name], grad, msg=name)


# ---- switching adapters inside a step --------------------------------------------------------------------------------


def by_set_adapter(model):
    before = model.active_adapter
    model.set_adapter("ref")
    with torch.no_grad():
        loss_of(model, 1)
    model.set_adapter(before)


def by_disabling(model):
    with model.disable_adapter(), torch.no_grad():
        loss_of(model, 1)


def by_the_whole_pool(model):
    with whole_pool(model), torch.no_grad():
        loss_of(model, 1)


def by_one_of_its_adapters(model):
    if "adapter_0" in model.peft_config:  # manually built pool: PEFT knows only the individual adapters
        return by_set_adapter(model)
    model.base_model.set_adapter(["adapter_3"])
    model.set_adapter("default")


SWITCHES = [by_set_adapter, by_disabling, by_the_whole_pool, by_one_of_its_adapters]


def llama_pool(by_hand, checkpointing):
    base = tiny_llama(layers=1)
    targets = dict(target_modules=["q_proj", "down_proj"])
    model = pool_by_hand(n=4, base=base, **targets) if by_hand else pool_model(n=4, k=2, base=base, **targets)
    model.add_adapter("ref", copy.deepcopy(model.peft_config[model.active_adapter]))
    model.train()
    if checkpointing is not None:
        base.gradient_checkpointing_enable({"use_reentrant": checkpointing})
        base.enable_input_require_grads()
    return model


@pytest.mark.filterwarnings("ignore::FutureWarning")
@pytest.mark.parametrize("checkpointing", [None, False, True], ids=["kept", "recomputed", "recomputed, reentrant"])
@pytest.mark.parametrize("by_hand", [False, True], ids=["pool", "by hand"])
def test_temporary_adapter_switch_keeps_gradients(by_hand, checkpointing):
    """Switches before the forward pass and, as DPO does, between forward and backward."""
    config = KPoolLoraConfig(n_adapters=4, k_active=2)
    model, twin = llama_pool(by_hand, checkpointing), llama_pool(by_hand, None)
    with attach(model, config=config) as pool, attach(twin, config=config) as other:
        for switch in SWITCHES:
            for when in ("before", "between"):
                for each in (model, twin):
                    each.zero_grad()
                with other.step() as expected:
                    loss_of(twin, 0).backward()
                with pool.step() as active:
                    if when == "before":
                        switch(model)
                    loss = loss_of(model, 0)
                    if when == "between":
                        switch(model)
                    loss.backward()
                assert active == expected and with_gradient(model) == set(active), (switch.__name__, when)
                assert_same_gradients(gradients(model), gradients(twin))
                for checks in (pool.checks, other.checks):
                    checks.left = ()  # this test never steps an optimizer


def switch_to_reference(stack, model):
    model.set_adapter("ref")


def disable_adapters(stack, model):
    stack.enter_context(model.disable_adapter())


def enter_whole_pool(stack, model):
    stack.enter_context(whole_pool(model))


@pytest.mark.filterwarnings("ignore::FutureWarning")
@pytest.mark.parametrize("leave_switched", [switch_to_reference, disable_adapters, enter_whole_pool])
@pytest.mark.parametrize("by_hand", [False, True], ids=["pool", "by hand"])
@pytest.mark.parametrize("checkpointing", [None, False, True])
def test_backward_with_other_adapters_raises(checkpointing, by_hand, leave_switched):
    model = llama_pool(by_hand, checkpointing)
    with attach(model, config=KPoolLoraConfig(n_adapters=4, k_active=2)) as pool:
        refused = pytest.raises(
            RuntimeError, match="used adapter_0, adapter_1, but the backward pass uses .*Switch back"
        )
        with refused, pool.step(), contextlib.ExitStack() as stack:
            loss = loss_of(model, 0)
            leave_switched(stack, model)
            loss.backward()
        assert not gradients(model)
        if leave_switched is switch_to_reference:
            model.set_adapter("adapter_0" if by_hand else "default")
        with pool.step() as active:
            loss_of(model, 0).backward()
        assert active == (0, 1) and with_gradient(model) == {0, 1}


def test_each_pool_remembers_active_adapters():
    model, optimizer = build()
    model.add_adapter("other", KPoolLoraConfig(r=2, n_adapters=6, k_active=3, target_modules=["first"]))
    with attach(model, optimizer=optimizer) as pool:
        for active in ((0, 1), (2, 3)):
            with pool.step():
                loss_of(model, 0).backward()
            optimizer.step()
            assert pool.active == active
    model.set_adapter("other")
    with attach(model) as other:
        with other.step():
            pass
        with other.step():
            loss_of(model, 0).backward()
    for _ in range(2):
        model.set_adapter("default")
        assert model.base_model.active_members == ["adapter_2", "adapter_3"]
        model.set_adapter("other")
        assert model.base_model.active_members == [f"other_adapter_{i}" for i in (3, 4, 5)]
    with pytest.warns(UserWarning, match="activating 'default'"):
        model.delete_adapter("other")
    assert model.base_model.active_members == ["adapter_2", "adapter_3"]


def test_step_activates_attached_pool():
    model, optimizer = build()
    model.add_adapter("ref", copy.deepcopy(model.peft_config["default"]))
    with attach(model) as pool:
        model.set_adapter("ref", inference_mode=True)
        with pool.step() as active:
            loss_of(model, 0).backward()
        optimizer.step()
        assert with_gradient(model) == set(active) and not any("ref_" in name for name in gradients(model))
        assert model.active_adapter == "default" and not model.base_model.whole


# ---- loops that lose gradients or make ranks diverge -----------------------------------------------------------------


def steps_inside(model, optimizer, pool):
    for t in range(3):
        with pool.step():
            loss_of(model, t).backward()
            optimizer.step()
            optimizer.zero_grad()


def scaler_steps_inside(model, optimizer, pool):
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    for t in range(3):
        with pool.step():
            scaler.scale(loss_of(model, t)).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()


def accelerate_steps_inside(model, optimizer, pool):
    GradientState._reset_state()  # an earlier Trainer in this process may have left it mid-accumulation
    steps_inside(model, Accelerator(cpu=True).prepare(optimizer), pool)


def closure_inside(model, optimizer, pool):
    def closure():
        optimizer.zero_grad()
        loss_of(model, t).backward()

    for t in range(3):  # noqa: B007  used by the closure
        with pool.step():
            optimizer.step(closure)


def closure_after(model, optimizer, pool):
    def closure():
        optimizer.zero_grad()
        loss_of(model, t).backward()

    for t in range(3):  # noqa: B007  used by the closure
        with pool.step():
            pass
        optimizer.step(closure)


def manual_update_inside(model, optimizer, pool):
    for t in range(3):
        with pool.step():
            loss_of(model, t).backward()
            for p in model.parameters():
                if p.grad is not None:
                    p.data.add_(p.grad, alpha=-0.1)
                    p.grad = None


def never_enters_a_step(model, optimizer, pool):
    for t in range(3):
        loss_of(model, t).backward()
        optimizer.step()
        optimizer.zero_grad()


def backward_after(model, optimizer, pool):
    for t in range(3):
        with pool.step():
            loss = loss_of(model, t)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()


def forward_before(model, optimizer, pool):
    for t in range(3):
        loss = loss_of(model, t)
        with pool.step():
            loss.backward()
        optimizer.step()
        optimizer.zero_grad()


def steps_every_second(model, optimizer, pool):
    for t in range(4):
        with pool.step():
            loss_of(model, t).backward()
        if t % 2:
            optimizer.step()
            optimizer.zero_grad()


def accumulates_around(model, optimizer, pool):
    GradientState._reset_state()
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    optimizer = accelerator.prepare(optimizer)
    for t in range(4):
        with accelerator.accumulate(model), pool.step():
            accelerator.backward(2 * loss_of(model, t))  # accelerate halves the loss
        optimizer.step()
        optimizer.zero_grad()


def continues_past_the_optimizer(model, optimizer, pool):
    for t in range(4):
        with pool.step():
            loss_of(model, t).backward()
            if t == 0:
                continue
        optimizer.step()


def never_steps(model, optimizer, pool):
    for t in range(3):
        with pool.step():
            loss_of(model, t).backward()


def clears_at_the_end(model, optimizer, pool):
    with pool.step():
        loss_of(model, 0).backward()
        optimizer.zero_grad()


def clears_between_micro_batches(model, optimizer, pool):
    with pool.step():
        for t in range(2):
            model.zero_grad()
            loss_of(model, t).backward()


def zeroes_at_the_end(model, optimizer, pool):
    with pool.step():
        loss_of(model, 0).backward()
        optimizer.zero_grad(set_to_none=False)


def zeroes_between_micro_batches(model, optimizer, pool):
    with pool.step():
        for t in range(2):
            optimizer.zero_grad(set_to_none=False)
            loss_of(model, t).backward()


def nested(model, optimizer, pool):
    with pool.step(), pool.step():
        pass


def inside_the_whole_pool(model, optimizer, pool):
    with whole_pool(model), pool.step():
        pass


def flushes_inside(model, optimizer, pool):
    with pool.step():
        pool.flush()


def closes_inside(model, optimizer, pool):
    with pool.step():
        pool.close()


#: Loops that lose gradients at any world size. The last two fail only with held gradients.
ALWAYS_RAISE = {
    clears_at_the_end: "gradients of step 0 were cleared inside the block",
    clears_between_micro_batches: "gradients of step 0 were cleared inside the block",
    zeroes_at_the_end: "gradients of step 0 were cleared inside the block",
    zeroes_between_micro_batches: "gradients of step 0 were cleared inside the block",
    nested: "steps cannot be nested",
    inside_the_whole_pool: "call it outside of that block",
    flushes_inside: "pool.flush: step 0 is open; call it after",
    closes_inside: "pool.close: step 0 is open; call it after",
}


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("by_hand", [False, True], ids=["pool", "by hand"])
@pytest.mark.parametrize("loop", ALWAYS_RAISE, ids=lambda loop: loop.__name__)
def test_gradient_losing_loops_raise(loop, by_hand):
    held = HELD if loop in (flushes_inside, closes_inside) else {}
    model = pool_by_hand(n=4) if by_hand else pool_model(n=4, k=2)
    pool = attach(model, config=KPoolLoraConfig(n_adapters=4, k_active=2, **held))
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1)
    with pytest.raises(RuntimeError, match=re.compile(ALWAYS_RAISE[loop], re.DOTALL)):
        loop(model, optimizer, pool)
    pool.close(flush=False)
    loss_of(model, 0).backward()  # a closed pool runs no checks
    optimizer.step()


# Loops that warn in a single process and raise in several. Each maps to its message and to the equivalent plain SGD
# steps, given as (batches, active adapters).
INSIDE = "step.. inside .*Call opt.step.. after the block"
OUTSIDE = "of the pool has not begun.*Call loss.backward.. inside"
ROUND_ROBIN = [([0], (0, 1)), ([1], (2, 3)), ([2], (0, 1))]
FIRST_K_ONLY = [([0], (0, 1)), ([1], (0, 1)), ([2], (0, 1))]
SKIP_FIRST_STEP = [([1], (2, 3)), ([2], (0, 1)), ([3], (2, 3))]
ACCUMULATED = [([0, 1], (0, 1, 2, 3)), ([2, 3], (0, 1, 2, 3))]
WARN_OR_RAISE = {
    steps_inside: (INSIDE, ROUND_ROBIN),
    scaler_steps_inside: (INSIDE, ROUND_ROBIN),
    accelerate_steps_inside: (INSIDE, ROUND_ROBIN),
    closure_inside: (INSIDE, ROUND_ROBIN),
    closure_after: (OUTSIDE, ROUND_ROBIN),
    backward_after: (OUTSIDE, ROUND_ROBIN),
    manual_update_inside: ("gradients of step 0 were cleared inside the block", ROUND_ROBIN),
    never_enters_a_step: (OUTSIDE, FIRST_K_ONLY),
    forward_before: (
        "used adapter_0, adapter_1, but the backward pass uses",
        [([0], (0, 1)), ([1], (0, 1)), ([2], (2, 3))],
    ),
    continues_past_the_optimizer: ("never applied: adapters .*after each block", SKIP_FIRST_STEP),
    steps_every_second: ("never applied: adapters .*put all its micro-batches", ACCUMULATED),
    accumulates_around: ("never applied: adapters .*accelerator.accumulate too", ACCUMULATED),
    never_steps: ("never applied: adapters .*no optimizer that holds them stepped", []),
}


def by_plain_sgd(steps, **settings):
    """Return the adapters after these plain SGD steps, without attaching the pool."""
    model = pool_model(n=4, **settings)
    for batches, active in steps:
        model.base_model.set_adapter([f"adapter_{i}" for i in active])
        trained = [p for name, p in model.named_parameters() if belongs(name, active)]
        for p, grad in zip(trained, torch.autograd.grad(sum(loss_of(model, t) for t in batches), trained)):
            p.data.add_(grad, alpha=-0.1)
    return adapters(model)


@pytest.mark.parametrize("loop", WARN_OR_RAISE, ids=lambda loop: loop.__name__)
def test_single_process_warns_and_continues(loop):
    pattern, steps = WARN_OR_RAISE[loop]
    settings = {"k": 4 if steps is ACCUMULATED else 2}  # with k=2, the next step would use different adapters
    model, optimizer = build(**settings)
    with attach(model) as pool:
        messages = warnings_of(loop, model, optimizer, pool)
    if loop is not manual_update_inside:  # this loop is correct in a single process
        (message,) = [message for message in messages if re.search(pattern, message, re.DOTALL)]
        assert message.endswith("Training continues on one process, but this is an error on several")
    expected = by_plain_sgd(steps, **settings)
    for name, value in adapters(model).items():
        torch.testing.assert_close(value, expected[name], msg=name)


def scaler_without_optimizer(model, optimizer, pool):
    scaled_steps(pool, model, optimizer)


#: One loop per message. The single-process test covers the rest, since the checks are the same.
MULTI_RANK_LOOPS = [steps_inside, backward_after, manual_update_inside, forward_before, steps_every_second]


def messages_in_ranks(rank):
    """Return the error that each loop raises on this rank."""
    raised = {}
    for loop in (*MULTI_RANK_LOOPS, scaler_without_optimizer):
        model, optimizer = build(**(NOISE | {"lr_scaling": "none"} if loop is scaler_without_optimizer else {}))
        pool = attach(model)
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                loop(model, optimizer, pool)
        except RuntimeError as error:
            raised[loop.__name__] = str(error)
        pool.close(flush=False)
    return raised


def test_multiple_ranks_raise_before_diverging():
    for raised in launch(2, messages_in_ranks, timeout=120):
        for loop in MULTI_RANK_LOOPS:
            pattern, message = WARN_OR_RAISE[loop][0], raised.get(loop.__name__, "nothing")
            assert re.search(pattern, message, re.DOTALL), (loop, message)
        assert "a GradScaler scaled the loss" in raised["scaler_without_optimizer"]


def test_loss_aware_without_loss_warns():
    model, optimizer = build(routing_strategy="loss_aware")

    def train():
        take_steps(pool, model, optimizer, range(9))

    with attach(model) as pool:
        (message,) = warnings_of(train)
    assert "'loss_aware', but 3 steps had no loss" in message and "pool.record_loss" in message


@pytest.mark.parametrize("leave", ["by close", "by the end of a with block"])
def test_close_flushes_held_gradients_to_grad(leave):
    """The result equals an explicit flush before closing."""
    results = []
    for flushes in (False, True):
        model, optimizer = build(**HELD)
        pool = attach(model)
        take_steps(pool, model, optimizer, range(3))
        assert pool.held == [2, 2, 1, 1]
        if flushes:
            pool.flush()
            optimizer.step()
            optimizer.zero_grad()
        (messages) = warnings_of(
            pool.close if leave == "by close" else pool.__exit__, *([None] * 3 if leave != "by close" else [])
        )
        assert flushes == (not messages)
        optimizer.step()
        results.append(adapters(model))
    assert any(not torch.equal(value, adapters(build(**HELD)[0])[name]) for name, value in results[0].items())
    for name, value in results[0].items():
        assert torch.equal(value, results[1][name]), name


def test_accumulate_outside_step_raises():
    """With a reduction in flight, the pool would step the optimizer on every micro-batch."""
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    model, optimizer = accelerator.prepare(*build(**HELD))
    with attach(model, optimizer=optimizer) as pool:
        with pytest.raises(RuntimeError, match="around all micro-batches of a step, and accelerator.accumulate inside"):
            with accelerator.accumulate(model), pool.step():
                accelerator.backward(loss_of(model, 0))
        assert not gradients(model) and pool.current_step == 0
        with pool.step() as active:
            for part in range(3):  # accelerate also counted the rejected micro-batch
                with accelerator.accumulate(model):
                    accelerator.backward(loss_of(model, part))
        assert pool.held == [int(i in active) for i in range(4)]


def test_failed_step_discards_gradients():
    (model, _), (twin, _) = build(), build()
    with attach(model) as pool, attach(twin) as other:
        with contextlib.suppress(KeyError), pool.step():
            loss_of(model, 7).backward()
            raise KeyError
        with pool.step():
            loss_of(model, 0).backward()
        with other.step():
            loss_of(twin, 0).backward()
        assert pool.current_step == 1
        assert_same_gradients(gradients(model), gradients(twin))


# ---- valid loops -----------------------------------------------------------------------------------------------------


def decorated(model, optimizer, pool):
    @pool.step()
    def train(t):
        loss_of(model, t).backward()

    for t in range(3):
        train(t)
        optimizer.step()
        optimizer.zero_grad()


def reused_context(model, optimizer, pool):
    step = pool.step()
    for t in range(3):
        with step:
            loss_of(model, t).backward()
        optimizer.step()
        optimizer.zero_grad()


def left_by_return(model, optimizer, pool):
    def train(t):
        with pool.step():
            loss_of(model, t).backward()
            return

    for t in range(3):
        train(t)
        optimizer.step()
        optimizer.zero_grad()


def zero_grad_first(model, optimizer, pool):
    for t in range(3):
        with pool.step():
            optimizer.zero_grad()
            loss_of(model, t).backward()
        optimizer.step()


def in_eval_mode(model, optimizer, pool):
    for t in range(3):
        with pool.step():
            model.eval()
            loss_of(model, t).backward()
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)


def with_input_gradient(model, optimizer, pool):
    for t in range(3):
        with pool.step():
            loss_of(model, t).backward()
        x = torch.ones(2, 12, requires_grad=True)
        torch.autograd.grad(model(x).sum(), x)
        optimizer.step()
        optimizer.zero_grad()


def with_another_model(model, optimizer, pool):
    second, its_optimizer = build()
    with attach(second) as its_pool:
        for t in range(3):
            with pool.step():
                loss_of(model, t).backward()
                with its_pool.step():
                    loss_of(second, t).backward()
                its_optimizer.step()
            optimizer.step()
            optimizer.zero_grad()
            its_optimizer.zero_grad()


@pytest.mark.parametrize(
    "loop",
    [
        decorated,
        reused_context,
        left_by_return,
        zero_grad_first,
        in_eval_mode,
        with_input_gradient,
        with_another_model,
    ],
    ids=lambda loop: loop.__name__,
)
def test_valid_loops_match_without_warnings(loop):
    (model, optimizer), (twin, its_optimizer) = build(), build()
    with attach(twin) as pool:
        take_steps(pool, twin, its_optimizer, range(3))
    with warnings.catch_warnings(), attach(model) as pool:
        warnings.simplefilter("error", UserWarning)
        loop(model, optimizer, pool)
        assert pool.current_step == 3
    for name, value in adapters(twin).items():
        assert torch.equal(adapters(model)[name], value), name


# ---- warnings --------------------------------------------------------------------------------------------------------


def warnings_of(function, *arguments):
    """Call the function and return its UserWarnings, checking that they point at user code."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        function(*arguments)
    files = {w.filename for w in caught if w.category is UserWarning}
    assert files <= {__file__, pool_models.__file__}, "a warning points at a library"
    return [str(w.message) for w in caught if w.category is UserWarning]


def test_missing_or_cleared_gradients_warn_once():
    model, optimizer = build()

    def cleared():
        for t in range(4):
            with pool.step():
                loss_of(model, t).backward()
            optimizer.zero_grad()

    def empty():
        for _ in range(3):
            with pool.step():
                pass

    with attach(model) as pool:
        assert [m[:70] for m in warnings_of(empty)] == [
            "pool.step: no active adapter has a gradient at the end of step 0: call"
        ]
        (message,) = warnings_of(cleared)
        assert "cleared without optimizer.step()" in message and "record_found_inf" in message
        (message,) = warnings_of(lambda: pool.step() and None)
        assert "write `with pool.step():`" in message


def test_skipped_scaler_step_does_not_warn():
    model, optimizer = build()
    scaler = torch.amp.GradScaler("cpu")

    def overflows():
        for t in range(2):
            with pool.step():
                optimizer.zero_grad()
                (scaler.scale(loss_of(model, t)) * float("inf")).backward()
            scaler.step(optimizer)
            scaler.update()

    with attach(model) as pool:
        assert warnings_of(overflows) == []


def scaled_steps(pool, model, optimizer, unscale=lambda scaler: None):
    """Train with PyTorch's standard GradScaler recipe and return the adapters."""
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**10)
    for t in range(8):
        with pool.step():
            scaler.scale(loss_of(model, t)).backward()
            unscale(scaler)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    return adapters(model)


NOISE = {"aggregation_mode": "buffer_convergence", "trigger": "noise_scale", "buffer_capacity": 2}


def test_single_process_unscales_without_optimizer():
    results = []
    for scaled in (True, False):
        model, optimizer = build(**NOISE, lr_scaling="none")
        with attach(model) as pool:
            if scaled:
                (message,) = warnings_of(scaled_steps, pool, model, optimizer)
                assert "a GradScaler scaled the loss" in message and "attach(model, optimizer=opt)" in message
            take_steps(pool, model, optimizer, range(0 if scaled else 8))
            results.append(adapters(model))
            pool.close(flush=False)
    torch.testing.assert_close(*results, rtol=0, atol=0)


def test_unattached_pool_warns_on_step_and_export(tmp_path):
    model, optimizer = build()

    def train():
        for t in range(3):
            loss_of(model, t).backward()
            optimizer.step()
            optimizer.zero_grad()

    def look():
        model.eval()
        with torch.no_grad():
            loss_of(model, 0)
        x = torch.ones(2, 12, requires_grad=True)
        torch.autograd.grad(model(x).sum(), x)
        export(model)

    assert warnings_of(look) == []
    (message,) = warnings_of(train)
    assert "is not attached: only adapter_0, adapter_1 will be trained" in message and "attach(" in message
    (message,) = warnings_of(export, model)
    assert "trained without attach" in message and "trained_unattached=True" in message
    assert warnings_of(lambda: export(model, trained_unattached=True)) == []
    model.save_pretrained(tmp_path)
    with pytest.warns(UserWarning, match="merge_and_unload: .*trained without attach"):
        merged = model.merge_and_unload()
    assert not merged._forward_hooks


@pytest.mark.filterwarnings("ignore:the pool 'default' gets gradients")
@pytest.mark.parametrize("attach_first", [True, False])
def test_attached_pool_exports_without_warning(attach_first):
    """A backward pass before attach or after close does not count as unattached training."""
    model, optimizer = build()

    def look():
        loss_of(model, 0).backward()
        optimizer.zero_grad()

    if not attach_first:
        look()
    with attach(model) as pool:
        take_steps(pool, model, optimizer, range(2))
    look()
    assert warnings_of(lambda: export(model)) == []


def test_saving_with_held_gradients_warns(tmp_path):
    model, optimizer = build(**HELD)
    with attach(model, optimizer=optimizer) as pool:
        with pool.step():
            loss_of(model, 0).backward()
        for save in (lambda: model.save_pretrained(tmp_path), lambda: export(model)):
            (message,) = warnings_of(save)
            assert "holds gradients of [1, 1, 0, 0] steps that are not in the weights. Call pool.flush()" in message
        pool.state_dict()
        assert warnings_of(model.save_pretrained, tmp_path) == []
        with pool.step():
            loss_of(model, 0).backward()
        assert warnings_of(export, model) != []
        pool.flush()
        assert warnings_of(export, model) == warnings_of(model.save_pretrained, tmp_path) == []


def test_plesio_shutdown_flushes_and_warns():
    model, optimizer = build(**HELD)
    plesio_init(model, model.peft_config["default"])
    before = adapters(model)
    active = begin_step(model, 0)
    loss_of(model, 0).backward()
    end_step(model, 0, active)
    optimizer.step()
    (message,) = warnings_of(plesio_shutdown, model)
    assert "[1, 1, 0, 0] steps were held and are in .grad now: call optimizer.step()" in message
    optimizer.step()
    moved = {name for name, value in adapters(model).items() if not torch.equal(value, before[name])}
    assert moved == {name for name in before if belongs(name, active)}


def test_second_attach_raises_for_any_wrapper():
    model, _ = build()
    with attach(model):
        for handle in (model, model.base_model, model.get_base_model()):
            with pytest.raises((RuntimeError, ValueError), match="attached already|no KPoolLoraConfig"):
                attach(handle)
    attach(model.base_model).close()
    with whole_pool(model), pytest.raises(RuntimeError, match="inside `with whole_pool.model.:`; attach outside"):
        attach(model)
