"""``use_backend(model)`` under ``Trainer`` on pretrained SmolLM2-1.7B-Instruct, against PEFT and an earlier release.

A step has chat rows with system prompts of their own, r=16 on all linear layers, and fused AdamW. This package gets the
padded batch, and the model as ``from_pretrained`` loads it. PEFT runs in float32 on padding-free rows of about 500
tokens at most, with logits for only the trained tokens, and "compiled" has its layers under ``torch.compile``.
Both also run in bfloat16, which is faster on a CPU with instructions for it.
"release" is the package in the folder ``--release``, with ``packing=True, logits=False``, and "python" is the
pure Python build. The contenders take turns on the same cores, after a first step whose gradient is compared with that
of the first peer. Peak memory is the weights and the most that this step adds, including the probes. Each float32 peer
needs 11 to 14 GB.
With ``--document``, a step has one row of Hamlet instead, whose second half is trained.
With ``--gguf``, PEFT gets transformers' ``gguf_file=``, and "decoded" is this package on the same values in bfloat16.
``ONEDNN_MAX_CPU_ISA=AVX2 ATEN_CPU_CAPABILITY=avx2 MKL_ENABLE_INSTRUCTIONS=AVX2`` limits all contenders to AVX2.
"""

import argparse
import functools
import math
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import peft
import torch
import transformers

import tsugi_kpool
from benches.steps.chats import chat_rows
from benches.steps.compiled import compile_layers
from benches.turns import Turns
from tsugi_kpool import use_backend
from tsugi_kpool.cli.demo.passes import Batch, padding_free
from tsugi_kpool.cli.peak_memory import peak_memory
from tsugi_kpool.cli.workload import PLAYS, packaged_text, read

MODEL = "HuggingFaceTB/SmolLM2-1.7B-Instruct"
OURS, RELEASE, PYTHON, DECODED = "tsugi", "release", "python", "decoded"
PEERS = ("peft", "compiled", "peft-bfloat16", "compiled-bfloat16", RELEASE, PYTHON, DECODED)
#: The largest relative error of a gradient in 16 bits. The rounding of bfloat16 alone makes about a third of that.
_LIMIT = 0.25
#: In float32, PEFT accumulates its gradient over passes of about this many tokens, each of which needs 12 MB.
_PEER_TOKENS = 512


def batch_of(options: argparse.Namespace) -> Batch:
    return (document_of if options.document else chats_of)(options.model, options.tokens)


