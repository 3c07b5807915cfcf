"""``finetune`` as a library: its inputs, result, defaults, identity and failures."""

from __future__ import annotations

import contextlib
import csv
import datetime
import json
import logging
import math
import signal
from pathlib import Path

import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from support.causal_models import facts, save_model
from support.chat_models import TEMPLATE
from tsugi_kpool import DataError, FinetuneConfig, FinetuneError, finetune
from tsugi_kpool.finetuning import folder
from tsugi_kpool.finetuning.models import batches
from tsugi_kpool.finetuning.tasks import defaults
from tsugi_kpool.finetuning.training import trainer
from tsugi_kpool.runlog.server import Server

pytestmark = pytest.mark.long("runs of finetune")


def weights(out="adapter"):
    return load_file(f"{out}/adapter_model.safetensors")


def failed_answers(out="adapter"):
    with open(f"{out}/failed_answers.csv", encoding="utf-8-sig", newline="") as file:
        return list(csv.DictReader(file))


def process_state():
    handlers = [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)]
    levels = logging.getLogger("transformers").level, transformers.logging.is_progress_bar_enabled()
    return torch.get_float32_matmul_precision(), levels, handlers


def test_returns_a_result_and_leaves_no_trace(train, capfd):
    before, logs = process_state(), []
    capfd.readouterr()
    rows = [*facts(16), {"question": "Empty?", "answer": ""}]
    result = train(
        data=rows, max_steps=40, eval_data=facts(20)[16:], on_evaluate=lambda *_, metrics, **__: logs.append(metrics)
    )
    assert capfd.readouterr() == ("", "") and process_state() == before
    assert (result.out, result.steps, list(result.loss)) == (Path("adapter"), 40, [*range(1, 41)])
    assert logs == [{"eval_loss": loss} for loss in result.held_out_loss.values()] and logs[-1]["eval_loss"] < 3
    assert (result.reproduced_before, result.reproduced, result.answers) == (0, 16, 16)
    assert result.warnings == ["skipped 1 row: empty answer (row 17)"]


def test_every_kind_of_data_gives_the_same_adapter_and_a_config_that_repeats_it(train):
    datasets = pytest.importorskip("datasets")
    rows = [{"Frage": row["question"], "Antwort": row["answer"]} for row in facts(16)]
    Path("a.json").write_text(json.dumps(rows))
    sources = {
        "list": rows,
        "generator": iter(rows),
        "dataset": datasets.Dataset.from_list(rows),
        "path": Path("a.json"),
    }
    for out, data in sources.items():
        train(data=data, out=out, columns={"question": "Frage", "answer": "Antwort"})
    finetune(FinetuneConfig.from_yaml("dataset/train_config.yaml", out="repeated"))
    for out in (*sources, "repeated"):
        torch.testing.assert_close(weights(out), weights("list"), atol=0, rtol=0)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"lora_r": 0}, "lora_r: 0 is not a whole number of at least 1"),
        ({"max_steps": True}, "max_steps: True is not a whole number"),
        ({"learning_rate": math.nan}, "learning_rate: nan is not a number above 0"),
        ({"merge": "no"}, "merge: 'no' is not true or false"),
        ({"dtype": "int8"}, "dtype: 'int8' is not one of"),
        ({"columns": {"query": "a"}}, "columns: query"),
        ({"lora_target_modules": 3}, "lora_target_modules: 3 is not a list of names"),
        ({"out": None}, "out: None is not a name or a path"),
        ({"keep_best": True, "eval_fraction": 0}, "keep_best needs held-out data"),
    ],
)
def test_bad_field_is_named_with_its_value(fields, message):
    with pytest.raises(ValueError, match=message):
        FinetuneConfig("model", "data", **fields)


def test_bad_data_raises_a_value_error(train):
    with pytest.raises(DataError, match="row 2: no answer column"):
        train(data=[*facts(1), {"question": "Why?"}])


@pytest.mark.parametrize(
    ("rows", "fields", "expected"),
    [
        (20, {}, (2e-3, 34, 0)),
        (300, {}, (2e-3, 15, 0)),
        (600, {"goal": "generalize"}, (6.6e-4, 1.388, 0.05)),
        (600, {"run_format": 2}, (6.6e-4, 1.388, 0.05)),
    ],
)
def test_defaults_follow_the_goal_and_the_amount_of_data(train, rows, fields, expected):
    def stop(args, state, control, **_):
        control.should_training_stop = True

    result = train(data=facts(rows), learning_rate=None, max_steps=None, on_step_end=stop, **fields)
    assert (result.config.learning_rate, result.config.num_train_epochs, result.config.eval_fraction) == expected
    assert result.steps == 1 and result.answers == (32 if fields else rows)


