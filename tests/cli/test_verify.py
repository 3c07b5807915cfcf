"""``verify`` names what a server does wrong with an adapter, and accepts rounding error."""

from __future__ import annotations

import contextlib
import io
import json
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from peft import LoraConfig, get_peft_model
from peft.utils import ModulesToSaveWrapper
from transformers import AutoModelForCausalLM, AutoTokenizer

from support import forked
from support.pool_models import pool_model
from support.served_model import (
    InContextServer,
    MockServer,
    MockSGLang,
    MockVLLM,
    save_base,
    sentencepiece_tokenizer,
    serving,
)
from tsugi_kpool.__main__ import main
from tsugi_kpool.cli import verify
from tsugi_kpool.cli.client import Client
from tsugi_kpool.cli.common import CommandError

pytestmark = [pytest.mark.long("serves and probes a model for each case"), pytest.mark.filterwarnings("ignore")]
KINDS = ["down_proj", "gate_proj", "k_proj", "lm_head", "o_proj", "q_proj", "up_proj", "v_proj"]


def save_adapter(folder, name="mine", std=0.1, **config):
    config = LoraConfig(**dict(r=4, lora_alpha=6, target_modules=KINDS, task_type="CAUSAL_LM") | config)
    torch.manual_seed(0)
    model = get_peft_model(base_model(folder), config)
    for key, parameter in model.named_parameters():
        if "lora_B" in key:
            parameter.data.normal_().mul_(std)
    model.save_pretrained(folder / name, save_embedding_layers=False)


def write_probes(folder, adapter="mine"):
    """Run ``verify`` against a server without adapters. Return the adapters that it verdict to load, by name."""
    server, error = MockServer(base_model(folder), tokenizer(folder), {}), io.StringIO()
    with serving(server.reply) as url, pytest.MonkeyPatch.context() as patch, contextlib.redirect_stderr(error):
        patch.chdir(folder)
        assert main(["verify", adapter, "--against", url]) == 1
    pairs = shlex.split(error.getvalue().partition("--lora-modules")[2].splitlines()[0])
    return {name: Path(path) for name, path in (pair.split("=") for pair in pairs)}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("verify") / "with space"
    save_base(folder / "base")
    save_adapter(folder)
    return folder


@pytest.fixture(scope="module")
def probes(folder):
    found = write_probes(folder)
    assert found == {"mine": folder / "mine"} | {f"mine-{k}": folder / "mine-probes" / f"mine-{k}" for k in KINDS}
    return found


@pytest.fixture(scope="module")
def sentencepiece(tmp_path_factory):
    """Return the folder and probes of a model with a SentencePiece tokenizer."""
    folder = tmp_path_factory.mktemp("sentencepiece")
    save_base(folder / "base", tokenizer=sentencepiece_tokenizer())
    save_adapter(folder, target_modules=["q_proj", "v_proj"])
    return folder, write_probes(folder)


def base_model(folder, **options):
    return AutoModelForCausalLM.from_pretrained(folder / "base", **options)


def tokenizer(folder):
    return AutoTokenizer.from_pretrained(folder / "base")


def verified(served, folder, capsys, *more, adapter="mine"):
    with serving(served.reply) as url, pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        status = main(["verify", adapter, "--against", url, "--json", *more])
    out, err = capsys.readouterr()
    return status, json.loads(out)["findings"] if out else err


def each_layer(model, kind=""):
    for name, layer in model.named_modules():
        if hasattr(layer, "lora_A") and name.endswith(kind):
            yield layer


def scale(factor, kind=""):
    def fault(model):
        for layer in each_layer(model, kind):
            layer.scaling = {name: scaling * factor(layer, name) for name, scaling in layer.scaling.items()}

    return fault


def transpose(kind):
    def fault(model):
        for layer in each_layer(model, kind):
            for name in layer.lora_A:
                A, B = layer.lora_A[name].weight, layer.lora_B[name].weight
                A.data, B.data = B.data.T.contiguous(), A.data.T.contiguous()

    return fault


def reread(kind):
    def fault(model):
        for layer in each_layer(model, kind):
            for name in layer.lora_B:
                B = layer.lora_B[name].weight
                B.data = B.data.reshape(B.shape[1], B.shape[0]).T.contiguous()

    return fault


RIGHT = dict.fromkeys([*KINDS, "mine"], "applied as it was trained") | {
    "base model": "the same",
    "chat template": "the same",
}


