"""The training steps that ``step-cost`` estimates, with rank 16 on all projections by default."""

import contextlib
import functools
import itertools
from collections.abc import Callable, Iterator, Sequence
from types import MethodType, SimpleNamespace
from typing import NamedTuple, cast
from unittest import mock

import torch
import torch.nn.functional as F
import transformers
from peft import LoraConfig, PeftModel, get_peft_model, prepare_model_for_kbit_training
from torch import Tensor, nn
from transformers.integrations import sdpa_attention
from transformers.models.llama import modeling_llama

from support.llamas import SHAPES
from support.nf4 import to_nf4
from tsugi_kpool import BackendReport, use_backend
from tsugi_kpool.backend.frozen.gguf_weight import GgufWeight
from tsugi_kpool.ops import selftest, varlen
from tsugi_kpool.ops.gguf_blocks import FORMATS

_QWEN3_MOE = dict(model_type="qwen3_moe", num_attention_heads=32, num_key_value_heads=4, num_experts_per_tok=8)
#: Llama 3, and the mixture of experts Qwen3-30B-A3B.
MODELS = {
    "1B": SHAPES["Llama-3.2-1B"],
    "8B": SHAPES["Llama-3.1-8B"],
    "tiny": SHAPES["tiny"],
    "30B-A3B": _QWEN3_MOE
    | dict(num_hidden_layers=48, hidden_size=2048, head_dim=128, num_experts=128, moe_intermediate_size=768),
    "tiny-MoE": _QWEN3_MOE | SHAPES["tiny"] | dict(num_experts=16, moe_intermediate_size=256),
}
#: The lengths of the rows, which a language model wrote. "chat" rows are padded, and 40% of each is an untrained
#: prompt. "documents" are joined into one row, as TRL's packing does.
ROWS = {
    "512": [512],
    "512-chat": [128, 81, 56, 39],
    "2048": [2048],
    "8192": [2048] * 4,
    "8192-chat": [1024, 760, 590, 470, 390, 310, 230, 140],
    "8192-documents": [4096] + [132] * 31,
}
CONTENDERS = {
    "unfused": "PEFT without the Hub's kernels",
    "hub": "PEFT as it loads on CUDA, with Liger's RMSNorm and RoPE in place of the Hub's",
    "liger": "PEFT with all of Liger-Kernel",
    "no-pad": "hub on one row without padding, with FlashAttention's variable-length call, as with TRL's padding_free",
    "ours": "use_backend(model)",
    "hub+ours": "use_backend(model) beside the Hub's kernels",
    "train": "use_backend(model, packing=True, logits=False), as in train, with the frozen matmuls in 16 bits",
    "int8": "train with int8 from 1,024 tokens on, as by default",
    "addmm": "train with the fallback of the LoRA kernels: torch's matmuls, and PEFT for experts",
    "python": "train without this package's kernels, as in the pure Python build",
}
OURS = ("ours", "hub+ours", "train", "int8", "addmm", "python")
NO_KERNELS = "this build has no kernels"
_RANKS = {"rank32": 32, "rank64": 64, "rank256": 256}
_OPTIONS = ("checkpointing", "offloading", "dropout", *_RANKS)
Batch = dict[str, Tensor]


class Workload(NamedTuple):
    """Written as ``8B,nf4,8192-chat,checkpointing``."""

    model: str
    #: "16", "nf4", "kbit" for NF4 after ``prepare_model_for_kbit_training``, or "gguf" for Q4_K with a head in Q6_K.
    weights: str
    rows: str
    #: "checkpointing", "offloading" for checkpoints in the host's memory, "dropout", or another rank.
    options: tuple[str, ...]

    @classmethod
    def parse(cls, text: str) -> "Workload":
        words = text.split(",")
        choices = [MODELS, ("16", "nf4", "kbit", "gguf"), ROWS, *[_OPTIONS] * (len(words) - 3)]
        for word, known in itertools.zip_longest(words, choices):
            if word not in known:
                raise ValueError(f"the workload {text!r} has {word!r}, expected one of {', '.join(known)}")
        return cls(words[0], words[1], words[2], tuple(words[3:]))

    @property
    def has_experts(self) -> bool:
        return "num_experts" in MODELS[self.model]


