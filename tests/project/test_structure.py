"""The layering of imports, without cycles. In particular, ``sync`` and ``comm`` never import ``pool``."""

from __future__ import annotations

import ast
import graphlib
import importlib.util
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
spec = importlib.util.spec_from_file_location("imports_tool", ROOT / "tools" / "imports.py")
imports = importlib.util.module_from_spec(spec)
spec.loader.exec_module(imports)

DISTRIBUTED = {"handle", "checkpoints", "diagnostics", "comm"}
#: What each package or module may import, besides its own files and UTILITIES.
BELOW = {
    "cli": {
        "base_record",
        "finetuning",
        "data",
        "attachment",
        "pool",
        "sync",
        "runlog",
        "comm",
        "adapters",
        "backend",
        "ops",
    },
    "finetuning": {"base_record", "data", "hf_trainer", "attachment", "sync", "runlog", *DISTRIBUTED, "backend", "ops"},
    "hf_trainer": {"attachment", "pool", "sync", "runlog", *DISTRIBUTED},
    "step_functions": {"attachment", "handle"},
    "config": {"pool"},
    "attachment": {"pool", "sync", "runlog", *DISTRIBUTED, "ops"},
    "pool": {"base_record", "sideband", "sync", *DISTRIBUTED, "adapters", "backend", "ops"},
    "sideband": {"comm", "ops"},
    "sync": {"sideband", "runlog", *DISTRIBUTED, "ops"},
    "runlog": {"base_record", "comm", "ops"},
    "handle": {*DISTRIBUTED, "backend", "ops"},
    "checkpoints": {"comm", "ops"},
    "diagnostics": set(),
    "base_record": {"comm"},
    "comm": {"ops"},
    "adapters": {"base_record", "comm", "backend"},
    "backend": {"ops"},
    "ops": set(),
    "data": set(),
}
#: The parts of a package. Each imports only earlier ones.
PARTS = {
    "finetuning.": "errors progress console config disk dataset folder open_file gguf models reading scoring goal "
    "result tasks planning training export prediction run api",
    "finetuning.gguf.": "errors families text read write",
    "backend.": "core frozen lora rewrites report subclasses merged injection swap check",
    "backend.rewrites.": "base probing layers packing graphs head generation table backbones decisions planning "
    "reading other_models passes hint int8_forward compiled model walks installation",
    "data.": "rows files dialogue questions tokens examples",
    "ops::": "scratch arguments activations lora layers experts head decode sync",
}
UTILITIES = {"util", "_version"}
#: Modules that nothing in the package imports.
ENTRY_POINTS = {"__init__", "__main__", "autoload"}
#: Members of named tuples, torch and PEFT, whose names begin with an underscore too.
FOREIGN = {
    "_asdict",
    "_enable_peft_forward_hooks",
    "_fields",
    "_is_any_autocast_enabled",
    "_replace",
    "_sleep",
    "_version",
}


def violations(graph: dict[str, set[str]]) -> list[str]:
    found = []
    for name, others in graph.items():
        package_name = name.partition(".")[0]
        if name in ENTRY_POINTS:
            continue
        allowed = {package_name, *UTILITIES, *BELOW.get(package_name, ())} if package_name in BELOW else {"util"}
        found += [f"{name} imports {other}" for other in others if other.partition(".")[0] not in allowed]
    return found


def test_modules_import_only_lower_layers():
    graph = imports.python_graph(ROOT)
    assert {name.partition(".")[0] for name in graph} == {*BELOW, *UTILITIES, *ENTRY_POINTS}
    assert violations(graph) == []


@pytest.mark.parametrize("package", PARTS)
def test_the_parts_of_a_package_import_in_one_direction(package):
    graph = imports.rust_graph(ROOT) if "::" in package else imports.python_graph(ROOT)
    order = PARTS[package].split()
    parts = {name: re.match(r"\w+", name.removeprefix(package))[0] for name in graph if name.startswith(package)}
    assert set(parts.values()) == set(order)

    layers = {name: order.index(part) for name, part in parts.items()}
    assert [(name, other) for name in layers for other in graph[name] if layers.get(other, 0) > layers[name]] == []


