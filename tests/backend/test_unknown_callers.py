"""A trainer's output may have readers that the call stack does not show, or pass through unknown functions."""

import copy
import functools
import warnings

import pytest
import torch
import transformers
from accelerate import hooks
from transformers import Trainer
from transformers.trainer_pt_utils import LabelSmoother

from customizations import later_release
from decoders import adapted, chats, error
from support.causal_models import tiny_model
from test_encoder_rewrites import MASK, batch, encoder
from test_trainers import (
    AsksForOutputs,
    CallsTheModel,
    in_a_folder,  # noqa: F401
    sentence_trainer,
    trained_gradient,
    trainer_of,
    with_all_logits,
    with_loss_function,
)
from tsugi_kpool import use_backend
from tsugi_kpool.backend.frozen.dense import SLOW_DTYPES
from tsugi_kpool.backend.rewrites.probing import trainers


def warnings_of(run):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        run()
    return [str(each.message) for each in caught if str(each.message).startswith(("use_backend", "tsugi_kpool"))]


def run_twice(trainer, **options):
    """Compare a step with PEFT's. Return the report and the warnings of two steps."""
    want = trained_gradient(trainer)
    report = use_backend(trainer.model, **options)
    found = []
    messages = warnings_of(lambda: found.extend((trained_gradient(trainer).clone(), trainer.train())))
    assert error(found[0], want) < 3e-4
    return report, messages


# ---- readers that are not on the stack -------------------------------------------------------------------------------

POSITIONS = {"prompt": torch.arange(24) < 7, "padding": chats()["attention_mask"] == 0}
PROMPTED = chats() | {"labels": chats()["labels"].masked_fill(torch.arange(24) < 8, -100)}


def also_reading(positions, plain=LabelSmoother.__call__):
    def call(self, output, *args, **kwargs):
        return plain(self, output, *args, **kwargs) + (output.logits.square().mean(-1) * positions).mean()

    return call


@pytest.mark.parametrize("way", ["subclass", "patch"])
def test_a_label_smoother_of_the_user_gets_all(way, monkeypatch):
    trainer = trainer_of(adapted(), PROMPTED, label_smoothing_factor=0.1)
    if way == "patch":
        monkeypatch.setattr(LabelSmoother, "__call__", also_reading(POSITIONS["prompt"]))
    else:
        trainer.label_smoother = type("Own", (LabelSmoother,), {"__call__": also_reading(POSITIONS["prompt"])})()
    report, messages = run_twice(trainer)
    assert "the trainer has a label_smoother of its own" in str(report) and not messages


class ReadingHook(hooks.ModelHook):
    def post_forward(self, module, output):
        return with_all_logits(output)


@pytest.mark.parametrize("place", ["", "base_model", "base_model.model"])
def test_a_hook_of_accelerate_gets_all(place):
    model = adapted()
    hooks.add_hook_to_module(model.get_submodule(place), hooks.SequentialHook(ReadingHook()))
    assert "has a hook (ReadingHook)" in str(run_twice(trainer_of(model, chats()))[0])


@pytest.mark.parametrize("checkpointing", [False, True])
@pytest.mark.parametrize("positions", POSITIONS)
def test_a_wrong_guess_is_an_error_whose_remedy_works(positions, checkpointing, monkeypatch):
    monkeypatch.setattr(trainers, "_is_usual_smoother", lambda _: True)
    monkeypatch.setattr(LabelSmoother, "__call__", also_reading(POSITIONS[positions]))
    settings = dict(label_smoothing_factor=0.1, gradient_checkpointing=checkpointing)
    use_backend(model := adapted())
    with pytest.raises(RuntimeError, match=r"use_backend\(model, packing=False\)"):
        trainer_of(model, PROMPTED, **settings).train()
    assert all(parameter.grad is None for parameter in model.parameters())

    use_backend(model, "peft")
    run_twice(trainer_of(model, PROMPTED, **settings), packing=False)


def test_a_wrong_guess_about_an_encoder_is_an_error(monkeypatch):
    monkeypatch.setattr(trainers, "_refuse_modules", lambda _: None)
    use_backend(model := encoder(head="ForTokenClassification"))
    hooks.add_hook_to_module(model, ReadingHook())
    with pytest.raises(RuntimeError, match="packing=False"):
        trainer_of(model, batch(labels=MASK.masked_fill(MASK == 0, -100))).train()


