"""The work around the steps shows its progress, has a budget, and is not repeated."""

import re
import sys
import time
from pathlib import Path

import pytest
import torch
from peft import LoraConfig, get_peft_model
from transformers import TrainerState

from support.causal_models import facts, tiny_model
from support.displays import progress_threads
from tsugi_kpool import use_backend
from tsugi_kpool.finetuning import console, dataset, progress
from tsugi_kpool.finetuning.models import generation
from tsugi_kpool.finetuning.planning import budget
from tsugi_kpool.finetuning.scoring import unrelated
from tsugi_kpool.finetuning.training.callbacks import Progress


@pytest.mark.parametrize("is_terminal", [False, True])
def test_phase_is_shown_while_its_thread_is_busy(monkeypatch, capsys, is_terminal):
    monkeypatch.setattr(console, "SILENT_S", 0)
    monkeypatch.setattr(progress, "_TICK_S", 0.01)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)

    shown, deadline = "", time.monotonic() + 60
    with console.Console().phase("scoring", "rows", 30):
        progress.advance(12, "rows")
        progress.advance(5, "replies")
        while not re.search(r"scoring .* 12/30 rows, [\d:]+ left", shown):
            assert time.monotonic() < deadline, shown
            time.sleep(0.01)
            shown += capsys.readouterr().err

    assert ("\r" in shown) == is_terminal
    assert progress_threads() == 0


@pytest.mark.parametrize("is_terminal", [False, True])
@pytest.mark.parametrize("block", ["ending_phases", "capturing"])
def test_loop_that_an_error_left_open_is_no_longer_shown(monkeypatch, block, is_terminal):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    shown = console.Console()
    rows = shown.progress(range(3), 3, "encoding")

    with shown.phase("merging", "tensors"):
        with pytest.raises(KeyboardInterrupt), getattr(shown, block)():
            next(rows)
            assert progress_threads() == 2
            raise KeyboardInterrupt
        assert progress_threads() == 1

    rows.close()
    assert progress_threads() == 0


def test_finetune_that_is_interrupted_while_reading_stops_showing_it(train, monkeypatch):
    def interrupt(example):
        assert progress_threads() == 1
        raise KeyboardInterrupt

    monkeypatch.setattr(dataset, "unmarked", interrupt)
    with pytest.raises(KeyboardInterrupt) as caught:
        train(verbose=True)
    assert caught.traceback and progress_threads() == 0


@pytest.mark.parametrize(("silent_s", "shown"), [(1, ""), (12, "training  0/2\n")])
def test_first_step_is_announced_after_a_silence(silent_s, shown, monkeypatch, capsys):
    monkeypatch.setattr(console.Console, "silent_s", silent_s)
    Progress(lambda: 0, lambda: 1, console.Console()).on_step_begin(None, TrainerState(max_steps=2))
    assert capsys.readouterr().err == shown


@pytest.fixture
def asked(monkeypatch):
    """Treats the tiny model as a large pretrained one, and collects the sizes of the batches of replies."""
    counts, base_replies = [], unrelated.base_replies
    monkeypatch.setattr(budget, "_LEAST_TOKENS", 0)
    monkeypatch.setattr(unrelated, "is_pretrained", lambda _: True)
    monkeypatch.setattr(unrelated, "base_replies", lambda *given: counts.append(len(given[1])) or base_replies(*given))
    return counts


@pytest.mark.long("runs of finetune")
def test_trial_measures_few_rows_and_a_resume_repeats_nothing(train, asked, monkeypatch, capsys):
    result = train(max_steps=1, verbose=True, merge=True, gguf="none")
    out = capsys.readouterr().out
    assert asked == [4 + 2] and (result.answers_before, result.answers) == (2, 4)
    assert "of 4 sampled trained answers reproduced (0 of 2 before)" in out
    assert "on 2 unrelated questions" in out and "on 4 trained rows," in out

    monkeypatch.setattr(budget, "BEFORE", None)
    train(max_steps=2, verbose=True)
    assert asked == [4 + 2] and re.search("(?m)^before .*", out)[0] in capsys.readouterr().out

    assert train(max_steps=30).answers == 16  # 15 epochs
    train(max_steps=45)
    assert asked[1] > 4 + 2


@pytest.mark.long("runs of finetune")
def test_run_that_began_quietly_prints_no_first_reply(train, capsys):
    train(max_steps=1)
    train(max_steps=2, verbose=True)
    assert re.findall("(?m)^(?:before|after)", capsys.readouterr().out) == ["after"]


@pytest.mark.long("runs of finetune")
def test_measurements_of_another_run_or_a_damaged_file_are_not_used(train, asked):
    train(max_steps=1)
    train(max_steps=1, overwrite=True)
    Path("adapter/train_start.json").write_text("{")
    train(max_steps=2)
    assert asked == [4 + 2] * 3


@pytest.mark.long("runs of finetune")
def test_losses_of_different_rows_are_not_compared(train, asked, capsys):
    options = {"data": facts(60), "goal": "generalize", "eval_fraction": 0.3, "verbose": True}
    assert 0 in train(max_steps=1, **options).held_out_loss
    assert re.search(r"before, [\d.]+ after, on 4 examples", capsys.readouterr().out)

    assert [*train(max_steps=14, **options).held_out_loss][0] > 0
    assert re.search(r"held-out +loss [\d.]+, on [5-7] examples", capsys.readouterr().out)


@pytest.mark.parametrize(
    ("model_type", "is_shared"), [("llama", True), ("gpt2", True), ("gemma3", False), ("qwen3_5", False)]
)
@pytest.mark.filterwarnings("ignore")
def test_common_start_of_prompts_is_computed_once(model_type, is_shared):
    config = LoraConfig(target_modules="all-linear", init_lora_weights=False, task_type="CAUSAL_LM")
    model = get_peft_model(tiny_model(model_type), config)
    prompts = [[*range(10, 34), *torch.randint(40, 200, [length]).tolist()] for length in (1, 5, 31, 12)]

    def logits(rows):
        found = []
        generation.generate_batch(model, rows, [], 3, logits_processor=[lambda _, each: found.append(each) or each])
        return torch.stack(found, 1)

    wanted = torch.cat([logits([prompt]) for prompt in prompts])
    use_backend(model, packing=True)
    torch.testing.assert_close(logits(prompts), wanted, atol=1e-4, rtol=1e-4)
    assert bool(generation._shared_start(model, prompts, [])) == is_shared
