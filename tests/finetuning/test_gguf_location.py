"""The places in which a GGUF model is found: Ollama's stores and server, folders, split files and the Hub."""

import contextlib
import hashlib
import json
import os
import shutil
import subprocess
from pathlib import Path

import huggingface_hub
import pytest
import torch

from support.engines import BUILD, Ollama, needs_llama_cpp, needs_ollama
from support.gguf_models import add_to_store
from support.published_files import write_published
from tsugi_kpool import FinetuneConfig, FinetuneError, finetune, load_gguf, predict
from tsugi_kpool.__main__ import main
from tsugi_kpool.finetuning.gguf.errors import UnsupportedError
from tsugi_kpool.finetuning.gguf.read import location
from tsugi_kpool.finetuning.gguf.read.location import is_gguf_name, locate
from tsugi_kpool.finetuning.gguf.read.server import ServerError, server_url
from tsugi_kpool.finetuning.models.source import open_gguf

ROWS = [{"question": "Where is it?", "answer": "Lima"}, {"question": "And tea?", "answer": "Oslo"}]
COMMIT = "a" * 40
NOBODY = 65534


@pytest.fixture(autouse=True)
def store(monkeypatch):
    monkeypatch.setenv("OLLAMA_MODELS", "store")


@pytest.fixture
def file():
    return Path(write_published("qwen2.5", format="Q8_0"))


@pytest.fixture
def parts(file):
    """The first of these has only the metadata."""
    Path("split").mkdir()
    options = ["--split", "--split-max-tensors", "14", "--no-tensor-first-split", file, "split/tiny-Q8_0"]
    subprocess.run([BUILD / "llama.cpp/bin/llama-gguf-split", *options], check=True, capture_output=True)
    return sorted(Path("split").iterdir())


@pytest.fixture
def hub(monkeypatch):
    """Return the snapshot of ada/tiny in the Hub's cache. Offline, the library reads only that."""
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", os.path.abspath("cache"))
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    snapshot = Path("cache/models--ada--tiny/snapshots", COMMIT)
    snapshot.mkdir(parents=True)
    Path("cache/models--ada--tiny/refs").mkdir()
    Path("cache/models--ada--tiny/refs/main").write_text(COMMIT)
    return snapshot


def add_blob(content):
    digest = hashlib.sha256(content).hexdigest()
    Path(f"store/blobs/sha256-{digest}").write_bytes(content)
    return f"sha256:{digest}"


def manifest_of(**layers):
    """Return the digest of a manifest that no name has."""
    path = add_to_store("store", "host/namespace/unnamed/latest", **layers)
    content = path.read_bytes()
    path.unlink()
    return add_blob(content)


def link(name, digest):
    path = Path("store/manifests-v2", name)
    path.parent.mkdir(parents=True)
    path.symlink_to(f"../../../../blobs/{digest.replace(':', '-')}")


def list_of(*children):
    manifests = [dict(zip(("runner", "format", "digest"), child)) for child in children]
    return add_blob(json.dumps({"manifests": manifests}).encode())


def weights_of(name):
    return locate(name).path.read_bytes()


@contextlib.contextmanager
def denied(path):
    """Root may read anything, so it continues as another user."""
    is_root = os.geteuid() == 0
    Path.cwd().chmod(0o755)
    Path(path).chmod(0)
    os.seteuid(NOBODY if is_root else os.geteuid())
    try:
        yield
    finally:
        os.seteuid(0 if is_root else os.geteuid())
        Path(path).chmod(0o755)


@torch.no_grad()
def logits_of(name):
    return load_gguf(name, dtype=torch.float32)[0](torch.arange(10, 30)[None]).logits


def test_the_newer_layout_comes_first():
    add_to_store("store", model=b"for downgrades")
    add_to_store("store", "registry.ollama.ai/library/old/latest", model=b"old")
    link("ollama.com/library/tiny/latest", manifest_of(model=b"current"))
    link("hf.co/ada/Tiny-GGUF/Q4_K_M", manifest_of(model=b"of the Hub"))

    assert weights_of("ollama:tiny") == weights_of("ollama:ollama.com/library/tiny") == b"current"
    assert weights_of("ollama:old") == b"old"
    assert weights_of("ollama:hf.co/ada/tiny-gguf:q4_k_m") == b"of the Hub"
    with pytest.raises(UnsupportedError, match="has hf.co/ada/Tiny-GGUF:Q4_K_M, old:latest, tiny:latest. Run"):
        locate("ollama:other")


