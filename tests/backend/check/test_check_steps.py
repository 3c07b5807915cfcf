"""``check_backend`` runs the step of a loss function or a trainer, and finds a fault of 10% in each approximation."""

import copy
from contextlib import nullcontext

import pytest
import torch
from datasets import Dataset

from decoders import adapted, in_blocks, wide_llama
from support.chat_models import byte_tokenizer
from support.faults import scale_weight_of_int8_backward
from tsugi_kpool import check_backend, use_backend
from tsugi_kpool.backend.check import setups
from tsugi_kpool.backend.check.audit import Audit
from tsugi_kpool.backend.check.steps import Runner, gradient_difference, own_loss
from tsugi_kpool.backend.frozen import quantized
from tsugi_kpool.backend.rewrites.layers import cpu_attention

pytestmark = [pytest.mark.long("runs many steps"), pytest.mark.filterwarnings("ignore")]
needs_int8 = pytest.mark.skipif(len(quantized.INT8_KERNELS) < 3, reason="this CPU does not use int8")

BATCH = dict.fromkeys(
    ("input_ids", "labels"), torch.randint(6, 200, (2, 66), generator=torch.Generator().manual_seed(0))
)
#: The operator, the options under which it approximates, and the comparison that checks it.
PATHS = {
    "int8 backward": ("_lora_backward", {}, "worst int8 GEMM"),
    "int8 forward": ("_lora_apply", {"int8": "all"}, "worst int8 GEMM"),
    "int8 forward with a balance": ("_lora_apply", {"int8": "all", "logits": False}, "worst int8 GEMM"),
    "int16": ("_lora_backward", {"int8": "off"}, "worst frozen GEMM"),
    "int8 backward of experts": ("_experts_backward", {}, "worst int8 experts"),
    "int8 forward of experts": ("_experts", {"int8": "all"}, "worst int8 experts"),
    "experts": ("_experts_backward", {"int8": "off"}, "gradient"),
    "sparse head": ("_head_backward", {}, "worst sparse output layer"),
    "screened logits": ("_head_loss", {"logits": False}, "worst screened logits"),
    "int8 backward in blocks": ("_lora_backward", {}, "worst int8 GEMM"),
    "int8 forward in blocks": ("_lora_apply", {"int8": "all"}, "worst int8 GEMM"),
    "sparse head in blocks": ("_head_backward", {}, "worst sparse output layer"),
    "screened logits in blocks": ("_head_loss", {"logits": False}, "worst screened logits"),
}


def differing(check):
    return {each.subject for each in check.comparisons if each.verdict == "DIFFERS"}


class Faulty:
    """An operator of which one result has a random error of 10%, if the call has the flag ``only_with``."""

    def __init__(self, op, only_with=None, index=0):
        self._op, self._only_with, self._index, self._schema, self.name = op, only_with, index, op._schema, op.name

    def __call__(self, **named):
        result = self._op(**named)
        if not self._only_with or named.get(self._only_with):
            first = result[self._index] if isinstance(result, tuple | list) else result
            first *= 1 + 0.1 * torch.randn(first.shape, generator=torch.Generator().manual_seed(0))
        return result


@needs_int8
@pytest.mark.parametrize("path", PATHS)
def test_a_fault_in_a_kernel(path, monkeypatch, precision):
    name, options, subject = PATHS[path]
    precision("medium")
    fields = dict(model_type="mixtral", num_local_experts=2) if "experts" in name else {}  # no token is rerouted
    model = wide_llama(vocab_size=30_011 if "head" in name else 256, **fields)
    model.get_output_embeddings().weight *= 8  # as in a pretrained model, few tokens are likely
    use_backend(in_blocks(model) if "blocks" in path else model, **options)
    right = check_backend(model, BATCH)
    assert right.agrees and max(each.difference for each in right.comparisons if each.subject == "gradient") < 0.01

    def intercept(audit, op, *args, plain=Audit._intercept, **options):
        return plain(
            audit, Faulty(op, "int8" in path and "allow_int8") if op.name().endswith(name) else op, *args, **options
        )

    monkeypatch.setattr(Audit, "_intercept", intercept)
    assert subject in differing(check_backend(model, BATCH))


def test_rounding_of_a_mixture_covers_each_step_of_peft():
    """Rounding sends other tokens to other experts in each step."""
    model = wide_llama(model_type="mixtral", num_local_experts=4).bfloat16().train()
    runner = Runner(model, BATCH, own_loss)
    with setups.with_nonzero_adapters(model), setups.without_dropout(model):
        plain = runner.step()
        moved = []
        for seed in 1, 2, 3, 4:
            with setups.rounding_differently(model, seed):
                moved.append(gradient_difference(runner.step(), plain))

    assert len(set(moved)) == 4
    assert check_backend(model, BATCH).gradient_rounding == pytest.approx(max(moved))


