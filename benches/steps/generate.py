"""Tokens per second of greedy generation with a LoRA adapter, against PEFT's merged model and llama.cpp in Ollama.

This package runs as in ``tsugi-kpool chat``, and also under a plain ``generate`` after ``use_backend``. Ollama serves
the merged model in bfloat16 (``make build/ollama``). It chooses its own instruction set, whatever the variables that
limit torch's. Prompts are not timed. The first tokens must agree with PEFT's.

For a mixture of experts, PEFT's model is also timed in bfloat16, because either dtype may be faster. On a busy machine,
``--cpu-time`` with one thread counts only this process, and leaves Ollama out.
"""

import argparse
import contextlib
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch
from peft import LoraConfig, PeftModel, get_peft_model
from torch import Tensor
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerBase
from transformers.generation import BaseStreamer

from benches import measure
from support.engines import Ollama
from tsugi_kpool import use_backend
from tsugi_kpool.__main__ import main as command
from tsugi_kpool.cli.workload import silence_transformers
from tsugi_kpool.finetuning.models.generation import generate_batch

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PROMPT = "The days of the week: " + "Monday, Tuesday, Wednesday, Thursday, Friday, Saturday, Sunday, " * 2 + "Monday,"
_CHECKED_WORDS = 3
_ATTENTION = ["q_proj", "k_proj", "v_proj", "o_proj"]
#: Generates for this many rows, and returns the text of the first and the tokens per second of all.
Generate = Callable[[int], tuple[str, float]]


class Clock(BaseStreamer):
    """Notes the time of the prompt, and of each new token."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self.times: list[float] = []

    def put(self, value: Tensor) -> None:
        self.times.append(self._now())

    def end(self) -> None:
        pass

    def steps_per_second(self) -> float:
        return (len(self.times) - 2) / (self.times[-1] - self.times[1])


def has_experts(model: torch.nn.Module) -> bool:
    return any(".experts." in name for name, _ in model.named_parameters())


def load(model: str, dtype: torch.dtype) -> PeftModel:
    """The adapter is small but not zero. In a mixture of experts, only attention has one."""
    torch.manual_seed(0)
    base = AutoModelForCausalLM.from_pretrained(model, dtype=dtype)
    targets = _ATTENTION if has_experts(base) else "all-linear"
    adapted = get_peft_model(base, LoraConfig(r=16, target_modules=targets, task_type="CAUSAL_LM"))
    generator = torch.Generator().manual_seed(1)
    for parameter in (parameter for parameter in adapted.parameters() if parameter.requires_grad):
        parameter.data.normal_(0, 0.003, generator=generator)
    return adapted.eval()


def in_process(
    model: PeftModel, tokenizer: PreTrainedTokenizerBase, options: argparse.Namespace, as_chat: bool = False
) -> Generate:
    prompt, tokens = tokenizer.encode(PROMPT), options.tokens
    now = time.process_time if options.cpu_time else time.perf_counter

    def run(rows: int) -> tuple[str, float]:
        clock, ids = Clock(now), torch.tensor([prompt] * rows)
        if as_chat:
            reply = generate_batch(model, ids.tolist(), [], tokens, streamer=clock)[0]
        else:
            settings = {"max_new_tokens": tokens, "do_sample": False, "streamer": clock}
            reply = model.generate(input_ids=ids, attention_mask=torch.ones_like(ids), **settings)[0, len(prompt) :]
        return str(tokenizer.decode(reply)), rows * clock.steps_per_second()

    return run


def in_ollama(server: Ollama, tokens: int) -> Generate:
    options = {"num_predict": tokens, "temperature": 0, "repeat_penalty": 1, "num_thread": torch.get_num_threads()}

    def one(_: int) -> tuple[str, float]:
        reply = server.request("/api/generate", model="merged", prompt=PROMPT, raw=True, stream=False, options=options)
        return reply["response"], (reply["eval_count"] - 1) / reply["eval_duration"] * 1e9

    def run(rows: int) -> tuple[str, float]:
        with ThreadPoolExecutor(rows) as threads:
            texts, rates = zip(*threads.map(one, range(rows)))
        return texts[0], rows * statistics.median(rates)

    return run


def compare(contenders: dict[str, Generate], rows: int, rounds: int) -> Iterator[dict[str, object]]:
    texts = {name: run(rows)[0].split()[:_CHECKED_WORDS] for name, run in contenders.items()}
    assert all(words == texts["PEFT"] for words in texts.values()), texts

    rates: dict[str, list[float]] = {name: [] for name in contenders}
    for name in [*contenders] * rounds:
        rates[name].append(contenders[name](rows)[1])
    for name, own in rates.items():
        ratios = {f"over_{peer}": measure.ratio(own, rates[peer]) for peer in ("PEFT", "llama.cpp") if peer in rates}
        yield {"rows": rows, "contender": name, "tokens_per_second": statistics.median(own), **ratios}


@contextlib.contextmanager
def merged_in_ollama(model: PeftModel, rows: int) -> Iterator[Ollama]:
    with tempfile.TemporaryDirectory() as temporary:
        adapter, merged = Path(temporary, "adapter"), Path(temporary, "merged")
        model.save_pretrained(adapter)
        assert not command(["export", str(adapter), str(merged), "--mode", "merged", "--gguf", "16bit"])
        with Ollama().serving(temporary, parallel=rows) as server:
            server.create("merged", merged / "Modelfile")
            yield server


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches generate", description=__doc__)
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--rows", type=int, nargs="+", default=[1, 8])
    parser.add_argument("--tokens", type=int, default=24)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--cpu-time", action="store_true", help="count CPU seconds, and leave Ollama out")
    parser.add_argument("--no-ollama", action="store_true", help="leave Ollama out")
    parser.add_argument("--json", type=Path, help="output file for the results")
    options = parser.parse_args(arguments)
    silence_transformers()

    tokenizer, ours = AutoTokenizer.from_pretrained(options.model), load(options.model, torch.bfloat16)
    use_backend(ours, "tsugi")
    peers = {"PEFT": torch.float32} | ({"PEFT in bfloat16": torch.bfloat16} if has_experts(ours) else {})
    models = {name: load(options.model, dtype).merge_and_unload() for name, dtype in peers.items()}
    contenders = {name: in_process(model, tokenizer, options) for name, model in models.items()}
    contenders["use_backend"] = in_process(ours, tokenizer, options)
    contenders["chat"] = in_process(ours, tokenizer, options, as_chat=True)

    with contextlib.ExitStack() as stack:
        if not (options.cpu_time or options.no_ollama):
            server = stack.enter_context(merged_in_ollama(ours, max(options.rows)))
            contenders["llama.cpp"] = in_ollama(server, options.tokens)
        found = (row for rows in options.rows for row in compare(contenders, rows, options.rounds))
        measure.write(options.json, {"rows": measure.print_rows(found)})
