"""A training step of pretrained encoders, encoder-decoders and GPT-2, against PEFT in float32.

r=16 on all linear layers, with each model's own dropout. "as loaded" is ``use_backend(model)`` on the float32 model.
The others add ``packing=True``, and matmul precision "medium" or a 16-bit dtype. Padded rows are also timed in PEFT
in two passes, split by length. ``--compile`` adds PEFT with every layer under ``torch.compile``, and padded rows split.
Each speedup is over the fastest of these. Loss and gradients are checked without dropout before anything is timed.
They may be twice as far off as PEFT's gradient in bfloat16.
"""

import argparse
import functools
import warnings
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import torch
import torch.nn.functional as F
import transformers
from peft import LoraConfig, get_peft_model
from sklearn.datasets import load_sample_images
from torch import Tensor

from benches import measure
from benches.steps.compiled import compile_layers
from benches.steps.families import split_by_length
from benches.steps.step import Float32Matmuls, text_tokens
from benches.turns import Turns
from tsugi_kpool import use_backend
from tsugi_kpool.cli.workload import silence_transformers

#: The class of each model, its name on the Hub, and the tokens in each row. 39% of the short rows are not padding.
_SHORT = (41, 9, 12, 14, 10, 22, 13, 11, 17, 12, 30, 9, 15, 13, 19, 12)
MODELS = {
    "minilm": ("AutoModelForSequenceClassification", "sentence-transformers/all-MiniLM-L6-v2", _SHORT),
    "bert": ("AutoModelForSequenceClassification", "google-bert/bert-base-uncased", _SHORT),
    "roberta": ("AutoModelForSequenceClassification", "FacebookAI/roberta-base", (256, 256)),
    "vit": ("AutoModelForImageClassification", "google/vit-base-patch16-224", (197, 197)),
    "gpt2": ("AutoModelForCausalLM", "openai-community/gpt2", (256, 256)),
    "t5": ("AutoModelForSeq2SeqLM", "google/flan-t5-small", (128, 90, 60, 40)),
    "whisper": ("AutoModelForSpeechSeq2Seq", "openai/whisper-tiny", (24,)),
}
#: The dtype and the matmul precision of each contender.
CONTENDERS = {
    "PEFT": (torch.float32, "highest"),
    "PEFT split": (torch.float32, "highest"),
    "PEFT compiled": (torch.float32, "highest"),
    "as loaded": (torch.float32, "highest"),
    "medium": (torch.float32, "medium"),
    "bfloat16": (torch.bfloat16, "highest"),
    "float16": (torch.float16, "highest"),
}
#: As with a ``GradScaler``. Without it, the gradients of GPT-2's logits underflow in float16.
_LOSS_SCALE = 256.0


def photographs() -> Tensor:
    """Return scikit-learn's two sample images. On noise, ViT's gradient in bfloat16 is up to 45% off, also in PEFT."""
    pixels = torch.stack([torch.tensor(image) for image in load_sample_images().images]).permute(0, 3, 1, 2)
    return F.interpolate(pixels / 127.5 - 1, (224, 224), mode="bilinear", antialias=True).contiguous()


def batch_for(name: str) -> dict[str, Tensor]:
    _, checkpoint, lengths = MODELS[name]
    generator, classes = torch.Generator().manual_seed(0), torch.arange(len(lengths)) % 2
    if name == "vit":
        return {"pixel_values": photographs(), "labels": classes}

    mask = torch.arange(max(lengths)) < torch.tensor(lengths)[:, None]
    ids = text_tokens(checkpoint)[2000 : 2000 + mask.numel()].view(mask.shape) * mask
    if name == "whisper":
        return {"input_features": torch.randn(1, 80, 3000, generator=generator), "labels": ids}
    labels = {"gpt2": ids, "t5": ids[:, :24].contiguous()}.get(name, classes)
    return {"input_ids": ids, "attention_mask": mask.long(), "labels": labels}


def is_padded(name: str) -> bool:
    return len(set(MODELS[name][2])) > 1


