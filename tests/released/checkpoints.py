"""The model and training loops behind ``3cd9813/checkpoints.tar.xz``. Paths are relative to the extracted archive.

Each run was saved at step ``SAVED``. The version that saved it then resumed it, and stored the result as ``end-rankN.pt``.
"""

from __future__ import annotations

import os
import socket
import warnings
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from peft import LoraConfig, PeftModel, get_peft_model
from torch import Tensor, nn

import tsugi_kpool
from tsugi_kpool import KPoolLoraConfig, SyncConfig

SAVED, END = 8, 14
LORA = {"r": 4, "lora_alpha": 8, "target_modules": ["a", "b"]}
OVERLAPPED = {"trigger": "round_robin"}  # the only trigger of that release
BLOCKING = {**OVERLAPPED, "overlap": False}
#: Folder: world size, and the config passed to ``attach``.
LOOPS = {
    "adapter-1": (1, OVERLAPPED),
    "adapter-2": (2, OVERLAPPED),
    "adapter-2-waits": (2, BLOCKING),
    "adapter-3-waits": (3, BLOCKING),
    "dora-head-2-int8": (2, {**BLOCKING, "wire_dtype": "int8"}),
    "pool-1": (1, None),
    "pool-2-held": (2, None),
    "pool-2-all-learn": (2, None),
}
#: Folder: world size, the adapter's fields, and the config passed to the callback.
TRAINERS = {
    "trainer-adapter-1": (1, LORA, None),
    "trainer-adapter-2": (2, LORA, BLOCKING),
    "trainer-pool-1": (1, {**LORA, "n_adapters": 4, "k_active": 2}, None),
}
#: Host name of each of the coordinator's workers, and the step at which it saved.
WORKERS = {"desk": 60, "laptop": 30}


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.a, self.b, self.head = nn.Linear(16, 32), nn.Linear(32, 16), nn.Linear(16, 4)
        self.load_state_dict(load("base.pt"))

    def forward(self, x: Tensor, labels: Tensor | None = None) -> dict[str, Tensor]:
        y = self.head(self.b(self.a(x).tanh()).tanh())
        return {"logits": y} if labels is None else {"loss": (y - labels).square().mean(), "logits": y}


def load(file: str | Path) -> Any:
    return torch.load(file, weights_only=True)


def batch(step: int, rank: int) -> dict[str, Tensor]:
    return {name: each[rank, step % each.shape[1]] for name, each in load("data.pt").items()}


@torch.no_grad()
def outputs(folder: str | Path) -> Tensor:
    return PeftModel.from_pretrained(Net(), folder).eval()(batch(0, 0)["x"])["logits"]


def trained(model: nn.Module) -> Tensor:
    named = sorted(model.named_parameters())
    return torch.cat([p.detach().flatten() for name, p in named if "lora_" in name or "to_save" in name])


def resume(rank: int, folder: str, fields: dict | None, state: str | None = "files", address: str | None = None):
    """Train for ``END - SAVED`` steps from a folder. ``state`` is "files", "all_ranks.pt", or None for the adapter alone."""
    model = PeftModel.from_pretrained(Net(), folder, is_trainable=True)
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=5e-3)
    pool = tsugi_kpool.attach(model, optimizer=optimizer, config=fields and SyncConfig(**fields), coordinator=address)
    if state is not None:
        file = Path(folder, f"optimizer{pool.rank}.pt")
        optimizer.load_state_dict(load(file if file.exists() else Path(folder, "optimizer0.pt")))
        if state == "files":
            pool.load(folder)
        else:
            pool.load_state_dict(load(Path(folder, state)))
    result = {"step": pool.current_step, "factor": pool.lr_factors[0], "start": trained(model)}
    for step in range(pool.current_step, pool.current_step + END - SAVED):
        with pool.step():
            model(**batch(step, rank))["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
    pool.close()
    return result | {"end": trained(model)}


def resume_trainer(rank: int, folder: str) -> dict:
    from transformers import Trainer, TrainingArguments

    size, adapter, fields = TRAINERS[folder]
    if size > 1:
        os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(size), LOCAL_WORLD_SIZE=str(size))
        os.environ.update(MASTER_ADDR="127.0.0.1")
    data = {name: each[0].flatten(0, 1) for name, each in load("data.pt").items()}
    rows = [{"x": x, "labels": y} for x, y in zip(data["x"], data["labels"])]
    arguments = TrainingArguments(
        folder, max_steps=END, save_steps=SAVED, logging_steps=4, per_device_train_batch_size=8, learning_rate=5e-3,
        use_cpu=True, report_to=[], disable_tqdm=True, label_names=["labels"], train_sampling_strategy="sequential",
    )  # fmt: skip
    torch.manual_seed(0)
    model = get_peft_model(Net(), (KPoolLoraConfig if "n_adapters" in adapter else LoraConfig)(**adapter))
    callback = tsugi_kpool.KPoolCallback(fields and SyncConfig(**fields))
    trainer = Trainer(model, arguments, train_dataset=rows, callbacks=[callback])
    trainer.train(resume_from_checkpoint=f"{folder}/checkpoint-{SAVED}")
    return {"step": trainer.state.global_step, "end": trained(model)}


def resume_worker(rank: int, address: str) -> dict:
    """Resume one of the coordinator's workers, which belong to no process group."""
    dist.destroy_process_group()
    name = list(WORKERS)[rank]
    socket.gethostname = lambda: name
    return resume(rank, f"meet/{name}", OVERLAPPED, address=address)


def run_all(rank: int, archive: str, calls: dict[str, tuple]) -> dict[str, dict]:
    """Run several of the functions above in one process. A state that is loaded only in part is an error."""
    os.chdir(archive)
    warnings.simplefilter("ignore")
    warnings.filterwarnings("error", message=".*(other weights|not the same on all ranks|no file was found).*")
    return {name: function(rank, *arguments) for name, (function, *arguments) in calls.items()}