FAULTS = {
    "right": (None, {}),
    "base alone": (scale(lambda *_: 0), dict.fromkeys([*KINDS, "mine"], "ignored")),
    "lm_head": (scale(lambda *_: 0, "lm_head"), {"lm_head": "ignored"}),
    "k_proj": (scale(lambda *_: 0, "k_proj"), {"k_proj": "ignored"}),
    "twice": (scale(lambda *_: 2, "down_proj"), {"down_proj": "scaled by 2"}),
    "half": (scale(lambda *_: 0.5), dict.fromkeys([*KINDS, "mine"], "scaled by 0.5")),
    "a fifth": (scale(lambda *_: 0.2, "v_proj"), {"v_proj": "scaled by 0.2"}),
    "a quarter more": (scale(lambda *_: 1.25, "o_proj"), {"o_proj": "scaled by 1.25"}),
    "r ignored": (
        scale(lambda layer, name: layer.r[name]),
        dict.fromkeys([*KINDS, "mine"], "scaled by 4: r is ignored"),
    ),
    "transposed": (transpose("q_proj"), {"q_proj": "transposed"}),
    "reread": (reread("up_proj"), {"up_proj": "transposed"}),
}


@pytest.mark.sample(3)
@pytest.mark.parametrize("what", FAULTS)
def test_fault_is_diagnosed(what, folder, probes, capsys):
    """The server's weights are quantized to 8 bits, which is not a fault."""
    fault, found = FAULTS[what]
    model = quantized(base_model(folder), 127)
    served = MockServer(model, tokenizer(folder), probes, fault)
    status, findings = verified(served, folder, capsys)
    assert status == bool(found)
    for what, verdict in (RIGHT | found).items():
        if what == "mine" and found and "mine" not in found:
            continue  # a fault in one layer type may not show in the whole adapter
        assert near(findings[what], verdict), (what, findings)


def near(found, expected):
    """Compare two verdicts, allowing 10% error in a scaling factor."""
    words = [text.replace(":", " ").split() for text in (found, expected)]
    return len(words[0]) == len(words[1]) and all(
        a == b or (b[0].isdigit() and float(a) == pytest.approx(float(b), rel=0.1)) for a, b in zip(*words)
    )


def quantized(model, levels):
    for parameter in model.parameters():
        if parameter.dim() == 2:
            step = parameter.data.abs().amax(1, keepdim=True) / levels
            parameter.data = (parameter.data / step).round() * step
    return model


def test_bfloat16_rounding_passes(folder, probes, capsys):
    model = base_model(folder, dtype=torch.bfloat16)
    assert verified(MockServer(model, tokenizer(folder), probes), folder, capsys) == (0, RIGHT)


def test_different_base_or_template_is_detected(folder, probes, capsys, tmp_path):
    other = AutoModelForCausalLM.from_pretrained(save_base(tmp_path / "other", seed=1))
    status, findings = verified(MockServer(other, tokenizer(folder), probes), folder, capsys)
    assert (status, findings) == (1, {"base model": "another one is served"})
    words = tokenizer(folder)
    words.chat_template = "{% for m in messages %}[{{ m.content }}]{% endfor %}"
    served = MockServer(base_model(folder), words, probes)
    assert verified(served, folder, capsys) == (1, RIGHT | {"chat template": "another one is used"})


def test_dropped_modules_to_save_is_detected(folder, capsys, monkeypatch):
    """Some engines load only A and B."""
    monkeypatch.chdir(folder)
    base = AutoModelForCausalLM.from_pretrained("base")
    config = LoraConfig(r=4, target_modules=["q_proj"], modules_to_save=["lm_head"], task_type="CAUSAL_LM")
    model = get_peft_model(base, config, adapter_name="default")
    with torch.no_grad():
        model.base_model.model.lm_head.modules_to_save["default"].weight.mul_(0.6)
        for layer in each_layer(model):
            layer.lora_B["default"].weight.normal_(0, 0.5)
    model.save_pretrained("headed")
    served = MockServer(AutoModelForCausalLM.from_pretrained("base"), tokenizer(folder), {})
    with serving(served.reply) as url:
        assert main(["verify", "headed", "--against", url]) == 1
    capsys.readouterr()

    def leave_out(model):
        for module in model.modules():
            if isinstance(module, ModulesToSaveWrapper):
                for name in module.modules_to_save:
                    module.modules_to_save[name].load_state_dict(module.original_module.state_dict())

    folders = {"headed": folder / "headed", "headed-q_proj": folder / "headed-probes" / "headed-q_proj"}
    for fault, verdict in (
        (None, "applied as it was trained"),
        (leave_out, "applied without what it holds beside LoRA"),
    ):
        served = MockServer(AutoModelForCausalLM.from_pretrained("base"), tokenizer(folder), folders, fault)
        with serving(served.reply) as url:
            main(["verify", "headed", "--against", url, "--json"])
        findings = json.loads(capsys.readouterr().out)["findings"]
        assert (findings["q_proj"], findings["headed"]) == ("applied as it was trained", verdict)


