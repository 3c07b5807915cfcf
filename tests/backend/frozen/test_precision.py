"""A backward pass uses int8 only under a cross entropy, unless the user says otherwise."""

import copy

import pytest
import torch
import torch.nn.functional as F
from transformers import LlamaForTokenClassification

from decoders import gradient, wide_llama, with_lora
from tsugi_kpool import FinetuneConfig, use_backend
from tsugi_kpool.backend.frozen import quantized
from tsugi_kpool.finetuning.models.model import accelerate

pytestmark = pytest.mark.skipif(torch.bfloat16 not in quantized.INT8_KERNELS, reason="this CPU does not use int8")

IDS = torch.randint(6, 200, (2, 72), generator=torch.Generator().manual_seed(0))


def llama(**fields):
    return wide_llama(torch.bfloat16, num_hidden_layers=1, **fields)


def of_rows(logits):
    return F.cross_entropy(logits[:, :-1].float().mT, IDS[:, 1:], reduction="none").mean(1)


def preference(model):
    return of_rows(model(IDS).logits).diff()[0]


def with_labels(model, rows=IDS):
    return model(rows, labels=rows).loss


def preference_and_labels(model):
    output = model(IDS, labels=IDS)
    return 0.1 * output.loss + of_rows(output.logits).diff()[0]


#: Each loss, and the reason for its precision.
LOSSES = {
    "labels": (with_labels, "is a cross entropy"),
    "own cross entropy": (lambda model: of_rows(model(IDS).logits).sum(), "is a cross entropy"),
    "preference": (preference, "not a cross entropy"),
    "preference beside labels": (preference_and_labels, "not a cross entropy"),
    "unlearning": (lambda model: -with_labels(model), "not a cross entropy"),
    "squared error": (lambda model: model(IDS).logits.square().mean(), "not a cross entropy"),
    "two passes": (lambda model: with_labels(model, IDS[:1]) - with_labels(model, IDS[1:]), "several passes"),
    "embeddings": (lambda model: model.get_decoder()(IDS)[0][:, :, 0].sum(), "hidden states"),
}


def gradient_of(model, loss, **options):
    model.zero_grad()
    with use_backend(model, **options) as report:
        loss(model).backward()
    return gradient(model), report


@pytest.mark.parametrize("reentrant", [None, False, True])
@pytest.mark.parametrize("name", LOSSES)
def test_the_loss_decides(name, reentrant):
    (loss, reason), model = LOSSES[name], llama()
    if reentrant is not None:
        model.gradient_checkpointing_enable({"use_reentrant": reentrant})
    by_setting = {int8: gradient_of(model, loss, int8=int8)[0] for int8 in ("off", "backward")}
    got, report = gradient_of(model, loss)

    ((int8, why),) = report.precisions
    assert reason in why and (int8 == "backward") == (reason == "is a cross entropy")
    assert got.equal(by_setting[int8]) and not torch.equal(*by_setting.values())
    assert f"int8: {int8}, because {why}" in str(report)


@pytest.mark.parametrize(("sign", "int8"), [(1, "all"), (-1, "forward")])
def test_a_loss_without_logits(sign, int8):
    _, report = gradient_of(llama(), lambda model: sign * with_labels(model), logits=False)
    assert [chosen for chosen, _ in report.precisions] == [int8]


def test_a_graph_that_is_never_used_costs_one_step():
    report = use_backend(model := llama())
    kept = with_labels(model)
    for _ in range(3):
        with_labels(model).backward()
    assert kept.grad_fn and {int8: count for (int8, _), count in report.precisions.items()} == {"off": 1, "backward": 2}


def test_the_argument_overrides_the_variable_and_lasts(monkeypatch):
    model = llama(vocab_size=2**14)
    monkeypatch.setattr(quantized, "INT8", "off")
    want, _ = gradient_of(model, with_labels)

    monkeypatch.setattr(quantized, "INT8", "all")
    use_backend(model, int8=False)
    assert not gradient_of(model, with_labels, int8=True)[0].equal(want)
    assert gradient_of(copy.deepcopy(model), with_labels, packing=False)[0].equal(want)
    with pytest.raises(ValueError, match="int8 is 'on', expected one of 'auto', 'off'"):
        use_backend(model, int8="on")


@pytest.mark.parametrize(("variable", "chosen"), [("auto", "backward"), ("off", "off"), ("all", "all")])
def test_train_uses_int8_under_each_loss_of_a_classifier(variable, chosen, monkeypatch):
    monkeypatch.setattr(quantized, "INT8", variable)
    model = with_lora(LlamaForTokenClassification(llama().config).bfloat16(), {"task_type": None})
    accelerate(model, FinetuneConfig("model", "rows.csv"))
    _, report = gradient_of(model, LOSSES["squared error"][0])
    assert [int8 for int8, _ in report.precisions] == [chosen]