@pytest.mark.parametrize("graph", [imports.python_graph, imports.rust_graph])
def test_no_import_cycles(graph):
    imports.floors(graph(ROOT))


def test_no_private_member_is_used_across_packages():
    defined, used = {}, []
    for path in (package := ROOT / "python" / "tsugi_kpool").rglob("*.py"):
        home = path.relative_to(package).parts[0].removesuffix(".py")
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Attribute) and getattr(node.value, "id", "") not in ("self", "cls"):
                is_exempt = "super()" in (owner := ast.unparse(node.value)) or owner == "torch.ops.tsugi"
                used += [] if is_exempt else [(home, node.attr)]
            elif isinstance(node, ast.ImportFrom) and node.level:
                used += [(home, alias.name) for alias in node.names]
            elif isinstance(getattr(node, "ctx", None), ast.Store) or isinstance(node, (ast.FunctionDef, ast.ClassDef)):
                name = getattr(node, "attr", None) or getattr(node, "id", None) or getattr(node, "name", "")
                defined.setdefault(name, set()).add(home)
    private = {(home, name) for home, name in used if name.startswith("_") and not name.startswith("__")}
    assert [
        (home, name) for home, name in private if home not in defined.get(name, [home]) and name not in FOREIGN
    ] == []


def test_one_module_knows_the_system():
    files = (ROOT / "python").rglob("*.py")
    assert [file.name for file in files if re.search(r"sys\.platform|os\.name\b", file.read_text())] == ["system.py"]


def test_only_their_own_tests_import_the_benchmarks():
    tests = ROOT / "tests"
    importers = [
        path for path in tests.rglob("*.py") if re.search(r"^\s*(from|import) benches", path.read_text(), re.M)
    ]
    assert {path.parent for path in importers} == {tests / "benchmarks"}


@pytest.fixture
def checkout(tmp_path):
    """Return a function that creates a checkout with the given files."""

    def build(files: dict[str, str]) -> Path:
        for name, text in files.items():
            path = tmp_path / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
        return tmp_path

    return build


@pytest.mark.parametrize(
    "line, target",
    [
        ("from ..pool.step import Step", "pool.step"),
        ("from ..pool import step", "pool.step"),
        ("from .. import pool", "pool"),
        ("import tsugi_kpool.pool.step", "pool.step"),
        ("from tsugi_kpool.pool import step as s", "pool.step"),
        ("def f():\n    from ..pool import step", "pool.step"),
        ("if TYPE_CHECKING:\n    from ..pool.step import Step", "pool.step"),
    ],
)
def test_upward_import_is_found(checkout, line, target):
    package = "python/tsugi_kpool"
    files = {f"{package}/{package_name}/__init__.py": "" for package_name in ("pool", "ops")}
    root = checkout(
        files | {f"{package}/__init__.py": "", f"{package}/pool/step.py": "", f"{package}/ops/low.py": line}
    )
    assert violations(imports.python_graph(root)) == [f"ops.low imports {target}"]


@pytest.mark.parametrize(
    "line",
    [
        "use crate::b::Thing;",
        "use crate::{error::Error, b::{self, Thing}};",
        "use super::b;",
        "pub use crate::b::*;",
        "fn f() { crate::b::g() }",
        '#[cfg(feature = "extension")]\nuse crate::b;',
    ],
)
def test_rust_cycle_is_found(checkout, line):
    root = checkout({"src/lib.rs": "", "src/a.rs": line, "src/b.rs": "use crate::a::A;", "src/error.rs": ""})
    with pytest.raises(graphlib.CycleError):
        imports.floors(imports.rust_graph(root))


def test_rust_test_imports_are_ignored(checkout):
    tests = "#[cfg(test)]\nmod tests {\n    use crate::b::B;\n}\n// use crate::b;"
    root = checkout({"src/lib.rs": "", "src/a.rs": tests, "src/b.rs": "use crate::a::A;"})
    assert imports.floors(imports.rust_graph(root)) == {"a": 0, "b": 1}
