"""``prepack=True`` changes no bit, whatever happens to the weights, and its copies are freed with them."""

import copy
import gc

import pytest
import torch
from peft import LoraConfig, get_peft_model
from torch import nn

from tsugi_kpool import ops, use_backend
from tsugi_kpool.backend.frozen.prepacking import is_prepacked


def build():
    torch.manual_seed(0)
    base = nn.Sequential(nn.Linear(256, 320), nn.Linear(320, 256), nn.Linear(256, 256)).bfloat16()
    return get_peft_model(base, LoraConfig(r=4, target_modules=["0", "1"], init_lora_weights=False))


def results(model):
    x = torch.randn(70, 256, generator=torch.Generator().manual_seed(1)).to(model.base_model.model[2].weight.dtype)
    y = model(x.requires_grad_())
    return y, torch.autograd.grad(y.float().square().sum(), x)


def weight(model):
    return model.base_model.model[1].weight


CHANGES = {
    "none": lambda model: None,
    "merge": lambda model: model.merge_adapter(),
    "load": lambda model: model.load_state_dict({name: -value for name, value in model.state_dict().items()}),
    "one element": lambda model: weight(model).data[255, 319].fill_(5),
    "through NumPy": lambda model: weight(model).data.view(torch.int16).numpy()[7].fill(0),
    "rows swapped": lambda model: weight(model).data.copy_(weight(model).data.roll(32, 0)),
    "reinterpreted": lambda model: setattr(weight(model), "data", weight(model).data.view(320, 256).T),
    "cast": lambda model: model.half(),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_copy_is_never_stale(change):
    plain, prepacked = build(), build()
    use_backend(plain)
    use_backend(prepacked, prepack=True)
    results(prepacked)
    for model in (plain, prepacked):
        CHANGES[change](model)
    torch.testing.assert_close(results(prepacked), results(plain), rtol=0, atol=0)


@pytest.mark.parametrize("ending", ["False", "peft", "context", "unload", "cast", "freed"])
def test_the_copies_are_released(ending, monkeypatch):
    model, kept, keep_packed = build(), {}, ops.native.keep_packed
    monkeypatch.setattr(ops.native, "keep_packed", lambda *pair: kept.update([pair]) or keep_packed(*pair))
    report = use_backend(model, prepack=True)
    use_backend(model)
    gc.collect()
    assert [*kept.values()] == [True] * 3 and is_prepacked(model) and not is_prepacked(copy.deepcopy(model))

    actions = {
        "False": lambda model: use_backend(model, prepack=False),
        "peft": lambda model: use_backend(model, "peft"),
        "context": lambda _: report.__exit__(),
        "unload": lambda model: model.merge_and_unload(),
        "cast": lambda model: model.float(),
        "freed": lambda _: None,
    }
    model = actions[ending](model) and model
    gc.collect()
    assert not any(kept.values())


def test_bad_arguments():
    with pytest.raises(TypeError, match="prepack is 'yes', expected True, False or None"):
        use_backend(build(), prepack="yes")
    with pytest.raises(ValueError, match="prepack is True, which needs a model"):
        use_backend(prepack=True)
