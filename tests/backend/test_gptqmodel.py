"""GPTQ and AWQ checkpoints, computed by GPTQModel's own layers. It needs a newer torch, so run `make test-latest`."""

import importlib.util
import json
import warnings

import pytest
import safetensors.torch
import torch
import transformers

from decoders import error
from support.setup_gains import COLUMNS, GAINS
from support.setup_steps import Setup, save_model, train
from support.sync_worker import launch

pytestmark = pytest.mark.skipif(not importlib.util.find_spec("gptqmodel"), reason="run `make test-latest`")
GROUP = 32


def quantized_layer(method, outputs, inputs):
    """Random 4-bit codes around the zero point 8, which GPTQ stores as 7."""
    groups = inputs // GROUP
    zero = 0x77777777 if method == "gptq" else 0x88888888 - 2**32
    shape = (inputs // 8, outputs) if method == "gptq" else (inputs, outputs // 8)
    tensors = {
        "qweight": torch.randint(-(2**31), 2**31, shape).int(),
        "qzeros": torch.full((groups, outputs // 8), zero, dtype=torch.int32),
        "scales": (0.01 + 0.01 * torch.rand(groups, outputs)).half(),
    }
    return tensors | ({"g_idx": torch.arange(inputs, dtype=torch.int32) // GROUP} if method == "gptq" else {})


def save_quantized(folder, method):
    save_model(folder, dtype=torch.float16)
    tensors = safetensors.torch.load_file(folder / "model.safetensors")
    for name in [name for name in tensors if name.endswith("_proj.weight")]:
        layer = quantized_layer(method, *tensors.pop(name).shape)
        tensors |= {name.replace("weight", part): tensor for part, tensor in layer.items()}
    safetensors.torch.save_file(tensors, folder / "model.safetensors", {"format": "pt"})

    config = json.loads((folder / "config.json").read_text())
    config["quantization_config"] = dict(quant_method=method, bits=4, group_size=GROUP, backend="auto_trainable")
    (folder / "config.json").write_text(json.dumps(config))
    return str(folder)


def compare(rank, folder):
    setup = Setup(load=lambda folder: transformers.AutoModelForCausalLM.from_pretrained(folder, device_map="cpu"))
    without_checkpointing = Setup(load=setup.load, checkpointing=False)
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "use_backend|tsugi_kpool")
        return (
            train(setup, folder, False),
            train(setup, folder, True),
            train(setup, folder, True, dropout=0.2),
            train(without_checkpointing, folder, True, dropout=0.2),
        )


@pytest.mark.parametrize("method", ["gptq", "awq"])
def test_the_line_keeps_its_gain_and_its_gradients(method, tmp_path):
    [(of_peft, ours, with_dropout, not_recomputed)] = launch(1, compare, save_quantized(tmp_path, method), timeout=900)

    assert error(ours.update, of_peft.update) < 0.01
    assert error(with_dropout.update, not_recomputed.update) < 0.01 < 0.1 < error(with_dropout.update, ours.update)
    lacks = {column for column, counted in COLUMNS.items() if not ours.ran.get(counted)}
    assert lacks == {*GAINS["GPTQModel"][1]}, ours.refused
