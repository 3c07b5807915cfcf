"""Train tiny copies of Ollama's 25 most pulled models in a real Ollama, and compare each result with its base.

The files have random weights and the metadata of the published ones. FOLDER has a file NAME.json for each model, with
the published "template" and perhaps "system", "parameters", "renderer" and "parser", as /api/create takes them. The
templates of any other files in FOLDER are only rendered, by Ollama and as in training.
"""

import argparse
import contextlib
import json
import os
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from support.engines import Ollama
from support.families import conversation
from support.gguf_models import edit
from support.ollama_prompts import REQUESTS, UNUSUAL_REQUESTS, add_model, capabilities, differences, rendered
from support.published_files import write_projector, write_published
from tsugi_kpool import FinetuneConfig, FinetuneError, finetune, load_gguf
from tsugi_kpool.finetuning.models.source import open_model

from .. import measure

FACTS = {"Where is it?": "Lima", "And tea?": "Oslo"}
_MARKUP = re.compile(r"<[|｜][\w▁]+[|｜]>|\[/?[A-Z_]{4,}\]")
_NO_JINJA: dict[str, object] = {"tokenizer.chat_template": None}


class Model(NamedTuple):
    #: The name of its metadata in ``support.published``, and what differs from that.
    metadata: str
    changes: dict[str, object] = {}
    has_projector: bool = False
    eos: str | None = None


MODELS = {
    "llama3.1": Model("llama3.1"),
    "deepseek-r1": Model("deepseek-r1", eos="<｜end▁of▁sentence｜>"),
    "llama3.2": Model("llama3.2"),
    "gemma3": Model("gemma3", _NO_JINJA | {"gemma3.attention.sliding_window": 512}),
    **{name: Model(name) for name in ("qwen2.5", "qwen3", "mistral", "gemma2", "llama3")},
    "gemma4": Model("gemma4", _NO_JINJA | {"gemma4.attention.sliding_window": 512}),
    "qwen2.5-coder": Model("qwen2.5"),
    **{name: Model(name) for name in ("qwen3.5", "phi3")},
    "llava": Model("mistral", has_projector=True),
    "gpt-oss": Model("gpt-oss", _NO_JINJA | {"gptoss.attention.sliding_window": 512}),
    "qwen3-coder": Model("qwen3-coder"),
    **{name: Model(name) for name in ("phi4", "qwen", "llama2", "gemma")},
    "qwen2": Model("qwen2.5"),
    "codellama": Model("llama2", _NO_JINJA),
    "qwen3.6": Model("qwen3.6"),
    **{name: Model(name) for name in ("mistral-nemo", "tinyllama")},
}


def train_and_compare(ollama: Ollama, name: str, fields: dict[str, object], steps: int) -> dict[str, object]:
    model, template = MODELS[name], str(fields.get("template", ""))
    files = [write_published(model.metadata, changes=model.changes, special=_MARKUP.findall(template))]
    if model.eos:
        edit(files[0], {"tokenizer.ggml.eos_token_id": load_gguf(files[0])[1].convert_tokens_to_ids(model.eos)})
    files += [write_projector()] if model.has_projector else []
    add_model(ollama, "base", *files, license="The terms.", **fields)

    rows = [{"question": question, "answer": answer} for question, answer in FACTS.items()]
    config = FinetuneConfig(
        "ollama:base", rows, "faq", merge=True, overwrite=True, max_steps=steps, learning_rate=0.002, goal="memorize"
    )
    try:
        finetune(config, verbose=False)
    except FinetuneError as error:
        return {"model": name, "works": False, "refused": str(error).partition(": ")[2]}
    ollama.create("faq", "faq/merged/Modelfile")

    known, prompts = capabilities(ollama, "base"), rendered(ollama, "base")
    base, result = (ollama.request("/api/show", model=each) for each in ("base", "faq"))
    think = False if "thinking" in known else None
    replies = [ollama.chat("faq", conversation(each), {"num_predict": 30}, think=think) for each in FACTS]
    unlike_training = differences(open_model(FinetuneConfig("faq", "")).tokenizer, prompts)
    checks = {
        "same_capabilities": capabilities(ollama, "faq") == known,
        "same_layers": all(base.get(key) == result.get(key) for key in ("template", "system", "license")),
        "same_prompts": rendered(ollama, "faq") == prompts,
        "answers": [each["message"]["content"].removeprefix(" ") for each in replies] == [*FACTS.values()],
        "plain_prompts_as_trained": not any(REQUESTS[request][1] is None for request, _ in unlike_training),
    }
    details = {"capabilities": " ".join(known), "prompts": len(prompts), "unlike_training": len(unlike_training)}
    return {"model": name, "works": all(checks.values()), **checks, **details}


def is_rendered_exactly(ollama: Ollama, template: str) -> bool:
    add_model(ollama, "other", write_published("qwen2.5", changes=_NO_JINJA), template=template)
    try:
        tokenizer = open_model(FinetuneConfig("ollama:other", "")).tokenizer
    except FinetuneError:
        return False
    return not differences(tokenizer, rendered(ollama, "other", REQUESTS | UNUSUAL_REQUESTS))


@contextlib.contextmanager
def private_ollama() -> Iterator[Ollama]:
    """Serve a new store, in a temporary working directory."""
    previous, environment = Path.cwd(), dict(os.environ)
    with tempfile.TemporaryDirectory() as folder, Ollama().serving(folder) as ollama:
        os.environ.update(OLLAMA_MODELS=str(Path(folder, ".ollama/models")), OLLAMA_HOST=ollama.url)
        os.chdir(folder)
        try:
            yield ollama
        finally:
            os.chdir(previous)
            os.environ.clear()
            os.environ.update(environment)


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches ollama-library", description=__doc__)
    parser.add_argument("folder", type=Path, metavar="FOLDER")
    parser.add_argument("--models", nargs="+", choices=MODELS, default=[*MODELS], metavar="NAME")
    parser.add_argument("--steps", type=int, default=60)
    parser.add_argument("--json", type=Path, help="output file for the results")
    options = parser.parse_args(arguments)

    published = {file.stem: json.loads(file.read_bytes()) for file in sorted(options.folder.glob("*.json"))}
    if missing := [name for name in options.models if name not in published]:
        parser.error(f"{options.folder} has no {missing[0]}.json")
    templates = {each["template"]: name for name, each in published.items() if "renderer" not in each}

    with private_ollama() as ollama:
        version = ollama.request("/api/version")["version"]
        found = (train_and_compare(ollama, name, published[name], options.steps) for name in options.models)
        rows = measure.print_rows(found)
        inexact = [name for template, name in templates.items() if not is_rendered_exactly(ollama, template)]

    print(f"{sum(row['works'] for row in rows)} of {len(rows)} models work")
    print(f"{len(templates) - len(inexact)} of {len(templates)} templates are rendered exactly", *inexact)
    measure.write(options.json, {"ollama": version, "rows": rows, "templates": len(templates), "inexact": inexact})