@dataclass
class Contender:
    model: transformers.PreTrainedModel
    precision: str
    #: Parts with equal numbers of rows, whose gradients are accumulated.
    batches: list[dict[str, Tensor]]

    @classmethod
    def load(cls, name: str, contender: str, batch: dict[str, Tensor]) -> "Contender":
        (auto_class, checkpoint, _), (dtype, precision) = MODELS[name], CONTENDERS[contender]
        torch.manual_seed(0)
        base = getattr(transformers, auto_class).from_pretrained(checkpoint, dtype=dtype)
        task = "SEQ_CLS" if "SequenceClassification" in auto_class else None
        model = get_peft_model(base, LoraConfig(r=16, target_modules="all-linear", task_type=task))

        generator = torch.Generator().manual_seed(1)
        for key, parameter in model.named_parameters():
            if parameter.requires_grad:
                parameter.data.copy_(
                    torch.randn(parameter.shape, generator=generator) * (0.003 if "lora_B" in key else 0.02)
                )

        is_peer = contender.startswith("PEFT")
        is_tuned = not is_peer and contender != "as loaded"
        use_backend(model, "peft" if is_peer else "auto", packing=is_tuned or None)
        if contender == "PEFT compiled":
            compile_layers(base, dynamic=is_padded(name))

        batch = {key: value.to(dtype) if value.is_floating_point() else value for key, value in batch.items()}
        is_split = is_padded(name) and contender in ("PEFT split", "PEFT compiled")
        return cls(model, precision, split_by_length(batch, 2) if is_split else [batch])

    def step(self, scale: float = 1.0) -> Tensor:
        torch.set_float32_matmul_precision(self.precision)
        self.model.zero_grad()
        total = torch.zeros(())
        for batch in self.batches:
            loss = self.model(**batch).loss / len(self.batches)
            (scale * loss).backward()
            total += loss.detach()
        return total

    def answer(self) -> dict[str, Tensor]:
        self.model.eval()
        loss = self.step(_LOSS_SCALE)
        self.model.train()
        gradients = [parameter.grad.flatten() for parameter in self.model.parameters() if parameter.grad is not None]
        return {"loss": loss, "gradient": torch.cat(gradients).float() / _LOSS_SCALE}


def load_step(name: str, contender: str) -> Callable[[], Tensor]:
    return Contender.load(name, contender, batch_for(name)).step


def error_of_peft(name: str, batch: dict[str, Tensor], exact: dict[str, Tensor]) -> float:
    """Return the relative error of PEFT's own gradient in bfloat16."""
    peer = Contender.load(name, "bfloat16", batch)
    use_backend(peer.model, "peft")
    with Float32Matmuls():
        rounded = peer.answer()
    return measure.relative_error(rounded["gradient"], exact["gradient"])


def compare(name: str, names: list[str], turns: Turns, seconds: float) -> Iterator[dict[str, object]]:
    batch = batch_for(name)
    peers = ["PEFT", "PEFT split"] if is_padded(name) else ["PEFT"]
    answers = {each: Contender.load(name, each, batch).answer() for each in (*peers, *names)}
    rounding = error_of_peft(name, batch, answers["PEFT"]) if names != ["as loaded"] else 0.0
    for each in answers:
        is_exact = CONTENDERS[each] == CONTENDERS["PEFT"]
        limit = 1e-3 if is_exact else 2 * rounding + 0.015  # int8 input gradients add up to 0.013
        measure.check(f"{name}, {each}", answers[each], answers["PEFT"], limit)

    times = turns.time({each: functools.partial(load_step, name, each) for each in answers}, seconds)
    fastest = min((own for each, own in times.items() if each.startswith("PEFT")), key=measure.median_ms)
    for each, own in times.items():
        error = measure.relative_error(answers[each]["gradient"], answers["PEFT"]["gradient"])
        speed = {"ms": measure.median_ms(own), "speedup": measure.ratio(fastest, own)}
        yield {"model": name, "contender": each, **speed, "gradient_error": error}


def main(arguments: list[str] | None = None) -> None:
    parser = measure.make_parser("encoders", __doc__, seconds=15.0)
    ours = [name for name in CONTENDERS if not name.startswith("PEFT")]
    parser.add_argument("--models", nargs="+", default=[*MODELS], choices=MODELS)
    parser.add_argument("--contenders", nargs="+", default=ours, choices=ours, metavar="CONTENDER")
    parser.add_argument("--compile", action="store_true", help="also time PEFT under torch.compile")
    options: argparse.Namespace = parser.parse_args(arguments)
    names = options.contenders + ["PEFT compiled"] * options.compile
    silence_transformers()
    with warnings.catch_warnings(), Turns() as turns:
        warnings.simplefilter("ignore")  # that packing has no effect on some models
        rows = (row for name in options.models for row in compare(name, names, turns, options.seconds))
        measure.write(options.json, {"rows": measure.print_rows(rows)})
