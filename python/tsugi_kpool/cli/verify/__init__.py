"""``tsugi-kpool verify``: check, layer type by layer type, that a server applies an adapter as PEFT does."""

import argparse
import contextlib
import json
import math
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import huggingface_hub
import torch
from peft import LoraConfig, PeftModel
from safetensors import SafetensorError
from torch import Tensor

from ...adapters.export_config import check_fields
from ...base_record import RECORD
from ...finetuning.config import FinetuneConfig
from ...finetuning.console import Console
from ...pool.tuner import KPoolLoraConfig
from ...util import shell
from ..client import BadRequestError, Client, NotFoundError
from ..common import CommandError, colored, first_line
from ..export import base_of
from ..outline import kind_of, read_adapter
from ..workload import DTYPES, silence_transformers
from .llama import llama_server
from .logprobs import TOLERANCE, Observed, TokenMatcher, rms
from .probes import TRANSPOSITIONS, Probe, Reference

if TYPE_CHECKING:
    from ...finetuning.models.source import ModelSource

_PROMPTS = json.loads(Path(__file__).with_name("prompts.json").read_bytes())
TEXTS, CHATS = _PROMPTS["texts"], _PROMPTS["chats"]
#: Allowed error of the base model, relative to the variation between prompts. 8-bit weights give 0.02, and the chat version
#: of the same model 0.2.
BASE_TOLERANCE = 0.12
VLLM_RANKS = (1, 8, 16, 32, 64, 128, 256, 320, 512)  # the values that --max-lora-rank accepts

# Verdicts. Scripts read them from --json, so only their LABELS may be reworded.
SAME = "the same"
OTHER_BASE = "another one is served"
OTHER_TEMPLATE = "another one is used"
NO_LOCAL_TEMPLATE = "not compared: there is none here"
NO_CHAT_ENDPOINT = "not compared: no chats there"
CORRECT = "applied as it was trained"
INCORRECT = "applied, but not as it was trained"
LORA_ONLY = "applied without what it holds beside LoRA"
INCONCLUSIVE = "too small a change to be seen"
LABELS = {
    NO_LOCAL_TEMPLATE: "not compared: the tokenizer has none",
    NO_CHAT_ENDPOINT: "not compared: the server returns no chat log-probabilities",
    LORA_ONLY: "applied without its non-LoRA weights, such as modules_to_save",
    INCONCLUSIVE: "not checked: its effect is too small to tell from the server's rounding error",
}


def main(options: argparse.Namespace) -> int:
    silence_transformers()
    config = _read_config(options.adapter)
    base = options.base or config.base_model_name_or_path
    if not base:
        raise CommandError(f"the config of {options.adapter} names no base model; pass it with --base")
    name = options.name or Path(options.adapter).resolve().name
    try:
        check_fields(config, str(options.adapter))
        folders = {name: _local_folder(options.adapter)}
        source = _open_recorded(folders[name], options.base)
        tokenizer, model = _load(folders[name], base, source, config, options)
        reference = Reference(model, [tokenizer(text).input_ids for text in TEXTS])
        probes = {f"{name}-{kind}": reference.add_probe(kind) for kind in reference.layer_types}
        for each, probe in probes.items():
            folders[each] = (options.probes or Path(f"{name}-probes")) / each
            reference.save(probe, folders[each])
    except (OSError, ValueError, RuntimeError, ImportError, SafetensorError) as error:
        raise CommandError(first_line(error)) from error
    with contextlib.ExitStack() as stack:
        url = options.against
        if not url.startswith(("http://", "https://")):
            url = stack.enter_context(llama_server(Path(url), _files_of(source) if source else base, folders))
        probes[name] = reference.adapter
        findings = list(_findings(Client(url, base, folders), reference, tokenizer, probes, folders))
    # The adapter itself comes last and must be confirmed. An inconclusive probe only fails to locate a fault.
    passing = (SAME, CORRECT, NO_LOCAL_TEMPLATE, NO_CHAT_ENDPOINT, INCONCLUSIVE)
    passed = findings[-1][1] == CORRECT and all(verdict in passing for _, verdict in findings)
    if options.json:
        print(json.dumps({"right": passed, "findings": dict(findings)}, indent=1))
    else:
        width = max(len(subject) for subject, _ in findings)
        for subject, verdict in findings:
            color = "green" if verdict in (SAME, CORRECT) else "yellow" if verdict in passing else "red"
            print(f"{subject:<{width}}  {colored(LABELS.get(verdict, verdict), color)}")
    return 0 if passed else 1