HTML = "<!doctype html><html><body>Welcome</body></html>"


@pytest.mark.parametrize(
    "change, expected",
    [
        (
            lambda path, reply: HTML,
            "/v1/models returned a web page. --against takes the base URL",
        ),
        (
            lambda path, reply: {"choices": []} if "comp" in path else reply,
            "is not in OpenAI's format",
        ),
        (lambda path, reply: without(reply), "returns no log-probabilities"),
        (
            lambda path, reply: without(reply, 1),
            "returned 1 of 20 log-probabilities, and at least 2 are needed",
        ),
        (lambda path, reply: [1], "did not return a list of models"),
    ],
    ids=["web page", "other form", "none", "truncated", "other list"],
)
def test_unusable_response_gives_one_line_error(change, expected, folder, probes, capsys):
    served = MockServer(base_model(folder), tokenizer(folder), {})
    plain = served.reply
    served.reply = lambda path, body: (200, change(path, plain(path, body)[1]))
    status, error = verified(served, folder, capsys)
    assert (
        status == 1 and error.startswith("verify: http://127.0.0.1:") and expected in error and error.count("\n") == 1
    )


def without(reply, left=0):
    """Truncate the reply to ``left`` log-probabilities."""
    for choice in reply.get("choices", []):
        top = choice["logprobs"]["top_logprobs"][0]
        choice["logprobs"] = {"top_logprobs": [dict(list(top.items())[:left])]} if left else None
    return reply


def test_server_with_openai_limits(folder, probes, capsys):
    """Status 400 for more than five log-probabilities, for unknown fields and for unknown names."""
    served = MockServer(base_model(folder), tokenizer(folder), probes)
    plain = served.reply

    def strict(path, body):
        if body and max(int(body["logprobs"]), body.get("top_logprobs", 0)) > 5:
            return 400, {"error": {"message": "logprobs is at most 5"}}
        if body and "return_tokens_as_token_ids" in body:
            return 400, {"error": {"message": "unrecognized request argument"}}
        status, reply = plain(path, body)
        return 400 if body and status == 404 else status, reply

    served.reply = strict
    assert verified(served, folder, capsys) == (0, RIGHT)
    status, error = verified(served, folder, capsys, "--name", "other")
    assert status == 1 and "has not loaded other, other-down_proj" in error


def test_paginated_model_list():
    paths = []

    def reply(path, body):
        paths.append(path)
        pages = {
            "/v1/models": ("a", True),
            "/v1/models?after=a": ("the/base", True),
            "/v1/models?after=the/base": ("c", False),
        }
        if path not in pages:
            return 404, "nothing"
        return 200, {"data": [{"id": pages[path][0]}], "has_more": pages[path][1]}

    with serving(reply) as url:
        assert Client(url + "/v1/", "the/base").base == "the/base"
    assert len(paths) == 4  # including /lora-adapters


@pytest.mark.parametrize(
    "arguments, expected",
    [
        (["base", "--against", "URL"], "base is not an adapter"),
        (
            ["mine", "--against", "none.gguf"],
            "none.gguf is neither an http(s)://",
        ),
        (["mine", "--against", "URL"], "URL did not respond: "),
        (["mine", "--against", "URL", "--base", "./none"], "none"),
        (
            ["pool", "--against", "URL"],
            "pool is a pool; run `tsugi-kpool export`",
        ),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
def test_invalid_arguments_are_named(arguments, expected, folder, capsys, monkeypatch):
    monkeypatch.chdir(folder)
    if arguments[0] == "pool":
        pool_model(base=AutoModelForCausalLM.from_pretrained("base"), target_modules=["q_proj"]).save_pretrained("pool")
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))  # bound, but not listening
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        assert main(["verify", *(url if word == "URL" else word for word in arguments)]) == 1
    error = capsys.readouterr().err
    assert expected.replace("URL", url) in error and "Traceback" not in error


