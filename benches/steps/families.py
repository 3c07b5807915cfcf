"""A training step and a generated token of 16 popular model families, against PEFT's fastest way.

"tsugi" is ``use_backend(model)`` in the dtype of the published checkpoint, under ``Trainer`` or that of sentence-
transformers. The peer is the best that plain PEFT gets for free: the fastest of padded rows, rows split by length and
one padding-free row, with Mamba-2 in chunks of 32 tokens. It runs in float32, and also in the checkpoint's dtype if
the CPU has instructions for that. ``--compile`` also tries the fastest with compiled layers.
For generation, the peer is a merged model. Gradients are checked without dropout, and steps are timed with it. Peak
memory is the weights and the most that a step adds. PEFT's is the lower of its fastest eager and its compiled step.
The weights are random (``family_models.py``), so nothing is downloaded.
"""

import argparse
import copy
import itertools
import math
import statistics
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import torch
import torch.nn.functional as F
from peft import PeftModel
from torch import Tensor

from benches import measure
from benches.steps.compiled import compile_layers
from benches.steps.family_models import FAMILIES, Batch, Family, adapted_model, batch_for, loaded_as
from benches.steps.family_trainers import Loss, loss_under_trainer, target_embeddings
from tsugi_kpool import use_backend
from tsugi_kpool.backend.check.setups import without_dropout
from tsugi_kpool.backend.frozen.dense import SLOW_DTYPES
from tsugi_kpool.cli.demo.passes import candidates_for, padding_free
from tsugi_kpool.cli.peak_memory import peak_memory
from tsugi_kpool.cli.workload import silence_transformers

#: The tokens of each row. 35% to 38% of either batch is padding.
_TEXT_ROWS, _IMAGE_ROWS = [112, 76, 54, 38], [232, 68]
_LIMITS = {torch.float32: 1e-3, torch.bfloat16: 0.08, torch.float16: 0.08}
#: A peer is timed in every round unless its trial step takes this many times as long as the fastest one's.
_CLEARLY_SLOWER = 1.15
_OURS, _COMPILED = "tsugi", "PEFT compiled"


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


def split_by_length(batch: Batch, parts: int) -> list[Batch]:
    rows, found = len(batch["input_ids"]), []
    for chosen in batch["attention_mask"].sum(1).argsort(descending=True).tensor_split(parts):
        length = int(batch["attention_mask"][chosen].sum(1).max())
        part = {name: value.unflatten(0, (rows, -1))[chosen].flatten(0, 1) for name, value in batch.items()}
        per_token = (name for name, value in batch.items() if value.shape == batch["input_ids"].shape)
        found.append(part | {name: part[name][:, :length].contiguous() for name in per_token})
    return found


def time_rounds(timers: Mapping[str, Callable[[], float]], rounds: int) -> dict[str, list[float]]:
    """Return the seconds of each in every round. Every other round runs backwards."""
    times: dict[str, list[float]] = {name: [] for name in timers}
    for index in range(rounds):
        for name in reversed(times) if index % 2 else times:
            times[name].append(timers[name]())
    return times


def peers_of(plain: Contender, wanted: Mapping[str, Tensor]) -> dict[str, Contender]:
    """Return the ways in which PEFT gets the wanted gradient. In some families, joined rows attend to each other."""
    model, (batch,) = loaded_as(plain.model, torch.float32), plain.batches
    for module in model.modules():
        if "chunk_size" in vars(module):
            module.chunk_size = 32

    rows = len(batch["input_ids"])
    peers = {
        f"PEFT in {parts} parts": Contender(plain.family, model, split_by_length(batch, parts))
        for parts in {min(rows, 2), rows}
    }
    for name, peer in peers.items():
        measure.check(name, peer.gradient(), wanted, _LIMITS[torch.float32])

    if plain.family.task == "text" and "padding-free" in candidates_for(model.get_base_model()):
        joined = Contender(plain.family, model, [batch], is_padding_free=True)
        if measure.relative_error(joined.gradient()["gradient"], wanted["gradient"]) < _LIMITS[torch.float32]:
            peers["PEFT padding-free"] = joined
    return peers | {"PEFT padded": replace(plain, model=model)}


def has_fast_half_dtype(family: Family) -> bool:
    return family.dtype not in {torch.float32, *SLOW_DTYPES}


def in_dtype_of_checkpoint(peers: Mapping[str, Contender], wanted: Mapping[str, Tensor]) -> dict[str, Contender]:
    """Float32 has shown which peers are right. The rounding of 16 bits could hide a wrong one."""
    converted = {}
    for name, peer in peers.items():
        dtype = peer.family.dtype
        label = f"{name}, {str(dtype).removeprefix('torch.')}"
        converted[label] = replace(peer, model=loaded_as(peer.model, dtype))
        measure.check(label, converted[label].gradient(), wanted, _LIMITS[dtype])
    return converted


