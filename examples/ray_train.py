"""Local SGD under Ray Train's TorchTrainer, first in a custom loop and then with the transformers Trainer.

pip install "ray[train]" && python examples/ray_train.py
"""

from __future__ import annotations

import tempfile
from typing import Any

import ray.train
import torch
import torch.distributed as dist
from peft import LoraConfig, get_peft_model
from ray.train.huggingface.transformers import RayTrainReportCallback, prepare_trainer
from ray.train.torch import TorchTrainer, get_device
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

from tsugi_kpool import SyncCallback, attach, use_backend

BATCH_SIZE = 8


def make_model() -> torch.nn.Module:
    torch.manual_seed(0)
    base = LlamaForCausalLM(
        LlamaConfig(vocab_size=64, hidden_size=64, intermediate_size=96, num_hidden_layers=2, num_attention_heads=4)
    )
    model = get_peft_model(base, LoraConfig(r=16, target_modules="all-linear")).to(get_device())
    use_backend(model)
    return model


def sequences(count: int) -> torch.Tensor:
    """Return sequences in which each token determines the next."""
    return (torch.randint(64, (count, 1), generator=torch.Generator().manual_seed(0)) + 7 * torch.arange(24)) % 64


def train_in_loop(model: torch.nn.Module, data: torch.Tensor) -> None:
    context = ray.train.get_context()
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=1e-2)
    sync = attach(model, optimizer=optimizer)  # in place of Ray's prepare_model, which would add DDP
    for ids in data[context.get_world_rank() :: context.get_world_size()].to(get_device()).split(BATCH_SIZE):
        with sync.step():
            model(input_ids=ids, labels=ids).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    sync.close()


def train_with_trainer(model: torch.nn.Module, data: torch.Tensor) -> None:
    with tempfile.TemporaryDirectory() as folder:  # Ray copies each checkpoint to its own storage
        args = TrainingArguments(
            output_dir=folder,
            num_train_epochs=1,
            per_device_train_batch_size=BATCH_SIZE,
            learning_rate=1e-2,
            save_strategy="epoch",
            use_cpu=get_device().type == "cpu",
            disable_tqdm=True,
            report_to=[],
        )
        rows = [{"input_ids": ids, "labels": ids} for ids in data]
        callbacks = [SyncCallback(), RayTrainReportCallback()]
        prepare_trainer(Trainer(model=model, args=args, train_dataset=rows, callbacks=callbacks)).train()


@torch.no_grad()
def evaluate(model: torch.nn.Module) -> float:
    ids = sequences(16).to(get_device())
    return model(input_ids=ids, labels=ids).loss.item()


def train_on_worker(config: dict[str, int]) -> dict[str, Any]:
    """Train with both methods. Return the loss before training, and each worker's loss after it."""
    world_size = ray.train.get_context().get_world_size()
    results = {}
    for train in (train_in_loop, train_with_trainer):
        model = make_model()
        before, after = evaluate(model), [None] * world_size
        train(model, sequences(config["steps"] * BATCH_SIZE * world_size))
        dist.all_gather_object(after, evaluate(model))
        results[train.__name__] = {"before": before, "after": after}
    return results


def main(storage_path: str, workers: int = 2, steps: int = 24) -> ray.train.Result:
    result = TorchTrainer(
        train_on_worker,
        train_loop_config={"steps": steps},
        scaling_config=ray.train.ScalingConfig(num_workers=workers, use_gpu=torch.cuda.device_count() >= workers),
        run_config=ray.train.RunConfig(storage_path=storage_path),
    ).fit()
    print(result.return_value)
    return result


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(temporary)
