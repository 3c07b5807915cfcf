"""``tsugi-kpool bench`` checks and times every operator. No test asserts a speed."""

import getpass
import importlib.util
import json
import platform
from pathlib import Path

import pytest
import torch

from tsugi_kpool import __version__, ops
from tsugi_kpool.__main__ import main
from tsugi_kpool.cli.bench import catalog, command, compiler, limits, measure, table, timing
from tsugi_kpool.cli.bench.accuracy import Expected, WrongResult
from tsugi_kpool.cli.bench.anonymous import anonymous
from tsugi_kpool.cli.bench.case import DTYPES, SIZES, Work
from tsugi_kpool.cli.bench.catalog import Entry
from tsugi_kpool.cli.options import read_options
from tsugi_kpool.ops import reference, selftest

ROOT = Path(__file__).resolve().parents[2]
CPU = torch.device("cpu")
TINY = ["bench", "--device", "cpu", "--sizes", "tiny"]
EAGER = [*TINY, "--compile-seconds", "0"]


@pytest.fixture(autouse=True)
def short_timings(monkeypatch):
    monkeypatch.setattr(timing, "_BATCH_S", 1e-6)
    monkeypatch.setattr(timing, "_MAX_ROUNDS", 1)
    monkeypatch.setattr(limits, "_MATMUL_S", 0)
    monkeypatch.setattr(measure, "_HOPELESS", float("inf"))


def test_every_operator_is_checked_and_timed(tmp_path, capsys):
    assert main([*EAGER, "--json", str(tmp_path / "rows.json")]) == 0
    printed = capsys.readouterr().out
    results = json.loads((tmp_path / "rows.json").read_text())

    assert {row["operator"] for row in results["rows"]} == set(ops.OPERATIONS)
    assert results["threads"] == torch.get_num_threads() and results["machine"] in printed
    assert all(row["seconds"] and row["memory_limit_s"] and row["eager_s"] for row in results["rows"])
    assert all(f"\n{name} " in printed for name in (*ops.OPERATIONS, "limit", "eager"))
    assert "\ncompiled " not in printed

    # Some CPUs lack oneDNN's bfloat16, and torch's variance in bfloat16 is too coarse. All other peers are right.
    assert all(row["dtype"] == "bfloat16" for row in results["rows"] if row["excluded"])


@pytest.mark.parametrize("operator", sorted(set(ops.OPERATIONS) - {"sparse_pack"}))
def test_the_peers_for_the_compiler_compute_the_operators(operator):
    for dtype in catalog.OPERATORS[operator].dtypes:
        case = Entry(operator, dtype, "tiny").build(CPU)
        Expected(operator, case.arguments).check(case.compiled(lambda function: function))


@pytest.mark.long("runs Inductor")
@pytest.mark.exhaustive
def test_every_peer_compiles(tmp_path):
    assert main([*TINY, "--dtype", "float32", "--compile-seconds", "1e6", "--json", str(tmp_path / "rows.json")]) == 0
    rows = json.loads((tmp_path / "rows.json").read_text())["rows"]
    assert [row["operator"] for row in rows if not row["compiled_s"]] == ["sparse_pack"]


def test_a_compiled_peer_is_checked_against_the_inputs_from_before_the_timings(monkeypatch, capsys):
    monkeypatch.setattr(compiler, "_problem", lambda device: None)
    monkeypatch.setattr(measure, "compile_function", lambda function: function)
    assert main([*TINY, "--compile-seconds", "1e6", "--operators", "sideband_drain_"]) == 0
    printed = capsys.readouterr().out
    assert "\ncompiled " in printed and "left out" not in printed


def test_a_missing_compiler_is_reported_once(monkeypatch, capsys):
    def fail(*_, **__):
        raise RuntimeError("No working C++ compiler found\nand a long trace")

    monkeypatch.setattr(torch, "compile", fail)
    assert main([*TINY, "--operators", "lora_delta"]) == 0
    printed = capsys.readouterr().out
    assert printed.count("compile") == 2 and "torch.compile is left out: No working C++ compiler found\n" in printed


def test_one_wrong_element_is_found():
    case = Entry("lora_delta", "float32", "tiny").build(CPU)

    def wrong(*arguments):
        y = reference.lora_delta(*arguments)
        y[3, 5] += 0.01
        return y

    with pytest.raises(WrongResult, match="result 0 has an error of .*, above 0.0001"):
        Expected("lora_delta", case.arguments).check(wrong)


def test_a_wrong_operator_is_not_timed_and_the_others_are(monkeypatch, tmp_path, capsys):
    right = reference.buffer_variance
    monkeypatch.setattr(reference, "buffer_variance", lambda *arguments: right(*arguments) * 1.001)
    options = ["--operators", "buffer_variance", "wire_pack", "--dtype", "float32", "--json", str(tmp_path / "r.json")]
    assert main([*EAGER, *options]) == 1

    wrong, other = json.loads((tmp_path / "r.json").read_text())["rows"]
    assert wrong["seconds"] is None and other["seconds"]
    assert "FAILED: buffer_variance in float32, 8 x 2,304: WrongResult: result 0" in capsys.readouterr().out


@pytest.mark.parametrize(
    "operator, work",
    [
        ("lora_shrink", Work(read=16 * 128 * 2 + 16 * 128 * 4, written=16 * 16 * 4, flops=2 * 16 * 128 * 16)),
        ("lora_expand_", Work(read=16 * 16 * 4 + 128 * 16 * 4, updated=16 * 128 * 2, flops=2 * 16 * 128 * 16)),
        ("sideband_accumulate_", Work(read=9216 * 2, updated=9216 * 4, read_again=9216 * 2)),
    ],
)
def test_the_bytes_that_must_move(operator, work):
    assert Entry(operator, "mixed", "tiny").build(CPU).work == work


