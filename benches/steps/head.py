"""The output layer and its loss on pretrained models: the speed and the error of sampling, against the dense layer.

The models are in bfloat16, and the dense layer is what ``TSUGI_KPOOL_INT8=off`` gives. The error is the relative change
of the LoRA gradients, for which the gradients of the hidden states go through the same float32 model. The sparse
backward pass is compared with the dense one. Screened logits are compared with float32 logits, because they are closer
to those than the dense layer is. The error is measured again after some steps on the same texts.
"""

import argparse
import functools
import inspect
import time
from collections.abc import Iterator
from pathlib import Path
from pydoc_data.topics import topics

import torch
import torch.nn.functional as F
from peft import LoraConfig, PeftModel, get_peft_model
from torch import Tensor
from transformers import AutoModelForCausalLM, AutoTokenizer

from benches import measure
from tsugi_kpool import use_backend
from tsugi_kpool.backend.frozen import dense as frozen
from tsugi_kpool.backend.frozen import sparse_head
from tsugi_kpool.backend.rewrites.head import chunks, loss, screening
from tsugi_kpool.cli.workload import silence_transformers

_MODELS = ("HuggingFaceTB/SmolLM2-135M", "distilbert/distilgpt2", "openai-community/gpt2")
_TEXTS = {
    "prose": " ".join(topics["objects"].split()),
    "code": inspect.getsource(argparse.HelpFormatter._format_usage),
    # A language model wrote these sentences.
    "non-English": (
        "Am frühen Morgen lag noch Nebel über dem Fluss, und die Händler bauten ihre Stände auf dem Markt auf. "
        "Cuando llegamos al pueblo, la panadería ya había cerrado y tuvimos que cenar en la estación. "
        "Вечером мы долго сидели у окна и говорили о поездке. 昨日は雨が降っていたので、家で本を読みました。"
        "Le lendemain, personne ne se souvenait du chemin qui menait à la vieille ferme."
    ),
}
_ERROR_TOKENS, _TIMED_TOKENS = 128, 512
_LIMIT = 0.01
Row = dict[str, object]


def gradient(method: str, hidden: Tensor, weight: Tensor, targets: Tensor) -> Tensor:
    """Return the gradient of the summed loss by the hidden states."""
    hidden = hidden.detach().bfloat16().requires_grad_()
    product = frozen.linear if method.startswith("dense") else functools.partial(frozen.head_product, bias=None)

    def per_row(rows: Tensor, labels: Tensor) -> chunks.Chunk:
        if method == "screened":
            matmul = sparse_head.Matmul(frozen.NativeDense(weight), weight.shape, weight.dtype)
            return screening.screened(screening.Head(matmul, None), lambda reason: None, rows, labels)
        logits = product(rows, weight)
        of_logits, statistics = loss.softmax_gradient(logits, labels, chunks.SCALE)
        return chunks.Chunk(logits, of_logits, [statistics[:, 0]])

    total: Tensor | None
    if method == "float32":
        total = F.cross_entropy(F.linear(hidden.float(), weight.float()), targets, reduction="sum")
    elif method.endswith("with logits"):
        total = loss._causal_lm_loss(product(hidden, weight), targets, len(weight), 1, shift_labels=targets)
    else:
        size = chunks.chunk_rows(len(weight), hidden.device, copies_logits=method != "screened")
        total = chunks.ByChunks.apply(hidden, targets, size, per_row, None)[0].sum()
    assert total is not None
    return torch.autograd.grad(total, hidden)[0].float()


def hidden_states(model: PeftModel, ids: Tensor) -> Tensor:
    return model.get_base_model().base_model(ids[None, :-1]).last_hidden_state[0]


def errors(model: PeftModel, weight: Tensor, ids: Tensor) -> dict[str, float]:
    hidden = hidden_states(model, ids)
    trained = [each for each in model.parameters() if each.requires_grad]
    found = {}
    for method in ("float32", "dense", "sparse", "screened"):
        parts = torch.autograd.grad(hidden, trained, gradient(method, hidden, weight, ids[1:]), retain_graph=True)
        found[method] = torch.cat([each.flatten() for each in parts])

    references = {"sparse": "dense", "screened": "float32", "dense": "float32"}
    return {f"{name}_error": measure.relative_error(found[name], found[other]) for name, other in references.items()}


def speedups(hidden: Tensor, weight: Tensor, targets: Tensor, rounds: int) -> dict[str, float]:
    times: dict[str, list[float]] = {name: [] for name in ("dense", "screened", "dense with logits", "with logits")}
    for index in range(rounds):
        for method in reversed(times) if index % 2 else times:
            start = time.perf_counter()
            gradient(method, hidden, weight, targets)
            times[method].append(time.perf_counter() - start)
    return {
        "without_logits": measure.ratio(times["dense"], times["screened"]),
        "with_logits": measure.ratio(times["dense with logits"], times["with logits"]),
    }


def compare(name: str, steps: int, rounds: int) -> Iterator[Row]:
    torch.manual_seed(0)
    base = AutoModelForCausalLM.from_pretrained(name, dtype=torch.bfloat16).float()
    model = get_peft_model(base, LoraConfig(r=16, lora_alpha=32, target_modules="all-linear")).eval()
    use_backend(model)
    weight, tokenizer = base.get_output_embeddings().weight.bfloat16(), AutoTokenizer.from_pretrained(name)
    texts = {kind: torch.tensor(tokenizer(text[:4000]).input_ids) for kind, text in _TEXTS.items()}
    short = torch.stack([ids[: _ERROR_TOKENS + 1] for ids in texts.values()])

    def checked(trained_steps: int) -> Iterator[Row]:
        for kind, ids in zip(texts, short):
            found = errors(model, weight, ids)
            yield {"model": name, "steps": trained_steps, "text": kind, **found}
            assert max(found["sparse_error"], found["screened_error"]) < _LIMIT, found

    yield from checked(0)
    if rounds:
        ids = texts["prose"][: _TIMED_TOKENS + 1]
        yield {"model": name, **speedups(hidden_states(model, ids).detach(), weight, ids[1:], rounds)}

    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)
    for step in range(steps):
        ids = short[None, step % len(short)]
        model(input_ids=ids, labels=ids).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    if steps:
        yield from checked(steps)


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches head", description=__doc__)
    parser.add_argument("--models", nargs="+", default=_MODELS)
    parser.add_argument("--steps", type=int, default=9, help="training steps (default: 9)")
    parser.add_argument("--rounds", type=int, default=7, help="timed calls of each method (default: 7)")
    parser.add_argument("--json", type=Path, help="output file for the results")
    options = parser.parse_args(arguments)
    silence_transformers()

    rows = (row for name in options.models for row in compare(name, options.steps, options.rounds))
    measure.write(options.json, {"rows": measure.print_rows(rows)})