def test_sglang_selects_and_loads_every_probe(folder, probes, capsys):
    assert verified(MockSGLang(base_model(folder), tokenizer(folder), probes), folder, capsys) == (0, RIGHT)
    status, error = verified(MockSGLang(base_model(folder), tokenizer(folder), {}), folder, capsys)
    assert status == 1 and "has not loaded mine, mine-down_proj" in error and "--lora-paths 'mine=" in error


@pytest.mark.sample(1)
@pytest.mark.parametrize("server", [MockVLLM, InContextServer, MockSGLang])
def test_sentencepiece_tokens_are_identified(sentencepiece, server, capsys):
    folder, probes = sentencepiece
    expected = {key: RIGHT[key] for key in ("base model", "chat template", "q_proj", "v_proj", "mine")}
    assert verified(server(base_model(folder), tokenizer(folder), probes), folder, capsys) == (0, expected)
    faulty = server(base_model(folder), tokenizer(folder), probes, scale(lambda *_: 0, "q_proj"))
    status, findings = verified(faulty, folder, capsys)
    assert (status, findings["q_proj"], findings["v_proj"]) == (1, "ignored", RIGHT["v_proj"])


def test_quantization_error_is_not_blamed_on_the_chat_template(folder, probes, capsys, monkeypatch):
    """Replies to chats resemble each other, so the same error is larger relative to their variation."""
    monkeypatch.setattr(verify, "CHATS", [[{"role": "user", "content": f"Name {n} cities."}] for n in "234"])
    words = tokenizer(folder)
    served = MockVLLM(quantized(base_model(folder), 63), words, probes)
    assert verified(served, folder, capsys) == (0, RIGHT)
    words.chat_template = "." + words.chat_template  # hardly changes the output, but changes the prompt length
    assert verified(served, folder, capsys) == (1, RIGHT | {"chat template": "another one is used"})


@pytest.mark.parametrize("std", [0.0, 1e-4])
def test_adapter_that_cannot_be_checked_fails(folder, std, capsys):
    save_adapter(folder, "weak", std, target_modules=["o_proj"])
    adapters = write_probes(folder, "weak")
    served = MockVLLM(quantized(base_model(folder), 127), tokenizer(folder), adapters)
    status, findings = verified(served, folder, capsys, adapter="weak")
    assert (status, findings["o_proj"], findings["weak"]) == (1, RIGHT["o_proj"], verify.INCONCLUSIVE)
    served = MockVLLM(base_model(folder), tokenizer(folder), adapters | {"weak": folder / "mine"})
    assert verified(served, folder, capsys, adapter="weak")[1]["weak"] == verify.INCORRECT


@pytest.mark.parametrize("r, rank", [(1, 1), (4, 8), (8, 8), (24, 32), (257, 320), (512, 512), (513, None)])
def test_printed_rank_is_one_that_vllm_accepts(r, rank):
    text = verify._loading_help({"mine": Path("mine")}, r)
    assert f"--max-lora-rank {rank} " in text if rank else "cannot serve r=513" in text


def test_hub_adapter_is_downloaded(folder, probes, tmp_path, monkeypatch):
    repo = tmp_path / "models--someone--hub-lora"
    snapshot = shutil.copytree(folder / "mine", repo / "snapshots" / ("0" * 40))
    (repo / "refs").mkdir()
    (repo / "refs" / "main").write_text("0" * 40)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    assert write_probes(folder, "someone/hub-lora")["hub-lora"] == snapshot


@pytest.mark.parametrize("suffix", ["", "/v1/chat/completions"])
def test_wrong_url_gives_one_line_error(folder, suffix, capsys):
    with serving(lambda *_: (404, {"detail": "Not Found"})) as url:
        assert main(["verify", str(folder / "mine"), "--against", url + suffix, "--probes", str(folder / "p")]) == 1
    error = capsys.readouterr().err
    assert f"{url}{suffix}/v1/completions returned status 404: Not Found" in error and error.count("\n") == 1


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
@pytest.mark.parametrize("redirected", ["/v1/models", "/lora-adapters", "/v1/completions"])
def test_api_key_is_not_sent_to_another_origin(status, redirected, monkeypatch):
    monkeypatch.setenv("OPENAI_API_KEY", "made-up\n")
    keys, leaked = [], []
    with serving(lambda *_: (200, {}), leaked) as other:

        def reply(path, body):
            return (status, other + path) if path in (redirected, "/v1/completions") else (404, "")

        with serving(reply, keys) as url, pytest.raises(CommandError, match=f"redirects to {other}/v1/"):
            Client(url, "base").complete(["text"])
    assert set(keys) == {"Bearer made-up"} and leaked == []