def test_failed_answers_are_listed_with_advice(train, capsys):
    result = train(data=[*facts(3), {"question": "Is 0 big?", "answer": "No."}], max_steps=40, verbose=True)
    [row] = failed_answers()
    assert result.reproduced == 3 and {row["expected"], row["answer"]} == {"Yes it is.", "No."}
    assert "repeat a question with another answer" in capsys.readouterr().out
    train(out="short", verbose=True)
    assert "train longer: repeat the command with --max-steps 100" in capsys.readouterr().out


def test_identity_does_not_depend_on_the_date(train, monkeypatch):
    def on_day(day, **fields):
        class Clock(datetime.datetime):
            now = staticmethod(lambda: datetime.datetime(2026, 1, day))

        monkeypatch.setattr("transformers.utils.chat_template_utils.datetime", Clock)
        return train(chat_template="{{ strftime_now('%d') }}" + TEMPLATE, eval_fraction=0.5, **fields)

    def trained_rows(out):
        return [row["row"] for row in failed_answers(out)]

    on_day(1)
    assert list(on_day(2, max_steps=4).loss) == [1, 2, 3, 4]
    on_day(3, out="other")
    assert trained_rows("adapter") == trained_rows("other") and len(trained_rows("other")) == 8
    with pytest.raises(FinetuneError, match="holds a run with another chat template"):
        train(eval_fraction=0.5)


def test_adapter_continues_on_new_data(train):
    train(max_steps=25, lora_r=8)
    first, rows = weights(), [{"question": "Who?", "answer": "Me."}, *facts(3)]
    result = train("adapter", rows, out="second", max_steps=50, merge=True)
    assert (result.reproduced_before, result.reproduced) == (3, 4)
    assert {key: value.shape for key, value in weights("second").items()} == {k: v.shape for k, v in first.items()}
    with pytest.raises(FinetuneError, match="keeps its own settings. Remove --lora-r"):
        train("adapter", out="third", lora_r=4)
    with pytest.raises(FinetuneError, match="is the folder of the model"):
        train("adapter", overwrite=True)
    torch.testing.assert_close(weights(), first)


def test_keep_best_ends_with_the_lowest_held_out_loss(train):
    fields = {"max_steps": 32, "keep_best": True, "eval_data": [{"question": "Is 5 big?", "answer": "Yes, it's not."}]}
    losses = train(**fields).held_out_loss
    best = min(list(losses)[1:], key=losses.get)
    assert best < 32
    for _ in range(2):  # also when the finished run is opened again
        torch.testing.assert_close(weights(), weights(f"adapter/checkpoints/checkpoint-{best}"))
        train(**fields)


@pytest.mark.parametrize("is_elastic", [False, True])
def test_adapter_is_saved_before_the_last_evaluation(train, monkeypatch, is_elastic):
    is_saved, plain = [], trainer.AdapterTrainer.mean_loss

    def mean_loss(*args):
        is_saved.append(Path("adapter/adapter_model.safetensors").exists())
        return plain(*args)

    monkeypatch.setattr(trainer.AdapterTrainer, "mean_loss", mean_loss)
    with contextlib.closing(Server("127.0.0.1", 0, key := b"0123456789abcdef")) as server:
        found = train(eval_fraction=0.2, coordinator=f"127.0.0.1:{server.port}#{key.hex()}" if is_elastic else None)
    assert is_saved == [False, True]
    watched = train(eval_fraction=0.2, out="watched", on_evaluate=lambda *_, **__: None)
    assert found.held_out_loss == pytest.approx(watched.held_out_loss, rel=1e-2 if is_elastic else 0)


def test_report_to_reaches_trainers_trackers(train, monkeypatch):
    logs = []

    class Tracker(transformers.TrainerCallback):
        def on_log(self, *_, **kwargs):
            logs.append(kwargs["logs"])

    monkeypatch.setitem(transformers.integrations.INTEGRATION_TO_CALLBACK, "list", Tracker)
    train(report_to="list", eval_fraction=0.2)
    assert [sum(key in entry for entry in logs) for key in ("loss", "eval_loss")] == [3, 2]
    with pytest.raises(FinetuneError, match="--report-to nowhere: "):
        train(report_to="nowhere")


