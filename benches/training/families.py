"""A training step and a generated token of 16 popular model families, against eager PEFT in float32.

"as_loaded" is ``use_backend(model)`` in the dtype of the published checkpoint, under ``Trainer`` or that of sentence-
transformers. "tuned" is a plain loop in bfloat16, with ``packing=True, logits=False``. "peft_tuned" is the best that
plain PEFT gets for free: the fastest of padded rows, rows split by length and one padding-free row, with Mamba-2 in
chunks of 32 tokens. ``--compile`` adds "peft_compiled", which is the fastest with compiled layers. For generation, the
baseline is a merged model. Gradients are checked without dropout, and steps are timed with it. Peak memory is the
weights and the most that a step adds. The weights are random (``family_models.py``), so nothing is downloaded.
"""

import argparse
import copy
import functools
import itertools
import math
import statistics
import time
import warnings
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import torch
import torch.nn.functional as F
from peft import PeftModel
from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef

from benches import measure
from benches.training.compiled import compile_layers
from benches.training.family_models import FAMILIES, Batch, Family, adapted_model, batch_for, loaded_as
from benches.training.family_trainers import Loss, loss_under_trainer, target_embeddings
from tsugi_kpool import use_backend
from tsugi_kpool.backend.check.setups import without_dropout
from tsugi_kpool.cli.demo.passes import candidates_for, padding_free
from tsugi_kpool.cli.peak_memory import peak_memory
from tsugi_kpool.cli.workload import silence_transformers

#: The tokens of each row. 35% to 38% of either batch is padding.
_TEXT_ROWS, _IMAGE_ROWS = [112, 76, 54, 38], [232, 68]
_LIMITS = {torch.float32: 1e-3, torch.bfloat16: 0.08, torch.float16: 0.08}


@dataclass
class Contender:
    family: Family
    model: PeftModel
    #: Their gradients are accumulated.
    batches: list[Batch]
    is_padding_free: bool = False
    loss_of_trainer: Loss | None = None

    def loss(self, batch: Batch) -> Tensor:
        if self.loss_of_trainer:
            return self.loss_of_trainer(batch)
        if self.is_padding_free:
            return next(padding_free(self.model, batch))
        if self.family.task != "embedding":
            return self.model(**batch, use_cache=False).loss
        mask = batch["attention_mask"]
        hidden = self.model(input_ids=batch["input_ids"], attention_mask=mask, use_cache=False).last_hidden_state
        return F.mse_loss(F.normalize((hidden.float() * mask[..., None]).sum(1)), target_embeddings(self.model, batch))

    def step(self) -> float:
        """Return its seconds."""
        labels = (batch["labels"] for batch in self.batches)
        counts = [len(each) if each.ndim == 1 else int((each[:, 1:] >= 0).sum()) for each in labels]
        self.model.zero_grad()
        start = time.perf_counter()
        for batch, count in zip(self.batches, counts):
            (self.loss(batch) * count / sum(counts)).backward()
        return time.perf_counter() - start

    def gradient(self) -> dict[str, Tensor]:
        with without_dropout(self.model.train()):
            self.step()
        found = (each.grad for name, each in self.model.named_parameters() if "lora_" in name)
        return {"gradient": torch.cat([each.flatten() for each in found if each is not None])}

    def peak_megabytes(self) -> float:
        self.model.zero_grad()
        with peak_memory(self.model) as peak:
            self.step()
        return peak.megabytes or math.nan

    def saved_megabytes(self) -> float:
        """Return the size of the activations that a forward pass keeps for its backward pass."""
        weights = {each.untyped_storage().data_ptr() for each in self.model.parameters()}
        sizes: dict[StorageWeakRef, int] = {}

        def count(tensor: Tensor) -> Tensor:
            if (storage := tensor.untyped_storage()).data_ptr() not in weights:
                sizes[StorageWeakRef(storage)] = storage.nbytes()
            return tensor.detach()

        with torch.autograd.graph.saved_tensors_hooks(count, lambda tensor: tensor):
            _graph = self.loss(self.batches[0])
        return sum(size for storage, size in sizes.items() if not storage.expired()) / 1e6


