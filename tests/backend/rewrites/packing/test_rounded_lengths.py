"""On MPS, packed lengths are rounded to a few sizes, which changes neither the loss nor the gradients."""

from itertools import product
from unittest import mock

import numpy as np
import pytest
import torch
from peft import LoraConfig, get_peft_model
from torch.utils._python_dispatch import TorchDispatchMode
from transformers import AutoConfig, AutoModelForSequenceClassification

from decoders import adapted, chats, compare_step, device_kind, error, joined, step  # noqa: F401
from support.encoders import FAMILIES
from tsugi_kpool import use_backend
from tsugi_kpool.backend.rewrites.base import lengths
from tsugi_kpool.backend.rewrites.base.layout import Layout
from tsugi_kpool.backend.rewrites.head import chunked
from tsugi_kpool.data.tokens.encoder import Tokens
from tsugi_kpool.finetuning.models.batches import Collator

pytestmark = [pytest.mark.usefixtures("device_kind"), pytest.mark.parametrize("device_kind", ["torch"], indirect=True)]
LEAN = dict(packing=True, logits=False)


def as_on_mps():
    return mock.patch.object(lengths, "ROUNDING", {"cpu"})


def reading_left_padding():
    batch = chats("left", 70)
    return batch | {"labels": batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)}


BATCHES = {
    "prefixes": lambda: chats(length=70),
    "distinct rows": lambda: chats("left", 70),
    "left padding that is read": reading_left_padding,
    "joined": lambda: joined({key: torch.cat([each, each[1:]]) for key, each in chats().items() if each is not False}),
}
MODELS = {
    "one row": dict(model_type="llama"),
    "window": dict(model_type="mistral", sliding_window=12),
    "blocks": dict(model_type="llama", attn_implementation="eager"),
}


def test_only_mps_rounds_and_adds_at_most_a_quarter():
    sizes = {length: lengths.rounded_length(length, torch.device("mps")) for length in range(8193)}
    assert len({*sizes.values()}) == 29 and sizes[0] == 0
    assert all(length <= size <= max(1.25 * length, length + 31) for length, size in sizes.items())
    assert lengths.rounded_length(1001, torch.device("cuda")) == 1001

    real = np.arange(700) < np.array([[700], [333]])
    layout = Layout(real, real.cumsum(1) == 1, np.arange(1400).reshape(2, 700), torch.device("mps"))
    assert len(layout.kept) == 1280 and layout.fillers == 247


@pytest.mark.pairwise
@pytest.mark.parametrize(("model", "batch"), [*product(["one row", "window"], BATCHES), ("blocks", "prefixes")])
@pytest.mark.parametrize("has_chunks", [False, True])
def test_step_equals_pefts(model, batch, has_chunks, monkeypatch):
    if has_chunks:
        monkeypatch.setattr(chunked, "chunk_rows", lambda *_: 9)  # so that some have only fillers
    with as_on_mps():
        *_, report = compare_step(adapted(**MODELS[model]), BATCHES[batch](), **LEAN)
    assert report.rewrite_calls["packing"].fast_calls, report


@pytest.mark.parametrize("family", ["bert", "modernbert", "mpnet"])
def test_step_of_an_encoder_equals_pefts(family):
    fields = FAMILIES[family] | dict(vocab_size=50, pad_token_id=1, max_position_embeddings=48, initializer_range=0.2)
    base = AutoModelForSequenceClassification.from_config(AutoConfig.for_model(family, **fields))
    model = get_peft_model(base, LoraConfig(r=4, target_modules="all-linear", init_lora_weights=False)).eval()

    mask = torch.arange(40) < torch.tensor([[40], [9], [1], [17]])
    ids = torch.randint(4, 50, mask.shape).where(mask, 1)
    batch = dict(input_ids=ids, attention_mask=mask.long(), labels=torch.tensor([0, 1, 1, 0]))
    with as_on_mps():
        *_, report = compare_step(model, batch, packing=True)
    assert report.packed_share == 96 / 160, report


@pytest.mark.pairwise
@pytest.mark.parametrize("model", ["one row", "blocks"])
@pytest.mark.parametrize("dropout", [0.0, 0.3])
@pytest.mark.parametrize("reentrant", [None, False, True])
def test_step_equals_the_unrounded_one(model, dropout, reentrant):
    """The masks of the CPU depend only on the index of an element, so the real tokens draw the same ones."""
    model = adapted(lora=dict(lora_dropout=dropout), **MODELS[model])
    if reentrant is not None:
        model.gradient_checkpointing_enable({"use_reentrant": reentrant})
    report = use_backend(model, **LEAN)

    def seeded_step(seed=0):
        torch.manual_seed(seed)
        output, gradient = step(model, chats(length=70))
        return torch.cat([output.loss[None], gradient])

    want, share = seeded_step(), report.packed_share
    with as_on_mps():
        got = seeded_step()
        assert error(got[0], want[0]) < 1e-6 and error(got[1:], want[1:]) < 2e-5
        assert share < report.packed_share < 1
        assert (error(seeded_step(1), got) > 1e-4) == bool(dropout)


def test_checkpoints_repeat_the_dropout_of_attention():
    model = adapted(attention_dropout=0.3)
    use_backend(model, **LEAN)
    with as_on_mps():
        torch.manual_seed(0)
        _, want = step(model, chats())
        model.gradient_checkpointing_enable({"use_reentrant": False})
        torch.manual_seed(0)
        assert error(step(model, chats())[1], want) < 1e-5


class MatmulShapes(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.seen = set()

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        if any(word in function.__name__ for word in ("mm", "attention", "linear", "softmax", "silu")):
            self.seen.add((function, *(each.shape for each in args if torch.is_tensor(each))))
        return function(*args, **kwargs or {})


def test_similar_batches_have_the_same_shapes():
    model = adapted()
    use_backend(model, **LEAN)

    def shapes_at(length):
        step(model, chats(length=length))  # the probes have shapes of their own
        with MatmulShapes() as shapes:
            step(model, chats(length=length))
        return shapes.seen

    assert shapes_at(70) != shapes_at(73)
    with as_on_mps():
        assert shapes_at(70) == shapes_at(73)


def test_predictions_leave_the_fillers_out():
    model = adapted()
    use_backend(model, **LEAN)
    examples = [Tokens(np.arange(9, 9 + length), np.arange(length) > 3) for length in (21, 9, 14)]
    want_loss, want = Collator(model, 1024).predict(examples)
    with as_on_mps():
        loss, found = Collator(model, 1024).predict(examples)
    assert loss == pytest.approx(want_loss, rel=1e-5) and all(map(np.array_equal, found, want))