def test_a_list_gives_the_gguf_manifest_that_was_pulled():
    older, newer, absent = manifest_of(model=b"older"), manifest_of(model=b"newer"), f"sha256:{'0' * 64}"
    mlx = ("mlx", "safetensors", absent)
    link("ollama.com/library/both/latest", list_of(mlx, ("ggml", "gguf", older), ("llamacpp", "gguf", newer)))
    link("ollama.com/library/one/latest", list_of(("llamacpp", "gguf", absent), ("ggml", "gguf", older)))
    link("ollama.com/library/mlx/latest", list_of(mlx))
    link("ollama.com/library/dangling/latest", absent)
    link("ollama.com/library/escaping/latest", list_of(("ggml", "gguf", "../other")))

    assert (weights_of("ollama:both"), weights_of("ollama:one")) == (b"newer", b"older")
    for name, message in {"mlx": "only MLX", "dangling": "is damaged", "escaping": "is no digest"}.items():
        with pytest.raises(UnsupportedError, match=message):
            locate(f"ollama:{name}")


def test_earlier_weights_are_found_under_another_name_of_the_newer_layout():
    earlier = manifest_of(model=b"earlier", system=b"Be brief.")
    link("ollama.com/library/tiny-base/latest", earlier)
    link("ollama.com/library/tiny/latest", manifest_of(model=b"later"))

    found = locate("ollama:tiny", locate("ollama:tiny-base").revision)
    assert (found.path.read_bytes(), found.manifest.system) == (b"earlier", "Be brief.")


@pytest.mark.parametrize("path", ["store", "store/manifests/registry.ollama.ai", "store/blobs"])
def test_a_store_that_cannot_be_read_is_not_called_empty(path):
    add_to_store("store", model=b"weights")
    with pytest.raises(UnsupportedError):  # which imports what a request needs
        locate("ollama:other")
    with denied(path), pytest.raises(UnsupportedError, match="store/.* cannot be read.* group ollama"):
        locate("ollama:tiny")


@pytest.mark.parametrize(
    ("host", "url"),
    [
        ("", "http://127.0.0.1:11434"),
        ("0.0.0.0", "http://127.0.0.1:11434"),
        (":8000", "http://127.0.0.1:8000"),
        ("[::1]:8000", "http://[::1]:8000"),
        ("::", "http://[::1]:11434"),
        ('"https://localhost/ollama/"', "https://localhost:443/ollama"),
    ],
)
def test_address_of_the_server(monkeypatch, host, url):
    monkeypatch.setenv("OLLAMA_HOST", host)
    assert server_url() == url


@pytest.mark.parametrize("host", ["localhost:port", "file:///etc"])
def test_bad_address_of_the_server_is_named(monkeypatch, host):
    monkeypatch.setenv("OLLAMA_HOST", host)
    with pytest.raises(ServerError, match=f"OLLAMA_HOST is '{host}'"):
        server_url()


@needs_ollama
@pytest.mark.long("runs Ollama")
def test_the_server_names_a_model_of_an_unknown_store(file, tmp_path, monkeypatch):
    Path("Modelfile").write_text(f"FROM ./{file}\nSYSTEM Be kind.\n")
    with Ollama().serving(tmp_path) as ollama:
        monkeypatch.setenv("OLLAMA_HOST", ollama.url)
        ollama.create("tiny", "Modelfile")
        assert locate("ollama:tiny").manifest.system == "Be kind."
        assert logits_of("ollama:tiny").equal(logits_of(str(file)))
        with pytest.raises(FinetuneError, match=f"Run `ollama pull other`.*{ollama.url} does not have it"):
            load_gguf("ollama:other")
        add_to_store("store")
        with denied("store"), pytest.raises(UnsupportedError, match="^the server .* Run `ollama pull other`"):
            locate("ollama:other")

    with pytest.raises(FinetuneError, match=f"no server of Ollama answers at {ollama.url}"):
        load_gguf("ollama:other")


def test_a_folder_means_its_only_model(file):
    Path("folder").mkdir()
    shutil.copy(file, "folder/Tiny-Q8_0.gguf")
    for name in "mmproj-F16.gguf", "config.json", "README.md":
        Path("folder", name).write_text("{}")
    assert main(["train", "folder", "builtin:faq", "--out", "faq", "--dry-run"]) == 0

    shutil.copy(file, "folder/Tiny-Q4_0.gguf")
    with pytest.raises(FinetuneError, match="has the models Tiny-Q4_0.gguf, Tiny-Q8_0.gguf. Pass the path of one"):
        load_gguf("folder")
    Path("folder/model.safetensors").touch()
    assert not is_gguf_name("folder")


@needs_llama_cpp
def test_split_model_is_the_whole_one(file, parts, hub):
    expected = logits_of(str(file))
    shutil.copytree("split", hub / "Q8_0")
    manifest, kind = add_to_store("store"), "application/vnd.ollama.image.model"
    layers = [{"mediaType": kind, "digest": add_blob(part.read_bytes())} for part in parts]
    manifest.write_text(json.dumps({"layers": layers}))

    assert len(parts) == 3
    for name in parts[0], parts[2], "split", "ollama:tiny", "ada/tiny:Q8_0", f"ada/tiny/Q8_0/{parts[0].name}":
        assert logits_of(str(name)).equal(expected)


