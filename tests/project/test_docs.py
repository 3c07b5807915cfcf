"""The manual's Python blocks run, its links and file names exist, and its tables match the results.

A block has its own imports. It may use the variables that ``make_names`` provides.
"""

from __future__ import annotations

import ast
import functools
import re
import sys
from pathlib import Path

import peft
import pytest
import tables
import torch
import torch.distributed as dist
from torch.utils.data import Dataset

import tsugi_kpool
from support.causal_models import save_model
from support.gguf_models import add_to_store, save_gguf
from support.manual import blocks_of
from support.peft_models import tiny_llama
from tsugi_kpool.backend.core.plan import IDLE

ROOT = Path(__file__).resolve().parents[2]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]
GITHUB = re.compile(r"https://(?:github|raw.githubusercontent).com/tsugiai/tsugi-kpool/(?:(?:blob|tree)/)?main/")
GUIDES = [ROOT / f"{name}.md" for name in ("CONTRIBUTING", "CHANGELOG", "SECURITY", "RELEASING", "PATCHES")]
EXTERNAL_FILES = {
    "adapter_config.json",
    "convert_hf_to_gguf.py",
    "convert_lora_to_gguf.py",
    "train_results.json",
    "train_rows.json",
    "train_start.json",
    "base_weights.json",
    "chat_settings.json",
    "generation_config.json",
    "labels.json",
    "conversations.json",
}


BLOCKS = {f"{page.name}:{line}": (page, line, block) for page in PAGES for line, block in blocks_of(page)}
#: tests/gpu runs the others.
ON_TINY_MODELS = [name for name, (_, _, block) in BLOCKS.items() if '"cuda"' not in block]


class Sentences(Dataset):
    def __len__(self) -> int:
        return 8

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        ids = (torch.arange(6) * (index + 1)) % 64  # all begin with the same token
        return {"input_ids": ids, "labels": ids}


def make_names(page: Path, block: str) -> dict[str, object]:
    """Return the variables that the prose around a block introduces.

    ``model`` has a pool on the pages about pools, and otherwise one ordinary adapter. ``pool`` or ``sync`` is its handle,
    and ``folder`` holds a checkpoint. README's script must be self-contained, so it gets nothing.
    """
    if "# the one line" in block and page.name == "README.md":
        return {}
    from transformers import TrainingArguments

    data = Sentences()
    names = {
        "base": tiny_llama(),
        "data": data,
        "loader": torch.utils.data.DataLoader(data, batch_size=2),
    }
    if "args=args" in block:  # under a launcher, this starts the process group
        names["args"] = TrainingArguments("out", max_steps=4, use_cpu=True, report_to=[])
    assigned = {node.id for node in ast.walk(ast.parse(block)) if isinstance(node, ast.Name) and is_stored(node)}
    handle, kind = "sync", peft.LoraConfig
    if page.name in ("pool.md", "migrating.md"):
        handle, kind = "pool", functools.partial(tsugi_kpool.KPoolLoraConfig, n_adapters=4, k_active=2)
    config = kind(r=4, target_modules="all-linear")
    model = peft.get_peft_model(tiny_llama(), config).eval()  # as from_pretrained returns it
    opt = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=1e-3)
    names |= {"config": config, "model": model, "opt": opt, "folder": "saved", "train": lambda: None}
    names["batch"] = next(iter(names["loader"]))
    if "trl" in block or "tokenizer" in block:
        names |= text_data()
    if "folder" in block or (f"{handle}." in block and handle not in assigned):
        names[handle] = attached = tsugi_kpool.attach(model, optimizer=opt)
        attached.save("saved/")
        model.save_pretrained("saved")
        torch.save(opt.state_dict(), "saved/optimizer0.pt")
        if handle in assigned:  # the block attaches by itself
            attached.close()
            del names[handle]
    return names


def letter_tokenizer() -> object:
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    words = ["<pad>", "<eos>", "<unk>", *"abcdefghijklmnopqrstuvwxyz ."]
    letters = Tokenizer(models.WordLevel({word: i for i, word in enumerate(words)}, unk_token="<unk>"))
    letters.pre_tokenizer = pre_tokenizers.Split("", "isolated")
    names = {"pad_token": "<pad>", "eos_token": "<eos>", "model_input_names": ["input_ids", "attention_mask"]}
    return PreTrainedTokenizerFast(tokenizer_object=letters, **names)


def text_data() -> dict[str, object]:
    from datasets import Dataset

    return {
        "tokenizer": letter_tokenizer(),
        "texts": Dataset.from_list([{"text": "the cat sat on the mat."}] * 8),
        "pairs": Dataset.from_list([{"prompt": "the cat ", "chosen": "sat.", "rejected": "ran."}] * 8),
        "prompts": Dataset.from_list([{"prompt": "the cat "}] * 8),
        "teacher": tiny_llama(),
    }


def is_stored(node: ast.Name) -> bool:
    return isinstance(node.ctx, ast.Store)


def few(kind, folder, **given):
    """Training arguments with a few steps."""
    return kind(folder, **given | {"max_steps": 4, "report_to": []})


