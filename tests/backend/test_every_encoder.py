"""Every encoder of transformers that builds in a tiny size has the same loss and gradients when it is packed."""

import pytest
import transformers

from architectures import KINDS, gradient_of, on_all_layers, seeded_loss
from decoders import error
from support import sampling
from support.tiny_configs import shrunk_model
from test_every_decoder import effect_on_other_rows
from tsugi_kpool import use_backend
from tsugi_kpool.backend.rewrites.base import grants

#: CI always runs these families, which must pack.
ENCODERS = "albert bert deberta-v2 eurobert modernbert mpnet nomic_bert xlm-roberta".split()
MUST_PACK = {"encoder": ENCODERS, "classifier": ENCODERS, "encoder-decoder": ["bart", "qwen2_audio", "t5"]}
#: How many of all families must pack.
FEWEST = {"encoder": 36, "classifier": 33, "encoder-decoder": 28}


def build(kind, model_type):
    """Return a model, a batch, and PEFT's loss and gradient, or None if no tiny size suits it."""
    head, _, batch_for = KINDS[kind]
    for with_features in (True, False):
        try:
            model = on_all_layers(shrunk_model(model_type, with_features, getattr(transformers, f"AutoModel{head}")))
            loss = seeded_loss(model.eval(), batch := batch_for(model.config))
            gradient = gradient_of(model, loss)
        except Exception:
            continue
        if gradient.isfinite().all() and gradient.any():
            return model, batch, loss, gradient
    return None


@pytest.mark.long("builds many architectures")
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("kind", MUST_PACK)
def test_every_encoder(kind, monkeypatch):
    monkeypatch.setattr(grants, "MIN_ELEMENTS", 0)
    packed, padded, wrong = [], {}, {}

    for model_type in sorted({*MUST_PACK[kind], *sampling.sample(KINDS[kind][1], 4, f"packed {kind}")}):
        if (built := build(kind, model_type)) is None:
            continue
        model, batch, want, want_gradient = built
        leak = effect_on_other_rows(model, batch)
        report = use_backend(model, packing=True)
        try:
            loss = seeded_loss(model, batch)
            assert error(loss, want) < 1e-4 and error(gradient_of(model, loss), want_gradient) < 1e-3
            assert effect_on_other_rows(model, batch) < 1e-4 + 2 * leak
        except Exception as failure:
            wrong[model_type] = repr(failure)[:200]

        if report.packed_share < 1:
            packed.append(model_type)
        else:
            padded[model_type] = [line.strip() for line in str(report).splitlines() if "not packed" in line]

    print(f"{kind}: {len(packed)} are packed: {' '.join(packed)}", *padded.items(), sep="\n")
    assert not wrong and set(MUST_PACK[kind]) <= set(packed)
    assert len(packed) >= FEWEST[kind] or not sampling.EXHAUSTIVE
