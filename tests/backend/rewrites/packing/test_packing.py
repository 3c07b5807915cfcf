"""A packed pass has the outputs and gradients of the padded one, or falls back and says why."""

import copy
import pickle

import numpy as np
import pytest
import torch
from torch import Tensor

from decoders import adapted, chats, compare_step, device_kind, error, step  # noqa: F401
from support.causal_models import MULTIMODAL, TEXT
from tsugi_kpool import adapter_rows, use_backend
from tsugi_kpool.backend.rewrites.base.layout import Layout

pytestmark = [pytest.mark.usefixtures("device_kind"), pytest.mark.filterwarnings("ignore:use_backend")]
#: The tokens of ``chats()``: 24 + 15 + 8 + 19 + 9 real ones, of which 6 + 6 + 11 + 9 repeat those of the first row.
POSITIONS, REAL, DISTINCT = 120, 75, 43
ONLY_ON_THE_CPU = "gpt_oss qwen3_next qwen3_5 qwen3_5_moe lfm2 granitemoehybrid falcon_h1 nemotron_h".split()
WITHOUT_KERNELS = ["gemma2", "falcon_mamba"]


def compare(model, batch, tolerance=2e-5, **options):
    """Check a step against PEFT's at all real positions, and return the report."""
    got, want, report = compare_step(model, batch, tolerance, **options)
    real = batch["attention_mask"].bool() if getattr(batch.get("attention_mask"), "ndim", 0) == 2 else ...
    assert error(got.logits[real], want.logits[real]) < tolerance
    return report


@pytest.mark.sample(16)
@pytest.mark.parametrize("model_type", [*TEXT, *MULTIMODAL])
def test_architecture_matches_the_padded_pass(model_type, device_kind):  # noqa: F811
    report = compare(adapted(model_type), chats(), packing=True)
    needs_rows = model_type in WITHOUT_KERNELS or (model_type in ONLY_ON_THE_CPU and device_kind == "torch")
    assert report.packed_share == DISTINCT / POSITIONS, report
    assert report.rewrite_calls["packing into one row"].fast_calls == (not needs_rows), report


@pytest.mark.sample(9)
@pytest.mark.parametrize("model_type", ["llama", "gpt2", "gemma3_text"])
@pytest.mark.parametrize("reentrant", [None, False, True])
def test_left_padding_and_checkpointing(model_type, reentrant):
    model, batch = adapted(model_type), chats("left")
    if reentrant is not None:
        model.gradient_checkpointing_enable({"use_reentrant": reentrant})
    assert compare(model, batch, packing=True).packed_share == REAL / POSITIONS  # the prefixes are at other positions
    use_backend(model, "peft")
    batch["position_ids"] = (batch["attention_mask"].cumsum(1) - 1).clamp(min=0)
    assert compare(model, batch, packing=True).packed_share == DISTINCT / POSITIONS


def test_sequences_that_the_caller_has_joined_share_their_prefix():
    batch = chats()
    real = batch.pop("attention_mask").bool()
    joined = {name: batch[name][real][None] for name in ("input_ids", "labels")}
    report = compare(adapted(), batch | joined | {"position_ids": real.nonzero()[None, :, 1]})
    assert report.packed_share == DISTINCT / REAL


def test_padded_positions_hold_zeros():
    model, batch = adapted(), chats()
    decoder, real = model.get_base_model().model, batch["attention_mask"].bool()
    inputs = dict(inputs_embeds=decoder.embed_tokens(batch["input_ids"]), attention_mask=real, return_dict=False)
    want = decoder(**inputs)[0]
    use_backend(model, packing=True)
    (last,) = decoder(**inputs)
    assert error(last[real], want[real]) < 1e-5 and not last[~real].any()


@pytest.mark.parametrize("options", [{}, dict(packing=True, logits=False)], ids=str)
def test_returned_hidden_states_are_in_the_graph(options):
    model, ids = adapted(), chats()["input_ids"][[0, 0]]

    def gradients():
        output = model(input_ids=ids, labels=ids, use_cache=False, output_hidden_states=True)
        return torch.stack(torch.autograd.grad(output.loss, output.hidden_states[1:]))

    want = gradients()
    use_backend(model, **options)
    assert error(gradients(), want) < 1e-4


def test_batch_that_saves_nothing_is_not_packed():
    batch = {name: chats()[name][:1] for name in ("input_ids", "labels")} | {"use_cache": False}
    assert "1 not packed: packing would save too little" in str(compare(adapted(), batch))


