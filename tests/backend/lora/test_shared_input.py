"""Layers with the same input share work, and their gradients match PEFT's."""

import copy
import threading
import weakref
from collections import Counter

import pytest
import torch
from peft import LoraConfig, get_peft_model
from torch import nn
from torch.autograd.function import BackwardCFunction
from torch.utils.checkpoint import checkpoint

from tsugi_kpool import use_backend
from tsugi_kpool.backend.lora import chain
from tsugi_kpool.ops import autograd

WIDTH = 128
ROWS = 128  # enough to enable chaining


class Attention(nn.Module):
    """q, k and v read one tensor. `between` runs after q and returns the input of k and v."""

    def __init__(self):
        super().__init__()
        self.q, self.k, self.v = (nn.Linear(WIDTH, width) for width in (WIDTH, 64, 64))
        self.between = lambda x: x

    def forward(self, x):
        q = self.q(x)
        x = self.between(x)
        return q, self.k(x), self.v(x)


def adapted(**config) -> nn.Module:
    torch.manual_seed(0)
    config = {"r": 8, "target_modules": ["q", "k", "v"], "init_lora_weights": False} | config
    return get_peft_model(Attention(), LoraConfig(**config))


def given(dtype=torch.float32) -> torch.Tensor:
    torch.manual_seed(1)
    return torch.randn(2, ROWS // 2, WIDTH, dtype=dtype).requires_grad_()


def total(outputs):
    return sum((i + 1) * y.float().square().sum() for i, y in enumerate(outputs))


def gradients(model, x=None, loss=total, run=lambda model, x: model(x)) -> list[torch.Tensor | None]:
    """Return the gradients of x and all adapters. The layers' input is a non-leaf, as in a model."""
    model.zero_grad()
    x = given() if x is None else x
    loss(run(model, x * 1)).backward()
    return [x.grad, *(p.grad for p in model.parameters() if p.requires_grad)]


def assert_equal(got, want, tolerance=1e-5):
    assert [g is None for g in got] == [w is None for w in want]
    for g, w in zip(got, want):
        if g is not None:
            assert (g.double() - w.double()).norm() <= tolerance * w.double().norm()


class Calls(Counter):
    """Call counts of the native operators."""

    def assert_added_in_place(self, times: int) -> None:
        assert self["_lora_backward_onto_"] == times


@pytest.fixture
def calls(monkeypatch):
    found = Calls()

    def count(op, *args, **options):
        found[op._opname] += 1
        return op(*args, **options)

    monkeypatch.setattr(autograd, "interceptors", [count])
    return found


def compare(calls, expected_onto, tolerance=1e-5, model=None, **how):
    """Compare gradients with PEFT's, and check how many were accumulated in place."""
    model = model or adapted()
    want = gradients(model, **how)
    with use_backend(model, "tsugi"):
        calls.clear()
        got = gradients(model, **how)
    assert_equal(got, want, tolerance)
    calls.assert_added_in_place(expected_onto)
    return got


def test_single_input_gradient(calls):
    compare(calls, 2)
    assert calls == {"_lora_apply": 3, "_lora_backward": 1, "_lora_backward_onto_": 2}


def test_several_adapters_with_unequal_ranks(calls):
    model = adapted()
    model.add_adapter("second", LoraConfig(r=3, target_modules=["q", "v"], init_lora_weights=False))
    model.base_model.set_adapter(["default", "second"])
    compare(calls, 2, model=model)


def test_dropout_masks_are_unchanged(calls, monkeypatch):
    model = adapted(lora_dropout=0.3)
    with use_backend(model, "tsugi"):

        def run():
            torch.manual_seed(5)
            return gradients(model)

        shared = run()
        calls.assert_added_in_place(2)
        monkeypatch.setattr(chain, "MIN_ELEMENTS", 1 << 30)
        assert_equal(shared, run())


def test_non_dense_base(calls):
    """A hooked base layer is called, and the adapters are added to its output."""
    model = adapted()
    for layer in (model.base_model.model.k, model.base_model.model.v):
        layer.get_base_layer().register_forward_hook(lambda module, args, output: 2 * output)
    compare(calls, 2, model=model)


def test_float32_adapters_under_bfloat16(calls):
    """This is PEFT's default."""
    model = adapted().to(torch.bfloat16)
    for parameter in model.parameters():
        parameter.data = parameter.data.float() if parameter.requires_grad else parameter.data
    compare(calls, 2, model=model, run=lambda model, x: model(x.bfloat16()), tolerance=3e-2)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_under_autocast_the_input_is_cast_once(calls, dtype):
    model = adapted()

    def run(model, x):
        with torch.autocast("cpu", dtype):
            outputs = model(x)
        casts.append(len({id(node) for y in outputs for node in casts_above(y)}))
        return outputs

    def casts_above(y):
        """Find the nodes that cast x in an output's graph, ignoring casts of leaves (the adapters)."""
        nodes, found, seen = [y.grad_fn], [], set()
        while nodes:
            node = nodes.pop()
            if node is None or node in seen:
                continue
            seen.add(node)
            leaf = [type(n).__name__ == "AccumulateGrad" for n, _ in node.next_functions]
            if type(node).__name__ == "ToCopyBackward0" and not any(leaf):
                found.append(node)
            nodes += [n for n, _ in node.next_functions]
        return found

    casts = []
    compare(calls, 2, model=model, run=run, tolerance=3e-2)
    assert casts[-1] == 1


def test_another_autocast_region_in_between(calls):
    """k is computed in float32, and v in bfloat16 as q."""

    def run(model, x):
        layers = model.base_model.model
        outputs = []
        for layer, enabled in ((layers.q, True), (layers.k, False), (layers.v, True)):
            with torch.autocast("cpu", torch.bfloat16, enabled=enabled):
                outputs.append(layer(x))
        return outputs

    compare(calls, 0, run=run, tolerance=3e-2)


# ---- only some of the layers -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("used", [(0,), (1,), (2,), (0, 2), (1, 2)])
def test_unused_outputs(calls, used):
    """An adapter whose output nobody needs has no gradient, as with PEFT."""
    compare(calls, len(used) - 1 if 0 not in used or len(used) > 1 else 0, loss=lambda ys: total(ys[i] for i in used))


def test_an_input_that_needs_no_gradient(calls):
    compare(calls, 0, x=given().detach().requires_grad_(False), run=lambda model, x: model(x.detach()))


@pytest.mark.parametrize("what", ["disabled", "merged", "peft", "hooked"])
def test_unaccelerated_layer_in_between(calls, what):
    model = adapted()
    k = model.base_model.model.k

    def run(model, x):
        if what == "disabled":
            k.enable_adapters(False)
        elif what == "merged":
            k.merge()
        elif what == "hooked":
            k.register_forward_pre_hook(lambda module, args: (args[0] * 2,))
        try:
            return model(x)
        finally:
            k.unmerge() if what == "merged" else k.enable_adapters(True)
            k._forward_pre_hooks.clear()

    want = gradients(model, run=run)
    use_backend(model, "tsugi")
    if what == "peft":
        use_backend(k, "peft")
    got = gradients(model, run=run)
    assert_equal(got, want)
    # An unaccelerated layer does not break the chain unless the input changes.
    calls.assert_added_in_place(0 if what == "hooked" else 1)


def test_in_place_edit_breaks_chain(calls):
    """q's adapter is frozen, so q does not save x."""
    model = adapted()
    for name, parameter in model.named_parameters():
        parameter.requires_grad_("lora" in name and ".q." not in name)
    model.base_model.model.between = lambda x: x.mul_(3)
    compare(calls, 1, model=model)


def test_replaced_data_breaks_chain(calls):
    model = adapted()

    def replace(x):
        x.data = x.data * 3
        return x

    model.base_model.model.between = replace
    with use_backend(model, "tsugi"):
        q, k, _ = model(given() * 1)
        assert torch.allclose(k, model.base_model.model.k(given() * 3), atol=1e-4)


# ---- what autograd can be asked for ----------------------------------------------------------------------------------


def test_backward_twice_and_for_some_inputs(calls):
    model = adapted()
    wanted = [p for name, p in model.named_parameters() if "lora" in name and ".k." in name]
    found = []
    for backend in ("peft", "tsugi"):
        use_backend(model, backend)
        loss = total(model(given() * 1))
        found.append([*torch.autograd.grad(loss, wanted, retain_graph=True), *torch.autograd.grad(loss, wanted)])
    assert_equal(found[1], found[0])


def test_double_backward(calls):
    model = adapted().double()
    x = given(torch.float64)
    found = []
    for backend in ("peft", "tsugi"):
        use_backend(model, backend)
        parameters = [x, *(p for p in model.parameters() if p.requires_grad)]
        first = torch.autograd.grad(total(model(x * 1)), parameters, create_graph=True)
        found.append(torch.autograd.grad(sum(g.square().sum() for g in first), parameters))
    assert_equal(found[1], found[0], 1e-10)


def test_retained_gradient_is_not_overwritten(calls):
    model = adapted()
    with use_backend(model, "tsugi"):
        kept = []
        x = given() * 1
        q, k, v = model(x)
        v.grad_fn.register_hook(lambda inputs, outputs: kept.append(inputs[0]))
        v.grad_fn.register_hook(lambda inputs, outputs: kept.append(inputs[0].clone()))
        total((q, k, v)).backward()
        assert torch.equal(*kept)
        calls.assert_added_in_place(1)


@pytest.mark.parametrize("order", [(True, False), (False, True)])
def test_retained_gradient_is_recognized_with_and_without_dynamo(calls, order):
    """Dynamo's frame evaluation adds a reference to every argument, just as a hook does that retains it."""
    autograd.unshared_refcounts.cache_clear()
    for is_evaluating in order:
        before = torch._C._dynamo.eval_frame.set_eval_frame(False if is_evaluating else None)
        try:
            calls.clear()
            test_retained_gradient_is_not_overwritten(calls)
            compare(calls, 2)
        finally:
            torch._C._dynamo.eval_frame.set_eval_frame(before)


def test_input_reused_across_passes(calls):
    """Each pass builds and frees its own graph."""
    model, found = adapted(), []
    layers = model.base_model.model
    for backend in ("peft", "tsugi"):
        use_backend(model, backend)
        model.zero_grad()
        x = given()
        for layer in (layers.q, layers.q, layers.k, layers.v, layers.q):
            layer(x).square().sum().backward()
        found.append([x.grad, *(p.grad for p in model.parameters() if p.requires_grad)])
    assert_equal(found[1], found[0])
    graphs = [weakref.ref(layers.q(x).grad_fn) for _ in range(3)]
    assert [graph() is None for graph in graphs[:2]] == [True, True]


def test_a_hook_on_the_input_sees_its_whole_gradient(calls):
    model, seen = adapted(), []

    def run(model, x):
        x.register_hook(lambda grad: seen.append(grad.clone()))
        return model(x)

    gradients(model, run=run)
    with use_backend(model, "tsugi"):
        gradients(model, run=run)
    assert_equal(seen[1:], seen[:1])


@pytest.mark.parametrize("reentrant", [True, False])
@pytest.mark.parametrize("whole", [True, False])
def test_recomputed_layers(calls, reentrant, whole):
    """All in one checkpoint, or each in its own."""

    def run(model, x):
        if whole:
            return checkpoint(model, x, use_reentrant=reentrant)
        layers = model.base_model.model
        return [checkpoint(layer, x, use_reentrant=reentrant) for layer in (layers.q, layers.k, layers.v)]

    model = adapted(lora_dropout=0.0)
    want = gradients(model, run=run)
    with use_backend(model, "tsugi"):
        assert_equal(gradients(model, run=run), want)


def test_models_in_two_threads(calls):
    """Each thread has a chain of its own, through the same tensor and the same layers."""
    model = adapted()
    copies = [copy.deepcopy(model) for _ in range(2)]
    want = gradients(model)
    for one in copies:
        use_backend(one, "tsugi")
    gate, found = threading.Barrier(2), [None, None]
    x = [given(), given()]

    def run(i):
        copies[i].base_model.model.between = lambda x: (gate.wait(), x)[1]
        found[i] = gradients(copies[i], x[i])

    threads = [threading.Thread(target=run, args=(i,)) for i in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    for got in found:
        assert_equal(got, want)
    calls.assert_added_in_place(4)


def test_failed_forward_frees_the_graph(calls):
    """The chain holds the graph, so it must be freed when its forward pass ends."""
    model = adapted()
    seen = []

    def keep_track(layer, args, y):
        """Take weak references to q's input and to our nodes in its graph."""
        nodes = [y.grad_fn]
        for node in nodes:
            nodes += [one for one, _ in node.next_functions if one is not None]
        seen.extend(map(weakref.ref, [*args, *{node for node in nodes if isinstance(node, BackwardCFunction)}]))

    def fail(x):
        raise MemoryError

    model.base_model.model.between = fail
    hook = model.base_model.model.q.register_forward_hook(keep_track)
    with use_backend(model, "tsugi"):
        with pytest.raises(MemoryError):
            model(given() * 1)
        hook.remove()
        assert len(seen) == 2
        assert [one() for one in seen] == [None] * len(seen)
        model.base_model.model.between = lambda x: x
        outputs = model(given() * 1)
        graph = weakref.ref(outputs[0].grad_fn)
        del outputs
        assert graph() is None