def half_dtype() -> torch.dtype:
    return torch.bfloat16 if torch.cuda.get_device_capability() >= (8,) else torch.float16


def build(workload: Workload, layers: int | None = None) -> PeftModel:
    """Return the model on the GPU, with uninitialized weights."""
    fields = MODELS[workload.model] | ({"num_hidden_layers": layers} if layers else {})
    with torch.device("meta"):
        config = transformers.AutoConfig.for_model(**{"model_type": "llama"} | fields, use_cache=False)
        base = transformers.AutoModelForCausalLM.from_config(config, dtype=half_dtype())
    base.to_empty(device="cuda").tie_weights()

    if workload.weights == "gguf":
        _in_gguf_blocks(base)
    elif workload.weights != "16":
        to_nf4(base, half_dtype())
    if workload.weights == "kbit":
        prepare_model_for_kbit_training(base, use_gradient_checkpointing=False)
    if "checkpointing" in workload.options:
        base.gradient_checkpointing_enable({"use_reentrant": False})
    if "offloading" in workload.options:
        base.gradient_checkpointing_enable({"use_reentrant": False}, offload=True)

    dropout = 0.05 * ("dropout" in workload.options)
    rank = next((_RANKS[option] for option in workload.options if option in _RANKS), 16)
    lora = LoraConfig(r=rank, lora_alpha=32, lora_dropout=dropout, target_modules="all-linear", task_type="CAUSAL_LM")
    if workload.has_experts:
        lora.target_modules = {"q_proj", "k_proj", "v_proj", "o_proj"}
        lora.target_parameters = ["experts.gate_up_proj", "experts.down_proj"]
    return get_peft_model(base, lora).train()


def _in_gguf_blocks(base: transformers.PreTrainedModel) -> None:
    """As in Q4_K_M, the head has 6 bits. That type also gives them to half of the value and down projections."""
    for module in base.modules():
        if type(module) is nn.Linear:
            format = "Q6_K" if module is base.get_output_embeddings() else "Q4_K"
            row_bytes = module.in_features // 256 * FORMATS[format].nbytes
            blocks = torch.empty(module.out_features, row_bytes, dtype=torch.uint8, device="cuda")
            module.weight = nn.Parameter(GgufWeight(blocks, format, module.in_features, half_dtype()), False)


def batch_of(workload: Workload, is_joined: bool = False) -> Batch:
    """Return a batch on the CPU. All its sequences begin with the same token."""
    prompt = 0.4 if "chat" in workload.rows else 0.0
    return chat_batch(ROWS[workload.rows], prompt, is_joined or "documents" in workload.rows)


def chat_batch(lengths: Sequence[int], prompt: float = 0.4, is_joined: bool = False) -> Batch:
    """``prompt`` is the share of each row that is not trained."""
    generator = torch.Generator().manual_seed(0)
    rows = [F.pad(torch.randint(2, 500, (length - 1,), generator=generator), (1, 0), value=1) for length in lengths]
    labels = [row.masked_fill(torch.arange(len(row)) <= prompt * len(row), -100) for row in rows]

    if is_joined:
        parts = dict(input_ids=rows, labels=labels, position_ids=[*map(torch.arange, lengths)])
        return {name: torch.cat(values)[None] for name, values in parts.items()}
    pad = nn.utils.rnn.pad_sequence
    return dict(
        input_ids=pad(rows, True),
        labels=pad(labels, True, -100),
        attention_mask=pad([*map(torch.ones_like, rows)], True),
    )


def optimizer_of(modules: Sequence[nn.Module]) -> torch.optim.Optimizer:
    return torch.optim.AdamW([p for module in modules for p in module.parameters() if p.requires_grad], fused=True)


def step(model: nn.Module, batch: Batch, optimizer: torch.optim.Optimizer) -> Tensor:
    """Take a step as ``Trainer`` does, and return its loss."""
    with torch.autocast("cuda", half_dtype()):
        loss = model(**batch).loss
    loss.backward()
    nn.utils.clip_grad_norm_(optimizer.param_groups[0]["params"], 1.0)
    optimizer.step()
    optimizer.zero_grad()
    return loss.detach()