def _read_config(adapter: str) -> LoraConfig:
    config = read_adapter(adapter)
    if config is None:
        raise CommandError(f"{adapter} is not an adapter: no adapter_config.json was found there or on the Hub")
    if isinstance(config, KPoolLoraConfig):
        raise CommandError(f"{adapter} is a pool; run `tsugi-kpool export` and verify the result")
    if not isinstance(config, LoraConfig):
        raise CommandError(f"{adapter} has peft_type {kind_of(config)}; only LORA can be verified")
    if config.bias != "none":
        raise CommandError(f"{adapter} has trained biases (bias={config.bias!r}), which servers do not load")
    task = getattr(config.task_type, "value", config.task_type)
    if task not in (None, "CAUSAL_LM"):
        raise CommandError(f"{adapter} has task_type {task}; only CAUSAL_LM can be verified")
    return config


def _local_folder(adapter: str) -> Path:
    """Return the adapter's folder, downloading it if it is a Hub name. Subfolders hold checkpoints and are skipped."""
    if Path(adapter).is_dir():
        return Path(adapter)
    return Path(huggingface_hub.snapshot_download(adapter, ignore_patterns=["*/*", "*.gguf"]))


def _open_recorded(folder: Path, base: str | None) -> "ModelSource | None":
    """Find the base of an adapter that has a record of it, as the other commands do."""
    from ...finetuning.models.source import open_model

    if not (folder / RECORD).is_file():
        return None
    with Console(file=sys.stderr).capturing():
        return open_model(FinetuneConfig(str(folder), "", base=base))


def _files_of(source: "ModelSource") -> str:
    return str(source.gguf.file.path) if source.gguf else source.base


def _load(
    folder: Path, base: str, source: "ModelSource | None", config: LoraConfig, options: argparse.Namespace
) -> tuple[Any, PeftModel]:
    from transformers import AutoTokenizer

    from ...finetuning.gguf.read.location import is_gguf_name
    from ...finetuning.models.base_weights import warn_of_other_base
    from ...finetuning.models.from_gguf import load_gguf

    base = _files_of(source) if source else base
    if is_gguf_name(base):
        model, tokenizer = load_gguf(base, dtype=DTYPES[options.dtype], device=options.device)
    else:
        model, tokenizer = base_of(base, config, folder, True), None
        model.to(options.device, DTYPES[options.dtype]).requires_grad_(False)
    if source:
        tokenizer = source.gguf.tokenizer if source.gguf else None  # which has Ollama's prompt
        with Console(file=sys.stderr).capturing():
            warn_of_other_base(source)

    has_tokenizer = (folder / "tokenizer_config.json").exists()
    if has_tokenizer or tokenizer is None:
        tokenizer = AutoTokenizer.from_pretrained(folder if has_tokenizer else base)
    return tokenizer, PeftModel.from_pretrained(model, folder, config=config)


def _findings(
    client: Client, reference: Reference, tokenizer: Any, probes: dict[str, Probe], folders: dict[str, Path]
) -> Iterator[tuple[str, str]]:
    """Yield (subject, verdict) for the base model, the chat template and each of ``probes``, given by served name."""
    base = reference.base
    matcher = TokenMatcher(tokenizer, base.shape[1])
    observed = matcher.match(client.complete(TEXTS), base)
    if observed is None or not _is_close(observed, base):
        yield "base model", OTHER_BASE
        return
    noise = observed.distance(base)  # the server's rounding and quantization error
    yield "base model", SAME
    yield "chat template", _check_template(client, reference, tokenizer, matcher, noise)

    replies, errors = {}, {}
    for name in folders:
        try:
            replies[name] = client.complete(TEXTS, name)
        except NotFoundError as error:
            errors[name] = error
    if errors:
        max_rank = max(layer.r[reference.adapter.name] for layer in reference.adapter.layers)
        raise CommandError(
            f"{client.url} has not loaded {', '.join(errors)} ({next(iter(errors.values()))}).\n"
            + _loading_help(folders, max_rank)
        )
    for name, probe in probes.items():
        expected = reference.logprobs(probe)
        observed = matcher.match(replies[name], torch.maximum(base, expected))  # the server may ignore the adapter
        verdict = INCORRECT if observed is None else _diagnose(reference, probe, observed, expected, noise)
        yield probe.layer_type or name, verdict


