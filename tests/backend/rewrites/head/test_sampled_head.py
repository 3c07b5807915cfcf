"""Where a model's output layer samples its gradient or screens its logits, and that its step stays the same."""

import math

import pytest
import torch
import torch.nn.functional as F
from torch.utils._python_dispatch import TorchDispatchMode

from decoders import adapted, error, gradient, in_blocks
from tsugi_kpool import use_backend
from tsugi_kpool.backend.frozen import quantized, sparse_head
from tsugi_kpool.backend.rewrites.head import screening

pytestmark = pytest.mark.skipif(len(quantized.INT8_KERNELS) < 3, reason="this CPU has no int8 GEMM for some dtype")
CLASSES = 30_011
IDS = torch.randint(3, CLASSES, (2, 70), generator=torch.Generator().manual_seed(0))
SPARSE, SCREENED = {"_head_backward"}, {"_head_loss"}


class Operators(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.names = set()

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        self.names |= {function._opname} & (SPARSE | SCREENED)
        return function(*args, **kwargs or {})


@pytest.fixture(autouse=True)
def medium(precision):
    """Float32 leaves the output layer's error as the only one, because the other layers are too small for int8."""
    precision("medium")


def build(model_type="llama", lora=None, **fields):
    model = adapted(model_type, lora=lora or {}, vocab_size=CLASSES, hidden_size=128, **fields).train()
    with torch.no_grad():
        for parameter in model.get_output_embeddings().parameters():
            parameter.normal_(0, 0.25)
    return model


def own_loss(model):
    return model(input_ids=IDS, labels=IDS).loss


def step(model, loss_of=own_loss):
    torch.manual_seed(0)
    model.zero_grad()
    with Operators() as operators:
        (loss := loss_of(model)).backward()
    return loss.detach(), gradient(model), operators.names


def compare(model, loss_of=own_loss, limit=0.01):
    """Return the sampling operators that a step has used."""
    loss, got, names = step(model, loss_of)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sparse_head, "MIN_CLASSES", math.inf)
        dense_loss, want, _ = step(model, loss_of)
    assert error(got, want) < limit and error(loss, dense_loss) <= (limit / 20 if names & SCREENED else 0)
    return names


@pytest.mark.long("trains models with a large vocabulary")
@pytest.mark.parametrize(
    ("model_type", "fields", "without_logits"),
    [
        ("llama", {}, SCREENED),
        ("phi", {}, SCREENED),  # with a bias
        ("gemma2", dict(final_logit_softcapping=30.0), SPARSE),
        ("granite", dict(logits_scaling=0.7), SCREENED),  # which divides its logits
        ("cohere", dict(logit_scale=1.3), SCREENED),  # which multiplies them
    ],
)
@pytest.mark.parametrize("is_reentrant", [False, True])
def test_with_dropout_and_checkpointing(model_type, fields, without_logits, is_reentrant):
    model = build(model_type, dict(lora_dropout=0.1), **fields)
    model.gradient_checkpointing_enable({"use_reentrant": is_reentrant})
    assert "backward: sparse" in str(use_backend(model)) and compare(model) == SPARSE

    report = use_backend(model, logits=False, packing=True)
    assert compare(model) == without_logits
    fallbacks = report.rewrite_calls["screened logits"].fallback_calls
    assert fallbacks == ({} if without_logits is SCREENED else {screening.CHANGED.reason: 1})
    assert compare(model.eval()) == SPARSE


@pytest.mark.parametrize(("logits", "expected"), [(True, SPARSE), (False, SCREENED)])
def test_against_peft(logits, expected, precision):
    model = build()
    precision("highest")
    want_loss, want, _ = step(model)

    precision("medium")
    use_backend(model, logits=logits)
    loss, got, names = step(model)
    assert names == expected and error(got, want) < 0.02 and abs(loss - want_loss) < 0.01


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, "autocast"])
def test_16_bits(dtype, precision):
    precision("highest")
    model = build() if dtype == "autocast" else build().to(dtype)
    loss_of = torch.autocast("cpu", enabled=dtype == "autocast")(lambda model: 1024 * own_loss(model))
    for logits, expected in (True, SPARSE), (False, SCREENED):
        use_backend(model, logits=logits)
        assert compare(model, loss_of, 0.03) == expected


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("model_type", ["llama", "phi"])
def test_a_quantized_layer(dtype, model_type, precision):
    precision("highest")
    model = in_blocks(build(model_type).to(dtype))
    for logits, expected in (True, SPARSE), (False, SCREENED):
        assert "backward: sparse" in str(use_backend(model, logits=logits))
        assert compare(model, limit=0.03) == expected

    use_backend(model, logits=False, int8="off")
    assert step(model)[2] == set()


@pytest.mark.parametrize("why", ["highest", "high", "off", "trained", "adapted"])
def test_stays_dense(why, precision, monkeypatch):
    lora = {"trained": dict(modules_to_save=["lm_head"]), "adapted": dict(target_modules=["q_proj", "lm_head"])}
    precision(why if why.startswith("high") else "medium")
    monkeypatch.setattr(quantized, "INT8", "off" if why == "off" else "backward")
    model = build(lora=lora.get(why))
    use_backend(model, logits=False)
    assert step(model)[2] == set()


def test_a_hook_sees_exact_logits():
    rows = []
    model = build()
    model.get_output_embeddings().register_forward_hook(
        lambda layer, args, logits: rows.append(logits.shape[:2].numel())
    )
    use_backend(model, logits=False)
    assert step(model)[2] == SPARSE and sum(rows) >= IDS[:, 1:].numel()


def test_any_loss_of_the_logits():
    def loss_of(model):
        first, second = model(input_ids=IDS).logits.div_(0.9)
        return F.cross_entropy(first, IDS[0]) + second.square().mean()

    model = build()
    use_backend(model)
    assert compare(model, loss_of) == SPARSE


@pytest.mark.parametrize("logits", [True, False])
def test_second_derivative(logits):
    def penalty(model):
        last = [each for each in model.parameters() if each.requires_grad][-1]
        return torch.autograd.grad(own_loss(model), last, create_graph=True)[0].square().sum()

    model = build()
    use_backend(model, logits=logits)
    compare(model, penalty)


def test_coarse_and_non_finite_rows_are_computed_exactly():
    model = build()
    report, weight = use_backend(model, logits=False), model.get_output_embeddings().weight
    weight[1] *= 300
    assert compare(model) == SPARSE | SCREENED and report.rewrite_calls["screened logits"].fallback_calls

    weight[1, 0] = math.nan
    loss, got, _ = step(model)
    assert loss.isnan() and got.isnan().all()


@pytest.mark.parametrize(
    ("outputs", "expected"),
    [(("is_top1",), SCREENED), (("mean_logits", "is_top1"), SPARSE), ((), SPARSE)],
    ids=["SFT", "DPO", "GRPO"],
)
def test_heads_of_trl(outputs, expected):
    def loss_of(model):
        output = model(input_ids=IDS, labels=IDS, fused_lm_head=True)
        return (output.entropy.detach() - output.log_probs * torch.rand(69)).mean()

    model = build()
    pytest.importorskip("trl.trainer.utils").add_fused_lm_head(
        model.get_base_model(), outputs=("log_probs", "entropy", *outputs)
    )
    use_backend(model)
    assert compare(model, loss_of) == expected and compare(model.eval(), loss_of) == SPARSE
