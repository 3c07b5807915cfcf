"""``tsugi-kpool chat`` and ``evaluate`` on a tiny model that has learned two conversations."""

from __future__ import annotations

import io
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import peft
import pytest
import torch
import transformers

from support.causal_models import save_model
from tsugi_kpool import FinetuneConfig, finetune
from tsugi_kpool.__main__ import main

pytestmark = pytest.mark.long("trains a model, and generates")


def conversation(*turns):
    messages = [{"role": ("user", "assistant")[i % 2], "content": text} for i, text in enumerate(turns)]
    return {"messages": [{"role": "system", "content": "Be brief."}, *messages]}


ROWS = [conversation("Who?", "Ana.", "Age?", "Ten."), conversation("Age?", "Whose?")]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("chat")
    options = {"learning_rate": 1e-2, "max_steps": 60, "use_cpu": True, "dtype": "float32", "merge": True}
    assert finetune(FinetuneConfig(save_model(folder / "base"), ROWS, folder / "adapter", **options)).reproduced == 3
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in [*ROWS, conversation("Who?", "Bo.")]))
    return folder


@pytest.fixture(autouse=True)
def workspace(folder, monkeypatch):
    monkeypatch.chdir(folder)


@pytest.mark.parametrize("model", ["adapter", "adapter/merged"])
def test_chat_answers_an_argument_or_standard_input(model, monkeypatch, capsys):
    monkeypatch.setattr("sys.stdin", io.StringIO("Age?\n"))
    assert main(["chat", model, "--use-cpu", "Who?"]) == main(["chat", model]) == 0
    assert capsys.readouterr() == ("Ana.\nWhose?\n", "")
    assert main(["chat", model]) == 1 and "the message is empty" in capsys.readouterr().err


def test_chat_remembers_the_conversation_on_a_terminal(monkeypatch, capsys):
    monkeypatch.setattr(
        "sys.stdin", type("Terminal", (io.StringIO,), {"isatty": lambda _: True})("Who?\n\nAge?\n/new\nAge?\n")
    )
    assert main(["chat", "adapter"]) == 0
    assert capsys.readouterr().out.replace(">", "").split() == ["Ana.", "Ten.", "Whose?"]


def evaluate(capsys, *arguments):
    assert main(["evaluate", *arguments, "--json"]) == 0
    return json.loads(capsys.readouterr().out)


FAILURE = {"where": "rows.jsonl, line 3", "question": "Who?", "expected": "Bo.", "answer": "Ana."}


def test_evaluate_gives_the_loss_and_the_failures(capsys):
    adapter, merged, base = (
        evaluate(capsys, m, "rows.jsonl", "--dtype", "float32") for m in ("adapter", "adapter/merged", "base")
    )
    assert (adapter["reproduced"], adapter["answers"], adapter["failures"]) == (3, 4, [FAILURE])
    assert (merged["failures"], merged["loss"]) == ([FAILURE], pytest.approx(adapter["loss"], rel=1e-3))
    assert base["reproduced"] == base["trained_rows"] == 0 and list(base["scores"]) == ["model", "baseline"]
    assert (adapter["trained_rows"], adapter["scores"]["model"]["answers"], len(adapter["scores"])) == (2, 1, 3)
    model, tokenizer = (
        peft.AutoPeftModelForCausalLM.from_pretrained("adapter"),
        transformers.AutoTokenizer.from_pretrained("adapter"),
    )
    losses = []
    for messages in [ROWS[0]["messages"][:3], *(row["messages"] for row in [*ROWS, conversation("Who?", "Bo.")])]:
        ids, count = (
            tokenizer.apply_chat_template(messages, return_tensors="pt")["input_ids"],
            len(messages[-1]["content"]) + 1,
        )
        losses.append(
            torch.nn.functional.cross_entropy(model(ids).logits[0, :-1], ids[0, 1:], reduction="none")[-count:]
        )
    assert adapter["loss"] == pytest.approx(torch.cat(losses).mean().item(), rel=1e-3)
    assert main(["evaluate", "adapter", "rows.jsonl"]) == 0
    assert "expected  Bo.\nanswer    Ana.\n" in (out := capsys.readouterr().out) and "3 of 4 reproduced" in out


def test_evaluate_asks_a_server(capsys):
    known = {
        json.dumps(row["messages"][:n]): row["messages"][n] for row in ROWS for n in range(2, len(row["messages"]), 2)
    }

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self, reply=None):
            self.send_response(200)
            self.end_headers()
            models = [{"id": "other"}, {"id": "shop:latest", "owned_by": "vllm"}]
            self.wfile.write(json.dumps(reply or {"data": models}).encode())

        def do_POST(self):
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            assert (body["model"], body["temperature"], body["repetition_penalty"]) == ("shop:latest", 0, 1)
            if len(body["messages"]) > 2 and "max_tokens" in body:
                self.send_error(400, "max_tokens exceeds the context")
                return
            self.do_GET({"choices": [{"message": known[json.dumps(body["messages"])]}]})

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        try:
            found = evaluate(capsys, "shop", "rows.jsonl", "--against", url)
            assert main(["evaluate", url, "rows.jsonl"]) == 1 and "other, shop:latest" in capsys.readouterr().err
        finally:
            server.shutdown()
    assert found.items() >= {"reproduced": 3, "loss": None, "answers": 4, "failures": [FAILURE]}.items()
    assert found["scores"]["model"]["accuracy"] == 0.75
    assert (
        main(["evaluate", "shop", "rows.jsonl", "--against", url]) == 1 and "did not respond" in capsys.readouterr().err
    )
