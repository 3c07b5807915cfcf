"""Times steps under TRL's ``SFTTrainer``, with rank 16 on all projections, as each contender's manual shows it."""

import gc
import importlib
import os
import random
import statistics
import time
import traceback
import zlib
from collections import Counter
from importlib.metadata import version

import torch
import transformers
from datasets import Dataset
from peft import LoraConfig, PeftModel, get_peft_model
from trl import SFTConfig, SFTTrainer  # type: ignore[attr-defined]

from benches.gpu import workloads
from benches.gpu.results import record
from benches.gpu.workloads import Setup
from tsugi_kpool.cli.bench.anonymous import anonymous

_ATTENTION = ["q_proj", "k_proj", "v_proj", "o_proj"]
_MLP = ["gate_proj", "up_proj", "down_proj"]
_EXPERTS = ["experts.gate_up_proj", "experts.down_proj"]
_MAX_LENGTH = 16384
_WARM_STEPS = 2
_LIBRARY = {workloads.UNSLOTH: "unsloth", workloads.LIGER: "liger-kernel"}


class Clock(transformers.TrainerCallback):
    """Notes when each step has ended on the device, and profiles the step after the timed ones."""

    def __init__(self, timed_steps: int, is_profiled: bool):
        self.ends: list[float] = []
        #: The nanoseconds and the launches of each kernel in the profiled step.
        self.kernel_ns: Counter[str] = Counter()
        self.launches = 0
        self._last_timed = _WARM_STEPS + timed_steps
        self._profiler = (
            torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CUDA]) if is_profiled else None
        )

    def on_step_end(self, *_: object, **__: object) -> None:
        torch.cuda.synchronize()
        self.ends.append(time.perf_counter())
        if self._profiler is None or len(self.ends) < self._last_timed:
            return
        if len(self.ends) == self._last_timed:
            self._profiler.start()
            return

        self._profiler.stop()
        for event in self._profiler.profiler.kineto_results.events():  # type: ignore[union-attr]
            if event.device_type() == torch._C._autograd.DeviceType.CUDA and not event.is_user_annotation():
                self.kernel_ns[event.name()] += event.duration_ns()
                self.launches += 1


class Contender:
    def __init__(self, name: str, is_tiny: bool):
        self._name = name
        self._is_tiny = is_tiny
        if "TRITON_INTERPRET" in os.environ and name != workloads.UNSLOTH:  # the stand-in cannot run TRL's kernel
            vars(importlib.import_module("trl.kernels.chunked_logprob"))["_TRITON_AVAILABLE"] = False
        # One process compiles the same layer for several setups and lengths.
        torch._dynamo.config.recompile_limit = max(torch._dynamo.config.recompile_limit, 64)

    def run(self, setup: Setup, is_rehearsal: bool) -> bool:
        """Record a row for each kind of batch, and return whether all have run."""
        row = {"contender": self._name, "setup": setup.name, "is_rehearsal": is_rehearsal}
        folder = workloads.folder_of(setup.model, is_rehearsal)
        try:
            if not os.path.isdir(folder):
                raise torch.OutOfMemoryError("the checkpoint could not be built")
            model = self._load(folder, setup)
            for batches in setup.batches:
                record(**row, batches=batches, **self._train(model, folder, setup, batches, is_rehearsal))
            return True
        except torch.OutOfMemoryError:
            record(**row, skipped="out of memory")
        except Exception as error:  # the other setups still run
            traceback.print_exc()
            record(**row, failure=anonymous(f"{type(error).__name__}: {error}")[:300])
        finally:
            model = None
            gc.collect()
            torch.cuda.empty_cache()
        return False

    def _load(self, folder: str, setup: Setup) -> PeftModel:
        model = _load_by_unsloth(folder, setup) if self._name == workloads.UNSLOTH else _load_by_peft(folder, setup)
        _initialize_adapter(model)

        if self._name in (workloads.OURS, workloads.PURE_PYTHON):
            from tsugi_kpool import ops, use_backend

            assert ops.is_pure_python() == (self._name == workloads.PURE_PYTHON), ops.unavailable_reason
            self._report = use_backend(model)
        elif self._name == workloads.COMPILED:
            for layer in model.get_base_model().model.layers:
                layer.compile()
        return model

    def _train(self, model: PeftModel, folder: str, setup: Setup, name: str, is_rehearsal: bool) -> dict[str, object]:
        batches = workloads.BATCHES[name]
        timed_steps = 1 if is_rehearsal or self._is_tiny else batches.timed_steps
        is_profiled = not (is_rehearsal or self._is_tiny)
        steps = _WARM_STEPS + timed_steps + is_profiled
        rows_per_step = batches.rows * batches.accumulation
        rows = _random_rows(batches, steps * rows_per_step, self._is_tiny)

        start = time.perf_counter()
        arguments = SFTConfig(
            output_dir=f"out-{os.getpid()}",
            max_steps=steps,
            per_device_train_batch_size=batches.rows,
            gradient_accumulation_steps=batches.accumulation,
            gradient_checkpointing=setup.is_checkpointed,
            max_length=_MAX_LENGTH,
            bf16=True,
            optim="adamw_torch_fused",
            learning_rate=0.0,  # so that each kind of batch starts from the same adapter
            use_liger_kernel=self._name == workloads.LIGER,
            train_sampling_strategy="sequential",
            logging_first_step=True,
            logging_steps=1000,
            save_strategy="no",
            report_to=[],
            disable_tqdm=True,
        )
        clock = Clock(timed_steps, is_profiled)
        dataset = Dataset.from_dict({"input_ids": rows, "attention_mask": [[1] * len(row) for row in rows]})
        tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
        trainer = SFTTrainer(model, arguments, train_dataset=dataset, processing_class=tokenizer, callbacks=[clock])
        torch.cuda.reset_peak_memory_stats()
        trainer.train()
        trainer.accelerator.free_memory()

        found: dict[str, object] = {"first_step_s": round(clock.ends[0] - start, 1)}
        if is_rehearsal:
            return found
        if self._name == workloads.OURS:
            print(self._report)

        tokens = [sum(map(len, rows[step * rows_per_step :][:rows_per_step])) for step in range(steps)]
        first_log = trainer.state.log_history[0]
        packages = "trl", _LIBRARY.get(self._name, "peft")
        return found | _speed(clock, tokens, timed_steps) | {
            "peak_gb": round(torch.cuda.max_memory_allocated() / 1e9, 1),
            "loss": float(first_log["loss"]),
            "gradient_norm": float(first_log["grad_norm"]),
            "trained": sum(p.numel() for p in model.parameters() if p.requires_grad),
            "versions": {package: version(package) for package in packages},
        }  # fmt: skip


