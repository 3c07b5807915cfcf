"""Uploads and download failures, against a mock of the Hub on loopback."""

from __future__ import annotations

import base64
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import huggingface_hub
import pytest
import transformers

from support.encoders import labeled_rows, save_encoder
from tsugi_kpool import FinetuneError, predict

pytestmark = pytest.mark.long("trains and uploads to a mock of the Hub")


class Hub(BaseHTTPRequestHandler):
    def reply(self, status, body=None, **headers):
        data = json.dumps(body or {}).encode()
        self.send_response(status)
        for name, value in (headers | {"Content_Length": len(data)}).items():
            self.send_header(name.replace("_", "-"), str(value))
        self.end_headers()
        self.wfile.write(data * (self.command != "HEAD"))

    def do_GET(self):
        if "/tree/merged" in self.path:
            self.reply(200, [dict(type="file", path=name, size=1, oid="0") for name in self.server.merged])
            return
        if self.path.partition("?")[0] == "/api/models/me/shop":
            self.reply(200, {"id": "me/shop", "private": self.server.is_private})
            return
        self.reply(401, X_Error_Code="GatedRepo" if "gated" in self.path else "RepoNotFound")

    do_HEAD = do_GET

    def do_POST(self):
        body, url = self.rfile.read(int(self.headers["Content-Length"] or 0)), f"{self.server.url}/me/shop"
        if self.path.endswith("/repos/create"):
            self.server.created.append(json.loads(body))
            self.reply(200 if b"shop" in body else 401, {"url": url})
        elif "/api/models/" in self.path and self.headers["Authorization"] == "Bearer hf_read_only":
            self.reply(403)
        elif "/preupload/" in self.path:
            self.reply(
                200,
                {
                    "files": [
                        each | {"uploadMode": "regular", "shouldIgnore": False} for each in json.loads(body)["files"]
                    ]
                },
            )
        elif "/branch/merged" in self.path:
            self.server.merged = dict(self.server.files)
            self.reply(200)
        elif "/commit/" in self.path:
            files = self.server.merged if "/commit/merged" in self.path else self.server.files
            for line in map(json.loads, body.splitlines()):
                if line["key"] == "file":
                    files[line["value"]["path"]] = base64.b64decode(line["value"]["content"])
                elif line["key"] == "deletedFile":
                    del files[line["value"]["path"]]
            self.reply(200, {"commitUrl": f"{url}/commit/{'0' * 40}", "commitOid": "0" * 40})
        else:
            self.reply(200)

    def log_message(self, *_):
        pass


@pytest.fixture
def hub(monkeypatch, tmp_path):
    server = ThreadingHTTPServer(("127.0.0.1", 0), Hub)
    server.url, server.files, server.created = f"http://127.0.0.1:{server.server_port}", {}, []
    server.is_private = True
    values = {
        "ENDPOINT": server.url,
        "HF_HUB_OFFLINE": False,
        "HF_HUB_DISABLE_XET": True,
        "HF_HUB_DISABLE_TELEMETRY": True,
    }
    values["HUGGINGFACE_CO_URL_TEMPLATE"] = server.url + "/{repo_id}/resolve/{revision}/{filename}"
    for name, value in values.items():
        monkeypatch.setattr(huggingface_hub.constants, name, value)
    monkeypatch.setattr(huggingface_hub.hf_api.api, "endpoint", server.url)
    monkeypatch.setenv("HF_TOKEN", "hf_made_up")
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield server
    server.shutdown()
    server.server_close()


