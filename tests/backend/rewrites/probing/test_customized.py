"""A model that a user has changed keeps its results, whether the change comes before or after ``use_backend``."""

import pytest
import torch

from customizations import REASONS, last_layer
from decoders import adapted, chats, device_kind, error, step  # noqa: F401
from tsugi_kpool import use_backend

pytestmark = [pytest.mark.usefixtures("device_kind"), pytest.mark.filterwarnings("ignore:use_backend|tsugi_kpool")]


@pytest.mark.long("trains many tiny models")
@pytest.mark.sample(len(REASONS))
@pytest.mark.parametrize("when", ["before", "after a step"])
@pytest.mark.parametrize("change", REASONS, ids=lambda change: change.__name__)
def test_changed_model_matches_peft(change, when, monkeypatch):
    model, batch = adapted(), chats()
    unpadded = {name: batch[name][[0, 0]] for name in ("input_ids", "labels")} | {"use_cache": False}
    unpadded["input_ids"][1, -4:] += 1  # so that the rows share only a prefix
    full_mask = unpadded | {"attention_mask": torch.ones_like(unpadded["input_ids"])}
    if when == "after a step":
        use_backend(model, packing=True, logits=False)
        step(model, batch)
    change(model.get_base_model(), monkeypatch)

    with use_backend(model, packing=True, logits=False) as report:
        got = [step(model, each) for each in (batch, unpadded, full_mask)]

    use_backend(model, "peft")
    for (output, gradient), each in zip(got, (batch, unpadded, full_mask)):
        want, want_gradient = step(model, each)
        assert error(output.loss, want.loss) < 2e-5 and error(gradient, want_gradient) < 2e-4
    assert report.packed_share < 0.6 if REASONS[change] is None else REASONS[change] in str(report), report


def test_monte_carlo_dropout_keeps_its_variance():
    model = adapted(lora={"lora_dropout": 0.3}).eval()
    ids = chats()["input_ids"][[0, 0]]
    report = use_backend(model)
    first, second = model(input_ids=ids, use_cache=False).logits
    assert torch.equal(first, second) and report.packed_share == 0.5

    last_layer(model.get_base_model()).mlp.up_proj.lora_dropout.train()
    first, second = model(input_ids=ids, use_cache=False).logits
    assert error(first, second) > 1e-2