def split_by_length(batch: Batch, parts: int) -> list[Batch]:
    rows, found = len(batch["input_ids"]), []
    for chosen in batch["attention_mask"].sum(1).argsort(descending=True).tensor_split(parts):
        length = int(batch["attention_mask"][chosen].sum(1).max())
        part = {name: value.unflatten(0, (rows, -1))[chosen].flatten(0, 1) for name, value in batch.items()}
        per_token = (name for name, value in batch.items() if value.shape == batch["input_ids"].shape)
        found.append(part | {name: part[name][:, :length].contiguous() for name in per_token})
    return found


def speedups(timers: Mapping[str, Callable[[], float]], rounds: int) -> dict[str, float]:
    """Return the median ratio of PEFT's time to that of each. Every other round runs backwards."""
    times: dict[str, list[float]] = {name: [] for name in timers}
    for index in range(rounds):
        for name in reversed(times) if index % 2 else times:
            times[name].append(timers[name]())
    return {name: measure.ratio(times["PEFT"], own) for name, own in times.items()}


def peers_of(plain: Contender) -> dict[str, Contender]:
    """Return the ways in which PEFT can avoid padding. Some families would let joined rows attend to each other."""
    model, (batch,) = loaded_as(plain.model, torch.float32), plain.batches
    for module in model.modules():
        if "chunk_size" in vars(module):
            module.chunk_size = 32

    rows = len(batch["input_ids"])
    peers = {
        f"PEFT in {parts} parts": Contender(plain.family, model, split_by_length(batch, parts))
        for parts in {min(rows, 2), rows}
    }
    if plain.family.task == "text" and "padding-free" in candidates_for(model.get_base_model()):
        joined = Contender(plain.family, model, [batch], is_padding_free=True)
        found, expected = joined.gradient()["gradient"], plain.gradient()["gradient"]
        if (found - expected).norm() < _LIMITS[torch.float32] * expected.norm():
            peers["PEFT padding-free"] = joined
    return peers


def compile_fastest(peers: Iterable[Contender]) -> Contender:
    """The shapes are dynamic, because real batches differ in their lengths."""
    fastest = min(peers, key=lambda peer: min(peer.step() for _ in range(2)))
    compiled = replace(fastest, model=loaded_as(fastest.model, torch.float32))

    # torch 2.11 fails to compile Qwen3.5's linear attention, and Granite with dynamic shapes.
    for name, module in compiled.model.named_modules():
        if name.endswith(".linear_attn"):
            module.forward = torch.compiler.disable(module.forward)
    is_granite = fastest.family.model_type == "granitemoehybrid"
    compile_layers(compiled.model.get_base_model(), dynamic=not is_granite)

    compiled.model.train()
    compiled.step()
    return compiled


def compare_steps(
    family: Family, models: Mapping[str, PeftModel], batch: Batch, rounds: int, compiles: bool
) -> dict[str, float | str]:
    contenders = {name: Contender(family, model, [batch]) for name, model in models.items()}
    contenders["as_loaded"].loss_of_trainer = loss_under_trainer(family, models["as_loaded"])
    peers = peers_of(contenders["PEFT"])
    contenders |= peers
    if compiles:
        contenders["compiled"] = compile_fastest(peers.values())

    answers = {name: each.gradient() for name, each in contenders.items()}
    for name, answer in answers.items():
        dtype = {"as_loaded": family.dtype, "tuned": torch.bfloat16}.get(name, torch.float32)
        measure.check(name, answer, answers["PEFT"], _LIMITS[dtype])
    saved = {name: contenders[name].saved_megabytes() for name in ("PEFT", "tuned")}

    ratios = speedups({name: each.step for name, each in contenders.items()}, rounds)
    best_peer = max((name for name in ratios if name.startswith("PEFT")), key=ratios.__getitem__)
    results: dict[str, float | str] = {
        "as_loaded": ratios["as_loaded"],
        "tuned": ratios["tuned"],
        "peer": best_peer,
        "peft_tuned": ratios[best_peer],
        "over_peft_tuned": ratios["tuned"] / ratios[best_peer],
        "peak_mb": contenders["tuned"].peak_megabytes(),
        "peft_tuned_peak_mb": contenders[best_peer].peak_megabytes(),
        "saved_mb": saved["tuned"],
        "peft_saved_mb": saved["PEFT"],
    }
    if compiles:
        results["peft_compiled"] = ratios["compiled"]
        results["peft_compiled_peak_mb"] = contenders["compiled"].peak_megabytes()
    return results


