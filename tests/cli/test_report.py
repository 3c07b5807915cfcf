"""``report`` on real diagnostics, and on corrupt or unrelated files."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from html.parser import HTMLParser
from pathlib import Path

import pytest
import torch

from support.pool_models import pool_model, tiny_gpt2
from tsugi_kpool import attach
from tsugi_kpool.__main__ import main
from tsugi_kpool.cli import report as reports
from tsugi_kpool.cli.report import runs
from tsugi_kpool.cli.report.charts import Axis, Line, plot

ROOT = Path(__file__).parents[2]
LINK = ROOT / "benches" / "results" / "pool" / "link-epyc" / "link-50-20.jsonl"
HELD = dict(aggregation_mode="buffer_convergence", trigger="noise_scale", buffer_capacity=4, fire_cost=50.0)


class Page(HTMLParser):
    """Extracts a report's text and checks that all elements are closed."""

    def __init__(self, html: str):
        super().__init__()
        self.html, self.open, self.text, self.attributes = html, [], "", []
        self.feed(html)
        assert self.open == []

    def handle_starttag(self, tag, attributes):
        self.handle_startendtag(tag, attributes)
        if tag != "meta":
            self.open.append(tag)

    def handle_startendtag(self, tag, attributes):
        self.attributes += [(tag, *pair) for pair in attributes]

    def handle_endtag(self, tag):
        assert self.open.pop() == tag

    def handle_data(self, data):
        if self.open and self.open[-1] != "style":
            self.text += data + "\n"


def report(folder: Path, *paths: Path) -> Page:
    assert main(["report", *map(str, paths), "--out", str(folder / "page.html")]) == 0
    return Page((folder / "page.html").read_text())


def steps(count: int, **fields) -> str:
    """Return lines of ``steps-rank0.jsonl``."""
    row = {"loss": 2.0, "bytes": 0, "waited_ms": 0.0, "drift_ms": None, "bound_ms": None} | fields
    return "".join(json.dumps({"step": i, "time": 1e9 + i} | row) + "\n" for i in range(count))


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """Train a pool; return its diagnostics folder and its losses."""
    folder, losses = tmp_path_factory.mktemp("runs") / "plain loop", []
    model = pool_model(4, 2, tiny_gpt2(), target_modules=["c_attn"], diagnostics_dir=str(folder), **HELD)
    opt = torch.optim.AdamW((p for p in model.parameters() if p.requires_grad), lr=1e-3)
    pool = attach(model, optimizer=opt)
    x = torch.arange(16).view(2, 8)
    for _ in range(30):
        with pool.step():
            for part in x.split(1):
                loss = model(input_ids=part, labels=part).loss
                loss.backward()
                losses.append(loss.item())
            with torch.no_grad():
                model(input_ids=x, labels=x)  # must not be recorded as training loss
        opt.step()
        opt.zero_grad()
    pool.close()
    return folder, [(a + b) / 2 for a, b in zip(losses[::2], losses[1::2])]


def test_plain_loop_records_losses_and_decisions(run, tmp_path):
    folder, losses = run
    first, *rows = [json.loads(line) for line in (folder / "steps-rank0.jsonl").read_text().splitlines()]
    assert first["run"]["trigger"] == "noise_scale" and first["run"]["n_adapters"] == 4
    assert [row["step"] for row in rows] == list(range(30))
    assert [row["loss"] for row in rows] == pytest.approx(losses)
    page = report(tmp_path, folder)
    assert "plain loop" in page.text and "2 of 4 adapters per step on 1 rank" in page.text
    for title in ("Loss over time", "HOLD and FIRE", "Variance against threshold", "Windows"):
        assert title in page.text
    decided = [json.loads(line) for line in (folder / "decisions-rank0.jsonl").read_text().splitlines()]
    counts = [sum(row["adapter"] == 3 and row["decision"] == what for row in decided) for what in ("FIRE", "HOLD")]
    assert counts[1] > 0 and "adapter 3\n{}\n{}\n".format(*counts) in page.text


def test_page_is_self_contained(run, tmp_path):
    page = report(tmp_path, run[0], LINK)
    assert not re.search(r"https?:|@import|url\(|<script", page.html)
    assert {tag for tag, name, _ in page.attributes if name in ("src", "href")} == set() and page.html.count(
        "<svg"
    ) >= 8
    policy = next(value for _, name, value in page.attributes if name == "content" and "default-src" in value)
    assert "default-src 'none'" in policy


HOSTILE = '</script><script>alert(1)</script>"><img src=x onerror=alert(1)>&amp;'


def test_names_are_escaped(tmp_path):
    folder = tmp_path / "<b>bold & 'quoted'"
    folder.mkdir()
    run = json.dumps({"run": {"trigger": HOSTILE, "aggregation_mode": HOSTILE, "world_size": HOSTILE}, "time": 1e9})
    (folder / "steps-rank0.jsonl").write_text(run + "\n" + steps(3))
    result = {"loss": 1.0, "seconds": 2.0, "curve": [[0.0, 0.0, 2.0], [1.0, 1.0, 1.0]]}
    rows = [[HOSTILE, 0, [result]], ["other", 0, [result]]]
    (tmp_path / "link.jsonl").write_text("\n".join(map(json.dumps, rows)))
    page = report(tmp_path, folder, tmp_path / "link.jsonl")
    assert page.text.count(HOSTILE) >= 2 and folder.name in page.text
    assert "<script>" not in page.html and "<img src=x" not in page.html and "<b>bold" not in page.html


