"""Models and batches on the GPU, and the rule by which a step agrees with PEFT's."""

import contextlib
import copy
import itertools
from dataclasses import dataclass, field
from unittest import mock

import bitsandbytes as bnb
import pytest
import torch
from accelerate import dispatch_model
from peft import LoraConfig, get_peft_model, prepare_model_for_kbit_training
from torch import nn

from observed import IS_STAND_IN, calls
from support.causal_models import tiny_model
from support.gguf_models import random_blocks, reference_values
from support.nf4 import to_nf4
from tsugi_kpool import use_backend
from tsugi_kpool.backend.frozen.gguf_weight import GgufWeight
from tsugi_kpool.ops import selftest, selftest_int8

#: The stand-in that this GPU resembles.
GENERATION = {7: 75, 8: 80}.get(torch.cuda.get_device_capability()[0], 90)
IS_T4 = GENERATION == 75
HALF = torch.float16 if IS_T4 else torch.bfloat16
SIZES = dict(hidden_size=64, intermediate_size=128, head_dim=16, vocab_size=1500, initializer_range=0.08)
QWEN3_5 = dict(head_dim=32, linear_key_head_dim=32, linear_value_head_dim=32)
LEAN = dict(packing=True, logits=False)
#: The sizes from which a path is taken, lowered so that a tiny model takes those of a real one.
_USUAL = {
    "rewrites.base.grants.MIN_ELEMENTS": 0,
    "rewrites.head.loss._MIN_LOGITS": 0,
    "frozen.base_layer.MIN_ROWS": 32,
}
_LARGE = {
    "core.recompute._MIN_ELEMENTS": 0,
    "rewrites.layers.mlp.MAX_ELEMENTS": 2**13,
    "rewrites.head.chunked.chunk_rows": lambda *_: 24,
    "lora.chain.MIN_ELEMENTS": 0,
    "lora.linear._SHORT": 0,
}


def only_as(*generations):
    """For a test of what only these GPUs do."""
    return pytest.mark.skipif(GENERATION not in generations, reason=f"runs as {generations}")


def once_as(*generations):
    """For a test that holds from the first of these GPUs on. The stand-in runs it only as these, to save time."""
    is_run = GENERATION in generations if IS_STAND_IN else GENERATION >= generations[0]
    return pytest.mark.skipif(not is_run, reason=f"runs as {generations}")


def on_device_only(reason):
    return pytest.mark.skipif(IS_STAND_IN, reason=reason)


@contextlib.contextmanager
def paths_of_a_real_model(is_large=False):
    with contextlib.ExitStack() as stack:
        for name, value in (_USUAL | _LARGE if is_large else _USUAL).items():
            stack.enter_context(mock.patch(f"tsugi_kpool.backend.{name}", value))
        yield


@contextlib.contextmanager
def int8_at_any_size():
    with (
        mock.patch.multiple(selftest_int8, WIDTHS=(32,), TOKENS=(17,)),
        mock.patch.object(selftest, "is_slower", return_value=False),
    ):
        yield


def worst_error(found, exact):
    pairs = (
        (got.detach().cpu().double(), want.detach().cpu().double()) for got, want in zip(found, exact, strict=True)
    )
    return torch.stack([(got - want).norm() / want.norm().clamp(min=1e-30) for got, want in pairs]).max().item()


def assert_as_close_as_peft(ours, of_peft, exact):
    """Each is a list of tensors. The worst of ours may be 1.5 times as far from float32 as PEFT's worst."""
    error, error_of_peft = worst_error(ours, exact), worst_error(of_peft, exact)
    errors = f"our error is {error:.1e}, and PEFT's {error_of_peft:.1e}"
    print(errors)
    assert error_of_peft < 0.15, f"the reference computes something else: {errors}"
    assert error < 1.5 * max(error_of_peft, 1e-5), f"the step differs from PEFT's: {errors}"


def batch_of(rows="right"):
    lengths = torch.tensor([140] if rows == "one" else [56, 41, 27, 20])
    ids = torch.randint(6, 1500, (len(lengths), lengths[0]), generator=torch.Generator().manual_seed(1))
    real = torch.arange(lengths[0]) < lengths[:, None]
    if rows == "prefixes":
        ids[1:, :12], ids[1, :30] = ids[0, :12], ids[0, :30]
    if rows == "documents":
        return dict(input_ids=ids[real][None], labels=ids[real][None], position_ids=real.nonzero()[None, :, 1])

    real = real.flip(1) if rows == "left" else real
    return dict(input_ids=ids * real, attention_mask=real.long(), labels=ids.masked_fill(~real, -100))


def on_gpu(batch):
    return {name: value.cuda() for name, value in batch.items()}


def trained(model):
    return [p for p in model.parameters() if p.requires_grad]