def test_a_first_step_that_hardly_rounds_differently_is_not_the_bound(monkeypatch):
    """In a pretrained model, one such step can be a third as far from PEFT's as the next."""
    move = setups.rounding_differently
    monkeypatch.setattr(
        setups, "rounding_differently", lambda model, seed: move(model, seed) if seed > 1 else nullcontext()
    )
    check = check_backend(wide_llama().bfloat16(), BATCH)
    assert check.agrees and check.gradient_rounding > 1e-3


def test_a_model_that_zero_has_partitioned_is_refused():
    model = wide_llama()
    next(model.parameters()).ds_id = 0
    with pytest.raises(ValueError, match="ZeRO stage 3 has partitioned model"):
        check_backend(model, BATCH)


@pytest.mark.skipif(cpu_attention.KERNELS[torch.bfloat16] == "float32", reason="this CPU attends in float32")
@pytest.mark.parametrize(("name", "index"), [("_attention", 0), *(("_attention_backward", each) for each in range(3))])
def test_a_fault_in_16_bit_attention(name, index, monkeypatch):
    model, batch = wide_llama(torch.bfloat16), {key: ids.repeat(1, 4)[:1] for key, ids in BATCH.items()}
    right = check_backend(model, batch)
    assert right.agrees and "worst 16-bit attention" in {each.subject for each in right.comparisons}

    def intercept(audit, op, *args, plain=Audit._intercept, **options):
        return plain(audit, Faulty(op, "allow_16_bit", index) if op.name().endswith(name) else op, *args, **options)

    monkeypatch.setattr(Audit, "_intercept", intercept)
    assert "worst 16-bit attention" in differing(check_backend(model, batch))


@needs_int8
def test_a_fault_around_the_int8_kernel_does_not_widen_a_bound(monkeypatch):
    model = wide_llama(torch.bfloat16, lora={"init_lora_weights": True})
    right = check_backend(model, BATCH)
    scale_weight_of_int8_backward(monkeypatch, 0.9)
    wrong = check_backend(model, BATCH)
    assert right.agrees and "gradient" in differing(wrong)
    assert [each.bound for each in wrong.comparisons] == [each.bound for each in right.comparisons]


def test_a_loss_function_gets_the_model_and_any_batch():
    model, rows = adapted(), list(BATCH["input_ids"][:, None])

    def loss(model, rows):
        return model(rows[0], labels=rows[0]).loss - 2 * model(rows[1], labels=rows[1]).loss

    check = check_backend(model, rows, loss=loss)
    assert check.agrees and check.peft_loss == pytest.approx(loss(model, rows).item())
    with pytest.raises(TypeError, match=r"loss returned the shape \[1, 66, \d+\], expected a tensor with one value"):
        check_backend(model, rows, loss=lambda model, rows: model(rows[0]).logits)


def ran(report):
    return {name for name, calls in report.rewrite_calls.items() if calls.fast_calls}


@pytest.mark.parametrize(("kind", "int8"), [("SFT", "backward"), ("DPO", "off")])
def test_a_trainer_is_checked_with_the_rewrites_that_it_trains(kind, int8, tmp_path):
    trl = pytest.importorskip("trl")
    answers = {"completion": "Yes."} if kind == "SFT" else {"chosen": "Yes.", "rejected": "No."}
    rows = Dataset.from_list([{"prompt": "Is it big? " * count, **answers} for count in (1, 2, 3)])
    args = getattr(trl, f"{kind}Config")(tmp_path, max_steps=1, use_cpu=True, bf16=False, report_to=[])
    trainer = getattr(trl, f"{kind}Trainer")(
        adapted(), args=args, train_dataset=rows, processing_class=byte_tokenizer()
    )
    report = use_backend(trainer.model)

    before = copy.deepcopy(trainer._metrics), trainer.model.is_gradient_checkpointing
    check = check_backend(trainer)
    assert check.agrees and check.is_conclusive and "recomputation" in str(check)
    assert (trainer._metrics, trainer.model.is_gradient_checkpointing) == before

    batch = next(iter(trainer.get_train_dataloader()))
    without_trainer = check_backend(trainer.model, batch)
    assert without_trainer.is_conclusive == (kind == "SFT") == ("TRL's head" in ran(without_trainer.report))

    trainer.train()
    assert {"packing", "last layer", "TRL's head"} <= ran(report) == ran(check.report)
    assert [chosen for chosen, _ in report.precisions] == [int8]
