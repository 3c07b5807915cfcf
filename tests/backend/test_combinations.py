"""Seeded combinations of architecture, way of loading, padding, labels, options and customizations equal plain PEFT."""

import random

import pytest
import torch

from customizations import REASONS
from decoders import error, lora_config, step
from loading import WAYS, causal_lm_of
from support import sampling
from support.causal_models import MULTIMODAL, TEXT, tiny_model
from tsugi_kpool import use_backend
from tsugi_kpool.backend.rewrites.base import grants
from tsugi_kpool.backend.rewrites.head import chunked as head
from tsugi_kpool.backend.rewrites.head import loss

#: The architectures whose layers have the names that the customizations use.
LLAMA_LIKE = ["llama", "gemma", "gemma3_text", "granite", "mistral", "qwen2", "qwen3", "smollm3"]


def draw_batch(draw):
    rows, length = draw.randint(1, 5), draw.choice([7, 18, 30])
    ids = torch.randint(3, 200, (rows, length))
    for row in range(1, rows):
        common = draw.choice([0, 1, length // 2, length])
        ids[row, :common] = ids[draw.randrange(row), :common]

    padding = draw.choice(["none", "right", "right", "left", "both"])
    mask = torch.ones_like(ids)
    for row in range(rows if padding != "none" else 0):
        count = draw.randrange(length - 3)
        before = {"right": 0, "left": count, "both": draw.randint(0, count)}[padding]
        mask[row, length - count :] = 0
        ids[row], mask[row] = (ids[row] * mask[row]).roll(before), mask[row].roll(before)

    ignored = {"padding": mask == 0, "prompts": (mask == 0) | (mask.cumsum(1) < 3), "nothing": mask < 0}
    batch = dict(input_ids=ids, attention_mask=mask, labels=ids.masked_fill(ignored[draw.choice([*ignored])], -100))
    if draw.random() < 0.3:
        batch["position_ids"] = (mask.cumsum(1) - 1).clamp(min=0)
    if padding == "none" and draw.random() < 0.7:
        del batch["attention_mask"]
        if draw.random() < 0.5:
            batch["position_ids"] = torch.arange(length)[None] % 5

    extras = dict(use_cache=False, num_items_in_batch=torch.tensor(50), output_hidden_states=True)
    return batch | {name: extras[name] for name, share in zip(extras, (0.7, 0.3, 0.1)) if draw.random() < share}


def check_combination(case, monkeypatch, tmp_path):
    """Return whether the batch was packed."""
    from trl.trainer.utils import add_fused_lm_head

    monkeypatch.setattr(grants, "MIN_ELEMENTS", 0)
    monkeypatch.setattr(loss, "_MIN_LOGITS", 0)
    monkeypatch.setattr(head, "chunk_rows", lambda *_: 16)
    draw = random.Random(f"{sampling.SEED} {case}")

    changes = draw.sample([*REASONS], draw.choice([0, 0, 1, 1, 2]))
    base = tiny_model(draw.choice(LLAMA_LIKE if changes else [*TEXT, *MULTIMODAL]))
    model = draw.choice(WAYS)(base, lora_config(base), tmp_path).train()
    torch.manual_seed(draw.getrandbits(32))
    batch = draw_batch(draw)
    if draw.random() < 0.3:
        add_fused_lm_head(causal_lm_of(model))
        batch["fused_lm_head"] = draw.random() < 0.8

    options = dict(packing=draw.choice([None, True, True, False]), logits=draw.choice([None, False]))
    if draw.random() < 0.5:  # the changes then come after the probes
        use_backend(model, **options)
        step(model, batch)
    for change in sorted(changes, key=[*REASONS].index):
        change(causal_lm_of(model), monkeypatch)

    report = use_backend(model, **options)
    got, got_gradient = step(model, batch)
    text = f"{case}: {type(base).__name__}, {[change.__name__ for change in changes]}, {options}, {batch}\n{report}"
    is_packed = report.packed_share < 1
    use_backend(model, "peft")
    want, want_gradient = step(model, batch)
    assert error(got.loss, want.loss) < 1e-4 and error(got_gradient, want_gradient) < 1e-3, text
    return is_packed


@pytest.mark.long("trains many tiny models")
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("start", range(0, 1000 if sampling.EXHAUSTIVE else 100, 100))
def test_combinations_match_peft(start, tmp_path_factory):
    packed = 0
    for case in range(start, start + 100):
        with pytest.MonkeyPatch.context() as monkeypatch:
            packed += check_combination(case, monkeypatch, tmp_path_factory.mktemp("case"))
    assert packed >= 5  # about 20 do
