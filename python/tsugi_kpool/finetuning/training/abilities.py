"""Prompts for what a chat template offers and a run's rows never use: reasoning and tool calls.

A model that memorizes short answers otherwise gives one to every prompt. A language model wrote these questions.
"""

from ...data.rows.messages import Message
from ...data.tokens.templates import THINKING, ChatTemplate
from ..gguf.text.prompts import render_messages
from ..planning.plan import Plan

#: Enough for the start of the reasoning, and for a whole call.
REPLY_TOKENS = 40

_PROBLEMS = (
    "A train leaves at 9:40 and arrives at 12:15. How long is the trip?",
    "Why does ice float on water?",
    "Is 91 a prime number?",
    "Suggest a name for a bakery.",
    "Which is heavier, a liter of oil or a liter of milk?",
    "How do I reverse a list in Python?",
    "Who painted the Mona Lisa?",
    "Anna is older than Ben, and Ben is older than Carl. Who is the youngest?",
)
#: The description of each tool, and those of its arguments.
_TOOLS = {
    "search_web": ("Search the web.", {"query": "What to search for."}),
    "set_timer": ("Start a timer.", {"duration": "How long it runs."}),
    "translate": ("Translate a text.", {"text": "The text.", "language": "The target language."}),
    "get_stock_price": ("Return the latest price of a stock.", {"symbol": "Its ticker symbol."}),
    "read_file": ("Return the contents of a file.", {"path": "Its path."}),
    "track_parcel": ("Say where a parcel is.", {"number": "Its tracking number."}),
    "play_music": ("Play a song or an artist.", {"title": "What to play."}),
    "get_time": ("Return the current time in a time zone.", {"zone": "The time zone."}),
}
#: Questions with the tools that are offered. Two of them need none.
_REQUESTS = (
    ("Where is my parcel 48213?", ["track_parcel"]),
    ("Set a timer for ten minutes.", ["play_music", "set_timer"]),
    ("What is the price of AAPL?", ["get_stock_price"]),
    ("Thank you, that was all.", ["read_file"]),
    ("What does notes.txt say?", ["read_file"]),
    ("What time is it in Tokyo?", ["get_time"]),
    ("Who won yesterday's cup final?", ["search_web"]),
    ("How many legs does a spider have?", ["set_timer"]),
    ("Put 'good morning' into French.", ["translate"]),
    ("Play something by Bach.", ["play_music"]),
)


def unused_prompts(plan: Plan, template: ChatTemplate) -> list[str]:
    """Return the prompts as an engine sends them. A template without tools and without a switch has none."""
    source, examples = plan.source, plan.data.examples
    start: list[Message] = [{"role": "system", "content": examples.system}] if examples.system else []

    def asking(question: str, **variables: object) -> str:
        messages = [*start, {"role": "user", "content": question}]
        return render_messages(source.tokenizer, messages, add_generation_prompt=True, **variables)

    prompts = []
    if source.thinking == "off" and not source.reasons:
        prompts += [asking(question, **THINKING) for question in _PROBLEMS]
    if template.lists_tools and not examples.tools:
        for question, names in _REQUESTS:
            prompts.append(asking(question, tools=[*map(_describe_tool, names)], **source.thinking_variables))
    return [prompt for prompt in prompts if prompt]


def _describe_tool(name: str) -> dict[str, object]:
    description, arguments = _TOOLS[name]
    properties = {key: {"type": "string", "description": text} for key, text in arguments.items()}
    parameters = {"type": "object", "properties": properties, "required": [*arguments]}
    return {"type": "function", "function": {"name": name, "description": description, "parameters": parameters}}
