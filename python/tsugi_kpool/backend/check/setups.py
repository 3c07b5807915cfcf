"""The temporary changes that ``check_backend`` makes to a model. Each is undone, also after an error."""

import contextlib
import functools
import random
import re
from collections.abc import Iterator, Mapping

import numpy as np
import torch
from peft.tuners.lora import LoraLayer, LoraModel
from torch import Tensor, nn

from ..core.plan import is_linear
from ..core.sharding import is_shard, whole
from ..frozen.quantized import HALF
from ..rewrites.probing.probe import noise
from .ranks import write_shard
from .steps import autocast_dtypes, devices_of, generator_states, set_generator_states

#: The rounding that ``torch.set_float32_matmul_precision`` allows: that of TF32 and of bfloat16.
_FLOAT32_EPS = {"tf32": 2**-10, "bf16": 2**-7}
#: The attributes of modules and configs that hold a rate of dropout or of noise.
_RATE = re.compile("drop|jitter")
#: The size of an adapter's output, relative to its input, after its zero factor is filled. Training leads to as much.
_ADAPTER_GAIN = 0.03


@contextlib.contextmanager
def training(model: nn.Module) -> Iterator[None]:
    """Turn training mode on, and afterwards undo what the passes have changed."""
    gradients = {parameter: parameter.grad for parameter in model.parameters()}
    # Some modules replace a buffer instead of writing to it, together with a number that describes it.
    buffers = {module: dict(module._buffers) for module in model.modules() if module._buffers}
    attributes = {module: {k: v for k, v in vars(module).items() if type(v) in (int, float)} for module in buffers}
    values = {buffer: buffer.clone() for buffer in model.buffers()}
    modes = {module: module.training for module in model.modules()}
    of_torch, of_numpy, of_python = generator_states(devices_of(model)), np.random.get_state(), random.getstate()

    try:
        for module in modes:  # batch normalization would refuse a single row, and PEFT's tuner adapter_names
            module.training = not isinstance(module, nn.modules.batchnorm._BatchNorm | LoraModel)
        yield
    finally:
        for module, mode in modes.items():
            module.training = mode
        for parameter, gradient in gradients.items():
            parameter.grad = gradient
        for module, own in buffers.items():
            module._buffers.update(own)
            vars(module).update(attributes[module])
        for buffer, value in values.items():
            buffer.data.copy_(value)

        set_generator_states(of_torch)
        np.random.set_state(of_numpy)
        random.setstate(of_python)
        torch.clear_autocast_cache()


@contextlib.contextmanager
def with_values(values: Mapping[nn.Parameter, Tensor]) -> Iterator[None]:
    """Give parameters other values. Their own memory is not written, unless they are sharded."""
    with contextlib.ExitStack() as undo:
        for parameter, value in values.items():
            if is_shard(parameter):
                undo.callback(write_shard, parameter, whole(parameter).clone())
                write_shard(parameter, value)
            else:
                undo.callback(setattr, parameter, "data", parameter.data)
                parameter.data = value.to(parameter)
        yield


def with_nonzero_adapters(model: nn.Module) -> contextlib.AbstractContextManager[None]:
    """Fill the factor that a new adapter has at zero. The other factor would get no gradient, and dropout no effect."""
    values: dict[nn.Parameter, Tensor] = {}
    for layer in (module for module in model.modules() if isinstance(module, LoraLayer)):
        factors = [(name, getattr(each, "weight", each)) for name, each in layer.lora_B.items()]
        for name, factor in (*factors, *layer.lora_embedding_A.items()):
            is_usual = type(factor) is nn.Parameter or is_shard(factor)
            if is_usual and factor.requires_grad and not whole(factor).any():
                size = _ADAPTER_GAIN / (abs(float(layer.scaling[name])) or 1) / layer.r[name] ** 0.5
                values[factor] = size * noise(*factor.shape, seed=len(values))
    return with_values(values)


@contextlib.contextmanager
def without_dropout(model: nn.Module) -> Iterator[None]:
    """Set all rates to zero. Evaluation mode would also change packing, checkpointing and bitsandbytes' kernels."""
    holders = [each for module in model.modules() for each in (module, vars(module).get("config"))]
    rates = [
        (vars(holder), name, value)
        for holder in holders
        for name, value in getattr(holder, "__dict__", {}).items()
        if type(value) is float and _RATE.search(type(holder).__name__.lower() if name == "p" else name)
    ]
    try:
        for attributes, name, _ in rates:
            attributes[name] = 0.0
        yield
    finally:
        for attributes, name, value in rates:
            attributes[name] = value


def epsilon_of(model: nn.Module) -> float:
    """Return the relative rounding of the coarsest arithmetic that the model's matmuls may use."""
    devices = devices_of(model)
    dtypes = {each.dtype for each in model.parameters()} | autocast_dtypes(devices)
    dtypes |= {vars(module).get("compute_dtype", torch.float32) for module in model.modules()}

    precision = torch._C._get_fp32_precision_getter("mkldnn" if len(devices) == 1 else "cuda", "matmul")
    of_float32 = _FLOAT32_EPS.get(precision, torch.finfo(torch.float32).eps)
    return max([of_float32, *(torch.finfo(dtype).eps for dtype in HALF if dtype in dtypes)])


@contextlib.contextmanager
def rounding_differently(model: nn.Module, seed: int) -> Iterator[None]:
    """Move the outputs of the linear layers and convolutions, and their gradients, by about one rounding error.

    That measures the rounding without a copy of the model in a wider dtype. Each layer has its own generator, so
    recomputation moves its output in the same way.
    """
    least = epsilon_of(model)

    def move(seed: int, values: Tensor) -> Tensor:
        eps = max(torch.finfo(values.dtype).eps, least)
        generator = torch.Generator(values.device).manual_seed(seed)
        return values + values.detach() * torch.empty_like(values).uniform_(-eps / 2, eps / 2, generator=generator)

    def hook(seed: int, module: nn.Module, inputs: object, output: object) -> object:
        if not (isinstance(output, Tensor) and output.is_floating_point()):
            return output
        moved = move(seed, output)
        if moved.requires_grad:
            moved.register_hook(functools.partial(move, seed + 1))
        return moved

    seeds = random.Random(seed)
    with contextlib.ExitStack() as hooks:
        for layer in _matmul_layers(model):
            hooks.enter_context(layer.register_forward_hook(functools.partial(hook, seeds.getrandbits(31))))
        yield


def _matmul_layers(module: nn.Module) -> Iterator[nn.Module]:
    if isinstance(module, LoraLayer | nn.Linear | nn.modules.conv._ConvNd) or is_linear(module):
        yield module
    else:
        for child in module.children():
            yield from _matmul_layers(child)