def test_ctrl_c_saves_and_raises(train):
    with pytest.raises(KeyboardInterrupt):
        train(on_optimizer_step=lambda *_, **__: signal.raise_signal(signal.SIGINT))
    assert folder.last_checkpoint(Path("adapter"))[1] == 1 and weights()


def fail_from(monkeypatch, step, failure):
    """From this step on, pass each training loss through ``failure``."""
    losses, calls = batches.Collator.losses, iter(range(1, 1000))

    def failing(self, examples):
        fails = next(calls) >= step
        return (failure(loss) if fails else loss for loss in losses(self, examples))

    monkeypatch.setattr(batches.Collator, "losses", failing)


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "error", [torch.OutOfMemoryError("CUDA"), RuntimeError("MPS backend out of memory"), MemoryError()]
)
def test_out_of_memory_saves_a_checkpoint(train, monkeypatch, error):
    def run_out(_):
        raise error

    train(out="whole", max_steps=6)
    with (
        monkeypatch.context() as patch,
        pytest.raises(FinetuneError, match="--gradient-checkpointing.* step 4 is saved"),
    ):
        fail_from(patch, 5, run_out)
        train(max_steps=6)
    train(max_steps=6)
    torch.testing.assert_close(weights(), weights("whole"))


@pytest.mark.parametrize("bad_steps", [(1,), (3, 4), (6,)])
@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_a_step_that_is_not_finite_costs_only_itself(train, monkeypatch, bad_steps, value):
    def drop_gradients(args, state, *_, model, **__):
        if state.global_step + 1 in bad_steps:
            model.zero_grad()

    train(out="without", max_steps=6, on_pre_optimizer_step=drop_gradients)
    steps = iter(range(1, 7))
    fail_from(monkeypatch, 1, lambda loss: loss * (value if next(steps) in bad_steps else 1))
    result = train(max_steps=6)

    torch.testing.assert_close(weights(), weights("without"), rtol=0, atol=0)
    assert (result.steps, result.nonfinite_steps) == (6 - len(bad_steps), len(bad_steps))
    assert result.loss.keys() == {*range(1, 7)} - {*bad_steps}
    assert train(max_steps=6).nonfinite_steps == len(bad_steps)


def test_weights_that_are_not_finite_get_no_checkpoint(train):
    def spoil(args, state, *_, model, **__):
        if state.global_step == 2:
            trainer.trained_parameters(model)[0].data.fill_(math.nan)

    with pytest.raises(FinetuneError, match="weights are not finite at step 3.* step 2 is saved"):
        train(max_steps=6, save_steps=1, on_optimizer_step=spoil)
    assert folder.last_checkpoint(Path("adapter"))[1] == 2
    torch.testing.assert_close(weights(), weights("adapter/checkpoints/checkpoint-2"))


@pytest.mark.parametrize(("event", "saved"), [("on_step_begin", 2), ("on_optimizer_step", 3)])
def test_a_second_ctrl_c_saves_the_last_complete_step(train, event, saved):
    def press_twice(args, state, *_, **__):
        for _ in range(2 * (state.global_step == 2)):
            signal.raise_signal(signal.SIGINT)

    train(out="whole", max_steps=6)
    with pytest.raises(KeyboardInterrupt):
        train(max_steps=6, **{event: press_twice})
    assert folder.last_checkpoint(Path("adapter"))[1] == saved
    train(max_steps=6)
    torch.testing.assert_close(weights(), weights("whole"))


def test_an_overwritten_run_that_ends_before_its_first_checkpoint_can_start_again(train):
    train()
    with pytest.raises(KeyboardInterrupt):
        train(overwrite=True, on_train_begin=lambda *_, **__: signal.raise_signal(signal.SIGINT))
    assert train().steps == 3 and "failed" not in folder.settings_in(Path("adapter"))


def test_nan_loss_saves_the_last_good_weights(train, monkeypatch):
    train(out="good", lr_scheduler_type="constant")
    with monkeypatch.context() as patch, pytest.raises(FinetuneError, match="nan at step 9.* step 3 is saved"):
        fail_from(patch, 5, lambda loss: loss * math.nan)
        train(max_steps=9, lr_scheduler_type="constant")
    torch.testing.assert_close(weights(), weights("good"))
    assert train(learning_rate=1e-3).steps == 3  # the remedy works without --overwrite


