"""Load a model's weights in the checkpoint's own class, in the fastest configuration for this machine."""

import contextlib
import functools
import gc
import os
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import torch
import transformers
from peft import PeftModel, load_peft_weights
from transformers import AutoModelForCausalLM, PreTrainedModel

from ... import ops
from ...backend import use_backend
from ...backend.core.calls import CALLS
from ...backend.frozen import quantized
from ...backend.rewrites.backbones import find_backbones
from ...backend.rewrites.layers import cudnn
from ...data.rows.report import counted
from ...ops.selftest import dtype_name
from ...util.warn import warn_user
from ..config import FinetuneConfig
from ..errors import FinetuneError, loading
from .base_weights import warn_of_other_base, weights_of
from .decoding import decode_if_room, describe_decoding
from .limits import cpu_limit, total_host_memory
from .placement import devices_of
from .source import ModelSource

#: An output embedding this close to another, relative to the median norm, was never trained. SmolLM2's <|im_end|> has
#: 0.015 in the base model, and over 0.13 in the instruction-tuned ones.
_UNLEARNED_DISTANCE = 0.05
#: The share of the main memory that float32 weights may take. Training and other programs need the rest.
_FLOAT32_SHARE = 0.5
#: The share of a GPU's free memory that a decoded GGUF model may take in inference. The cache needs the rest.
_DECODED_SHARE = 0.75
_SENTENCE = "Hello.\nThe ferry leaves at 9, and arrives before noon."


def find_device(config: FinetuneConfig) -> torch.device:
    device = None if config.use_cpu else torch.accelerator.current_accelerator(check_available=True)
    return device or torch.device("cpu")


def choose_dtype(name: str | None, device: torch.device, model_type: str) -> torch.dtype:
    """Return the named dtype, or else 16 bits wherever they are fast and safe."""
    if name is not None:
        return getattr(torch, name)
    if device.type == "cuda":
        if torch.cuda.is_bf16_supported(including_emulation=False):
            return torch.bfloat16
        return torch.float32 if model_type.startswith("gemma3") else torch.float16  # its activations overflow
    if device.type == "mps":
        return torch.bfloat16 if torch.backends.mps.is_macos_or_newer(14, 0) else torch.float32
    if device.type == "cpu" and ops.available():
        return torch.float32 if quantized.KERNELS[torch.bfloat16] == "float32 GEMM" else torch.bfloat16
    return torch.float32


def dtype_for(source: ModelSource, options: FinetuneConfig, device: torch.device) -> torch.dtype:
    """Return the dtype in which a model is loaded: the fastest, unless that would fill a CPU's memory."""
    if source.is_encoder:
        return getattr(torch, options.dtype or "float32")

    dtype = choose_dtype(options.dtype, device, source.config.model_type)
    if options.dtype or dtype is not torch.float32 or device.type != "cpu" or source.shape is None:
        return dtype
    nbytes = weights_of(source).nbytes(options, device, dtype)
    return dtype if nbytes <= _FLOAT32_SHARE * total_host_memory() else torch.bfloat16


def model_class(source: ModelSource, text_only: bool = False) -> Any:
    """Return the class in ``config.architectures``. ``AutoModelForCausalLM`` would rename a multimodal model's layers."""
    config, names = source.config, source.config.architectures or ()
    if source.adapter is not None:  # it may have been trained on the text-only class
        with loading(source.adapter):
            keys = load_peft_weights(source.adapter, device="cpu")
        text_only = not any("language_model" in key or "text_model" in key for key in keys)
    if config.get_text_config() is config or (text_only and type(config) in AutoModelForCausalLM._model_mapping):
        return AutoModelForCausalLM
    if source.trust_remote_code and "AutoModelForCausalLM" in (getattr(config, "auto_map", None) or ()):
        return AutoModelForCausalLM
    own = getattr(transformers, names[0], None) if names else None
    return own if own is not None and own.can_generate() else transformers.AutoModelForImageTextToText


def load_base(source: ModelSource, options: FinetuneConfig, device: torch.device, text_only: bool = False) -> Any:
    """Load the weights, and refuse a checkpoint in which any is missing or misshapen."""
    dtype, cls = dtype_for(source, options, device), model_class(source, text_only)
    if dtype is torch.float16 and not options.dtype and source.chat_settings().get("dtype") == "float32":
        dtype = torch.float32  # training may have left float16
    return load_finite(functools.partial(weights_of(source).load, cls, options, device), dtype, source)


def load_finite(
    load: Callable[[torch.dtype], PreTrainedModel], dtype: torch.dtype, source: ModelSource
) -> PreTrainedModel:
    """Load a model in this dtype, or in float32 if an ordinary sentence overflows in float16."""
    model = load(dtype)
    if dtype is not torch.float16:
        return model

    ids = torch.tensor([source.tokenizer(_SENTENCE).input_ids[:16]], device=model.device)
    with torch.no_grad():
        if model(input_ids=ids).logits.amax(-1).isfinite().all():
            return model

    warn_user(f"the outputs of {source.base} are not finite in float16, so it continues in float32")
    del model
    gc.collect()
    return load(torch.float32)


