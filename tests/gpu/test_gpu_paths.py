"""Which calls of a LoRA layer take the kernels on a GPU, and which take torch's matmuls."""

import pytest
import torch
from peft import LoraConfig, get_peft_model
from torch import nn

from gpu_steps import only_as, paths_of_a_real_model, trained, worst_error
from observed import calls, has_called
from tsugi_kpool import use_backend
from tsugi_kpool.backend.core.plan import has_kernels
from tsugi_kpool.ops import selftest
from tsugi_kpool.ops.experts import grouped_linear

pytestmark = only_as(80, 90)
DEVICE = torch.device("cuda", 0)


def launches_kernels(dtype=torch.bfloat16, autocast=True, adapters=1, **lora):
    """Run a layer with float32 adapters in both directions."""
    config = LoraConfig(**dict(r=8, target_modules=["0"], init_lora_weights=False) | lora)
    model = get_peft_model(nn.Sequential(nn.Linear(64, 48)).to(DEVICE, dtype), config)
    for index in range(1, adapters):
        model.add_adapter(f"other{index}", config)
    model.base_model.set_adapter([*model.peft_config])
    x = torch.randn(40, 64, dtype=dtype, device=DEVICE, requires_grad=True)

    calls.clear()
    with use_backend(model) as report, paths_of_a_real_model(is_large=True), torch.autocast("cuda", dtype, autocast):
        model.train()(x).float().sum().backward()
    assert report.fast_calls and not report.fallback_calls
    return has_called("tsugi_lora_dy_pass")


def test_high_ranks_take_the_matmuls_where_those_are_faster():
    assert launches_kernels(r=32) and launches_kernels(r=24, adapters=2)
    assert not launches_kernels(r=33) and not launches_kernels(r=33, adapters=2)
    assert launches_kernels(r=33, lora_dropout=0.1) and launches_kernels(r=33, autocast=False)


def test_adapters_are_cast_under_float16_autocast():
    assert launches_kernels(torch.float16) and has_called("_f16_f16") and not has_called("_f16_f32")
    assert launches_kernels(torch.bfloat16) and has_called("_bf16_f32")


def test_a_slow_path_turns_off_only_itself(monkeypatch):
    for path in ("LoRA in bfloat16 with float32", "gated in float16"):
        monkeypatch.setitem(selftest._slower, (DEVICE, path), "it is slower")

    assert not launches_kernels()
    others = [dict(dtype=torch.float16), dict(lora_dropout=0.1), dict(adapters=2), dict(use_dora=True)]
    assert all(launches_kernels(**other) for other in [*others, dict(autocast=False)])

    half, other = (torch.ones(2, 8, dtype=dtype, device=DEVICE) for dtype in (torch.float16, torch.bfloat16))
    assert not has_kernels("gated", half) and has_kernels("gated", other) and has_kernels("rope", half)


@pytest.mark.parametrize("is_twice", [False, True])
def test_experts_accumulate_onto_the_frozen_gradient(is_twice):
    """The second expert has no rows, and the first has more than one tile."""
    torch.manual_seed(0)
    sizes, ends = [150, 0, 20], torch.tensor([150, 150, 170], dtype=torch.int32)
    leaves = nn.ParameterList(torch.randn(shape) for shape in ((60, 32), (3, 4, 32), (3, 24, 4)))
    weight, rows, grad = torch.randn(3, 32, 24), torch.randint(60, (170,)), torch.randn(170, 24)

    def gradients(function, leaves):
        y = function(*leaves)
        found = torch.autograd.grad(y, [*leaves], grad.to(y.device), create_graph=is_twice)
        return [y, *(torch.autograd.grad(sum(each.square().sum() for each in found), [*leaves]) if is_twice else found)]

    def by_torch(tokens, a, b):
        return torch.cat(
            [x @ (w + 2 * (up @ down).T) for x, w, down, up in zip(tokens[rows].split(sizes), weight, a, b)]
        )

    def ours(tokens, a, b):
        indices = rows.cuda()
        return grouped_linear(tokens[indices], weight.cuda(), ends.cuda(), [a], [b], [2.0], tokens, indices)

    wanted = gradients(by_torch, trained(leaves))
    assert worst_error(gradients(ours, trained(leaves.cuda())), wanted) < 1e-4
    assert is_twice or not has_called("add")
