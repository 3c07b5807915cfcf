"""The sweep of architectures with the arithmetic of real training, and at the lengths around an attention window."""

import traceback

import pytest
import torch

from architectures import KINDS, build, gradient_of, seeded_loss
from decoders import error
from support import sampling
from tsugi_kpool import check_backend, use_backend
from tsugi_kpool.backend.check.setups import without_dropout
from tsugi_kpool.backend.frozen.quantized import INT8_KERNELS

pytestmark = [pytest.mark.long("builds many architectures"), pytest.mark.filterwarnings("ignore")]

WIDE = {"decoder": ["llama"], "classifier": ["bert"], "encoder-decoder": ["t5"]}
WITH_WINDOWS = {"decoder": ["gemma3_text", "gpt_oss"], "encoder": ["modernbert"], "encoder-decoder": ["t5gemma2"]}
#: The tiny configs have windows of 11, chunks of 16 and local attention of 22.
LENGTHS = sorted(
    {limit + offset for window in (11, 16, 22) for limit in (window // 2, window) for offset in (-1, 0, 1, 2)}
)


def rows_of(kind, lengths):
    ids = torch.randint(6, 200, (len(lengths), max(lengths)), generator=torch.Generator().manual_seed(1))
    mask = torch.arange(max(lengths)) < torch.tensor(lengths)[:, None]
    labels = torch.arange(len(ids)) % 2 if kind == "classifier" else ids.masked_fill(~mask, -100)
    return {"input_ids": ids * mask, "attention_mask": mask.long(), "labels": labels}


def sweep(kind, always, check, is_wide=False):
    others = [name for name in KINDS[kind][1] if name not in always]
    checked, wrong = [], {}
    for model_type in always + others * sampling.EXHAUSTIVE:  # a wide one can take minutes
        if (built := build(kind, model_type, is_wide)) is not None:
            try:
                checked += [model_type] * check(built[0], model_type in always)
            except Exception:
                wrong[model_type] = traceback.format_exc(-2)

    print(f"{kind}: {len(checked)} of {len(KINDS[kind][1])} are right")
    assert not wrong, "\n".join(f"{name}: {text}" for name, text in wrong.items())
    assert set(always) <= set(checked)


def peft_gradient(model, batch):
    """Return None if PEFT does not train on this batch."""
    try:
        gradient = gradient_of(model, seeded_loss(model, batch))
    except Exception:
        return None
    return gradient if gradient.isfinite().all() and gradient.any() else None


@pytest.mark.timeout(10800)
@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", WIDE)
def test_wide_models_in_bfloat16_with_dropout(kind):
    batch = rows_of(kind, [28, 28, 28, 27, 16, 9])

    def check(model, must_approximate):
        if peft_gradient(model.bfloat16(), batch) is None:
            return False
        use_backend(model, packing=True, logits=False if kind == "decoder" else None)
        result = check_backend(model, batch)
        assert result.agrees, result
        if torch.bfloat16 not in INT8_KERNELS:  # as with AMX
            return True

        of_head = {"decoder": ["worst screened logits"], "encoder-decoder": ["worst sparse output layer"]}.get(kind, [])
        return not must_approximate or {"worst int8 GEMM", *of_head} <= {each.subject for each in result.comparisons}

    sweep(kind, WIDE[kind], check, is_wide=True)


@pytest.mark.timeout(5400)
@pytest.mark.parametrize("kind", WITH_WINDOWS)
def test_packing_at_the_lengths_around_each_window(kind):
    def check(model, _):
        compared = 0
        for length in LENGTHS:
            batch = rows_of(kind, [length, length - 1, 2])
            with without_dropout(model):
                if (want := peft_gradient(model, batch)) is None:
                    continue
                with use_backend(model, packing=True):
                    off = error(gradient_of(model, seeded_loss(model, batch)), want)
                    assert off < 1e-3 or check_backend(model, batch).agrees, f"{off:.2%} off at {length} tokens"
            compared += 1
        return compared > 0

    sweep(kind, WITH_WINDOWS[kind], check)
