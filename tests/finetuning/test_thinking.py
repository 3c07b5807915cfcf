"""The mode of thinking in which answers are trained, stored and asked for."""

import contextlib
import json
from pathlib import Path

import pytest
from transformers import AutoTokenizer

from support import families
from support.engines import Ollama, llama_server, needs_llama_cpp, needs_ollama
from support.families import conversation, save_adapter
from support.ollama_prompts import differences, rendered
from tsugi_kpool import FinetuneConfig, FinetuneError, finetune, predict
from tsugi_kpool.__main__ import main
from tsugi_kpool.finetuning.console import Console
from tsugi_kpool.finetuning.folder import with_run_format
from tsugi_kpool.finetuning.models.batches import Collator
from tsugi_kpool.finetuning.planning.plan import make_plan
from tsugi_kpool.finetuning.reading import read_data
from tsugi_kpool.finetuning.scoring import unrelated
from tsugi_kpool.finetuning.training import rehearsal
from tsugi_kpool.runlog.server import Server

PLAIN = [{"messages": [*conversation("Where?"), {"role": "assistant", "content": "Lima"}]}]
REASONED = [{"messages": [*conversation("When?"), {"role": "assistant", "content": "<think>Hm.</think>At 5"}]}]
#: Without SmolLM3's long instructions, but like it, the modes differ in the header and after the question.
SWITCHED = (
    "{% set off = enable_thinking is defined and not enable_thinking %}<|im_start|>{{ 'fast' if off else 'slow' }}"
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{{ '<think></think>' if off }}{% endif %}"
)
LISTED_TOOLS = "{% for tool in tools or [] %}Tool: {{ tool.function.name }}\n{% endfor %}"


def config_of(rows, **options):
    options = {"max_steps": 2, "learning_rate": 0.004, "goal": "memorize", "use_cpu": True} | options
    return FinetuneConfig(options.pop("model", "base"), rows, options.pop("out", "faq"), **options)


def plan_of(rows, **options):
    config, console = with_run_format(config_of(rows, **options)), Console(False)
    return make_plan(config, *read_data(config, console), console)


def prompts_of(plan):
    examples = (plan.data.train[index] for index in range(len(plan.data.train)))
    return [plan.source.tokenizer.decode(ids[~trained]) for ids, trained in examples]


def prompt(tokenizer, row, **variables):
    return tokenizer.apply_chat_template(row["messages"][:-1], tokenize=False, add_generation_prompt=True, **variables)


def save_switched():
    tokenizer = families.tokenizer_of("qwen3")
    tokenizer.chat_template = SWITCHED
    save_adapter("qwen3", tokenizer)


@pytest.mark.parametrize(
    ("listed", "options", "replayed"),
    [
        ("", {}, {"slow"}),
        (LISTED_TOOLS, {}, {"slow", "Tool: "}),
        (LISTED_TOOLS, {"thinking": "on"}, {"Tool: "}),
        (LISTED_TOOLS, {"replay": 0}, set()),
    ],
)
def test_reasoning_and_tools_are_replayed_if_the_rows_have_none(listed, options, replayed, monkeypatch):
    """Without that, a pretrained model that has memorized short answers neither reasons nor calls a tool."""
    tokenizer = families.tokenizer_of("qwen3")
    tokenizer.chat_template = listed + SWITCHED
    save_adapter("qwen3", tokenizer)
    monkeypatch.setattr(unrelated, "is_pretrained", lambda _: True)
    monkeypatch.setattr(rehearsal, "_ABILITIES", 100)

    prompts, losses = [], Collator.losses

    def record(self, examples):
        prompts.extend(tokenizer.decode(ids[~trained]) for ids, trained in examples)
        return losses(self, examples)

    monkeypatch.setattr(Collator, "losses", record)
    finetune(config_of(PLAIN * 2, max_steps=1, max_length=256, **options), verbose=False)

    other_mode = "fast" if options.get("thinking") else "slow"
    assert {word for word in (other_mode, "Tool: ") if any(word in each for each in prompts)} == replayed
    assert ("tools" in AutoTokenizer.from_pretrained("faq").chat_template) == bool(listed)


@pytest.mark.parametrize("family", ["smollm3", "qwen3", "qwen3.5", "gemma4"])
def test_each_answer_gets_its_mode(family):
    save_adapter(family)
    tokenizer = AutoTokenizer.from_pretrained("base")
    for option, expected in (None, False), ("off", False), ("on", True), (True, True):
        plan = plan_of(PLAIN, thinking=option)
        assert prompts_of(plan) == [prompt(tokenizer, PLAIN[0], enable_thinking=expected)]
        assert plan.task.answer_settings()["enable_thinking"] is expected

    plan = plan_of(PLAIN + REASONED)
    expected = [
        prompt(tokenizer, PLAIN[0], enable_thinking=False),
        prompt(tokenizer, REASONED[0], enable_thinking=True),
    ]
    assert sorted(prompts_of(plan)) == sorted(expected) and plan.task.answer_settings()["enable_thinking"]


