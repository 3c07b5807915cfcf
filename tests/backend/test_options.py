"""``packing=True`` and ``logits=False`` change no loss, work however a model was built, and warn if they cannot."""

import warnings

import pytest
import torch
import transformers
from accelerate import Accelerator
from peft import LoraConfig, get_peft_model
from torch import nn

from decoders import adapted, chats, compare_step, device_kind, error, gradient, lora_config, step, with_lora  # noqa: F401
from loading import WAYS, causal_lm_of
from support.causal_models import SIZES, tiny_model
from tsugi_kpool import KPoolLoraConfig, SyncCallback, SyncConfig, attach, use_backend

pytestmark = pytest.mark.usefixtures("device_kind")
LEAN = dict(packing=True, logits=False)


def compare(model, batch, **options):
    got, _, report = compare_step(model, batch, **options)
    return got, report


def collated(side):
    """Return a batch with the labels that transformers' collator writes."""
    batch = chats(side)
    return batch | {"labels": batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)}


def with_head(task, **fields):
    config = transformers.LlamaConfig(**SIZES | fields)
    return with_lora(getattr(transformers, f"AutoModelFor{task}").from_config(config), {"task_type": None})


# ---- every way to build a model --------------------------------------------------------------------------------------


@pytest.mark.sample(6)
@pytest.mark.filterwarnings("error:use_backend")
@pytest.mark.parametrize("model_type", ["llama", "gemma3"])
@pytest.mark.parametrize("way", WAYS, ids=lambda way: way.__name__)
def test_every_way_to_load_an_adapter_gets_the_fast_path(way, model_type, tmp_path):
    from trl.trainer.utils import add_fused_lm_head

    base = tiny_model(model_type)
    model = way(base, lora_config(base), tmp_path).train()
    output, report = compare(model, chats(), logits=False)
    assert output.logits is None and report.packed_share < 0.5

    use_backend(model, "peft")
    add_fused_lm_head(causal_lm_of(model))
    assert compare(model, chats() | {"fused_lm_head": True})[1].packed_share < 0.5


@pytest.mark.filterwarnings("error:use_backend", "error:tsugi_kpool cannot use")
@pytest.mark.parametrize("kind", ["pool", "attach", "callback"])
def test_hooks_of_this_package_keep_the_fast_path(kind, tmp_path):
    config = KPoolLoraConfig(r=2, n_adapters=2, target_modules=["q_proj"])
    model = get_peft_model(tiny_model(), config).train() if kind == "pool" else adapted()
    report = use_backend(model, **LEAN)

    if kind == "callback":
        arguments = transformers.TrainingArguments(tmp_path, max_steps=1, use_cpu=True, save_strategy="no")
        rows = [{name: chats()[name][row] for name in ("input_ids", "attention_mask", "labels")} for row in range(5)]
        transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[SyncCallback()]).train()
    else:
        optimizer = torch.optim.AdamW(model.parameters())
        settings = {} if kind == "pool" else {"config": SyncConfig(diagnostics_dir=tmp_path)}
        with attach(model, optimizer=optimizer, **settings) as sync:
            with sync.step():
                model(**chats()).loss.backward()
            optimizer.step()
    assert report.packed_share < 0.5 and "logits: 1 of 1 passes without them" in str(report)


@pytest.mark.pairwise
@pytest.mark.parametrize("order", ["wrapped first", "wrapped last"])
@pytest.mark.parametrize("wrapper", ["TRL", "autocast"])
def test_forward_that_a_library_has_wrapped_drops_its_logits(wrapper, order):
    from trl.trainer.utils import add_fused_lm_head

    model = causal_lm_of(adapted())
    want = step(model, chats())[1]
    if order == "wrapped last":
        use_backend(model, logits=False)
    if wrapper == "TRL":
        add_fused_lm_head(model)
    else:
        accelerator = Accelerator(cpu=True)
        accelerator.native_amp = True  # as with mixed_precision, which the process would keep
        accelerator.prepare_model(model)

    use_backend(model, logits=False)
    output, got = step(model, chats())
    assert "forward" in vars(model) and output.logits is None
    assert error(got, want) < (2e-4 if wrapper == "TRL" else 0.1)


# ---- padding that a loss reads ---------------------------------------------------------------------------------------


@pytest.mark.filterwarnings("error:use_backend")
@pytest.mark.parametrize("options", [dict(packing=True), dict(logits=False)], ids=str)
@pytest.mark.parametrize("labels", ["collated", "input_ids"])
def test_left_padding_that_predicts_a_label_is_computed(labels, options):
    batch = collated("left")
    batch["labels"] = batch["labels" if labels == "collated" else labels]
    report = compare(adapted(), batch, **options)[1]
    assert report.packed_share < 0.7 if labels == "collated" else report.packed_share == 1


def test_labels_that_only_the_caller_has_may_follow_left_padding():
    """Trainer keeps the labels to itself under label smoothing."""
    model, batch, results = adapted(), collated("left"), []
    labels = batch.pop("labels")
    for options in (dict(backend="peft"), dict(packing=True)):
        report = use_backend(model, **options)
        model.zero_grad()
        nn.functional.cross_entropy(model(**batch).logits[:, :-1].mT, labels[:, 1:], label_smoothing=0.1).backward()
        results.append(gradient(model))
    assert error(*results) < 2e-4 and report.packed_share < 0.7


def test_labels_on_right_padding_turn_packing_off():
    batch = chats() | {"labels": chats()["input_ids"]}
    with pytest.warns(UserWarning, match="packing=True has no effect: a label or a pooler reads right padding"):
        assert compare(adapted(), batch, **LEAN)[1].packed_share == 1