def loss_and_gradients(model, batch, autocast=True):
    torch.manual_seed(2)
    model.zero_grad()
    calls.clear()
    with torch.autocast("cuda", autocast if isinstance(autocast, torch.dtype) else HALF, bool(autocast)):
        loss = model(**{name: value.to(model.device) for name, value in batch.items()}).loss
    (loss * 1024 / 3).backward()  # as with a GradScaler and three micro-batches
    return [loss, *(p.grad for p in trained(model))]


def scale_attention(model):
    """Gemma 4 learns this factor. Without it, attention is so sharp that even the float32 reference is 5e-5 off."""
    for name, p in model.named_parameters():
        if "k_norm" in name:
            p.data /= p.numel() ** 0.5


def quantize(model, exact):
    """Replace the linear layers by NF4, and round those of a float32 copy alike."""
    for name, layer in to_nf4(model, HALF).items():
        state = copy.copy(layer.weight.quant_state)
        state.dtype = torch.float32
        exact.get_submodule(name).weight.data.copy_(bnb.functional.dequantize_4bit(layer.weight.data, state))


def in_gguf_blocks(model, exact, formats):
    """Give the matrices random blocks of these formats in turn, and those of a float32 copy their values."""
    layers = [(name, each) for name, each in model.named_modules() if type(each) in (nn.Linear, nn.Embedding)]
    for seed, ((name, layer), format) in enumerate(zip(layers, itertools.cycle(formats))):
        shape = layer.weight.shape
        scale = 0.04 / float(reference_values(random_blocks(format, *shape, 1.0, seed), format).std())
        blocks = random_blocks(format, *shape, scale, seed)
        layer.weight = nn.Parameter(GgufWeight(blocks.cuda(), format, shape[1], layer.weight.dtype), False)
        exact.get_submodule(name).weight = nn.Parameter(reference_values(blocks, format))


@dataclass
class Step:
    family: str = "llama"
    fields: dict = field(default_factory=dict)
    lora: dict = field(default_factory=dict)
    options: dict = field(default_factory=LEAN.copy)
    rows: str = "right"
    dtype: torch.dtype = HALF
    adapter_dtype: torch.dtype = torch.float32
    #: True stands for the GPU's usual 16-bit dtype.
    autocast: bool | torch.dtype = True
    #: "dense", "nf4", "kbit" for NF4 after ``prepare_model_for_kbit_training``, or some formats of GGUF.
    weights: str | tuple = "dense"
    #: "plain", "reentrant" or "offloaded".
    checkpointing: str | None = None
    is_large: bool = False
    on_two_gpus: bool = False

    def models(self):
        """Return the model on the GPU, and its float32 copy on the CPU."""
        base = tiny_model(self.family, **SIZES | self.fields, use_cache=False)
        for p in base.parameters():
            p.data = (p.data + 0.2 * torch.randn_like(p) * (p.ndim == 1)).to(self.dtype)
        if self.family == "gemma4_text":
            scale_attention(base)
        exact = copy.deepcopy(base).float()
        self._prepare(base.cuda(), exact)

        lora = dict(r=8, lora_alpha=12, target_modules="all-linear", init_lora_weights=False) | self.lora
        model, exact = (get_peft_model(each, LoraConfig(**lora)).train() for each in (base, exact))
        for p, of_exact in zip(trained(model), trained(exact), strict=True):
            p.data = p.data.to(self.adapter_dtype)
            of_exact.data.copy_(p.data)
        return model, exact

    def _prepare(self, base, exact):
        if isinstance(self.weights, tuple):
            in_gguf_blocks(base, exact, self.weights)
        elif self.weights != "dense":
            quantize(base, exact)
        if self.weights == "kbit":
            prepare_model_for_kbit_training(base)
        if self.checkpointing:
            is_reentrant, is_offloaded = self.checkpointing == "reentrant", self.checkpointing == "offloaded"
            base.gradient_checkpointing_enable({"use_reentrant": is_reentrant}, offload=is_offloaded)
        if self.on_two_gpus:
            if torch.cuda.device_count() < 2:
                pytest.skip("it needs two GPUs")
            first = dict.fromkeys(("model.embed_tokens", "model.rotary_emb", "model.layers.0"), 0)
            dispatch_model(base, first | dict.fromkeys(("model.layers.1", "model.norm", "lm_head"), 1))

    def compare(self):
        """Return the backend's report. Afterwards, ``calls`` has those of the accelerated step."""
        (model, exact), batch = self.models(), batch_of(self.rows)
        want = loss_and_gradients(exact, batch, autocast=False)
        of_peft = loss_and_gradients(model, batch, self.autocast)
        waits_of_peft = calls.waits_in_mid_step()

        with paths_of_a_real_model(self.is_large):
            report = use_backend(model, **self.options)
            ours = loss_and_gradients(model, batch, self.autocast)
        assert calls.waits_in_mid_step() <= waits_of_peft
        assert_as_close_as_peft(ours, of_peft, want)
        return report
