"""Compare the prompts that Ollama renders for a base, for its trained result, and those of training."""

import hashlib
from pathlib import Path

from support.families import conversation

_PROPERTIES = {
    "city": {"description": 'A "city" <or> a port, à la Lima.', "type": "string", "enum": ["Lima", "Oslo"]},
    "days": {"type": ["integer", "null"], "minimum": 1},
    "also": {"type": "array", "items": {"type": "string"}},
    "Place": {"type": "object", "properties": {"y": {"type": "number"}, "x": {"type": "number"}}, "required": ["x"]},
}
_SIMPLE = {"type": "object", "properties": {"city": {"type": "string", "description": "A city."}}, "required": ["city"]}
TOOLS = [{"type": "function", "function": {"name": "look_up_tide", "description": "Tides.", "parameters": _SIMPLE}}]
MORE_TOOLS = [
    {"type": "function", "function": {"name": "plan", "parameters": {"type": "object", "properties": _PROPERTIES}}},
    {"type": "function", "function": {"name": "now", "parameters": {"type": "object", "properties": {}}}},
]


def call(name, **arguments):
    return {"type": "function", "function": {"name": name, "arguments": arguments}}


def tool_use(*calls):
    results = [{"role": "tool", "content": f"At {hour}."} for hour in range(len(calls))]
    return [*conversation("When?"), {"role": "assistant", "content": "", "tool_calls": [*calls]}, *results]


_MORE_CALLS = call("plan", days=2, city="A & B", also=["é", "\n"], Place={"y": 1.5, "x": 2.0}, sure=True), call("now")
#: The messages and the tools of each request.
REQUESTS = {
    "question": (conversation("Hi"), None),
    "system prompt": (conversation("Hi", system="Be brief."), None),
    "several turns": (conversation("Hi", "Yes.", "When?", "At 5.", "Ça va?", system="Be brief."), None),
    "greeting": (conversation("Welcome!", "When?"), None),
    "tools": (conversation("When?"), TOOLS),
    "tool result": (tool_use(call("look_up_tide", city="Lima")), TOOLS),
}
#: What a model's own Jinja template may write differently from Ollama.
UNUSUAL_REQUESTS = {
    "repeated roles": ([*conversation("Hi"), *conversation(" Hello ", system="Later."), *conversation("And?")], None),
    "nested tools": (tool_use(*_MORE_CALLS), MORE_TOOLS),
    "nested tools listed": (conversation("When?"), MORE_TOOLS),
}


def add_model(ollama, name, *files, **fields):
    """Create a model through the API, so that no Modelfile changes its template, system prompt or parameters."""
    blobs = Path(ollama.environment["HOME"], ".ollama/models/blobs")
    blobs.mkdir(parents=True, exist_ok=True)
    digests = {}
    for file in map(Path, files):
        with file.open("rb") as stream:
            digest = hashlib.sha256()
            while piece := stream.read(2**24):
                digest.update(piece)
        digests[file.name] = f"sha256:{digest.hexdigest()}"
        file.replace(blobs / f"sha256-{digest.hexdigest()}")
    ollama.request("/api/create", model=name, files=digests, stream=False, **fields)


def capabilities(ollama, model):
    return sorted(ollama.request("/api/show", model=model)["capabilities"])


def rendered(ollama, model, requests=REQUESTS):
    """Return Ollama's prompts by the request and the mode of thinking, for those that the model takes."""
    known = capabilities(ollama, model)
    modes = (True, False) if "thinking" in known else (None,)
    return {
        (name, think): ollama.render(
            model, messages, tools=tools, think=think, truncate=False, options={"num_thread": 1}
        )
        for name, (messages, tools) in requests.items()
        if tools is None or "tools" in known
        for think in modes
    }


def differences(tokenizer, prompts):
    """Return the pairs of the tokenizer's and Ollama's prompts that differ. Ollama adds the BOS token later."""
    found, bos = {}, tokenizer.bos_token or ""
    for (name, think), expected in prompts.items():
        messages, tools = (REQUESTS | UNUSUAL_REQUESTS)[name]
        variables = {} if think is None else {"enable_thinking": think}
        own = tokenizer.apply_chat_template(messages, tools, tokenize=False, add_generation_prompt=True, **variables)
        if own.removeprefix(bos) != expected.removeprefix(bos):
            found[name, think] = own, expected
    return found
