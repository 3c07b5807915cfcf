"""One autograd node for layers that share an input gives PEFT's gradients, on the kernels and on torch's matmuls."""

import pytest
import torch
from peft import LoraConfig, get_peft_model
from torch import nn

from decoders import adapted, chats, compare_step, error
from tsugi_kpool import use_backend
from tsugi_kpool.backend.lora import linear
from tsugi_kpool.backend.lora.linear import SharedInput
from tsugi_kpool.backend.lora.matmuls import MATMULS
from tsugi_kpool.ops import lora


@pytest.fixture(params=[lora.KERNELS, MATMULS], ids=["kernels", "matmuls"], autouse=True)
def sizes(request, monkeypatch):
    """Runs a test on each engine, and collects the number of layers in each node."""
    if request.param is MATMULS:
        monkeypatch.setattr("tsugi_kpool.backend.frozen.base_layer.LAUNCHED", {"cpu"})
        monkeypatch.setattr(linear, "refuse_device", lambda _: "no kernels")
    found, compute = [], lora.compute

    def counting(x, group):
        assert group.engine is request.param
        found.append(len(group.layers))
        return compute(x, group)

    monkeypatch.setattr(lora, "compute", counting)
    return found


class Projections(nn.Module):
    def __init__(self):
        super().__init__()
        self.q, self.k, self.v = nn.Linear(12, 7), nn.Linear(12, 7, bias=False), nn.Linear(12, 7)

    def forward(self, x, between=lambda x: x):
        x = x * 1
        with SharedInput((self.q, self.k, self.v)):
            q = self.q(x).relu_()
            x = between(x)
            return q * self.k(x), self.v(x)


def build(**options):
    torch.manual_seed(0)
    config = LoraConfig(r=3, lora_alpha=5, target_modules=["q", "k", "v"], init_lora_weights=False, **options)
    return get_peft_model(Projections(), config).train()


def gradients(model, needs_grad=True, outputs=2, twice=False, autocast=False, **arguments):
    x = torch.randn(2, 9, 12, generator=torch.Generator().manual_seed(1)).requires_grad_(needs_grad)
    leaves = [x] * needs_grad + [p for p in model.parameters() if p.requires_grad]
    torch.manual_seed(2)
    with torch.autocast("cpu", enabled=autocast):
        loss = sum(y.float().sin().sum() for y in model(x, **arguments)[:outputs])
    found = torch.autograd.grad(loss, leaves, create_graph=twice is not False, allow_unused=True)
    if twice is True:
        found = torch.autograd.grad(sum(each.square().sum() for each in found), leaves)
    return [loss, *found]


def assert_same(got, want, tolerance=1e-5):
    assert [each is None for each in got] == [each is None for each in want]
    assert all(a.dtype is b.dtype and error(a, b) < tolerance for a, b in zip(got, want) if b is not None)


@pytest.mark.parametrize(
    "case", [{}, {"needs_grad": False}, {"outputs": 1}, {"twice": True}, {"autocast": True}], ids=str
)
def test_gradients_match_peft(case, sizes, request):
    model = build()
    if "autocast" in case:
        for name, parameter in model.named_parameters():
            parameter.data = parameter.data if "lora_" in name else parameter.data.bfloat16()
    want = gradients(model, **case)
    report = use_backend(model)
    assert_same(gradients(model, **case), want, 3e-2 if "autocast" in case else 1e-5)
    assert sizes == [3] and report.fast_calls == 3
    assert f"routes: 3 x {'addmm' if 'matmuls' in request.node.name else 'lora_linear'}" in str(report)


def test_dropout_is_the_same_as_in_separate_layers_and_in_a_differentiable_backward_pass(sizes, monkeypatch):
    model = build(lora_dropout=0.3)
    use_backend(model)
    got = gradients(model)
    assert_same(gradients(model, twice=None), got)
    assert sizes == [3, 3]

    monkeypatch.setattr(linear.LinearPlan, "can_join_group", lambda *_: False)
    assert_same(got, gradients(model))


@pytest.mark.parametrize("between", [lambda x: x + 1, lambda x: x.detach()])
def test_a_layer_with_another_input_computes_its_own_output(between):
    model = build()
    want = gradients(model, between=between)
    use_backend(model)
    assert_same(gradients(model, between=between), want)


def test_an_input_that_changes_in_place_is_read_again_and_a_changed_weight_raises():
    model, x = build(), torch.randn(4, 12)
    want = model(x, between=lambda x: x.add_(1))
    use_backend(model)
    assert_same(model(x, between=lambda x: x.add_(1)), want)

    _, v = model(x.requires_grad_())
    model.base_model.model.v.weight.mul_(2)
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        v.sum().backward()


@pytest.mark.parametrize("change", ["hook", "frozen", "trained bias"])
def test_an_unusual_layer_stays_outside(change, sizes):
    model = build()
    layer = model.base_model.model.v
    if change == "hook":
        layer.register_forward_pre_hook(lambda _, x: 2 * x[0])
    layer.lora_A.requires_grad_(change != "frozen")
    layer.base_layer.bias.requires_grad_(change == "trained bias")
    want = gradients(model)
    use_backend(model)
    assert_same(gradients(model), want)
    assert sizes[0] == 2


def test_a_decoder_groups_its_projections(sizes, monkeypatch):
    monkeypatch.setattr("tsugi_kpool.backend.rewrites.base.grants.MIN_ELEMENTS", 0)
    compare_step(adapted(), chats())
    assert [size for size in sizes if size > 1] == [3, 2] * 2
