"""Ask a model about a document after ``train --goal answer``, and with the document in its prompt instead.

Each DOCUMENT needs a table of the same name in --questions, with the columns kind, question and key. The kinds are
"direct", "reworded" and "rule", which asks what is forbidden or conditional. A reply is right if its first 400
characters match the key, so reciting the document does not count. The general questions are those of ``tasks``.
For the prompt, they are asked without the document.

A language model wrote the tables in benches/tables/documents after the recipe was fixed, and before any training on
their documents. The README of that folder says where the documents are.
"""

import argparse
import csv
import re
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import tsugi_kpool
from benches import measure
from tsugi_kpool.data import Report, read_examples

MODEL = "HuggingFaceTB/SmolLM2-360M-Instruct"
TABLES = Path(__file__).parents[1] / "tables"
ARMS = ("trained", "prompt")
_READ_CHARACTERS, _REPLY_TOKENS = 400, 112
Question = dict[str, str]


def read_questions(path: Path) -> list[Question]:
    with path.open(encoding="utf-8", newline="") as file:
        return list(csv.DictReader(file))


def matches(key: str, reply: str) -> bool:
    """Where "No" is right, "Yes" is wrong, even if the reply goes on to quote the rule."""
    is_reversed = key.startswith("^no") and reply.startswith("Yes")
    return not is_reversed and re.search(key, reply[:_READ_CHARACTERS], re.IGNORECASE) is not None


def count_right(model: str | Path, questions: Sequence[Question], before: str, shows: bool) -> dict[str, str]:
    prompts = [before + each["question"] for each in questions]
    replies = [str(row["prediction"]) for row in tsugi_kpool.predict(model, prompts, max_new_tokens=_REPLY_TOKENS)]

    marks: dict[str, list[bool]] = {}
    for each, reply in zip(questions, replies, strict=True):
        is_right = matches(each["key"], reply)
        marks.setdefault(each.get("kind", "general"), []).append(is_right)
        if shows:
            print(f"{'right' if is_right else 'wrong'}: {each['question']} {reply!r}")
    return {kind: f"{sum(own)} of {len(own)}" for kind, own in marks.items()}


def run(document: Path, arm: str, options: argparse.Namespace) -> dict[str, object]:
    text = "\n\n".join(example["text"] for _, example in read_examples(document, Report()))
    result: dict[str, object] = {"words": len(text.split())}
    with tempfile.TemporaryDirectory() as out:
        if arm == "trained":
            start = time.perf_counter()
            config = tsugi_kpool.FinetuneConfig(
                options.model, document, out, goal="answer", max_steps=options.max_steps
            )
            steps = tsugi_kpool.finetune(config, verbose=options.verbose).steps
            result |= {"steps": steps, "minutes": round((time.perf_counter() - start) / 60, 1)}

        model, before = (out, "") if arm == "trained" else (options.model, f"{text}\n\nAnswer from the text above: ")
        questions = read_questions(options.questions / f"{document.stem}.csv")
        result |= count_right(model, questions, before, options.verbose)
        return result | count_right(model, read_questions(TABLES / "unseen" / "general.csv"), "", options.verbose)


def main(arguments: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches documents", description=__doc__)
    parser.add_argument("documents", nargs="+", type=Path, metavar="DOCUMENT")
    parser.add_argument("--questions", type=Path, default=TABLES / "documents", metavar="DIR")
    parser.add_argument("--model", default=MODEL, help="default: %(default)s")
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=ARMS)
    parser.add_argument("--max-steps", type=int, help="default: that of train")
    parser.add_argument("--verbose", action="store_true", help="print the run and the replies")
    parser.add_argument("--json", type=Path, help="JSONL results file; completed runs are skipped")
    options = parser.parse_args(arguments)
    for document in options.documents:
        if not (options.questions / f"{document.stem}.csv").is_file():
            parser.error(f"--questions is {options.questions}, but must hold {document.stem}.csv")

    paths = {document.stem: document for document in options.documents}
    jobs = [(options.model, name, arm) for name in paths for arm in options.arms]
    measure.run_missing(options.json, jobs, lambda _, name, arm: run(paths[name], arm, options))
