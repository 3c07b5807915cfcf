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
from collections.abc import Iterator
from importlib.metadata import version

import torch
import transformers
from datasets import Dataset
from peft import LoraConfig, PeftModel, get_peft_model
from torch._C._autograd import DeviceType
from torch.profiler import ProfilerActivity, profile
from trl import SFTConfig, SFTTrainer

import tsugi_kpool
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
#: The tokens of each row of a step.
Rows = list[list[int]]


class Clock(transformers.TrainerCallback):
    """Notes when each step has ended on the device, and profiles the step after ``profiled_after`` steps."""

    def __init__(self, profiled_after: int | None):
        self.ends: list[float] = []
        #: The nanoseconds of each kernel in the profiled step, and the number of all launches.
        self.kernel_ns: Counter[str] = Counter()
        self.launches = 0
        self._profiled_after = profiled_after
        self._profiler: profile | None = None

    def on_step_end(self, *_: object, **__: object) -> None:
        torch.cuda.synchronize()
        self.ends.append(time.perf_counter())

        if len(self.ends) == self._profiled_after:
            self._profiler = profile(activities=[ProfilerActivity.CUDA])
            self._profiler.start()
        elif self._profiler:
            self._profiler.stop()
            for event in self._profiler.profiler.kineto_results.events():  # type: ignore[union-attr]
                if event.device_type() == DeviceType.CUDA and not event.is_user_annotation():
                    self.kernel_ns[event.name()] += event.duration_ns()
                    self.launches += 1


class Contender:
    """A rehearsal has the same batches as the timing, so it fills every cache that depends on their lengths."""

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
        try:
            for figures in self._figures(setup, is_rehearsal):
                record(**row, **figures)
            return True
        except torch.OutOfMemoryError:
            record(**row, skipped="out of memory")
        except Exception as error:  # the other setups still run
            traceback.print_exc()
            record(**row, failure=anonymous(f"{type(error).__name__}: {error}")[:300])
        finally:
            gc.collect()
            torch.cuda.empty_cache()
        return False

    def _figures(self, setup: Setup, is_rehearsal: bool) -> Iterator[dict[str, object]]:
        folder = workloads.folder_of(setup.model, is_rehearsal)
        if not os.path.isdir(folder):
            raise torch.OutOfMemoryError("the checkpoint could not be built")
        left_over = torch.cuda.memory_allocated()  # a library may have kept an earlier model alive
        model = _load_by_unsloth(folder, setup) if self._name == workloads.UNSLOTH else _load_by_peft(folder, setup)
        _initialize_adapter(model)
        report = self._accelerate(model)

        for name in setup.batches:
            torch.cuda.reset_peak_memory_stats()
            figures = self._train(model, folder, setup, workloads.BATCHES[name], is_rehearsal)
            peak = torch.cuda.max_memory_allocated() - left_over
            yield {"batches": name, **figures, "peak_gb": round(peak / 1e9, 1)}
        if report:
            print(report)

    def _accelerate(self, model: PeftModel) -> "tsugi_kpool.BackendReport | None":
        if self._name in (workloads.OURS, workloads.PURE_PYTHON):
            ops = importlib.import_module("tsugi_kpool.ops")
            assert ops.is_pure_python() == (self._name == workloads.PURE_PYTHON), ops.unavailable_reason
            return tsugi_kpool.use_backend(model)

        if self._name == workloads.COMPILED:
            for layer in model.get_base_model().model.layers:
                layer.compile()
        return None

    def _train(
        self, model: PeftModel, folder: str, setup: Setup, batches: workloads.Batches, is_rehearsal: bool
    ) -> dict[str, object]:
        steps = _random_steps(batches, self._is_tiny)
        is_profiled = not (is_rehearsal or self._is_tiny)
        clock = Clock(len(steps) if is_profiled else None)
        # The profiler slows the host, so it watches a repetition of the last timed step.
        rows = [row for step in steps + steps[-1:] * is_profiled for row in step]
        dataset = Dataset.from_dict({"input_ids": rows, "attention_mask": [[1] * len(row) for row in rows]})
        tokenizer = transformers.AutoTokenizer.from_pretrained(folder)

        start = time.perf_counter()
        arguments = SFTConfig(
            output_dir=f"out-{os.getpid()}",
            max_steps=len(steps) + is_profiled,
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
        trainer = SFTTrainer(model, arguments, train_dataset=dataset, processing_class=tokenizer, callbacks=[clock])
        trainer.train()
        trainer.accelerator.free_memory()

        first_step_s = round(clock.ends[0] - start, 1)
        if is_rehearsal:
            return {"first_step_s": first_step_s}
        first_log = trainer.state.log_history[0]
        return {
            **_speed(clock, steps),
            "first_step_s": first_step_s,
            "loss": float(first_log["loss"]),
            "gradient_norm": float(first_log["grad_norm"]),
            "trained": sum(p.numel() for p in model.parameters() if p.requires_grad),
            "versions": {package: version(package) for package in ("trl", _LIBRARY.get(self._name, "peft"))},
        }


def _speed(clock: Clock, steps: list[Rows]) -> dict[str, object]:
    """The median leaves out a step in which a contender compiles again."""
    timed = range(_WARM_STEPS, len(steps))
    seconds = [clock.ends[step] - clock.ends[step - 1] for step in timed]
    rates = [round(sum(map(len, steps[step])) / duration) for step, duration in zip(timed, seconds)]

    for kernel, nanoseconds in clock.kernel_ns.most_common(40):
        print(f"{nanoseconds / 1e6:9.2f} ms  {kernel[:150]}")
    busy = round(clock.kernel_ns.total() / 1e9 / seconds[-1], 2)
    return {"tokens_s": statistics.median(rates), "rates": rates, "busy": busy, "launches": clock.launches}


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


def _random_steps(batches: workloads.Batches, is_tiny: bool) -> list[Rows]:
    draw = random.Random(1)

    def row() -> list[int]:
        length = batches.length(draw)
        return [1, *draw.choices(range(20, 49000), k=3 + length % 5 if is_tiny else length - 1)]

    steps = _WARM_STEPS + (1 if is_tiny else batches.timed_steps)
    return [[row() for _ in range(batches.rows * batches.accumulation)] for _ in range(steps)]
