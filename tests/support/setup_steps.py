"""Two steps of a trainer in each setup that users of GPUs run, on the CPU and with the real libraries.

A setup runs in the processes of ``sync_worker.launch``, which have batches of different lengths.
"""

import contextlib
import dataclasses
import os
import tempfile
from collections.abc import Callable
from typing import NamedTuple
from unittest import mock

import accelerate
import datasets
import peft
import torch
import torch.distributed as dist
import transformers
from accelerate.state import AcceleratorState
from torch import nn
from torch.distributed.tensor import DTensor

from support import flash_attention
from support.causal_models import tiny_model
from support.chat_models import byte_tokenizer
from tsugi_kpool import use_backend
from tsugi_kpool.backend.rewrites.base import grants
from tsugi_kpool.backend.rewrites.head import loss

SIZES = dict(hidden_size=64, intermediate_size=128, head_dim=16, initializer_range=0.08)

_MIN_TOKENS = 240


def _load(folder, **options):
    return transformers.AutoModelForCausalLM.from_pretrained(folder, **options)


def _in_4_bits(folder):
    """FSDP2 shards only floating-point tensors, and of one dtype in each block."""
    dtype = transformers.AutoConfig.from_pretrained(folder).dtype
    fields = dict(bnb_4bit_quant_type="nf4", bnb_4bit_compute_dtype=dtype, bnb_4bit_quant_storage=dtype)
    return _load(
        folder, quantization_config=transformers.BitsAndBytesConfig(load_in_4bit=True, **fields), device_map="cpu"
    )


@dataclasses.dataclass(frozen=True)
class Setup:
    ranks: int = 1
    #: Of ``TrainingArguments``.
    arguments: dict = dataclasses.field(default_factory=dict)
    load: Callable = _load
    context: Callable = contextlib.nullcontext
    checkpointing: bool = True


def _in_fp8_layers(folder):
    """These layers also compute with wider weights, which is all that a CPU can do."""
    from transformers.integrations.finegrained_fp8 import FP8Linear

    model = _load(folder)
    for name, old in [*model.model.named_modules()]:
        if type(old) is nn.Linear:
            new = FP8Linear(old.in_features, old.out_features, block_size=(16, 16), has_bias=old.bias is not None)
            new.weight, new.bias = old.weight, old.bias
            model.model.set_submodule(name, new)
    return model


def _sharded_at_load(folder):
    return _load(folder, distributed_config=transformers.distributed.DistributedConfig(fsdp_size=dist.get_world_size()))


@contextlib.contextmanager
def _fsdp_on_the_cpu():
    """accelerate takes its FSDP plugin only on an accelerator, although all of its code runs on a CPU."""
    original = AcceleratorState.__init__

    def init(state, *args, fsdp_plugin=None, **options):
        original(state, *args, **options)
        if fsdp_plugin is not None:
            state.distributed_type, state.fsdp_plugin = accelerate.DistributedType.FSDP, fsdp_plugin

    with mock.patch.object(AcceleratorState, "__init__", init):
        yield


def _zero(stage):
    settings = dict(stage=stage) | (dict(stage3_param_persistence_threshold=0) if stage == 3 else {})
    sizes = dict.fromkeys(("train_micro_batch_size_per_gpu", "gradient_accumulation_steps"), "auto")
    return dict(
        deepspeed=sizes | dict(zero_optimization=settings, zero_allow_untested_optimizer=True),
        use_cpu=False,
    )


@contextlib.contextmanager
def _deepspeed_on_the_cpu():
    """accelerate would see no other rank without an accelerator. Collectives through shared memory need a compiler."""
    with mock.patch.dict(os.environ, DS_ACCELERATOR="cpu"):
        import deepspeed

        backend = "gloo", accelerate.DistributedType.MULTI_CPU
        with (
            mock.patch.object(accelerate.PartialState, "_prepare_backend", return_value=backend),
            mock.patch.object(transformers.training_args, "is_torch_bf16_gpu_available", return_value=True),
            mock.patch.dict(deepspeed.ops.__compatible_ops__, deepspeed_shm_comm=False),
        ):
            yield


SETUPS = {
    "DDP": Setup(2),
    "FlashAttention": Setup(load=lambda folder: flash_attention.use(_load(folder)), context=flash_attention.installed),
    "FP8": Setup(load=_in_fp8_layers),
    "torch_compile": Setup(arguments=dict(torch_compile=True, torch_compile_backend="eager")),
    "FSDP2": Setup(2, dict(fsdp=True, fsdp_config=dict(version=2)), context=_fsdp_on_the_cpu),
    "FSDP2 with QLoRA": Setup(2, dict(fsdp=True, fsdp_config=dict(version=2)), _in_4_bits, _fsdp_on_the_cpu),
    "FSDP2 at load": Setup(2, load=_sharded_at_load),
    **{f"ZeRO-{stage}": Setup(2, _zero(stage), context=_deepspeed_on_the_cpu) for stage in (1, 2, 3)},
}