def document_of(model: str, tokens: int) -> Batch:
    text = read(packaged_text(PLAYS["Hamlet"]))
    ids = transformers.AutoTokenizer.from_pretrained(model)(text, return_tensors="pt", verbose=False)["input_ids"]
    if ids.shape[1] < tokens:
        raise SystemExit(f"--tokens is {tokens}, but the document has {ids.shape[1]}")

    ids = ids[:, :tokens]
    labels = ids.masked_fill(torch.arange(tokens) < tokens // 2, -100)
    return {"input_ids": ids, "attention_mask": torch.ones_like(ids), "labels": labels}


def chats_of(model: str, tokens: int) -> Batch:
    """Return the first rows that together are nearest to this many tokens."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(model, padding_side="right")
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    examples: list[dict[str, list[int]]] = []
    for row in chat_rows(own_system_prompts=True):
        ids = tokenizer.apply_chat_template(row["prompt"] + row["completion"])["input_ids"]
        prompt = len(tokenizer.apply_chat_template(row["prompt"], add_generation_prompt=True)["input_ids"])
        if examples and tokens < len(ids) / 2:
            break
        examples.append({"input_ids": ids, "labels": [-100] * prompt + ids[prompt:]})
        tokens -= len(ids)
    return dict(transformers.DataCollatorForSeq2Seq(tokenizer)(examples))


def load_base(name: str, options: argparse.Namespace) -> transformers.PreTrainedModel:
    dtype = torch.float32 if name in ("peft", "compiled") else torch.bfloat16
    auto = transformers.AutoModelForCausalLM
    if options.gguf and name in (OURS, DECODED):
        base, _ = tsugi_kpool.load_gguf(options.gguf, dtype=dtype)
        if name == DECODED:
            base.load_state_dict({key: weight + 0 for key, weight in base.state_dict().items()}, assign=True)
            base.tie_weights()
        return base
    if options.gguf:
        base = auto.from_pretrained(options.gguf.parent, gguf_file=options.gguf.name, dtype=dtype)
        base.is_quantized = False  # Trainer would refuse it, although its weights are decoded
        return base

    nf4 = dict(bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True, bnb_4bit_compute_dtype=dtype)
    quantization = transformers.BitsAndBytesConfig(load_in_4bit=True, **nf4) if options.nf4 else None
    depth = {"num_hidden_layers": options.layers} if options.layers else {}
    return auto.from_pretrained(options.model, dtype=dtype, quantization_config=quantization, **depth)


def load_model(name: str, options: argparse.Namespace) -> peft.PeftModel:
    base = load_base(name, options)
    if options.checkpointing:
        base.gradient_checkpointing_enable()
    model = peft.get_peft_model(base, peft.LoraConfig(r=16, lora_alpha=16, target_modules="all-linear")).train()

    generator = torch.Generator().manual_seed(1)
    for key, parameter in model.named_parameters():
        if parameter.requires_grad:
            parameter.data.normal_(0, 0.003 if "lora_B" in key else 0.02, generator=generator)
        else:
            getattr(parameter, "blocks", parameter.data).max()  # which reads a mapped weight before memory is measured

    if name in (OURS, PYTHON, DECODED):
        use_backend(model)
    elif name == RELEASE:
        use_backend(model, packing=True, logits=False)
    elif name.startswith("compiled"):
        compile_layers(base, dynamic=False)
    return model


def backward_of_peer(model: peft.PeftModel, batch: Batch) -> None:
    passes = math.ceil(int(batch["attention_mask"].sum()) / _PEER_TOKENS) if model.dtype is torch.float32 else 1
    trained = (batch["labels"] >= 0).sum(1)
    for rows in torch.arange(len(trained)).chunk(passes):
        part = {name: value[rows] for name, value in batch.items()}
        loss = next(padding_free(model, part))
        (loss * trained[rows].sum() / trained.sum()).backward()


def load_step(name: str, options: argparse.Namespace, folder: Path) -> Callable[[], None]:
    """The first step saves its gradient and its peak memory in the folder."""
    model, batch = load_model(name, options), batch_of(options)
    trainer = transformers.Trainer(model, transformers.TrainingArguments(str(folder), use_cpu=True, learning_rate=0))
    trainer.current_gradient_accumulation_steps = 1
    optimizer = trainer.create_optimizer()

    def train() -> None:
        optimizer.zero_grad()
        if name in (OURS, RELEASE, PYTHON, DECODED):
            trainer.training_step(model, dict(batch))
        else:
            backward_of_peer(model, batch)
        optimizer.step()

    def step() -> None:
        if (folder / name).exists():
            return train()
        with peak_memory(model) as peak:
            train()
        gradient = torch.cat([each.grad.flatten() for each in model.parameters() if each.grad is not None])
        torch.save({"gradient": gradient, "peak_mb": peak.megabytes}, folder / name)

    return step


def compare(options: argparse.Namespace, folder: Path, turns: Turns) -> Iterator[dict[str, object]]:
    from benches import measure  # which the process of an earlier release cannot import

    names = [*options.peers, OURS]
    packages = {RELEASE: options.release, PYTHON: folder / "pure"}
    if PYTHON in names:
        without_library = shutil.ignore_patterns("_native*.so")
        shutil.copytree(Path(tsugi_kpool.__file__).parent, folder / "pure" / "tsugi_kpool", ignore=without_library)
    for name in names:
        with mock.patch.object(sys, "path", [str(packages[name]), *sys.path] if name in packages else sys.path):
            turns.add_worker()

    results = {}

    def check() -> None:
        wanted = torch.load(folder / names[0])["gradient"]
        for name in names:
            results[name] = torch.load(folder / name)
            gradient = results[name].pop("gradient")
            measure.check(name, {"gradient": gradient}, {"gradient": wanted}, _LIMIT)
            results[name]["gradient_error"] = measure.relative_error(gradient, wanted)

    loaders = {name: functools.partial(load_step, name, options, folder) for name in names}
    times = turns.time(loaders, options.seconds, check)
    for name, own in times.items():
        timing = {"ms": measure.median_ms(own), "rounds": len(own), "our_speedup": measure.ratio(own, times[OURS])}
        yield {"contender": name, **timing, **results[name]}


def main(arguments: list[str]) -> None:
    from benches import measure

    parser = measure.make_parser("trainer", __doc__, seconds=60.0)
    parser.add_argument("--model", default=MODEL, help="a chat model (default: %(default)s)")
    parser.add_argument("--tokens", type=int, default=350, help="tokens in a step (default: %(default)s)")
    parser.add_argument("--document", action="store_true", help="put all tokens into one row")
    parser.add_argument("--layers", type=int, help="keep only this many of the first layers")
    parser.add_argument("--peers", nargs="+", choices=PEERS, default=["peft"], help="default: peft")
    parser.add_argument("--release", type=Path, help="a folder that holds tsugi_kpool, with its native library")
    parser.add_argument("--gguf", type=Path, help="take the weights from this GGUF file of the model")
    parser.add_argument("--nf4", action="store_true", help="quantize the base model")
    parser.add_argument("--checkpointing", action="store_true", help="recompute each layer")
    options = parser.parse_args(arguments)
    if options.layers and options.gguf:
        parser.error(f"--layers is {options.layers}, but --gguf takes all layers")
    if RELEASE in options.peers and not (options.release and (options.release / "tsugi_kpool").is_dir()):
        parser.error(f"--release is {options.release}, expected a folder that holds tsugi_kpool")

    mask = batch_of(options)["attention_mask"]
    described = {name: getattr(options, name) for name in ("model", "layers", "document", "nf4", "checkpointing")}
    described |= {"gguf": options.gguf and options.gguf.name, "tokens": int(mask.sum()), "positions": mask.numel()}
    print(measure.format_row(described))
    with tempfile.TemporaryDirectory() as folder, Turns() as turns:
        measure.write(options.json, described | {"rows": measure.print_rows(compare(options, Path(folder), turns))})
