"""transformers chooses the experts' implementation from a GPU's bandwidth, and that materializes no adapter."""

import pytest
import torch

from gpu_steps import only_as
from support.moe_models import adapted_moe, experts_of
from tsugi_kpool import use_backend


@only_as(80, 90)
@pytest.mark.parametrize("has_gradients", [False, True])
def test_the_automatic_implementation_keeps_the_factors(has_gradients):
    properties = torch.cuda.get_device_properties(0)
    assert properties.memory_clock_rate * properties.memory_bus_width > 0

    experts = experts_of(adapted_moe("mixtral", "auto").cuda())
    generator = torch.Generator().manual_seed(0)
    weights, indices = torch.rand(9, experts.get_base_layer().num_experts, generator=generator).topk(2)
    inputs = [each.cuda() for each in (torch.randn(9, 32, generator=generator), indices, weights)]
    with torch.set_grad_enabled(has_gradients):
        want = experts(*inputs)
        report = use_backend(experts, "tsugi")
        torch.testing.assert_close(experts(*inputs), want, rtol=1e-4, atol=1e-4)
    assert report.fast_calls == 2 and not report.fallback_calls