class Outcome(NamedTuple):
    #: What the steps have added to the adapters.
    update: torch.Tensor
    #: The calls of each rewrite and of the LoRA layers, and the reasons of those that fell back.
    ran: dict
    refused: dict
    #: Those of the second step.
    collectives: int
    #: The passes in int8, and why.
    precisions: list


class _Collectives(transformers.TrainerCallback):
    count = 0

    def on_step_begin(self, *args, **options):
        self._start = self._so_far()

    def on_step_end(self, *args, **options):
        self.count = self._so_far() - self._start

    def _so_far(self):
        return sum(group._get_sequence_number_for_group() for group in dist.distributed_c10d._world.pg_map)


def adapters_of(model):
    def whole(weight):
        if hasattr(weight, "ds_id"):
            from deepspeed.utils import safe_get_full_fp32_param

            return safe_get_full_fp32_param(weight)
        return weight.full_tensor() if isinstance(weight, DTensor) else weight

    return torch.cat([whole(each).detach().flatten() for each in model.parameters() if each.requires_grad])


def _rows(count):
    generator = torch.Generator().manual_seed(0)
    lengths = torch.randint(8, 120, (count,), generator=generator)
    return datasets.Dataset.from_dict(
        {"input_ids": [torch.randint(6, 200, (n,), generator=generator).tolist() for n in lengths]}
    )


def _trainer(kind, model, settings, callbacks):
    datasets.disable_progress_bars()
    tokenizer = byte_tokenizer()
    tokenizer.pad_token = tokenizer.eos_token
    data = dict(train_dataset=_rows(64), processing_class=tokenizer, callbacks=callbacks)
    if kind == "Trainer":
        collator = transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False)
        return transformers.Trainer(model, settings, data_collator=collator, **data)

    import trl

    return trl.SFTTrainer(model, settings, **data)


def _settings(kind, folder, **given):
    usual = dict(per_device_train_batch_size=4, max_steps=2, optim="sgd", learning_rate=0.1, max_grad_norm=0.0)
    usual |= dict(
        output_dir=folder, use_cpu=True, bf16=False, save_strategy="no", logging_strategy="no", disable_tqdm=True
    )
    if kind == "Trainer":
        return transformers.TrainingArguments(**usual | given)

    import trl

    return trl.SFTConfig(**usual | given)


@contextlib.contextmanager
def _as_launched():
    """Give accelerate the environment of torchrun, and let it forget this run."""
    rank, ranks = dist.get_rank(), dist.get_world_size()
    variables = dict(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE=ranks, LOCAL_WORLD_SIZE=ranks, MASTER_ADDR="127.0.0.1")
    try:
        with mock.patch.dict(os.environ, {name: str(value) for name, value in variables.items() if ranks > 1}):
            yield
    finally:
        AcceleratorState._reset_state(reset_partial_state=True)
        transformers.integrations.deepspeed.unset_hf_deepspeed_config()


def save_model(folder, family="llama", dtype=torch.float32, **fields):
    tiny_model(family, **SIZES | fields).to(dtype).save_pretrained(folder)
    return str(folder)


def train(setup, model_folder, is_accelerated, kind="Trainer", dropout=0.0, checkpoint=None, then=None):
    """``then`` gets the trainer after its steps, and its result is returned in place of the outcome."""
    with tempfile.TemporaryDirectory() as folder, _as_launched(), setup.context():
        settings = _settings(kind, folder, activation_checkpointing=setup.checkpointing, **setup.arguments)
        base = setup.load(model_folder)

        torch.manual_seed(0)
        lora = dict(r=8, lora_dropout=dropout, target_modules=".*_proj", init_lora_weights=False)
        model = peft.get_peft_model(base, peft.LoraConfig(**lora, task_type="CAUSAL_LM"))
        before = torch.cat([each.detach().flatten() for each in model.parameters() if each.requires_grad])

        trainer = _trainer(kind, model, settings, [collectives := _Collectives()])
        assert trainer.accelerator.num_processes == dist.get_world_size()
        report = use_backend(model, "auto" if is_accelerated else "peft")
        # The ranks' packed rows are on both sides of this size, so that some of them take other routes.
        with (
            mock.patch.object(grants, "MIN_ELEMENTS", _MIN_TOKENS * SIZES["hidden_size"]),
            mock.patch.object(loss, "_MIN_LOGITS", 0),
        ):
            trainer.train(checkpoint)
            if then:
                return then(trainer)

        ran = {name: each.fast_calls for name, each in report.rewrite_calls.items()} | {"LoRA": report.fast_calls}
        refused = {name: each.fallback_calls for name, each in report.rewrite_calls.items() if each.fallback_calls}
        refused |= {"LoRA": report.fallback_calls} if report.fallback_calls else {}
        return Outcome(adapters_of(model) - before, ran, refused, collectives.count, [*report.precisions])