@needs_llama_cpp
def test_faults_of_a_split_model_name_the_file(parts):
    def fails(name, message):
        with pytest.raises(FinetuneError, match=message):
            open_gguf(str(name))

    fails(shutil.copy(parts[0], "renamed.gguf"), "split into 3 files, but its name implies 1")
    parts[2].write_bytes(parts[2].read_bytes()[:-100])
    fails(parts[0], "00003-of-00003.gguf of .* is truncated")
    shutil.copy(parts[1], parts[2])
    fails(parts[0], "00003-of-00003.gguf is part 2, expected part 3")
    parts[2].unlink()
    fails(parts[0], "00003-of-00003.gguf is missing")


@needs_llama_cpp
@pytest.mark.long("trains")
def test_split_model_on_the_hub_merges_into_the_file_that_the_whole_one_gives(file, parts, hub):
    shutil.copytree("split", hub, dirs_exist_ok=True)
    options = {"max_steps": 40, "learning_rate": 0.003, "goal": "memorize", "merge": True}
    finetune(FinetuneConfig("ada/tiny:Q8_0", ROWS, "faq", **options))
    assert main(["export", "faq", "whole", "--mode", "merged", "--base", str(file)]) == 0

    assert Path("faq/merged/model.gguf").read_bytes() == Path("whole/model.gguf").read_bytes()
    assert [each["prediction"] for each in predict("faq", [row["question"] for row in ROWS])] == ["Lima", "Oslo"]


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("ada/tiny:Q4_K_M", "Tiny-Q4_K_M.gguf"),
        ("hf.co/ada/tiny:q4_k_m", "Tiny-Q4_K_M.gguf"),
        ("ada/tiny:UD-Q4_K_M", "Tiny-UD-Q4_K_M.gguf"),
        ("ada/tiny:Q4_K_XL", "Tiny-UD-Q4_K_XL.gguf"),
        ("ada/tiny:F16", "tiny.f16.gguf"),
        ("ada/tiny:BF16", "BF16/Tiny-BF16-00001-of-00002.gguf"),
        ("ada/tiny:Q4_K", "no file of the type Q4_K. It has 1b-Q8_0.gguf, .*Pass one as ada/tiny/FILE.gguf"),
        ("ada/tiny:Q8_0", "several files of the type Q8_0. It has 1b-Q8_0.gguf, 7b-Q8_0.gguf. Pass"),
    ],
)
def test_type_of_weights_on_the_hub(monkeypatch, name, expected):
    files = "Tiny-Q4_K_M Tiny-Q4_K_M-00001-of-00002 Tiny-UD-Q4_K_M Tiny-UD-Q4_K_XL tiny.f16 mmproj-F16 1b-Q8_0 7b-Q8_0"
    files += " BF16/Tiny-BF16-00001-of-00002 BF16/Tiny-BF16-00002-of-00002"
    monkeypatch.setattr(location, "list_repo_files", lambda *_, revision: [f"{each}.gguf" for each in files.split()])
    monkeypatch.setattr(location, "hf_hub_download", lambda repository, file, revision: f"{repository}/{file}")

    if expected.endswith(".gguf") and " " not in expected:
        assert is_gguf_name(name) and locate(name).path == Path("ada/tiny", expected)
    else:
        with pytest.raises(UnsupportedError, match=expected):
            locate(name)


def test_a_tag_that_is_no_type_is_taken_for_one_of_ollama():
    with pytest.raises(FinetuneError, match="pass ollama:ada/tiny:7b-q4_K_M"):
        finetune(FinetuneConfig("ada/tiny:7b-q4_K_M", ROWS, "faq"))


@pytest.mark.parametrize("name", ["llama3.2", "hf.co/ada/tiny-GGUF:Q4_K_M"])
def test_a_name_that_ollama_has_gets_the_prefix(name, monkeypatch):
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setenv("OLLAMA_MODELS", "store")
    for stored in ("registry.ollama.ai/library/llama3.2/latest", "hf.co/ada/tiny-GGUF/Q4_K_M"):
        Path("store/manifests", stored).parent.mkdir(parents=True)
        Path("store/manifests", stored).touch()

    with pytest.raises(FinetuneError, match=f"Ollama has a model of this name. Pass ollama:{name}"):
        finetune(FinetuneConfig(name, ROWS, "faq"))


def test_a_repository_without_a_type_gets_an_example(hub):
    home = Path("cache/models--ada--tiny").rename("cache/models--ada--tiny-GGUF")
    (home / ".no_exist" / COMMIT).mkdir(parents=True)
    (home / ".no_exist" / COMMIT / "config.json").touch()
    with pytest.raises(FinetuneError, match="as in ada/tiny-GGUF:Q4_K_M"):
        finetune(FinetuneConfig("ada/tiny-GGUF", ROWS, "faq"))