def _is_close(observed: Observed, table: Tensor, noise: float = 0.0) -> bool:
    variation = rms(observed.gather(table - table.mean(0)))
    return observed.distance(table) < max(BASE_TOLERANCE * variation, 3 * noise)


def _check_template(client: Client, reference: Reference, tokenizer: Any, matcher: TokenMatcher, noise: float) -> str:
    if not tokenizer.chat_template:
        return NO_LOCAL_TEMPLATE
    try:
        reply, lengths = client.chat(CHATS)
    except (NotFoundError, BadRequestError):
        return NO_CHAT_ENDPOINT
    prompts = [tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_dict=False) for chat in CHATS]
    table = reference.base_logprobs(prompts)
    observed = matcher.match(reply, table)
    if observed is None:
        return NO_CHAT_ENDPOINT
    # Quantization error can hide a small change of the template, so allow for it only if the prompt lengths agree.
    same_lengths = all(not length or length == len(prompt) for length, prompt in zip(lengths, prompts))
    return SAME if _is_close(observed, table, noise if same_lengths else 0.0) else OTHER_TEMPLATE


def _diagnose(reference: Reference, probe: Probe, observed: Observed, expected: Tensor, noise: float) -> str:
    """Return whether the server applies the probe correctly, or else which known mistake explains its output."""
    base = reference.base
    effect = rms(observed.gather(expected - base))
    if effect < 1e-4 or noise >= effect * TOLERANCE * math.sqrt(len(observed.value)) / 3:
        # A large deviation is still a fault, for example if the server has other weights under this name.
        return INCONCLUSIVE if observed.distance(expected) < 3 * (noise + effect) + 1e-3 else INCORRECT
    if observed.matches(expected, expected - base, noise):
        return CORRECT
    factor = _fit_scaling(reference, probe, observed)
    scaled = reference.logprobs(probe, factor)
    if observed.matches(base, expected - base, noise) and observed.distance(base) < 1.1 * observed.distance(scaled):
        return "ignored"
    if observed.matches(scaled, scaled - base, noise):
        return f"scaled by {factor:.3g}{_scaling_cause(reference, probe, factor)}"
    if probe is reference.adapter:
        table = reference.lora_only()
        return LORA_ONLY if observed.matches(table, expected - table, noise) else INCORRECT
    for transpose in TRANSPOSITIONS:
        transposed = reference.transposed(probe, transpose)
        if transposed is not None and observed.matches(transposed, transposed - base, noise):
            return "transposed"
    return f"{INCORRECT}: A or B may be reordered"


def _fit_scaling(reference: Reference, probe: Probe, observed: Observed) -> float:
    """Find the multiple of the probe's scaling that fits best, by a grid search and golden-section refinement."""

    def error(power: float) -> float:
        return observed.distance(reference.logprobs(probe, 2.0**power))

    middle = min(range(-8, 9), key=error)
    low, high = middle - 1.0, middle + 1.0
    for _ in range(6):
        a, b = low + (high - low) * 0.382, low + (high - low) * 0.618
        low, high = (low, b) if error(a) < error(b) else (a, high)
    return float(2.0 ** ((low + high) / 2))


def _scaling_cause(reference: Reference, probe: Probe, factor: float) -> str:
    layer, rslora = probe.layers[0], reference.config.use_rslora
    r = layer.r[probe.name]
    causes = {
        "r is ignored": math.sqrt(r) if rslora else r,
        "use_rslora is ignored": 1 / math.sqrt(r) if rslora else math.nan,
        "lora_alpha and r are ignored": 1 / layer.scaling[probe.name],
    }
    return next((f": {cause}" for cause, value in causes.items() if math.isclose(factor, value, rel_tol=0.1)), "")


def _loading_help(folders: dict[str, Path], r: int) -> str:
    pairs = shell.join(f"{name}={folder.resolve()}" for name, folder in folders.items())
    rank = next((rank for rank in VLLM_RANKS if rank >= r), None)
    vllm = f"--enable-lora --max-lora-rank {rank} --lora-modules {pairs}"
    return (
        "Restart the server with these options, then run this command again:\n"
        f"  vLLM:      {vllm if rank else f'cannot serve r={r}; its limit is {VLLM_RANKS[-1]}'}\n"
        f"  SGLang:    --enable-lora --lora-paths {pairs}\n"
        "  llama.cpp: pass --against MODEL.gguf instead, which starts the server for you"
    )
