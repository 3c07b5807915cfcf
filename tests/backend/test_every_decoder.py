"""Every causal LM of transformers that builds in a tiny size has the same loss and gradients with all options on."""

import pytest
import torch
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

from architectures import on_all_layers
from decoders import chats, error, step
from support import sampling
from support.tiny_configs import shrunk_model
from tsugi_kpool import use_backend
from tsugi_kpool.backend.rewrites.base import grants
from tsugi_kpool.backend.rewrites.head import chunked as head

#: CI always runs these families, which must pack and leave out their logits.
MUST_PACK = "gemma gemma3_text gpt2 granite llama mistral mixtral olmo2 phi3 qwen2 qwen3 smollm3".split()
MUST_PACK += "gpt_oss granitemoehybrid lfm2 qwen3_5_text".split()


def batches():
    """The packed rows are longer than the models' ``max_position_embeddings``."""
    left = chats("left")
    return [chats(), left | {"labels": left["input_ids"].masked_fill(left["attention_mask"] == 0, -100)}]


def build(model_type):
    """Return a model and its steps with PEFT, or None if no tiny size suits it."""
    for with_features in (True, False):
        try:
            model = on_all_layers(shrunk_model(model_type, with_features))
            steps = [seeded_step(model, batch) for batch in batches()]
        except Exception:
            continue
        if all(gradient.isfinite().all() and gradient.any() for _, gradient in steps):
            return model, steps
    return None


def seeded_step(model, batch):
    torch.manual_seed(0)
    return step(model, batch)


@torch.no_grad()
def effect_on_other_rows(model, batch):
    """Return how much other tokens in the first row change the outputs of the rest."""
    if not model.config.is_encoder_decoder:  # which needs its labels
        batch = {name: value for name, value in batch.items() if name != "labels"}
    changed = batch["input_ids"].clone()
    changed[0, 3:] = changed[0, 3:].flip(0)

    outputs = []
    for ids in (batch["input_ids"], changed):
        torch.manual_seed(0)
        output = model(**batch | {"input_ids": ids})
        output = output.get("logits", output[0])[1:]
        outputs.append(output[batch["attention_mask"][1:].bool()] if output.ndim == 3 else output)
    return error(*outputs)


@pytest.mark.long("builds many architectures")
@pytest.mark.timeout(1800)
@pytest.mark.filterwarnings("ignore")
def test_every_architecture(monkeypatch):
    monkeypatch.setattr(grants, "MIN_ELEMENTS", 0)
    monkeypatch.setattr(head, "chunk_rows", lambda *_: 16)
    tested, packed, chunked, wrong = set(), set(), set(), {}

    for model_type in sorted({*MUST_PACK, *sampling.sample(MODEL_FOR_CAUSAL_LM_MAPPING_NAMES, 15, "architectures")}):
        if (built := build(model_type)) is None:
            continue
        model, steps = built
        leak = effect_on_other_rows(model, chats())
        report = use_backend(model, packing=True, logits=False)
        try:
            for batch, (want, want_gradient) in zip(batches(), steps):
                got, got_gradient = seeded_step(model, batch)
                assert error(got.loss, want.loss) < 1e-4 and error(got_gradient, want_gradient) < 1e-3
            assert effect_on_other_rows(model, chats()) < 1e-4 + 2 * leak
        except Exception as failure:
            wrong[model_type] = repr(failure)[:200]
            continue
        tested.add(model_type)
        if report.packed_share < 1:
            packed.add(model_type)
        if got.logits is None:
            chunked.add(model_type)

    print(f"{len(tested)} architectures, {len(packed)} packed, {len(chunked)} without logits")
    assert not wrong, "\n".join(map(str, wrong.items()))
    assert set(MUST_PACK) - (packed & chunked) == set()
    if sampling.EXHAUSTIVE:
        assert len(tested) >= 170 and len(packed) >= 130 and len(chunked) >= 120
