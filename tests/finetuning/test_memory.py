"""``finetune`` fits its passes to the free memory, and tries smaller ones when it runs out."""

import pytest
import torch
from safetensors.torch import load_file

from tsugi_kpool import FinetuneError
from tsugi_kpool.finetuning.models import batches, memory

pytestmark = pytest.mark.long("runs of finetune")


def assert_same_adapter(out, other):
    first, second = (load_file(f"{each}/adapter_model.safetensors") for each in (out, other))
    torch.testing.assert_close(first, second, atol=2e-4, rtol=1e-2)


def passes_of(monkeypatch, fits=lambda rows, is_checkpointed: True):
    """Record the passes that fit. The others run out of memory."""
    pad, passes = batches.Collator._pad, []

    def limited(self, examples):
        if torch.is_grad_enabled():
            found = len(examples), self.model.is_gradient_checkpointing
            if not fits(*found):
                raise torch.OutOfMemoryError("out of memory")
            passes.append(found)
        return pad(self, examples)

    monkeypatch.setattr(batches.Collator, "_pad", limited)
    return passes


def test_plan_follows_the_free_memory(train, monkeypatch, capsys):
    passes = passes_of(monkeypatch)
    train(out="roomy")
    assert min(passes) > (1, True) and not any(is_checkpointed for _, is_checkpointed in passes)
    passes.clear()
    monkeypatch.setattr(memory, "free_memory", lambda model: 0)
    assert "no memory is left" in " ".join(train(out="tight", verbose=True).warnings)
    assert "256 tokens per pass" in capsys.readouterr().out and all(is_checkpointed for _, is_checkpointed in passes)
    assert_same_adapter("tight", "roomy")


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("fits", "last"),
    [(lambda rows, _: rows == 1, (1, False)), (lambda rows, is_checkpointed: is_checkpointed, (1, True))],
    ids=["smaller passes", "checkpointing"],
)
def test_out_of_memory_is_tried_again_with_less(train, monkeypatch, fits, last):
    train(out="whole", goal="generalize")  # whose examples are the rows, which are of similar length
    passes = passes_of(monkeypatch, fits)
    train(out="retried", goal="generalize")
    assert passes[-1] == last
    assert_same_adapter("retried", "whole")


def test_gradients_of_a_failed_attempt_are_dropped(train, monkeypatch):
    train(out="whole", micro_batch_tokens=40)
    calls = iter(range(1000))
    passes_of(monkeypatch, lambda *_: next(calls) != 1)
    train(out="retried", micro_batch_tokens=40)
    assert_same_adapter("retried", "whole")


def test_error_says_what_would_fit(train, monkeypatch):
    passes_of(monkeypatch, lambda *_: False)
    with pytest.raises(FinetuneError, match=r"An example of \d+ tokens does not fit, even with .*--load-in-4bit"):
        train()