def fastest_of(peers: Mapping[str, Contender]) -> dict[str, Contender]:
    """Return the peers that may be the fastest, in the order of their times."""
    seconds = {name: peer.step() for name, peer in peers.items()}
    limit = _CLEARLY_SLOWER * min(seconds.values())
    return {name: peers[name] for name in sorted(seconds, key=seconds.__getitem__) if seconds[name] <= limit}


def compile_peer(peer: Contender) -> Contender:
    """The shapes are dynamic, because real batches differ in their lengths."""
    compiled = replace(peer, model=loaded_as(peer.model, peer.model.dtype))

    # torch 2.11 fails to compile Qwen3.5's linear attention, and Granite with dynamic shapes.
    for name, module in compiled.model.named_modules():
        if name.endswith(".linear_attn"):
            module.forward = torch.compiler.disable(module.forward)
    is_granite = peer.family.model_type == "granitemoehybrid"
    compile_layers(compiled.model.get_base_model(), dynamic=not is_granite)

    compiled.model.train()
    compiled.step()
    return compiled


def compare_steps(plain: Contender, ours: Contender, rounds: int, compiles: bool) -> dict[str, object]:
    wanted, found = plain.gradient(), ours.gradient()
    measure.check(_OURS, found, wanted, _LIMITS[ours.family.dtype])
    ours.step()  # the first one with dropout runs further probes

    candidates = peers_of(plain, wanted)
    if has_fast_half_dtype(plain.family):
        candidates |= in_dtype_of_checkpoint(candidates, wanted)

    eager = fastest_of(candidates)
    peers = dict(eager)
    if compiles:
        peers[_COMPILED] = compile_peer(next(iter(eager.values())))
        measure.check(_COMPILED, peers[_COMPILED].gradient(), wanted, _LIMITS[peers[_COMPILED].model.dtype])

    times = time_rounds({name: each.step for name, each in (peers | {_OURS: ours}).items()}, rounds)
    speedups = {name: measure.ratio(times[name], times[_OURS]) for name in peers}
    best = min(peers, key=speedups.__getitem__)
    best_eager = min(eager, key=speedups.__getitem__)
    by_round = [theirs / own for theirs, own in zip(times[best], times[_OURS])]
    return {
        "peer": best,
        "speedup": speedups[best],
        "lowest": min(by_round),
        "highest": max(by_round),
        "over_eager": speedups[best_eager],
        "gradient_error": measure.relative_error(found["gradient"], wanted["gradient"]),
        "peak_mb": ours.peak_megabytes(),
        "peer_peak_mb": min(peers[name].peak_megabytes() for name in (best_eager, _COMPILED) if name in peers),
        "seconds": times,
    }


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


def generation_speedup(family: Family, theirs: PeftModel, ours: PeftModel, rounds: int) -> float:
    merged = copy.deepcopy(theirs).merge_and_unload()
    measure.check(_OURS, {"logits": generate(ours)[0]}, {"logits": generate(merged)[0]}, _LIMITS[ours.dtype])

    timers = {_OURS: lambda: generate(ours)[1], "merged": lambda: generate(merged)[1]}
    if has_fast_half_dtype(family):
        rounded = loaded_as(merged, family.dtype)
        timers["merged in 16 bits"] = lambda: generate(rounded)[1]

    times = time_rounds(timers, rounds)
    own = times.pop(_OURS)
    return min(measure.ratio(each, own) for each in times.values())


def compare(name: str, lengths: list[int] | None, rounds: int, compiles: bool) -> dict[str, object]:
    family = FAMILIES[name]
    model = adapted_model(family)
    accelerated = loaded_as(model, family.dtype)
    use_backend(accelerated)

    lengths = sorted(lengths or (_IMAGE_ROWS if family.task == "image" else _TEXT_ROWS), reverse=True)
    plain = Contender(family, model, [batch_for(family, lengths)])
    ours = replace(plain, model=accelerated, loss_of_trainer=loss_under_trainer(family, accelerated))

    results = compare_steps(plain, ours, rounds, compiles)
    if family.task in ("text", "image"):
        results["generate"] = generation_speedup(family, model, accelerated, rounds)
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

    rows = (compare(name, options.lengths, options.rounds, options.compile) for name in options.families)
    measure.write(options.json, {"families": measure.print_rows(rows)})