def test_offloaded_checkpoints_keep_the_layout():
    model = adapted("gpt2")  # which passes its mask to the checkpoint as an input
    model.gradient_checkpointing_enable({"use_reentrant": False})
    with torch.autograd.graph.saved_tensors_hooks(Tensor.clone, lambda tensor: tensor):
        assert compare(model, chats(), packing=True).packed_share == DISTINCT / POSITIONS


def test_default_changes_nothing_that_a_caller_can_read():
    model, batch = adapted(), chats()
    want = model(**batch).logits
    report = use_backend(model)
    assert error(model(**batch).logits, want) < 1e-5 and "pass packing=True" in str(report)
    assert model(input_ids=batch["input_ids"]).past_key_values.get_seq_length() == 24
    assert report.packed_share == 1


def test_options_outlive_copies_and_blocks():
    model = adapted()
    use_backend(model, packing=True)
    with use_backend(model, packing=False) as inside:
        model(**chats())
    assert inside.packed_share == 1 and "1 not packed: packing is False" in str(inside)
    for each in (copy.deepcopy(model), model):
        report = use_backend(each)
        each(**chats())
        assert report.packed_share == DISTINCT / POSITIONS
    assert b"tsugi_kpool" not in pickle.dumps(model)
    assert not any(hasattr(module, "_tsugi_peft_class") for module in model.merge_and_unload().modules())
    with pytest.raises(TypeError, match="packing is 'yes', expected True, False or None"):
        use_backend(model, packing="yes")


def test_process_wide_default():
    with use_backend(packing=True) as report:
        adapted()(**chats())
    assert report.packed_share == DISTINCT / POSITIONS


def test_generation_keeps_its_cache():
    model, batch = adapted(), chats("left")
    prompt = dict(
        input_ids=batch["input_ids"], attention_mask=batch["attention_mask"], max_new_tokens=4, do_sample=False
    )
    want = model.generate(**prompt)
    use_backend(model, packing=True, logits=False)
    assert torch.equal(model.generate(**prompt), want) and torch.equal(model.generate(**prompt, use_cache=False), want)


def test_grad_mode_does_not_change_a_result():
    model = adapted(dtype=torch.bfloat16)
    use_backend(model, packing=True)
    with torch.no_grad():
        without = model(**chats())
    assert torch.equal(model(**chats()).logits, without.logits) and torch.equal(model(**chats()).loss, without.loss)


@pytest.mark.parametrize("settings", [dict(lora={"lora_dropout": 0.1}), dict(attention_dropout=0.1)], ids=str)
def test_dropout_gives_each_row_its_own_prefix(settings):
    report = use_backend(model := adapted(**settings), packing=True)
    logits = model(**chats()).logits
    assert report.packed_share == REAL / POSITIONS and not torch.equal(logits[0, :6], logits[1, :6])


LONGROPE = dict(
    rope_type="longrope", short_factor=[1.0] * 4, long_factor=[9.0] * 4, original_max_position_embeddings=22
)
HOLE = chats()["attention_mask"]
HOLE[1, 2] = 0
FALLBACKS = {
    "returns a cache": ("llama", {}, dict(use_cache=True)),
    "not just mark the padding": ("llama", {}, dict(attention_mask=torch.ones(5, 1, 24, 24, dtype=torch.bool))),
    "has output_hidden_states": ("llama", {}, dict(output_hidden_states=True)),
    "has output_router_logits": ("mixtral", dict(output_router_logits=True), {}),
    "position_ids jump in a pass with a cache": (
        "llama",
        {},
        dict(attention_mask=None, use_cache=None, position_ids=torch.arange(24)[None] % 12),
    ),
}
ONLY_BLOCKS = {
    "does not just mark the padding": ("llama", {}, dict(attention_mask=HOLE)),
    "has token_type_ids": ("gpt2", {}, dict(token_type_ids=torch.ones(5, 24, dtype=torch.long))),
    "RoPE depends on the padded length": (
        "phi3",
        dict(rope_parameters=LONGROPE, original_max_position_embeddings=22, max_position_embeddings=88),
        {name: value[1:] for name, value in chats().items() if name != "use_cache"},
    ),
}