def load_adapter(base: Any, adapter: str, **arguments: Any) -> Any:
    """Put a saved adapter on ``base``. PEFT would only warn about layers for which it finds no weights."""
    with loading(adapter), warnings.catch_warnings():
        warnings.filterwarnings("error", "Found missing adapter keys")
        try:
            return PeftModel.from_pretrained(base, adapter, torch_device="cpu", **arguments)
        except UserWarning as error:
            raise FinetuneError(
                f"the adapter {adapter} has no weights for some of its layers in {type(base).__name__}. Check that "
                "base_model_name_or_path in its adapter_config.json names the model that it was trained on"
            ) from error


@contextlib.contextmanager
def fast_matmuls() -> Iterator[None]:
    """Let float32 models use the int16 GEMM, or TF32 on a GPU, and use no more threads than a CPU quota allows.

    Nearly every pass has a new shape, so attention avoids cuDNN, except for long rows that recur.
    """
    with cudnn.avoiding(), contextlib.ExitStack() as stack:
        stack.callback(torch.set_float32_matmul_precision, torch.get_float32_matmul_precision())
        torch.set_float32_matmul_precision("high")

        threads, quota = torch.get_num_threads(), cpu_limit()
        if quota is not None and quota < threads and not os.environ.get("OMP_NUM_THREADS"):
            stack.callback(torch.set_num_threads, threads)
            torch.set_num_threads(quota)
        yield


def accelerate(model: Any, options: FinetuneConfig) -> str:
    """Switch to the fused kernels, and describe the result."""
    # A classifier's loss may be more than a cross entropy, but it compares no rows, so no signal cancels.
    int8 = True if quantized.INT8 == "auto" and not model.can_generate() else None
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the description has the reason
        report = use_backend(model, packing=True, logits=False, int8=int8)
    for backbone in find_backbones(model):
        if calls := vars(backbone).get(CALLS):
            calls.is_quiet = True
    formats: dict[str, list[str]] = {}  # of each kernel
    for name in sorted({layer.kernel for layer in report.accelerated} - {"", "torch"}):
        format, into, kernel = name.rpartition(" decoded into ")
        formats.setdefault(into + kernel, []).append(format)
    kernels = [", ".join(own) + kernel for kernel, own in formats.items()]
    reasons = Counter(layer.reason for layer in report.layers if not layer.accelerated and layer.reason)
    layers = f"{len(report.accelerated)} of {counted(len(report.layers), 'LoRA layer')} accelerated"
    layers = ", ".join([layers, *kernels]) + "".join(f"; {reason}" for reason, _ in reasons.most_common(1))
    if ops.is_pure_python():
        layers += f"\n{ops.how_to_get_kernels()}"
    dtype = dtype_name(model.get_input_embeddings().weight.dtype)
    devices = " and ".join(map(str, devices_of(model)))
    description = f"{options.model}, {'NF4, ' * options.load_in_4bit}{dtype} on {devices}"
    if decoding := describe_decoding(model):
        description += f"\n{decoding}"
    return f"{description}\n{layers}" if report.layers else description


@torch.no_grad()
def unlearned_tokens(model: Any, tokenizer: Any, tokens: list[str]) -> set[str]:
    """Return the tokens that the frozen output layer cannot tell from others, so that no adapter can learn to write them."""
    weight = getattr(model.get_output_embeddings(), "weight", None)
    if weight is None or not weight.is_floating_point() or not tokens:
        return set()
    wanted = torch.stack([weight[min(i, len(weight) - 1)].cpu() for i in tokenizer.convert_tokens_to_ids(tokens)])
    chunks = (rows.cpu().float().dequantize() for rows in weight.split(8192))  # a copy of all rows would take gigabytes
    measured = [(torch.cdist(wanted.float(), rows), rows.norm(dim=1)) for rows in chunks]
    distances, norms = (torch.cat(parts, -1) for parts in zip(*measured))
    nearest = distances.topk(2, largest=False).values[:, 1]  # the first is the token itself
    return {token for token, distance in zip(tokens, nearest) if distance < _UNLEARNED_DISTANCE * norms.median()}


def load_for_inference(base: Any, source: ModelSource, options: FinetuneConfig) -> tuple[Any, str]:
    """Return a base model with the source's adapter, on the fused kernels, and its description."""
    warn_of_other_base(source)
    decode_if_room(base, _DECODED_SHARE)
    model = load_adapter(base, source.adapter) if source.adapter else base
    return model.eval(), accelerate(model, options)
