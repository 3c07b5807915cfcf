"""Every chat template that TRL ships: answers follow the inference prompt, are unchanged, and end in a stop token."""

from __future__ import annotations

import functools
import importlib.util
import json
import re
from pathlib import Path

import numpy as np
import pytest

from support.chat_models import markup_tokenizer
from tsugi_kpool.data import DataError, Report, read_examples
from tsugi_kpool.data.tokens.encoder import Encoder

TRL = importlib.util.find_spec("trl")
pytestmark = pytest.mark.skipif(TRL is None, reason="TRL's newest needs Python 3.11")
FOLDER = Path(TRL.submodule_search_locations[0], "chat_templates") if TRL else Path("absent")
NAMES = sorted(path.stem for path in FOLDER.glob("*.jinja") if "_training" not in path.name)
#: The stop tokens of the models that these templates belong to.
STOPS = (
    "<EOS> <|im_end|> <|eot_id|> <|eom_id|> <|eot|> <|return|> <|call|> <end_of_turn> <turn|> <|tool_response> <|user|> "
    "<|observation|> </assistant> <｜end▁of▁sentence｜> <|END_OF_TURN_TOKEN|> <|content_model_end_sampling|> <end_of_utterance>"
).split()
CODE = "\n    y = x + 1\n    return y\xa0\n"
SCHEMA = {"type": "object", "properties": {"city": {"type": "string", "description": "A city."}}, "required": ["city"]}
TOOLS = [{"type": "function", "function": {"name": "weather", "description": "Look it up.", "parameters": SCHEMA}}]
CALL = {"id": "abcdefghi", "type": "function", "function": {"name": "weather", "arguments": {"city": "Lima"}}}


def user(number):
    return {"role": "user", "content": f"Q{number}?"}


def answer(content, **more):
    return {"role": "assistant", "content": content, **more}


def think(number):
    return answer(f"<think>\nR{number}.\n</think>\n\nA{number}.")


#: Each conversation, and the texts that each of its answers must train, in this order.
CONVERSATIONS = {
    "single": ([user(1), answer("A1.")], [["A1."]]),
    "system": ([{"role": "system", "content": "S0."}, user(1), answer("A1."), user(2), answer("A2.")], [["A1."], ["A2."]]),
    "multi": ([user(1), answer("A1."), user(2), answer("A2."), user(3), answer("A3.")], [["A1."], ["A2."], ["A3."]]),
    "flagged": ([user(1), answer("A1.", weight=0), user(2), answer("A2.")], [None, ["A2."]]),
    "code": ([user(1), answer(CODE), user(2), answer("A2.")], [[CODE], ["A2."]]),
    "inline": ([user(1), think(1), user(2), think(2)], [["R1.", "A1."], ["R2.", "A2."]]),
    "field": ([user(1), answer("A1.", reasoning_content="R1.")], [["R1.", "A1."]]),
    "tools": (
        [user(1), answer("", tool_calls=[CALL]), {"role": "tool", "tool_call_id": "abcdefghi", "content": "T1."}, answer("A1.")],
        [["weather", "city", "Lima"], ["A1."]],
    ),
}  # fmt: skip


@functools.lru_cache(1)
def tokenizer_for(name):
    source = (FOLDER / f"{name}.jinja").read_text(encoding="utf-8")
    return markup_tokenizer(source), source


def encode(name, messages, tools=None, stops=None):
    """Return the tokenizer, the remarks, and each trained answer as (prompt ids, text, last token)."""
    (tokenizer, source), report = tokenizer_for(name), Report()
    tokenizer.chat_template = source
    stops = stops or [token for token in STOPS if token in tokenizer.get_added_vocab()]
    [(where, example)] = read_examples([{"messages": messages, "tools": tools}], report)
    found = []
    for ids, trained in Encoder(tokenizer, 9999, report, stops).encode(where, example):
        edges = np.flatnonzero(np.diff(trained, prepend=False, append=False)).reshape(-1, 2)
        found += [(ids[:a].tolist(), tokenizer.decode(ids[a:b]), tokenizer.decode(ids[b - 1 : b])) for a, b in edges]
    return tokenizer, "\n".join(report.pop_remarks()), found


def inference_prompt(tokenizer, history, **variables):
    """Apply the saved template. DeepSeek's take tool calls only as OpenAI's API spells them."""
    spelled = CALL | {"function": CALL["function"] | {"arguments": json.dumps(CALL["function"]["arguments"])}}
    if "<｜tool▁call▁begin｜>" in tokenizer.chat_template and "<tool_call>" not in tokenizer.chat_template:
        history = [m | {"tool_calls": [spelled]} if "tool_calls" in m else m for m in history]
    return tokenizer.apply_chat_template(history, add_generation_prompt=True, **variables)["input_ids"]


