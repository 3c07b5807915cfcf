"""Sample prompts, with which a translation of a tokenizer or of its chat template is checked."""

from collections.abc import Sequence

from transformers import PreTrainedTokenizerBase

#: Conversations in which the user and the assistant take turns.
SAMPLES = [
    ["Hi"],
    ["Where is it?", "In Lima, Peru.", "And when?"],
    ["1 + 1?", "2", "And 2 + 2?", "4", "Merci, ça va!"],
]


def render(
    tokenizer: PreTrainedTokenizerBase, turns: Sequence[str], system: str | None = None, **variables: object
) -> str:
    """Return the prompt for turns that end with the user's, or "" if the template refuses them."""
    messages = [{"role": "system", "content": system}] if system else []
    for index, turn in enumerate(turns):
        messages.append({"role": "user" if (len(turns) - index) % 2 else "assistant", "content": turn})
    try:
        return tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True, **variables)
    except Exception:  # a template is a program, and can raise anything
        return ""


def adds_bos(tokenizer: PreTrainedTokenizerBase) -> bool:
    return tokenizer.bos_token_id is not None and tokenizer("a")["input_ids"][0] == tokenizer.bos_token_id