@pytest.mark.parametrize("steps", [2, 30])
def test_worker_whose_loss_is_always_nan_stops(train, monkeypatch, steps):
    """The weights stay finite, as they do when GradScaler skips every step."""
    fail_from(monkeypatch, 1, lambda loss: loss * 0 + math.nan)
    server = Server("127.0.0.1", 0, key := b"0123456789abcdef")
    try:
        with pytest.raises(FinetuneError, match=f"the loss is nan at step {min(steps, 5)}"):
            train(max_steps=steps, coordinator=f"127.0.0.1:{server.port}#{key.hex()}")
    finally:
        server.close()
    assert key.hex() not in Path("adapter/train_config.yaml").read_text()


def test_out_of_memory_while_loading(train, monkeypatch):
    def run_out(*_, **__):
        raise torch.OutOfMemoryError("CUDA out of memory")

    monkeypatch.setattr(transformers.AutoModelForCausalLM, "from_pretrained", run_out)
    with pytest.raises(FinetuneError, match="does not fit in memory. Pass --load-in-4bit"):
        train()


@pytest.mark.parametrize(
    ("removed", "message"),
    [("tokenizer*", "tokenizer"), ("model.safetensors", "complete causal language model"), ("*", "complete causal")],
)
def test_incomplete_model_folder(train, removed, message):
    for file in Path(save_model("base")).glob(removed):
        file.unlink()
    with pytest.raises(FinetuneError, match=message):
        train("base")


@pytest.mark.sample(2)
@pytest.mark.parametrize("template", ["plain", "own.jinja", "donor"])
def test_chat_template_is_replaced_and_saved(train, template):
    Path("own.jinja").write_text(own := TEMPLATE.replace("<end>", "!<end>"))
    transformers.AutoTokenizer.from_pretrained(save_model("donor"), chat_template=own).save_pretrained("donor")
    result = train(chat_template=template, merge=True)
    for home in (result.out, result.merged):
        assert ("Assistant:" if template == "plain" else "!<end>") in transformers.AutoTokenizer.from_pretrained(
            home
        ).chat_template
    with pytest.raises(FinetuneError, match="--chat-template ./absent has no chat template"):
        train(chat_template="./absent")


def test_failure_before_the_checkpoint_is_loaded_keeps_the_adapter(train, monkeypatch):
    train()
    trained = {name: tensor.clone() for name, tensor in weights().items()}
    monkeypatch.setattr(transformers.Trainer, "_load_from_checkpoint", lambda *_, **__: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        train(max_steps=5)
    torch.testing.assert_close(weights(), trained)


def test_format_2_memorizes_chat_logs_only_up_to_200_rows():
    assert [defaults.is_small_table(rows, 9000, False) for rows in (200, 201)] == [True, False]
    assert [defaults.is_small_table(500, tokens, True) for tokens in (20_000, 20_001)] == [True, False]


def test_device_without_kernels_is_named(train, monkeypatch, capsys):
    monkeypatch.setattr("tsugi_kpool.backend.report.inspection.DEVICE_TYPES", frozenset({"cuda"}))
    train(verbose=True)
    assert "0 of 14 LoRA layers accelerated; this build has no kernels for cpu" in capsys.readouterr().out


def test_adapter_whose_weights_have_other_names_is_refused(train):
    train()
    renamed = {name.replace("model.layers", "_orig_mod.layers"): each.clone() for name, each in weights().items()}
    save_file(renamed, "adapter/adapter_model.safetensors")
    with pytest.raises(FinetuneError, match="has no weights for some of its layers"):
        train("adapter", out="second")


def test_torchrun_without_a_process_group_is_refused(train, monkeypatch):
    """On a Mac's GPU, accelerate starts no group, and every rank would train alone into the same folder."""
    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.setattr("accelerate.PartialState._prepare_backend", lambda *_: (None, "NO"))
    monkeypatch.setattr("transformers.TrainingArguments.world_size", 1)
    monkeypatch.setattr("transformers.TrainingArguments._setup_devices", torch.device("cpu"))
    with pytest.raises(FinetuneError, match="torchrun started 2 processes, but they cannot form a group on cpu"):
        train()