def prepare(model: PeftModel, contender: str) -> BackendReport | None:
    """Set the model up as one of :data:`CONTENDERS`. Run its steps inside :func:`running`."""
    if contender in ("hub", "no-pad", "hub+ours", "liger"):
        _use_triton_kernels(model.get_base_model(), everywhere=contender == "liger")
    if contender not in OURS:
        return None

    # The estimates are of eager steps. graphs.py has the host's time with graphs.
    use = functools.partial(use_backend, model, graphs=False, int8="auto" if contender == "int8" else "off")
    if contender in ("addmm", "python"):  # which leave experts to PEFT
        return use(packing=True, logits=False)
    return use("tsugi", packing=True, logits=False) if contender in ("train", "int8") else use("tsugi")


@contextlib.contextmanager
def running(contender: str) -> Iterator[None]:
    """Give the peers transformers' own attention, which ``use_backend`` wraps for the whole process."""
    with contextlib.ExitStack() as stack:
        if contender not in OURS:
            functions = modeling_llama.ALL_ATTENTION_FUNCTIONS._global_mapping
            original = getattr(functions["sdpa"], "_tsugi_original", functions["sdpa"])
            stack.enter_context(mock.patch.dict(functions, sdpa=original))
        if contender not in OURS and half_dtype() is torch.float16:
            # A T4 would store all scores, unless its user repeats the keys.
            stack.enter_context(mock.patch.object(sdpa_attention, "use_gqa_in_sdpa", lambda *_: False))
        if contender in ("addmm", "python"):
            device = torch.device("cuda", 0)
            others = [(device, family) for family in ("gated", "rope", "loss") if contender == "python"]
            faults = dict.fromkeys([device, *others], NO_KERNELS)
            stack.enter_context(mock.patch.dict(selftest._faults, faults))
        yield


def attend_without_padding(model: PeftModel, workload: Workload) -> None:
    """torch's copy of FlashAttention stands for the flash-attn package, and a T4 gets its memory-efficient kernel."""
    ends = [*itertools.accumulate(ROWS[workload.rows])]
    segments = varlen.Segments.of(ends, [-1] * len(ends), model.device)

    def attention(module: nn.Module, *inputs: Tensor, scaling: float, **_: object) -> tuple[Tensor, None]:
        query, key, value = (each.to(half_dtype()) for each in inputs[:3])
        kernel = varlen.find_kernel(query, key, value, options := varlen.Options(scaling))
        assert kernel is not None
        return varlen.attend(kernel, (query, key, value), segments, options), None

    transformers.AttentionInterface.register("without_padding", attention)
    model.config._attn_implementation = "without_padding"


def _use_triton_kernels(base: nn.Module, everywhere: bool) -> None:
    """Replace forwards as the kernels package does, which needs the network and a GPU."""
    from liger_kernel.ops.rms_norm import LigerRMSNormFunction
    from liger_kernel.transformers import LigerSwiGLUMLP, liger_rotary_pos_emb
    from liger_kernel.transformers.model.llama import lce_forward

    def from_hub(module: nn.Module, layer_name: str, forward: Callable[..., object]) -> None:
        forward.__qualname__ = f"{layer_name}.forward"
        vars(module).update(forward=MethodType(forward, module), _kernel_repo=SimpleNamespace(layer_name=layer_name))

    for module in base.modules():
        if type(module).__name__.endswith("RMSNorm"):
            from_hub(module, "RMSNorm", lambda self, x: LigerRMSNormFunction.apply(x, self.weight, 1e-5))
        elif type(module).__name__.endswith("Attention"):
            (rope,) = cast(nn.ModuleDict, module._kernel_funcs).values()
            from_hub(rope, "RoPE", lambda self, *states: liger_rotary_pos_emb(*states))
        elif isinstance(module, modeling_llama.LlamaMLP) and everywhere:
            module.forward = MethodType(LigerSwiGLUMLP.forward, module)
        elif isinstance(module, modeling_llama.LlamaMLP):
            from_hub(module.act_fn, "SiLU", lambda self, x: F.silu(x))
    if everywhere:
        base.forward = MethodType(lce_forward, base)