@pytest.mark.parametrize("goal", ["memorize", "generalize"])
@pytest.mark.parametrize(
    ("family", "run_format", "closes"), [("qwen3.5", 7, True), ("qwen3.5", 6, False), ("qwen3", 7, False)]
)
def test_answers_also_close_the_reasoning_that_a_prompt_opens(family, run_format, closes, goal, monkeypatch):
    save_adapter(family)
    tokenizer, answers, losses = AutoTokenizer.from_pretrained("base"), set(), Collator.losses

    def record(self, examples):
        answers.update(tokenizer.decode(ids[trained]).removesuffix("<|im_end|>") for ids, trained in examples)
        return losses(self, examples)

    monkeypatch.setattr(Collator, "losses", record)
    finetune(config_of(PLAIN * 8, goal=goal, run_format=run_format, eval_fraction=0))
    assert answers == {"Lima", *["\n</think>\n\nLima"] * closes}


def test_option_without_a_switch_warns_and_leaves_the_settings(capsys):
    save_adapter("smollm2")
    assert plan_of(PLAIN, thinking="off").settings == plan_of(PLAIN).settings
    Path("rows.json").write_text(json.dumps(PLAIN))
    assert main(["train", "base", "rows.json", "--dry-run", "--thinking", "on"]) == 0
    assert "--thinking on has no effect" in capsys.readouterr().err
    with pytest.raises(ValueError, match="thinking: 'high' is not one of on, off"):
        config_of(PLAIN, thinking="high")


@pytest.mark.long("trains a model")
def test_mode_is_stored_and_can_be_overridden(capsys):
    save_switched()
    other = [{"messages": [*conversation("Where?"), {"role": "assistant", "content": "<think>Hm.</think>Oslo"}]}]
    finetune(config_of(PLAIN * 2 + other, max_steps=80, merge=True))

    for model in ("faq", "faq/merged"):
        assert prompt(AutoTokenizer.from_pretrained(model), PLAIN[0]).startswith("<|im_start|>fast")
        assert predict(model, ["Where?"])[0]["prediction"] == "Lima"
        assert predict(model, ["Where?"], thinking="on")[0]["prediction"] == "<think>Hm.</think>Oslo"
    for options, answer in ([], "Lima"), (["--thinking", "on"], "<think>Hm.</think>Oslo"):
        capsys.readouterr()
        assert main(["chat", "faq", "Where?", *options]) == 0
        assert capsys.readouterr().out.strip() == answer
    with pytest.raises(FinetuneError, match="holds a run with --thinking off, not on"):
        finetune(config_of(PLAIN * 2 + other, thinking="on"))


@pytest.mark.long("trains a model")
def test_run_of_an_earlier_release_keeps_the_templates_default(monkeypatch):
    save_switched()
    with contextlib.closing(Server("127.0.0.1", 0, key := b"0123456789abcdef")) as server:
        coordinator = f"127.0.0.1:{server.port}#{key.hex()}"
        with monkeypatch.context() as earlier:
            earlier.setattr("tsugi_kpool.finetuning.planning.plan.choose_prompts", lambda *_: None)
            finetune(config_of(PLAIN))
            finetune(config_of(PLAIN, out="first", coordinator=coordinator))
        finetune(config_of(PLAIN, out="late", coordinator=coordinator, max_steps=4))

    assert finetune(config_of(PLAIN, max_steps=4)).steps == 4
    for folder in ("faq", "late"):
        assert prompt(AutoTokenizer.from_pretrained(folder), PLAIN[0]).startswith("<|im_start|>slow")
    assert prompts_of(plan_of(PLAIN, model="faq", out="further"))[0].startswith("<|im_start|>slow")
    with pytest.raises(FinetuneError, match="holds a run with the chat template's own mode of thinking"):
        finetune(config_of(PLAIN, thinking="off"))


@needs_ollama
@needs_llama_cpp
@pytest.mark.long("runs Ollama and llama.cpp")
def test_engines_get_both_modes_of_a_checkpoint(tmp_path, capsys):
    save_switched()
    finetune(config_of(PLAIN, max_steps=40, merge=True), verbose=True)
    printed = capsys.readouterr().out
    assert "--reasoning off" in printed and "--think=false" in printed
    Path("rows.json").write_text(json.dumps(PLAIN))

    def reproduced(server):
        assert main(["evaluate", "faq", "rows.json", "--against", server.url, "--json"]) == 0
        return json.loads(capsys.readouterr().out)["reproduced"]

    with Ollama().serving(tmp_path) as ollama:
        ollama.create("faq", "faq/merged/Modelfile")
        prompts = rendered(ollama, "faq")
        assert len(prompts) == 8 and differences(AutoTokenizer.from_pretrained("faq"), prompts) == {}
        assert reproduced(ollama) == 1
    with llama_server("-m", "faq/merged/model.gguf", "--alias", "faq", "-c", 256) as server:
        assert reproduced(server) == 1


@needs_ollama
@pytest.mark.long("runs Ollama")
def test_template_that_always_thinks_is_closed_when_thinking_is_off(tmp_path):
    tokenizer = families.tokenizer_of("qwen3")
    tokenizer.chat_template = SWITCHED.replace("{{ '<think></think>' if off }}", "<think>\n{# </think> #}")
    save_adapter("qwen3", tokenizer)
    assert families.export() == 0
    with Ollama().serving(tmp_path) as ollama:
        ollama.create("merged", "merged/Modelfile")
        assert ollama.render("merged", conversation("Hi"), think=False).endswith("<think>\n\n</think>\n\n")
        assert ollama.render("merged", conversation("Hi"), think=True).endswith("assistant\n<think>\n")