def _speed(clock: Clock, tokens: list[int], timed_steps: int) -> dict[str, object]:
    """The medians leave out a step in which a contender compiles again."""
    timed = range(_WARM_STEPS, _WARM_STEPS + timed_steps)
    rates = [round(tokens[step] / (clock.ends[step] - clock.ends[step - 1])) for step in timed]
    rate = statistics.median(rates)

    for kernel, nanoseconds in clock.kernel_ns.most_common(40):
        print(f"{nanoseconds / 1e6:9.2f} ms  {kernel[:150]}")
    # The profiler slows the host, so the profiled step's duration is taken from the rate of the others.
    busy = clock.kernel_ns.total() / 1e9 / (tokens[-1] / rate)
    return {"tokens_s": rate, "rates": rates, "busy": round(min(busy, 1.0), 2), "launches": clock.launches}


def _load_by_unsloth(folder: str, setup: Setup) -> PeftModel:
    loader = importlib.import_module("unsloth").FastLanguageModel
    checkpointing = "unsloth" if setup.is_checkpointed else False
    base, _ = loader.from_pretrained(
        folder,
        max_seq_length=_MAX_LENGTH,
        dtype=torch.bfloat16,
        load_in_4bit=setup.is_nf4,
        use_gradient_checkpointing=checkpointing,
    )

    targets = _ATTENTION + _MLP + ["gate_up_proj"] * (setup.model == "MoE")
    lora = dict(r=16, lora_alpha=32, lora_dropout=setup.dropout, target_modules=targets)
    return loader.get_peft_model(base, **lora, use_gradient_checkpointing=checkpointing)


def _load_by_peft(folder: str, setup: Setup) -> PeftModel:
    nf4 = transformers.BitsAndBytesConfig(
        load_in_4bit=True,
        bnb_4bit_quant_type="nf4",
        bnb_4bit_use_double_quant=True,
        bnb_4bit_compute_dtype=torch.bfloat16,
    )
    base = transformers.AutoModelForCausalLM.from_pretrained(
        folder, dtype=torch.bfloat16, device_map="cuda", quantization_config=nf4 if setup.is_nf4 else None
    )

    lora = LoraConfig(r=16, lora_alpha=32, lora_dropout=setup.dropout, task_type="CAUSAL_LM")
    lora.target_modules = {*_ATTENTION} if setup.model == "MoE" else {*_ATTENTION, *_MLP}
    lora.target_parameters = _EXPERTS if setup.model == "MoE" else None
    return get_peft_model(base, lora)


@torch.no_grad()
def _initialize_adapter(model: PeftModel) -> None:
    """Give all contenders the same A and B, so that their losses and gradients can be compared."""
    for name, parameter in model.named_parameters():
        if parameter.requires_grad:
            generator = torch.Generator(parameter.device).manual_seed(zlib.crc32(name.encode()))
            parameter.copy_(0.01 * torch.randn(parameter.shape, generator=generator, device=parameter.device))


def _random_rows(batches: workloads.Batches, count: int, is_tiny: bool) -> list[list[int]]:
    draw = random.Random(1)
    rows = [[1, *draw.choices(range(20, 49000), k=batches.length(draw) - 1)] for _ in range(count)]
    return [row[: 4 + len(row) % 5] for row in rows] if is_tiny else rows
