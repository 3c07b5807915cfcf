"""``tsugi-kpool bench --verify`` on a GPU, as the issue template asks for it."""

import dataclasses
import json
import os
import platform

import pytest
import torch

from tsugi_kpool.__main__ import main
from tsugi_kpool.cli.bench import limits, timing
from tsugi_kpool.ops import selftest_families, selftest_times


@pytest.mark.parametrize(
    "selection",
    [
        pytest.param(["--operators", "lora_delta", "buffer_variance", "--dtype", "bfloat16"], id="two operators"),
        pytest.param([], id="all", marks=pytest.mark.exhaustive),
    ],
)
def test_the_report_has_every_family_and_no_names(selection, monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(timing, "_MAX_ROUNDS", 1)
    monkeypatch.setattr(limits, "_MATMUL_S", 0)
    monkeypatch.setattr(selftest_times, "_ROUNDS", 1)
    monkeypatch.setattr(selftest_families, "TOKENS", 4)
    monkeypatch.setattr(selftest_families, "WIDTH", 128)
    for name, family in selftest_families.FAMILIES.items():
        paths = [(torch.float16,)] * (name == "gated")
        monkeypatch.setitem(selftest_families.FAMILIES, name, dataclasses.replace(family, paths=paths))

    assert main(["bench", "--verify", "--sizes", "tiny", "--json", "report.json", *selection]) == 0
    text = (tmp_path / "report.json").read_text()
    report = json.loads(text)
    assert "Please attach report.json" in capsys.readouterr().out
    assert report["gpu"]["capability"] == "{}.{}".format(*torch.cuda.get_device_capability())
    assert os.sep not in text and f'"{platform.node()}"' not in text

    has_lora = torch.cuda.get_device_capability() >= (8,)
    families = {family["name"]: family for family in report["families"]}
    assert [*families] == [*selftest_families.FAMILIES] and [*families["gated"]["seconds"]] == ["gated in float16"]
    assert families["LoRA"]["is_supported"] == has_lora
    for row in report["rows"]:
        assert bool(row["seconds"]) == row["is_supported"] == (has_lora or not row["operator"].startswith("lora_"))
