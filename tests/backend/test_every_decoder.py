"""Every causal LM of transformers that builds in a tiny size has the same loss and gradients with all options on."""

import re

import pytest
import torch
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

from decoders import chats, error, step, with_lora
from support import sampling
from support.tiny_configs import shrunk_model
from tsugi_kpool import use_backend
from tsugi_kpool.backend.rewrites import grants, head


def batches():
    """The packed rows are longer than the models' ``max_position_embeddings``."""
    left = chats("left")
    return [chats(), left | {"labels": left["input_ids"].masked_fill(left["attention_mask"] == 0, -100)}]


def build(model_type):
    """Return a model and its steps with PEFT, or None if no tiny size suits it."""
    for with_features in (True, False):
        try:
            base = shrunk_model(model_type, with_features)
            layers = {name: layer for name, layer in base.named_modules() if layer is not base.get_output_embeddings()}
            names = [name for name, layer in layers.items() if type(layer).__name__ in ("Linear", "Conv1D")]
            targets = "|".join(name for name in names if not re.search(r"(mixer|mamba)\.out_proj|\.gate$|router", name))
            model = with_lora(base, {"target_modules": targets, "task_type": None})
            steps = [seeded_step(model, batch) for batch in batches()]
        except Exception:
            continue
        if all(gradient.isfinite().all() and gradient.any() for _, gradient in steps):
            return model, steps
    return None


def seeded_step(model, batch):
    torch.manual_seed(0)
    return step(model, batch)


@pytest.mark.long("builds many architectures")
@pytest.mark.timeout(1800)
@pytest.mark.filterwarnings("ignore")
def test_every_architecture(monkeypatch):
    monkeypatch.setattr(grants, "MIN_ELEMENTS", 0)
    monkeypatch.setattr(head, "chunk_rows", lambda *_: 16)
    tested, packed, chunked, wrong = 0, 0, 0, {}

    for model_type in sampling.sample(MODEL_FOR_CAUSAL_LM_MAPPING_NAMES, 20, "architectures"):
        if (built := build(model_type)) is None:
            continue
        model, steps = built
        report = use_backend(model, packing=True, logits=False)
        try:
            for batch, (want, want_gradient) in zip(batches(), steps):
                got, got_gradient = seeded_step(model, batch)
                assert error(got.loss, want.loss) < 1e-4 and error(got_gradient, want_gradient) < 1e-3
        except Exception as failure:
            wrong[model_type] = repr(failure)[:200]
            continue
        tested, packed, chunked = tested + 1, packed + (report.packed_share < 1), chunked + (got.logits is None)

    print(f"{tested} architectures, {packed} packed, {chunked} without logits")
    assert not wrong, "\n".join(map(str, wrong.items()))
    share = 1 if sampling.EXHAUSTIVE else 0.05  # 1/10 of the architectures, less a margin for the draw
    assert tested >= 170 * share and packed >= 90 * share and chunked >= 120 * share