@pytest.mark.sample(5)
@pytest.mark.parametrize(
    "text, expected",
    [
        (steps(5) + '{"step": 5, "ti', "5"),  # still being written, or cut off
        (steps(3) + "\x00garbage\n[1]\n" + steps(5), "2 corrupt lines were skipped"),
        (steps(1), "1"),
        (steps(4, loss=float("nan")), "No loss was recorded"),
        (steps(4, loss=1e99, bytes=-1, drift_ms=1e99, bound_ms=1.0), "Drift between nodes"),
        (steps(4, loss=1e308, drift_ms=1e308), "No loss was recorded"),
        (steps(4, loss="2", bytes=None, waited_ms=[], drift_ms={}), "No loss was recorded"),
        (steps(4).replace("2.0", "9" * 400), "No loss was recorded"),
        (steps(9) + steps(4), "An earlier run in the same folder is not shown"),
        (steps(100_000), "100,000"),
    ],
    ids=["half a line", "garbage", "one step", "NaN", "large", "huge", "wrong types", "400 digits", "two runs", "long"],
)
def test_malformed_diagnostics_are_tolerated(tmp_path, text, expected):
    (tmp_path / "steps-rank0.jsonl").write_text(text)
    page = report(tmp_path, tmp_path)
    assert expected in page.text and len(page.html) < 60_000
    assert not re.search(r'"[^"]*\b(nan|inf)\b', page.html)


@pytest.mark.parametrize(
    "name, text, expected",
    [
        ("none", None, "does not exist"),
        ("folder/other.txt", "", "has nothing to plot: expected a diagnostics_dir"),
        ("folder/steps-rank0.jsonl", "", "has nothing to plot"),
        ("a.json", "", "a.json is empty"),
        ("a.json", "{'a': 1}", "a.json is not JSON"),
        ("a.json", "[" * 100_000, "a.json is not JSON"),
        ("a.json", '{"loss": [1, 2]}', "a.json has nothing to plot: expected a coordinator log, or results of"),
        ("a.jsonl", '["x", 0, []]\n["y", 0, {"loss": "low"}]\n3', "a.jsonl has nothing to plot"),
    ],
)
def test_unusable_input_gives_one_line_error(tmp_path, capsys, name, text, expected):
    path = tmp_path / name
    if text is not None:
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
    given = tmp_path / name.partition("/")[0]
    assert main(["report", str(given), "--out", str(tmp_path / "page.html")]) == 1
    error = capsys.readouterr().err
    assert error.startswith(f"report: {tmp_path}") and expected in error and error.count("\n") == 1
    assert not (tmp_path / "page.html").exists()


def test_output_does_not_overwrite_input(tmp_path, capsys):
    given = tmp_path / "link.jsonl"
    shutil.copy(LINK, given)
    before = given.read_bytes()
    assert main(["report", str(given), "--out", str(given)]) == 1
    assert "would overwrite an input" in capsys.readouterr().err and given.read_bytes() == before
    assert main(["report", str(given), "--out", str(tmp_path)]) == 1
    assert "is a folder; pass a file" in capsys.readouterr().err


def test_resumed_run_is_one_run(tmp_path):
    """Repeated steps count once, and the downtime is excluded."""
    run = '{"run": {"world_size": 2}, "time": %d}\n'
    lost, again = steps(10), steps(10).splitlines(keepends=True)[6:]
    later = "".join(again).replace('"time": 1000', '"time": 2000')
    (tmp_path / "steps-rank0.jsonl").write_text(run % 1e9 + lost + run % (2e9 + 5) + later)
    page = report(tmp_path, tmp_path)
    assert "10" in page.text and "13 s" in page.text  # 9 s before the stop, 4 s after


def test_plot_has_data_table():
    lines = [Line("a", [(0, 0), (10, 100)]), Line("b", [(5, 50), (6, 51)], 1)]
    _, table = plot(lines, Axis("x"), Axis("y"))
    rows = re.findall(r'<th scope="row">(.*?)</th><td>(.*?)</td><td>(.*?)</td>', table)
    assert rows == [("0", "0", "-"), ("5", "50", "50"), ("6", "60", "51"), ("10", "100", "-")]


def test_works_without_matplotlib(run, tmp_path):
    blocked = "import sys; sys.modules['matplotlib'] = None; from tsugi_kpool.__main__ import main; sys.exit(main())"
    command = [sys.executable, "-c", blocked, "report", run[0], "--out", tmp_path / "page.html"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "<svg" in (tmp_path / "page.html").read_text()


def test_coordinator_log_shows_contributions(tmp_path):
    rows = [{"time": 100.0, "added": {"desktop": 30.0}}, {"time": 110.0, "added": {"desktop": 90.0, "laptop <b>": 10}}]
    log = tmp_path / "log.jsonl"
    log.write_text("".join(json.dumps(row) + "\n" for row in rows) + "{damaged")
    (source,) = runs.read(log)
    assert source.added == {"desktop": [(0.0, 30.0), (10.0, 90.0)], "laptop <b>": [(10.0, 10.0)]}
    html = reports.page([source])
    assert "2 workers" in html and ">90.0%<" in html and "laptop &lt;b&gt;" in html and "laptop <b>" not in html