@pytest.mark.parametrize("reason", FALLBACKS | ONLY_BLOCKS)
def test_fallback_gives_its_reason(reason):
    model_type, fields, inputs = (FALLBACKS | ONLY_BLOCKS)[reason]
    report = compare(adapted(model_type, **fields), chats() | inputs, packing=True)
    assert (report.packed_share == 1) == (reason in FALLBACKS) and reason in str(report)


@pytest.mark.parametrize(
    ("family", "fields"), [("gpt_oss", {}), ("qwen3_5_moe", {}), ("granitemoehybrid", dict(num_local_experts=0))]
)
def test_trl_balances_the_experts_of_a_packed_batch(family, fields):
    utils = pytest.importorskip("trl.trainer.utils")
    model = adapted(family, router_aux_loss_coef=10.0, **fields)
    utils.add_fused_lm_head(model.get_base_model())
    batch = chats() | dict(fused_lm_head=True, output_router_logits=True)

    # transformers installs its hooks for these outputs in the first pass.
    with use_backend(model, packing=True) as report:
        got, got_gradient = step(model, batch)
    want, want_gradient = step(model, batch)
    assert error(got.loss, want.loss) < 1e-5 and error(got_gradient, want_gradient) < 2e-4
    assert report.packed_share == DISTINCT / POSITIONS and (fields or want.aux_loss > 0)


def test_a_bidirectional_decoder_shares_no_prefix():
    assert compare(adapted(), chats() | {"is_causal": False}, packing=True).packed_share == REAL / POSITIONS


def test_hooks_see_the_padded_batch():
    model, shapes = adapted(), []
    model.get_base_model().model.layers[1].mlp.register_forward_hook(lambda _, x, y: shapes.append(y.shape[:2]))
    assert "a hook (" in str(compare(model, chats(), packing=True)) and set(shapes) == {(5, 24)}


@pytest.mark.long("compiles a decoder layer")
@pytest.mark.sample(2)
@pytest.mark.parametrize("how", ["in place", "wrapped", "forward", "class", "decoder class"])
@pytest.mark.parametrize("packing", [None, True])
def test_decoder_with_a_compiled_layer_is_not_packed(how, packing, monkeypatch):
    model, options = adapted(), dict(backend="aot_eager")
    batch = (
        chats() if packing else {name: chats()[name][[0, 0]] for name in ("input_ids", "labels")} | {"use_cache": False}
    )
    want, want_gradient = step(model, batch)
    decoder = model.get_base_model().model
    classes = {"class": type(decoder.layers[1].self_attn), "decoder class": type(decoder)}
    report, layers = use_backend(model, packing=packing), decoder.layers
    if how == "in place":
        layers[1].compile(**options)
    elif how == "wrapped":
        layers[1] = torch.compile(layers[1], **options)
    elif how in classes:
        monkeypatch.setattr(classes[how], "forward", torch.compile(classes[how].forward, **options))
    else:
        layers[1].self_attn.forward = torch.compile(layers[1].self_attn.forward, **options)
    got, got_gradient = step(model, batch)
    assert error(got.loss, want.loss) < 2e-5 and error(got_gradient, want_gradient) < 2e-5
    assert report.packed_share == 1 and "is compiled" in str(report)
    torch.compiler.reset()


def test_adapters_per_sample_stay_with_their_rows():
    model, names = adapted(), ["default", "__base__", "default", "__base__", "default"]
    with adapter_rows(model, names):
        assert compare(model, chats(), packing=True).packed_share == 1


@pytest.mark.parametrize("seed", range(20))
def test_layout_is_the_tree_of_distinct_prefixes(seed):
    random = np.random.default_rng(seed)
    ids, lengths = random.integers(0, 2, (9, 7)), random.integers(seed % 2, 8, 9)
    real = np.arange(7) < lengths[:, None]
    layout = Layout(real, real & (np.arange(7) == 0), ids, torch.device("cpu"))
    prefixes = {tuple(row[:end]) for row, length in zip(ids, lengths) for end in range(1, length + 1)}
    packed, paths = ids.ravel()[layout.kept], []
    for start, end, parent in zip((0, *layout.ends), layout.ends, layout.parents):
        before = paths[layout.ends[parent] - 1] if parent >= 0 else ()
        paths += [(*before, *packed[start : stop + 1]) for stop in range(start, end)]
    assert len(paths) == len(prefixes) == len(layout.kept)
    assert all(paths[layout.source[row, column]] == tuple(ids[row, : column + 1]) for row, column in np.argwhere(real))