@pytest.fixture
def offline(tmp_path, monkeypatch, request, precision):
    """Run in a temporary folder with a tiny model and tokenizer, and cap the number of training steps."""
    import transformers

    monkeypatch.chdir(tmp_path)
    if "train.md" in request.node.name:  # a folder takes precedence over the Hub
        yield save_model("HuggingFaceTB/SmolLM2-135M-Instruct")
        return
    if "ollama.md" in request.node.name:
        monkeypatch.setenv("OLLAMA_MODELS", "store")
        blob = Path(save_gguf("smollm2", "Q8_0")).read_bytes()
        yield add_to_store("store", "registry.ollama.ai/library/llama3.2/latest", model=blob)
        return
    monkeypatch.setattr(transformers.AutoModelForCausalLM, "from_pretrained", lambda name, **_: tiny_llama())
    monkeypatch.setattr(transformers.AutoTokenizer, "from_pretrained", lambda name: letter_tokenizer())

    kinds = [(transformers, "TrainingArguments", transformers.TrainingArguments)]
    if "recipes.md" in request.node.name:
        trl = pytest.importorskip("trl", reason="TRL's newest needs Python 3.11")
        # TRL imports lazily, so import the trainers before their argument classes are replaced.
        assert trl.SFTTrainer and trl.DPOTrainer and trl.DistillationTrainer
        for name in ("SFTConfig", "DPOConfig", "DistillationConfig"):
            kinds.append((trl, name, getattr(trl, name)))
    for module, name, kind in kinds:
        monkeypatch.setattr(module, name, functools.partial(few, kind))
    yield
    tsugi_kpool.use_backend(None, "peft")


@pytest.fixture
def job():
    """Initialize a one-rank process group, which the sideband uses for peer discovery."""
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


@pytest.mark.long("trains with each code block")
@pytest.mark.parametrize("name", ON_TINY_MODELS)
@pytest.mark.filterwarnings("ignore")
def test_code_block_runs(name, offline, request):
    page, line, block = BLOCKS[name]
    if "Sideband" in block:
        request.getfixturevalue("job")
    code = compile("\n" * (line - 1) + block, str(page), "exec")  # errors point at the page's line
    names = make_names(page, block) | {"__name__": "__main__"}
    exec(code, names)

    if "use_backend(trainer.model" in block or "packing=True" in block:
        report = tsugi_kpool.use_backend(names["trainer"].model if "trainer" in names else names["model"])
        assert report.packed_share < 1 and report.fast_calls and {*report.fallback_calls} <= IDLE, report
        assert {*report.rewrite_calls["packing"].fallback_calls} <= {"the pass generates with a cache"}, report
        assert "with all logits" not in str(report), report


def test_code_blocks_are_found():
    assert {page.name for page, _, _ in BLOCKS.values()} >= {"README.md", "distributed.md", "pool.md", "migrating.md"}
    assert sum(block.count("\n") for _, _, block in BLOCKS.values()) > 60


def test_readme_example_accelerates_and_saves(offline, capsys):
    _, block = blocks_of(ROOT / "README.md")[0]
    exec(block, {})
    assert "14 of 14 LoRA layers accelerated" in capsys.readouterr().out
    assert peft.PeftConfig.from_pretrained("lora").peft_type == "LORA"


def links_of(page: Path) -> list[str]:
    text = re.sub(r"^```.*?^```$", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)
    return re.findall(r"\]\(([^)\s]+)\)", text) + re.findall(r"^\[[^\]]+\]: (\S+)$", text, re.MULTILINE)


def headings_of(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for a page's headings."""
    text = re.sub(r"^```.*?^```$", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)
    titles = re.findall(r"^#+ (.*)$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles}


@pytest.mark.parametrize("page", PAGES + GUIDES, ids=lambda page: page.name)
def test_links_resolve(page):
    for link in links_of(page):
        path, _, heading = link.partition("#")
        if GITHUB.match(path):
            target = ROOT / GITHUB.sub("", path)
        elif path.startswith("http"):
            continue
        else:
            target = (page.parent / path) if path else page
        assert target.exists(), f"{page.name} links to {link}"
        assert not heading or heading in headings_of(target), f"{page.name} links to {link}"


def test_the_manual_stays_short():
    assert sum(len(page.read_text().split()) for page in PAGES) <= 25_000
    assert len((ROOT / "CONTRIBUTING.md").read_text().split()) <= 2_500


FILE = re.compile(r"`([\w./-]+\.(?:rs|py|cu|cuh|h|cpp|md|toml|jsonl?|svg))`")
#: File names in the manual are relative to one of these.
FOLDERS = ["", "python/tsugi_kpool"]
DEFINED = {
    match.group(1)
    for path in [*(ROOT / "tests").rglob("*.py"), *(ROOT / "tests").rglob("*.rs"), *(ROOT / "src").rglob("*.rs")]
    for match in re.finditer(r"^ *(?:def|fn) (\w+)", path.read_text(), re.MULTILINE)
}


@pytest.mark.parametrize("page", PAGES + GUIDES, ids=lambda page: page.name)
def test_named_files_and_tests_exist(page):
    text = page.read_text()
    for name in FILE.findall(text):
        if "foo" not in name and name not in EXTERNAL_FILES:
            assert any((ROOT / folder / name).exists() for folder in FOLDERS), f"{page.name} names {name}"
    for name in re.findall(r"`(test_\w+)`", text):
        assert name in DEFINED, f"{page.name} names {name}"


def test_generated_tables_match_results():
    for page, table in tables.tables():
        assert table in page.read_text(), "run python -m tools.tables"


@pytest.mark.skipif(sys.version_info < (3, 11), reason="tomllib")
def test_version_comes_from_cargo_toml():
    import tomllib

    cargo = tomllib.loads((ROOT / "Cargo.toml").read_text())["package"]
    lock = tomllib.loads((ROOT / "Cargo.lock").read_text())["package"]
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert "version" in project["dynamic"] and "version" not in project
    assert tsugi_kpool.__version__ == cargo["version"]
    assert [package["version"] for package in lock if package["name"] == cargo["name"]] == [cargo["version"]]
    if tsugi_kpool.ops.available():
        assert tsugi_kpool.ops.native.build_info()["version"] == cargo["version"]