def test_push_uploads_the_adapter_and_a_complete_card(train, hub):
    train(push_to_hub="me/shop", merge=True)
    assert hub.created[0].get("private") or hub.created[0]["visibility"] == "private"
    assert hub.files["adapter_model.safetensors"] == Path("adapter/adapter_model.safetensors").read_bytes()
    assert {"adapter_config.json", "base_weights.json", "tokenizer.json", "chat_template.jinja", "loss.png"} <= set(
        hub.files
    )
    assert not any(name.startswith(("train_", "failed", "merged", "checkpoints")) for name in hub.files)
    card = huggingface_hub.ModelCard(hub.files["README.md"].decode())
    assert card.data.library_name == "peft" and "| Steps | 3 |" in card.text and "More Information" not in card.text
    Path("adapter/README.md").write_text("---\nlicense: mit\n---\nMy own words.")
    train(push_to_hub="me/shop")
    assert b"My own words." in hub.files["README.md"]


def test_uploaded_classifier_works_in_a_pipeline(train, hub):
    train(save_encoder("base"), labeled_rows(30), push_to_hub="me/shop")
    assert "adapter_config.json" in hub.files and b'"me/shop", revision="merged")' in hub.files["README.md"]

    Path("download").mkdir()
    for name, content in hub.merged.items():
        Path("download", name).write_bytes(content)
    [theirs], [ours] = transformers.pipeline("text-classification", "download")("cat"), predict("adapter", ["cat"])
    assert theirs == {"label": ours["prediction"], "score": pytest.approx(ours["confidence"], abs=1e-3)}
    assert not any(name.startswith(("adapter", "train")) for name in hub.merged)


def test_push_leaves_out_the_users_files_and_names_the_owner(train, hub):
    own = ["vocab.jsonl", "vocab.txt", "tokenizer_rows.csv", "adapter_data.json", "merges.txt"]
    Path("adapter").mkdir()
    for name in own:
        Path("adapter", name).write_text("private")
    train(push_to_hub="shop")
    assert {"chat_settings.json", "generation_config.json", "tokenizer_config.json"} <= set(hub.files)
    assert not set(own) & set(hub.files)
    assert b"from_pretrained('me/shop')" in hub.files["README.md"]


def test_an_adapter_of_dialogue_goes_to_a_public_repository_only_on_request(train, hub):
    chat = {"data": [{"speaker": who, "text": "hi"} for who in ("Al", "Me")], "assistant": "Me"}
    train(**chat, out="chat", push_to_hub="me/shop")
    assert "adapter_model.safetensors" in hub.files

    hub.is_private, hub.files = False, {}
    for options in (chat, {"model": "chat"}):  # the second continues that adapter on other rows
        with pytest.raises(FinetuneError, match="me/shop is a public repository.*--hub-public"):
            train(**options, push_to_hub="me/shop")
    assert not hub.files and not Path("adapter").exists()

    train(**chat, push_to_hub="me/shop", hub_public=True)
    assert "adapter_model.safetensors" in hub.files


def test_token_that_may_only_read_is_reported_before_training(train, hub, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "hf_read_only")
    with pytest.raises(FinetuneError, match="--push-to-hub me/shop: .*a token that may write"):
        train(push_to_hub="me/shop")
    assert not Path("adapter").exists()


def test_missing_login_is_reported_before_training(train, hub):
    with pytest.raises(FinetuneError, match="--push-to-hub me/denied: .*hf auth login"):
        train(push_to_hub="me/denied")
    assert not Path("adapter").exists()


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("owner/gated", "Request access at https://huggingface.co/owner/gated, and log in with `hf auth login`"),
        ("owner/absent", "the Hub does not have it"),
        ("./absent", "there is no such folder"),
        ("owner/offline", "the Hub is unreachable"),
    ],
)
def test_model_that_cannot_be_fetched(train, hub, monkeypatch, name, message):
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", "offline" in name)
    with pytest.raises(FinetuneError, match=message):
        train(name)


def test_unreachable_hub_is_asked_once(train, hub, monkeypatch):
    requests = []
    monkeypatch.setattr(Hub, "do_HEAD", lambda self: requests.append(self.path))  # closes without a reply
    with pytest.raises(FinetuneError, match="the Hub is unreachable"):
        train("owner/model")
    assert len(requests) == 1 and not huggingface_hub.constants.HF_HUB_OFFLINE
