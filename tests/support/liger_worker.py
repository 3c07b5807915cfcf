"""Run a padded Llama training step with Liger-Kernel and the tsugi backend, and print its error against stock PEFT.

Liger's kernels run on the CPU in Triton's interpreter.
"""

from __future__ import annotations

import importlib
import json
import os
import sys

os.environ["TRITON_INTERPRET"] = "1"

import numpy
import torch
import triton
import triton.language as tl
from peft import LoraConfig, get_peft_model
from transformers import LlamaConfig, LlamaForCausalLM
from triton.runtime import interpreter

from tsugi_kpool import use_backend

convert, patch = interpreter._implicit_cvt, interpreter._patch_lang_tensor


@triton.jit
def rsqrt(x):
    return 1 / tl.sqrt(x)


def convert_floats_too(argument):
    """As the compiler does, and the interpreter does not."""
    if isinstance(argument, float):
        return tl.tensor(interpreter.TensorHandle(numpy.array([argument], numpy.float32), tl.float32), tl.float32)
    return convert(argument)


def patch_index_too(tensor, scope):
    """The interpreter stores scalars as one-element arrays, which recent NumPy does not accept as scalars."""
    patch(tensor, scope)
    scope.set_attr(tensor, "__index__", lambda self: int(self.handle.data.item()))


def adapted() -> torch.nn.Module:
    torch.manual_seed(0)
    # The interpreter's time grows with the tokens. With this width, 66 are enough for the layers to share their input.
    sizes = dict(hidden_size=256, intermediate_size=256, num_hidden_layers=2, vocab_size=1000)
    heads = dict(num_attention_heads=8, num_key_value_heads=4, head_dim=64)
    plain = LlamaForCausalLM(LlamaConfig(**sizes, **heads, use_cache=False))
    config = LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", init_lora_weights=False)
    model = get_peft_model(plain, config, adapter_name="0")
    model.add_adapter("1", config)
    model.base_model.set_adapter(["0", "1"])
    return model


def step(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    ids = torch.randint(3, 1000, (2, 44), generator=torch.Generator().manual_seed(0))
    mask = torch.arange(44) < torch.tensor([[44], [22]])
    loss = model(input_ids=ids, attention_mask=mask.long(), labels=ids.masked_fill(~mask, -100)).loss
    loss.backward()
    return {"loss": loss.detach(), **{name: p.grad for name, p in model.named_parameters() if p.grad is not None}}


def main() -> None:
    from liger_kernel.transformers import apply_liger_kernel_to_llama

    # The interpreter does not implement libdevice.
    importlib.import_module("liger_kernel.ops.rms_norm").rsqrt = rsqrt
    interpreter._implicit_cvt, interpreter._patch_lang_tensor = convert_floats_too, patch_index_too
    expected = step(adapted())

    if sys.argv[1] == "classes":
        apply_liger_kernel_to_llama()
    ours = adapted()
    is_training = sys.argv[2] == "train"  # in evaluation mode, Liger returns logits
    report = use_backend(ours.train(is_training), "tsugi", packing=is_training or None)
    if sys.argv[1] == "instances":  # as under use_liger_kernel=True
        apply_liger_kernel_to_llama(model=ours.get_base_model())

    found = step(ours)
    assert found.keys() == expected.keys()
    errors = [float((found[name] - want).norm() / want.norm()) for name, want in expected.items()]
    print(json.dumps([max(errors), report.fast_calls, report.fallback_calls, report.packed_share]))


if __name__ == "__main__":
    main()