def generate(model: PeftModel) -> tuple[Tensor, float]:
    """Return the logits of 12 forced tokens after a prompt of 16, and the median seconds of one."""
    times = []

    def force_next(ids: Tensor, scores: Tensor) -> Tensor:
        times.append(time.perf_counter())
        return scores.index_fill(1, ids[:, -1] + 1, torch.inf)

    prompt = torch.arange(20, 36)[None]
    output = model.eval().generate(
        input_ids=prompt,
        attention_mask=torch.ones_like(prompt),
        max_new_tokens=12,
        do_sample=False,
        use_cache=True,
        logits_processor=[force_next],
        output_logits=True,
        return_dict_in_generate=True,
    )
    return torch.cat(output.logits), statistics.median(end - start for start, end in itertools.pairwise(times))


def compare_generation(theirs: PeftModel, ours: PeftModel, rounds: int) -> dict[str, float]:
    models = {"PEFT": theirs, "generate": ours, "peft_merged": copy.deepcopy(theirs).merge_and_unload()}
    answers = {name: {"logits": generate(model)[0]} for name, model in models.items()}
    for name, answer in answers.items():
        measure.check(name, answer, answers["PEFT"], _LIMITS[models[name].dtype])

    def seconds(model: PeftModel) -> float:
        return generate(model)[1]

    ratios = speedups({name: functools.partial(seconds, model) for name, model in models.items()}, rounds)
    return {name: ratio for name, ratio in ratios.items() if name != "PEFT"}


def compare(name: str, lengths: list[int] | None, rounds: int, compiles: bool) -> dict[str, object]:
    family = FAMILIES[name]
    models = {"PEFT": adapted_model(family)}
    models["as_loaded"] = loaded_as(models["PEFT"], family.dtype)
    models["tuned"] = loaded_as(models["PEFT"], torch.bfloat16)
    use_backend(models["as_loaded"])
    use_backend(models["tuned"], packing=True, logits=False)

    lengths = sorted(lengths or (_IMAGE_ROWS if family.task == "image" else _TEXT_ROWS), reverse=True)
    results = compare_steps(family, models, batch_for(family, lengths), rounds, compiles)
    if family.task in ("text", "image"):
        results |= compare_generation(models["PEFT"], models["as_loaded"], rounds)
    return {"family": name, **results}


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches families", description=__doc__)
    parser.add_argument("--families", nargs="+", default=[*FAMILIES], choices=FAMILIES)
    parser.add_argument("--lengths", nargs="+", type=int, help="the tokens of each row")
    parser.add_argument("--rounds", type=int, default=5, help="timed steps of each contender (default: 5)")
    parser.add_argument("--compile", action="store_true", help="also compile the fastest way to run PEFT")
    parser.add_argument("--json", type=Path, help="output file for the results")
    options = parser.parse_args(arguments)
    silence_transformers()

    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # that logits=False has no effect on an encoder
        rows = (compare(name, options.lengths, options.rounds, options.compile) for name in options.families)
        measure.write(options.json, {"families": measure.print_rows(rows)})
