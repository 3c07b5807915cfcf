"""Sample prompts, with which a tokenizer or a chat template is compared with another."""

from collections.abc import Sequence

from transformers import PreTrainedTokenizerBase

from ....data.rows.messages import Message
from ....data.tokens.templates import NO_THINKING, THINKING

#: Conversations in which the user and the assistant take turns.
SAMPLES = [
    ["Hi"],
    ["Where is it?", "In Lima, Peru.", "And when?"],
    ["1 + 1?", "2", "And 2 + 2?", "4", "Merci, ça va!"],
]
_SCHEMA = {"type": "object", "required": ["city"], "properties": {"city": {"type": "string", "description": "A city."}}}
TOOLS = [{"type": "function", "function": {"name": "look_up_tide", "description": "Tides.", "parameters": _SCHEMA}}]
CALL = {"type": "function", "id": "call00001", "function": {"name": "look_up_tide", "arguments": {"city": "Lima"}}}
_TOOL_USE: list[Message] = [
    {"role": "user", "content": "When?"},
    {"role": "assistant", "content": "", "tool_calls": [CALL]},
    {"role": "tool", "content": "At 5.", "tool_call_id": "call00001"},
]


def render(
    tokenizer: PreTrainedTokenizerBase, turns: Sequence[str], system: str | None = None, **variables: object
) -> str:
    """Return the prompt for turns that end with the user's, or "" if the template refuses them."""
    messages = [{"role": "system", "content": system}] if system else []
    for index, turn in enumerate(turns):
        messages.append({"role": "user" if (len(turns) - index) % 2 else "assistant", "content": turn})
    return render_messages(tokenizer, messages, add_generation_prompt=True, **variables)


def render_messages(tokenizer: PreTrainedTokenizerBase, messages: Sequence[Message], **variables: object) -> str:
    try:
        return tokenizer.apply_chat_template(messages, tokenize=False, **variables)
    except Exception:  # a template is a program, and can raise anything
        return ""


def adds_bos(tokenizer: PreTrainedTokenizerBase) -> bool:
    return tokenizer.bos_token_id is not None and tokenizer("a")["input_ids"][0] == tokenizer.bos_token_id


def has_thinking_switch(tokenizer: PreTrainedTokenizerBase) -> bool:
    return render(tokenizer, SAMPLES[0], None, **THINKING) != render(tokenizer, SAMPLES[0], None, **NO_THINKING)


def has_same_prompts(tokenizer: PreTrainedTokenizerBase, other: str, system: str | None = None) -> bool:
    """Return whether another template agrees with the tokenizer's on plain conversations, in both modes."""
    return all(
        _without_bos(tokenizer, render(tokenizer, turns, each, **mode))
        == _without_bos(tokenizer, render(tokenizer, turns, each, chat_template=other, **mode))
        for turns in SAMPLES
        for each in (system, "Be brief.")
        for mode in (THINKING, NO_THINKING)
    )


def has_same_tools(tokenizer: PreTrainedTokenizerBase, other: str) -> bool:
    """Return whether another template lists tools, calls and their results as the tokenizer's does."""
    variables = {"tools": TOOLS, "add_generation_prompt": True, **NO_THINKING}
    return all(
        _without_bos(tokenizer, render_messages(tokenizer, messages, **variables))
        == _without_bos(tokenizer, render_messages(tokenizer, messages, chat_template=other, **variables))
        for messages in (_TOOL_USE[:1], _TOOL_USE)
    )


def _without_bos(tokenizer: PreTrainedTokenizerBase, prompt: str) -> str:
    return prompt.removeprefix(tokenizer.bos_token) if adds_bos(tokenizer) else prompt
