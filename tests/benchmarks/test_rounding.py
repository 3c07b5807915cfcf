"""The rounding benchmark measures the errors that the manual gives."""

import json

import pytest
import torch

from benches.steps import rounding
from tsugi_kpool.backend.frozen import quantized


@pytest.mark.usefixtures("precision")
def test_each_precision_has_the_error_of_its_kernel():
    medium, high, highest = rounding.matmul_errors()

    assert torch.get_float32_matmul_precision() == "highest"
    assert 0 < highest["output_error"] < 2e-6
    if "int16" in quantized.KERNELS[torch.float32]:
        assert 2e-5 < high["output_error"] < 2e-4
    if torch.float32 in quantized.INT8_KERNELS:
        assert 5e-3 < medium["gradient_error"] < 2e-2


@pytest.mark.long("loads a pretrained model")
@pytest.mark.exhaustive
def test_command_stores_the_differences_from_llm_int8_and_between_batches(tmp_path):
    rounding.main(["--rows", "2", "--json", str(tmp_path / "out.json")])

    *_, llm_int8, peft, ours, batches = json.loads((tmp_path / "out.json").read_text())["rounding"]
    assert 2e-3 < llm_int8["output_error"] < 2e-2
    assert batches["tokens"] == 30
    assert 0 < ours["mean_shift"] < 2 * peft["mean_shift"]
    assert batches["mean_shift"] < 2 * peft["mean_shift"]
