"""Mock inference servers on loopback: they compute with PEFT, and answer as vLLM or SGLang do."""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import torch
from peft import PeftModel
from safetensors.torch import load_file
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from support.peft_models import tiny_llama

CHAT = "{% for m in messages %}<{{ m.role }}>{{ m.content }}\n{% endfor %}{% if add_generation_prompt %}<assistant>{% endif %}"


def byte_tokenizer() -> Tokenizer:
    letters = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE(vocab={letter: i for i, letter in enumerate(letters)}, merges=[]))
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    return tokenizer


def sentencepiece_tokenizer() -> Tokenizer:
    """Return a tokenizer with Llama 2's decoder, in which "x" and " x" decode to the same text when alone."""
    letters = [*map(chr, range(33, 127)), "\n", *map(chr, range(0x3B1, 0x3B1 + 32))]
    pieces = ["<unk>", "▁", *letters, *(f"▁{letter}" for letter in letters)]
    merges = [("▁", letter) for letter in letters]
    tokenizer = Tokenizer(models.BPE({piece: i for i, piece in enumerate(pieces)}, merges, unk_token="<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Metaspace()
    tokenizer.decoder = decoders.Sequence([decoders.Replace("▁", " "), decoders.Fuse(), decoders.Strip(" ", 1, 0)])
    return tokenizer


def save_base(folder: Path, seed: int = 0, tokenizer: Tokenizer | None = None, **config: Any) -> Path:
    """Save a tokenizer and a small Llama whose output depends strongly on the prompt."""
    PreTrainedTokenizerFast(tokenizer_object=tokenizer or byte_tokenizer(), chat_template=CHAT).save_pretrained(folder)
    model = tiny_llama(vocab_size=256, num_key_value_heads=4, **config)
    torch.manual_seed(seed)
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            if parameter.dim() == 2:
                parameter.normal_(0, 1 / parameter.shape[1] ** 0.5 if "embed" not in name else 1.0)
    model.lm_head.weight.data *= 2
    model.save_pretrained(folder)
    return folder


class MockServer:
    """Serves the adapters in ``folders`` by name, with each token decoded alone. ``fault`` alters the loaded model."""

    def __init__(self, model: torch.nn.Module, tokenizer: Any, folders: dict[str, Path], fault: Callable | None = None):
        self.tokenizer, self.names = tokenizer, list(folders)
        self.model = model
        for i, folder in enumerate(folders.values()):
            if i == 0:
                self.model = PeftModel.from_pretrained(model, folder, f"a{i}")
            else:
                self.model.load_adapter(folder, f"a{i}")
        if fault is not None and folders:
            with torch.no_grad():
                fault(self.model)
        self.model.eval()

    def reply(self, path: str, body: dict[str, Any] | None) -> tuple[int, Any]:
        if path == "/v1/models":
            return 200, {"data": [{"id": name} for name in (*self.names, "base")]}
        if body is None or path not in ("/v1/completions", "/v1/chat/completions"):
            return 404, {"detail": "Not Found"}
        if body["model"] not in ("base", *self.names):
            return 404, {"error": {"message": f"The model `{body['model']}` does not exist."}}
        chat = "messages" in body
        text = (
            self.tokenizer.apply_chat_template(body["messages"], add_generation_prompt=True, tokenize=False)
            if chat
            else body["prompt"]
        )
        ids = self.tokenizer(text, add_special_tokens=not chat).input_ids
        with torch.no_grad(), self._select(body["model"]):
            logprobs = self.model(input_ids=torch.tensor([ids])).logits[0, -1].float().log_softmax(-1)
        values, tokens = logprobs.topk(body.get("top_logprobs", body["logprobs"]))
        top = [(self.decode(token, ids, body), value) for token, value in zip(tokens.tolist(), values.tolist())]
        if chat:
            content = [{"token": top[0][0], "top_logprobs": [{"token": t, "logprob": v} for t, v in top]}]
            choice = {"message": {"content": top[0][0]}, "logprobs": {"content": content}}
            return 200, {"choices": [choice], "usage": {"prompt_tokens": len(ids)}}
        return 200, {"choices": [{"text": top[0][0], "logprobs": {"top_logprobs": [dict(top)]}}]}

    def decode(self, token: int, prompt: list[int], body: dict[str, Any]) -> str:
        return self.tokenizer.decode([token])

    def _select(self, name: str) -> Any:
        if name == "base" or not isinstance(self.model, PeftModel):
            return self.model.disable_adapter() if isinstance(self.model, PeftModel) else contextlib.nullcontext()
        self.model.set_adapter(f"a{self.names.index(name)}")
        return contextlib.nullcontext()


class InContextServer(MockServer):
    """Returns tokens with their leading space, as vLLM does by default."""

    def decode(self, token: int, prompt: list[int], body: dict[str, Any]) -> str:
        return self.tokenizer.decode([*prompt, token]).removeprefix(self.tokenizer.decode(prompt))


class MockVLLM(InContextServer):
    def decode(self, token: int, prompt: list[int], body: dict[str, Any]) -> str:
        return f"token_id:{token}" if body.get("return_tokens_as_token_ids") else super().decode(token, prompt, body)


class MockSGLang(MockServer):
    """Selects adapters by BASE:ADAPTER, serves the base model for any other name, and loads only complete fused groups."""

    NEEDS = {"q_proj": {"v_proj"}, "k_proj": {"q_proj"}, "v_proj": {"q_proj"}, "up_proj": {"gate_proj"}}

    def __init__(self, model: torch.nn.Module, tokenizer: Any, folders: dict[str, Path], fault: Callable | None = None):
        for folder in folders.values():
            types = {key.split(".")[-3] for key in load_file(folder / "adapter_model.safetensors")}
            assert all(self.NEEDS.get(each, set()) <= types for each in types), f"SGLang cannot load {folder}"
        super().__init__(model, tokenizer, folders, fault)

    def reply(self, path: str, body: dict[str, Any] | None) -> tuple[int, Any]:
        status, reply = super().reply(path, body and body | {"model": body["model"].partition(":")[2] or "base"})
        if path == "/v1/models":
            reply["data"] = [each | {"owned_by": "sglang"} for each in reply["data"]]
        return status, reply


@contextlib.contextmanager
def serving(answer: Callable[[str, dict[str, Any] | None], tuple[int, Any]], keys: list | None = None) -> Iterator[str]:
    """Yield the URL of a loopback server. A reply with status 3xx is the Location; one that is not a string is sent as JSON.

    Each request's Authorization header is appended to ``keys``.
    """

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if keys is not None:
                keys.append(self.headers.get("Authorization"))
            length = int(self.headers.get("Content-Length") or 0)
            status, reply = answer(self.path, json.loads(self.rfile.read(length)) if length else None)
            data = (reply if isinstance(reply, str) else json.dumps(reply)).encode()
            self.send_response(status)
            if status // 100 == 3:
                self.send_header("Location", reply)
            self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)

        do_POST = do_GET

        def log_message(self, *_: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}"
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