@pytest.mark.long("every rule on every chat template")
@pytest.mark.sample(54)
@pytest.mark.parametrize("name", NAMES)
def test_rule_holds(name):
    for kind, (messages, expected) in CONVERSATIONS.items():
        tools = TOOLS if kind == "tools" else None
        tokenizer, remarks, found = encode(name, messages, tools)
        indexes = [i for i, message in enumerate(messages) if message["role"] == "assistant"]
        wanted = [(i, parts) for i, parts in zip(indexes, expected) if parts]
        assert len(found) == len(wanted), kind
        variables = {"enable_thinking": True, "thinking": True} if "enable_thinking=True" in remarks else {}
        assert not variables or kind in ("inline", "field")
        for (prompt, text, last), (index, parts) in zip(found, wanted):
            assert prompt == inference_prompt(tokenizer, messages[:index], tools=tools, **variables), kind
            context = tokenizer.decode(prompt)
            assert all(m["content"] in context for m in messages[:index] if m["role"] != "assistant"), kind
            assert not tools or "Look it up." in context
            assert re.search(".*".join(map(re.escape, parts)), text, re.DOTALL), (kind, text)
            assert not re.search(r"[QST]\d[?.]|zq0", text), (kind, text)
            assert last in STOPS and sum(map(text.count, STOPS)) == 1, (kind, text)
            turn = re.split(r"[QT]\d[?.]", context)[-1] + text
            assert turn.count("<think>") <= turn.count("</think>") <= 1, (kind, turn)
            if "R1." in parts and "</think>" in turn:
                assert turn.index("R1.") < turn.index("</think>") < turn.index("A1."), (kind, turn)


@pytest.mark.parametrize(
    ("name", "kind", "expected"),
    [
        ("qwen2_5", "multi", ["A1.<|im_end|>", "A2.<|im_end|>", "A3.<|im_end|>"]),
        ("glm4_7", "single", ["</think>A1.<|user|>"]),
        ("glm5_1", "tools", ["</think><tool_call>weather<arg_key>city</arg_key><arg_value>Lima</arg_value></tool_call><|observation|>", "</think>A1.<|user|>"]),
        ("deepseek_r1_distill", "single", ["\n</think>\n\nA1.<｜end▁of▁sentence｜>"]),
        ("deepseek_r1_distill", "field", ["R1.\n</think>\n\nA1.<｜end▁of▁sentence｜>"]),
        ("qwen3_8", "inline", ["R1.\n</think>\n\nA1.<|im_end|>", "R2.\n</think>\n\nA2.<|im_end|>"]),
        ("gemma4_v10", "single", ["A1.<turn|>"]),
        ("gemma4_v10", "field", ["<|channel>thought\nR1.\n<channel|>A1.<turn|>"]),
        ("gptoss", "field", ["<|channel|>analysis<|message|>R1.<|end|><|start|>assistant<|channel|>final<|message|>A1.<|return|>"]),
        ("llama3", "code", [f"{CODE}<|eot_id|>", "A2.<|eot_id|>"]),
        ("smollm2", "tools", ['<tool_call>\n{"name": "weather", "arguments": {"city": "Lima"}}\n</tool_call><|im_end|>', "A1.<|im_end|>"]),
    ],
)  # fmt: skip
def test_trained_text(name, kind, expected):
    found = encode(name, CONVERSATIONS[kind][0], TOOLS if kind == "tools" else None)[2]
    assert [text for _, text, _ in found] == expected


@pytest.mark.parametrize("name", ["qwen2_5_base", "llama3_1_v2", "glm4moe", "phi4", "laguna", "cohere"])
def test_model_that_does_not_stop_on_its_template_learns_its_own_end_token(name):
    _, remarks, [(_, text, _)] = encode(name, CONVERSATIONS["single"][0], stops=["<EOS>"])
    assert text.endswith("A1.<EOS>") and "<EOS>" in remarks


def test_extensions_leave_other_conversations_alone():
    messages = CONVERSATIONS["multi"][0]
    original = encode("gemma", messages)[0].apply_chat_template(messages, tokenize=False)
    tokenizer, remarks, _ = encode("gemma", CONVERSATIONS["tools"][0], TOOLS)
    assert "no system role" in remarks and "does not list tools" in remarks and "no tool calls" in remarks
    assert tokenizer.apply_chat_template(messages, tokenize=False) == original
    folded = tokenizer.apply_chat_template(CONVERSATIONS["system"][0][:2], tokenize=False)
    assert folded == "<BOS><start_of_turn>user\nS0.\n\nQ1?<end_of_turn>\n"


@pytest.mark.parametrize(
    ("name", "turn", "cause"),
    [
        ("llama3_1", answer("Let me look.", tool_calls=[CALL]), "leaves out or changes the text beside a tool call"),
        ("llama3_1", answer("", tool_calls=[CALL, CALL]), "single tool-calls"),
        ("gemma3", answer("A0."), "alternate"),
    ],
)
def test_what_a_template_cannot_express_is_refused(name, turn, cause):
    with pytest.raises(DataError, match=f"row 1: .*{cause}.*--chat-template"):
        encode(name, [user(1), turn, answer("A1.")][: 3 if name == "gemma3" else 2], TOOLS)
