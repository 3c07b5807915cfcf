"""The native quantizer writes the bytes that bitsandbytes writes."""

import pytest
import torch
from bitsandbytes.functional import get_4bit_type, quantize_4bit
from transformers import AutoModelForCausalLM, BitsAndBytesConfig

from support.causal_models import save_model
from support.good_arguments import misaligned
from tsugi_kpool import fast_quantization
from tsugi_kpool.backend.frozen import quantizer


@pytest.fixture
def calls(monkeypatch):
    found, native = [], quantizer.native
    monkeypatch.setattr(quantizer, "native", lambda *arguments: found.append(1) or native(*arguments))
    return found


def stored(weight, **options):
    codes, state = quantize_4bit(weight, **options)
    return {"codes": codes.view(torch.uint8), **state.as_dict(packed=True)}


def assert_as_bitsandbytes(weight, given=None, **options):
    wanted = stored(weight, **options)
    with fast_quantization():
        torch.testing.assert_close(stored(weight if given is None else given, **options), wanted, rtol=0, atol=0)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("quant_type", ["nf4", "fp4"])
@pytest.mark.parametrize(("blocksize", "rows"), [(32, 1), (64, 301), (4096, 32)])
def test_codes_and_scales_are_equal(dtype, quant_type, blocksize, rows, calls):
    torch.manual_seed(0)
    weight = torch.randn(rows, 384) * torch.logspace(2, -42, rows)[:, None]
    table = get_4bit_type(quant_type, device="cpu").sort().values
    weight[0, :128] = 0
    weight[0, :31] = torch.cat([table, (table[1:] + table[:-1]) / 2])  # ties

    assert_as_bitsandbytes(weight.to(dtype), quant_type=quant_type, blocksize=blocksize)
    assert len(calls) == 1


def test_any_layout_storage_and_thread_count(calls):
    weight, threads = torch.randn(192, 320).bfloat16(), torch.get_num_threads()
    torch.set_num_threads(3)
    try:
        assert_as_bitsandbytes(weight.T, compress_statistics=True)
        assert_as_bitsandbytes(weight, misaligned(weight))
        assert_as_bitsandbytes(weight.flatten()[::2], quant_storage=torch.bfloat16)
    finally:
        torch.set_num_threads(threads)
    assert len(calls) == 3


def test_partial_block_is_left_to_bitsandbytes(calls):
    assert_as_bitsandbytes(torch.randn(7, 33))
    assert not calls


@pytest.mark.parametrize("value", [torch.nan, -torch.inf])
def test_value_that_is_not_finite_spoils_its_scale(value):
    with fast_quantization():
        _, state = quantize_4bit(torch.ones(128).index_fill(0, torch.tensor(70), value))
    assert state.absmax.isfinite().tolist() == [True, False]


def test_model_is_equal_and_the_kernel_is_removed(tmp_path, calls):
    config = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True)
    folder = save_model(tmp_path)
    with fast_quantization(), fast_quantization():
        ours = AutoModelForCausalLM.from_pretrained(folder, quantization_config=config)
    theirs = AutoModelForCausalLM.from_pretrained(folder, quantization_config=config)

    assert len(calls) == 7 * ours.config.num_hidden_layers
    torch.testing.assert_close(ours.state_dict(), theirs.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("values", "entries", "block_size", "message"),
    [
        (torch.ones(64), 16, -64, "block_size is -64"),
        (torch.ones(64), 15, 64, "table has 15 entries"),
        (torch.ones(64).double(), 16, 64, "values is float64"),
        (torch.ones(65), 16, 64, r"values is \[65\]"),
        (torch.ones(2, 64), 16, 64, r"values is \[2, 64\]"),
    ],
)
def test_bad_arguments(values, entries, block_size, message):
    with pytest.raises(RuntimeError, match=message):
        torch.ops.tsugi._quantize_4bit(values, [0.0] * entries, block_size)