def test_same_origin_redirect_is_followed_without_the_proxy(monkeypatch):
    pages = {"/v1/models": (307, "/v1/models/"), "/v1/models/": (200, {"data": [{"id": "served"}]})}
    proxied = []
    with serving(lambda *_: (502, ""), proxied) as proxy, serving(lambda path, _: pages.get(path, (404, ""))) as url:
        monkeypatch.setenv("http_proxy", proxy)
        for name in ("no_proxy", "NO_PROXY"):
            monkeypatch.delenv(name, raising=False)
        assert Client(url, "base").base == Client(url.replace("127.0.0.1", "localhost"), "base").base == "served"
    assert proxied == []


FAKE_LLAMA_SERVER = """
import http.server, os, signal, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
if os.environ["STUBBORN"]:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
open("pid", "w").write(str(os.getpid()))
signal.alarm(60)
http.server.HTTPServer(("127.0.0.1", int(sys.argv[sys.argv.index("--port") + 1])), Handler).serve_forever()
"""
USES_LLAMA_SERVER = """
import pathlib, signal, time
from tsugi_kpool.cli.verify import llama
signal.signal(signal.SIGHUP, signal.SIG_DFL)
llama.STOP_TIMEOUT_S = 0.5
with llama.llama_server(pathlib.Path("model.gguf"), "base", {"mine": pathlib.Path("mine")}):
    print("ready", flush=True)
    time.sleep(60)
"""


@pytest.mark.parametrize("number, stubborn", [(signal.SIGTERM, ""), (signal.SIGHUP, ""), (signal.SIGTERM, "yes")])
def test_llama_server_stops_with_the_command(tmp_path, number, stubborn, monkeypatch):
    (tmp_path / "llama-server").write_text(f"#!{sys.executable}{FAKE_LLAMA_SERVER}")
    (tmp_path / "llama-server").chmod(0o755)
    (tmp_path / "temporary").mkdir()
    for name in ("convert_lora_to_gguf.py", "model.gguf"):
        (tmp_path / name).touch()
    monkeypatch.chdir(tmp_path)
    variables = {"PATH": str(tmp_path), "LLAMA_CPP": ".", "STUBBORN": stubborn, "TMPDIR": "temporary"}
    with forked.Python("-c", USES_LLAMA_SERVER, **variables) as process:
        process.wait_for("ready")
        process.send_signal(number)
        assert process.wait().returncode == 128 + number
    assert not Path("/proc", (tmp_path / "pid").read_text()).exists() and not any((tmp_path / "temporary").iterdir())


@pytest.mark.skipif(
    not (os.environ.get("LLAMA_CPP") and shutil.which("llama-server")),
    reason="needs llama-server on PATH, and LLAMA_CPP set to llama.cpp's source folder",
)
def test_llama_cpp_applies_an_adapter_and_ignores_rslora(tmp_path, capsys, monkeypatch):
    """Uses llama.cpp's real converter and server, with Q8_0 weights."""
    monkeypatch.chdir(tmp_path)
    name = "HuggingFaceTB/SmolLM2-135M-Instruct"
    model, words = AutoModelForCausalLM.from_pretrained(name), AutoTokenizer.from_pretrained(name)
    model.save_pretrained("base")
    words.save_pretrained("base")
    script = os.path.join(os.environ["LLAMA_CPP"], "convert_hf_to_gguf.py")
    subprocess.run([sys.executable, script, "base", "--outtype", "q8_0", "--outfile", "base.gguf"], check=True)
    found = {}
    for rslora in (False, True):
        config = LoraConfig(r=16, target_modules=["v_proj", "up_proj"], task_type="CAUSAL_LM", use_rslora=rslora)
        model = get_peft_model(model, config)
        torch.manual_seed(0)
        for layer in each_layer(model):
            layer.lora_B["default"].weight.data.normal_(0, 0.2)
        model.save_pretrained("mine")
        model = model.unload()
        capsys.readouterr()
        status = main(["verify", "mine", "--against", "base.gguf", "--base", "base", "--json"])
        found = json.loads(capsys.readouterr().out)["findings"]
        assert status == rslora
        assert (found["base model"], found["chat template"]) == ("the same", "the same")
        expected = "scaled by 0.25: use_rslora is ignored" if rslora else "applied as it was trained"
        assert near(found["v_proj"], expected) and near(found["up_proj"], expected)