def test_an_overflow_is_no_wrong_guess():
    class Overflows(Trainer):
        def compute_loss(self, *args, **kwargs):
            return super().compute_loss(*args, **kwargs) * torch.inf

    report = use_backend(model := adapted())
    assert not trained_gradient(trainer_of(model, chats(), Overflows, label_smoothing_factor=0.1)).isfinite().any()
    assert report.packed_share < 1


@pytest.mark.long("imports sentence-transformers")
def test_a_patched_pooling_gets_all(monkeypatch):
    trainer = sentence_trainer("bert", "mean", "MultipleNegativesRankingLoss")

    @functools.wraps(type(trainer.model[1]).forward)
    def forward(self, features, **kwargs):
        return features | {"sentence_embedding": features["token_embeddings"].mean(1)}

    monkeypatch.setattr(type(trainer.model[1]), "forward", forward)
    assert "Pooling has a hook, or is not the code of sentence-transformers" in str(run_twice(trainer)[0])


# ---- refusals --------------------------------------------------------------------------------------------------------


def with_decorator(model, *args):
    plain = model.forward

    @functools.wraps(plain)
    def timed(*args, **kwargs):
        return plain(*args, **kwargs)

    model.forward = timed
    return Trainer(model, *args)


@pytest.mark.parametrize(
    ("kind", "cause"),
    [
        (with_decorator, "timed"),
        (CallsTheModel, "compute_loss"),
        (AsksForOutputs, "return_outputs=True"),
        (with_loss_function, "a compute_loss_func"),
    ],
)
def test_a_refusal_names_its_cause(kind, cause):
    report, messages = run_twice(trainer_of(adapted(), chats(), kind))
    for rewrite in ["packing"] if kind is with_loss_function else ["packing", "chunked head"]:  # which needs labels
        (reason,) = report.rewrite_calls[rewrite].fallback_calls
        assert f"{cause}; pass " in reason, reason
    assert not messages


CALL = "outputs = model(**inputs)"
RELEASES = {
    "has no return_outputs": ("return_outputs", "with_outputs"),
    "in an unknown way": (CALL, f"{CALL}; self.log_outputs(outputs)"),
    "<lambda>": (CALL, "outputs = (lambda: model(**inputs))()"),
}


@pytest.mark.parametrize("cause", RELEASES)
def test_a_stock_trainer_that_is_refused_warns_of_its_version(cause, monkeypatch):
    monkeypatch.setattr(Trainer, "compute_loss", later_release(Trainer.compute_loss, *RELEASES[cause]))
    monkeypatch.setattr(Trainer, "log_outputs", lambda _, outputs: outputs.logits.argmax(-1), raising=False)
    report, (message,) = run_twice(trainer_of(adapted(), chats()))
    assert f"with transformers {transformers.__version__}" in message and cause in message
    assert report.packed_share == 1


def test_a_release_that_reads_no_more_keeps_the_rewrites(monkeypatch):
    monkeypatch.setattr(Trainer, "compute_loss", later_release(Trainer.compute_loss, CALL, f"{CALL}; self.new = 1"))
    report, messages = run_twice(trainer_of(adapted(), chats()))
    assert report.packed_share < 1 and report.rewrite_calls["chunked head"].fast_calls == 2 and not messages


# ---- a trainer's other models ----------------------------------------------------------------------------------------


@pytest.mark.skipif(torch.bfloat16 not in SLOW_DTYPES, reason="this CPU multiplies in bfloat16")
def test_other_16_bit_models_get_one_hint_whose_remedy_works():
    teacher = tiny_model("llama").bfloat16()
    reward = transformers.AutoModelForSequenceClassification.from_config(teacher.config).bfloat16()
    trainer = trainer_of(adapted(), chats(), max_steps=2)
    vars(trainer).update(teachers={"large": teacher}, rewards=[len, reward], wide=tiny_model("llama"))
    use_backend(trainer.model)
    (message,) = warnings_of(trainer.train)
    assert "trainer.wide" not in message

    lines = message.partition(" call ")[2].removesuffix(" before training.").split(" and ")
    names = {"use_backend": use_backend, "trainer": trainer}
    assert len(lines) == 2 and not warnings_of(lambda: [eval(line, names) for line in lines])
    use_backend(trainer.model, "peft")
    use_backend(trainer.model)
    assert not warnings_of(copy.copy(trainer).train)