@pytest.mark.parametrize("matmul_s, rate, share", [(1e-4, "4.00 GB/s", "25%"), (1e-3, "500 GFLOP/s", "50%")])
def test_a_row_shows_its_lower_limit(matmul_s, rate, share):
    row = measure.Row("lora_shrink", "float32", "large", 16, seconds=2e-3, bytes=8_000_000, flops=10**9)
    row.memory_limit_s, row.matmul_limit_s, row.eager_s = 5e-4, matmul_s, {"slow": 9e-3, "fast": 3e-3}
    cells = table.cells(row)
    assert (cells["time"], cells["rate"], cells["limit"]) == ("2.00 ms", rate, share)
    assert (cells["eager"], cells["best eager torch"], cells["compiled"]) == ("1.50x", "fast", "-")


@pytest.mark.parametrize("seconds, sizes", [(1e-4, ["small", "large"]), (1.0, ["tiny"])])
def test_a_slow_device_gets_the_tiny_size(monkeypatch, seconds, sizes):
    monkeypatch.setattr(command, "seconds_per_call", lambda *_: seconds)
    assert command.default_sizes(CPU) == command.default_sizes(CPU, failed_families=["LoRA"]) == sizes


def test_the_options_accept_every_size_and_dtype():
    assert read_options(["bench", "--sizes", *SIZES]).sizes == [*SIZES]
    assert [read_options(["bench", "--dtype", dtype]).dtype for dtype in DTYPES] == [*DTYPES]


def test_the_options_after_a_name_are_the_benchmarks():
    options = read_options(["bench", "layer", "--json", "x", "--d", "float32"])
    assert options.arguments == ["layer", "--json", "x", "--d", "float32"] and options.json is None


def test_a_family_that_fails_its_self_test_is_not_called(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(selftest, "fault", lambda *_: f"it timed out; delete {tmp_path / 'verdict.json'} to retry")
    options = ["--operators", "lora_delta", "wire_pack", "--dtype", "float32", "--json", str(tmp_path / "r.json")]
    assert main([*EAGER, "--verify", *options]) == 1

    results = json.loads((tmp_path / "r.json").read_text())
    assert [family["failure"] for family in results["families"]] == ["it timed out; delete <path> to retry"]
    assert [row["failure"] for row in results["rows"]] == ["its kernels failed the self-test", None]
    assert "self-test of LoRA: FAILED: it timed out" in capsys.readouterr().out


@pytest.mark.parametrize(
    "message, shared",
    [
        ("cannot open '/srv/ada/x.so': gone", "cannot open '<path>': gone"),
        ("no file /home/Ada Byron/.cache/x", "no file <path>"),
        (r"C:\Users\ada\cl.exe or \\share\ada failed", "<path> or <path> failed"),
        ("ada@lab-7 has no adapter", "<user>@<host> has no adapter"),
        ("30 GB/s, see https://pytorch.org/docs", "30 GB/s, see https://pytorch.org/docs"),
    ],
)
def test_messages_lose_paths_and_names(monkeypatch, message, shared):
    monkeypatch.setenv("HOME", "/home/Ada Byron")
    monkeypatch.setattr(getpass, "getuser", lambda: "ada")
    monkeypatch.setattr(platform, "node", lambda: "lab-7")
    assert anonymous(message) == shared


def test_the_issue_template_and_the_notebook_name_the_command_and_the_wheel():
    template = ROOT / ".github" / "ISSUE_TEMPLATE" / command.REPORT_URL.partition("template=")[2]
    notebook = ROOT / "docs" / "notebooks" / "gpu_report.ipynb"
    for path in template, notebook, ROOT / "docs" / "gpu.md":
        assert "tsugi-kpool bench --verify --json gpu-report.json" in path.read_text()

    wheel = f"tsugi_kpool-{__version__}-cp310-abi3-manylinux_2_28_x86_64.whl"
    assert all(text in notebook.read_text() for text in (command.REPORT_URL, f"/download/v{__version__}", wheel))


def test_plot(tmp_path):
    assert main([*EAGER, "--operators", "wire_pack", "--plot", str(tmp_path / "plot.svg")]) == 0
    assert "wire_pack, float32" in (tmp_path / "plot.svg").read_text()


@pytest.mark.parametrize(
    "options, message",
    [
        ("--operators lora", "--operators has 'lora'; the operators are lora_shrink, "),
        ("--operators wire_pack --dtype bfloat16", "--dtype is bfloat16, but wire_pack has no such case"),
        ("--device cuda:99", "--device is 'cuda:99'; the operators can be timed on cpu"),
        ("--json absent/rows.json", "it must be a file in an existing folder"),
        ("--plot plot.txt", "--plot is plot.txt; it must end in .png, .svg or .pdf"),
        ("--plot plot.png", "--plot needs matplotlib"),
        ("--threads 1 layer", "--threads is for the operators, not for 'layer'"),
    ],
)
def test_bad_options_are_refused_before_any_timing(options, message, monkeypatch, capsys):
    find_spec = importlib.util.find_spec
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None if name == "matplotlib" else find_spec(name))
    assert main(["bench", *options.split()]) == 1
    printed = capsys.readouterr()
    assert message in printed.err and not printed.out