@pytest.mark.filterwarnings("ignore:use_backend")
@pytest.mark.parametrize("side", ["right", "left"])
@pytest.mark.parametrize("padding_token", [0, 2])
def test_classifier_reads_the_token_that_its_config_selects(padding_token, side):
    model = with_head("SequenceClassification", pad_token_id=padding_token)
    report = compare(model, chats(side) | {"labels": torch.arange(5) % 2}, packing=True)[1]
    assert (report.packed_share == 1) == (padding_token == 2 and side == "right")


@pytest.mark.filterwarnings("ignore:use_backend")
def test_token_labels_and_answer_spans():
    batch = chats()
    tags = (batch["input_ids"] % 2).masked_fill(batch["attention_mask"] == 0, -100)
    assert (
        compare(with_head("TokenClassification", classifier_dropout=0.0), batch | {"labels": tags}, packing=True)[
            1
        ].packed_share
        < 0.5
    )

    del batch["labels"]
    spans = dict(start_positions=torch.ones(5).long(), end_positions=torch.full((5,), 3))
    report = compare(with_head("QuestionAnswering"), batch | spans, packing=True)[1]
    assert "1 not packed: the model's head may read the outputs of padding" in str(report)


def test_subclass_with_a_loss_of_its_own_keeps_its_padding():
    class Regularized(transformers.LlamaForCausalLM):
        def forward(self, **inputs):
            output = super().forward(**inputs)
            output["loss"] = output.loss + output.logits.square().mean()
            return output

    model = with_lora(Regularized(transformers.LlamaConfig(**SIZES)), {"task_type": None})
    messages = messages_of(lambda: compare(model, chats(), **LEAN))
    assert "Regularized is not a class of transformers" in messages[0] and "head may read" in messages[1]


def test_unknown_loss_that_reads_padding_gets_a_warning():
    use_backend(model := adapted(), packing=True)
    with pytest.warns(UserWarning, match="the loss reads padded positions"):
        model(**chats()).logits.mean().backward()


# ---- warnings --------------------------------------------------------------------------------------------------------


def messages_of(function):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        function()
    return [str(each.message) for each in caught if "use_backend" in str(each.message)]


def test_options_without_effect_warn_once():
    model = adapted().eval()
    batch = {name: value for name, value in chats().items() if name != "use_cache"}
    use_backend(model, **LEAN)
    assert messages_of(lambda: [step(model, batch) for _ in range(2)]) == [
        "use_backend: logits=False has no effect: the model is in evaluation mode; call model.train()",
        "use_backend: packing=True has no effect: the pass returns a cache; pass use_cache=False",
    ]


def test_defaults_evaluation_and_generation_do_not_warn():
    def program():
        use_backend(model := adapted("gpt_oss"))
        step(model, chats())

        use_backend(model := adapted(), **LEAN)
        with torch.no_grad():
            model.eval()(**chats())
        model.generate(input_ids=chats()["input_ids"][:1], max_new_tokens=2)

    assert messages_of(program) == []


def test_options_on_a_model_without_a_decoder_warn_at_once():
    model = get_peft_model(nn.Sequential(nn.Linear(4, 4)), LoraConfig(target_modules=["0"]))
    packing, logits = messages_of(lambda: use_backend(model, **LEAN))
    assert "packing=True has no effect: this PeftModel has no decoder or encoder" in packing
    assert "logits=False has no effect: this PeftModel has no causal LM" in logits


def test_model_that_bypasses_its_decoder_warns():
    base = transformers.OPTForCausalLM(transformers.OPTConfig(**SIZES, ffn_dim=32, dropout=0.0))
    model = with_lora(base)
    messages = messages_of(lambda: compare(model, chats("left"), **LEAN))
    assert [message.endswith("the model calls the parts of its decoder by itself") for message in messages] == [
        True
    ] * 2


def test_replica_of_data_parallel_falls_back():
    model = causal_lm_of(adapted())
    want = model(**chats()).loss
    use_backend(model, **LEAN)

    replicas = {module: module._replicate_for_data_parallel() for module in model.modules()}
    for module, replica in replicas.items():  # as torch.nn.parallel.replicate does, which needs GPUs
        replica._modules.update({name: replicas[child] for name, child in module._modules.items()})
        vars(replica).update({name: None if each is None else each * 1 for name, each in module._parameters.items()})

    losses = []
    messages = messages_of(lambda: losses.append(replicas[model](**chats()).loss))
    assert error(losses[0], want) < 1e-5 and [each.endswith("of DataParallel") for each in messages] == [True] * 2


def test_graph_capture_reads_no_tensor_on_the_host(monkeypatch):
    use_backend(model := adapted(), **LEAN)
    step(model, chats())
    for module in ("packing.batch", "model"):
        monkeypatch.setattr(f"tsugi_kpool.backend.rewrites.{module}.is_capturing", lambda: True)
    for name in ("planning.Batch", "model.targets_of"):
        monkeypatch.delattr(f"tsugi_kpool.backend.rewrites.{name}")
    messages = messages_of(lambda: step(model, chats()))
    assert [message.endswith("captured in a CUDA graph") for message in messages] == [True] * 2


@pytest.mark.long("traces a whole model")
@pytest.mark.sample(2)
@pytest.mark.parametrize("tool", ["compile", "export"])
def test_traced_model_has_one_graph(tool):
    model, batch = causal_lm_of(adapted(num_hidden_layers=1)), chats()
    want = model(**batch).loss
    use_backend(model, **LEAN)
    if tool == "compile":
        traced = torch.compile(model, backend="eager", fullgraph=True)
    else:
        traced = torch.export.export(model, (), batch).module()
    assert error(traced(**batch).loss, want) < 1e-5
    torch.compiler.reset()
