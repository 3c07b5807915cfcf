"""Where attention needs its padded rows, the layers that work token by token still run packed."""

import gc
import weakref

import accelerate
import pytest
import torch
import transformers
from torch.utils._python_dispatch import TorchDispatchMode

from architectures import on_all_layers, seeded_loss
from decoders import adapted, chats, compare_step, device_kind, error, step  # noqa: F401
from support.causal_models import MULTIMODAL, SIZES, tiny_model
from support.encoders import FAMILIES
from test_derivatives import batched_grad, hessian_vector_product, vmap_over_grad
from test_encoder_rewrites import IDS, MASK, batch, with_lora
from test_every_architecture import replay_errors
from tsugi_kpool import use_backend
from tsugi_kpool.backend.frozen.dense import SLOW_DTYPES

LEAN = dict(packing=True, logits=False)
IMAGE = 5


class Operators(TorchDispatchMode):
    """Collects the first tensor of each call of these operators. A hook would turn packing off."""

    def __init__(self, *names):
        super().__init__()
        self.names, self.inputs = names, []

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        if operator.overloadpacket.__name__ in self.names:
            self.inputs.append(next(filter(torch.is_tensor, args)))
        return operator(*args, **(kwargs or {}))


def eager(family="llama", **fields):
    model = adapted(family, **fields)
    model.set_attn_implementation("eager")
    return model


@pytest.mark.parametrize("is_dispatched", [False, True])
def test_every_lora_layer_gets_only_the_distinct_tokens(is_dispatched):
    model = eager()
    if is_dispatched:
        accelerate.dispatch_model(model.get_base_model(), {"": "cpu"}, force_hooks=True)
    _, _, report = compare_step(model, chats(), packing=True)
    assert is_dispatched or report.rewrite_calls["grouped projections"].fast_calls == 2

    with Operators("_lora_apply") as seen:
        hidden = model.get_base_model().model(**chats()).last_hidden_state
    assert [x.shape[:-1].numel() for x in seen.inputs] == [43] * 14 and report.packed_share == 43 / 120
    assert not hidden[chats()["attention_mask"] == 0].any()


def test_four_grouped_projections_are_computed_once_and_draw_alike_in_inference_mode():
    report = use_backend(model := eager("qwen3_5", lora=dict(target_modules=".*in_proj_.*", lora_dropout=0.2)), **LEAN)
    step(model, chats())
    with torch.profiler.profile() as profile:
        want = seeded_loss(model, chats())
    assert [event.name for event in profile.events()].count("tsugi::_lora_apply") == 4
    with torch.inference_mode():
        assert error(seeded_loss(model, chats()), want) < 1e-6
    assert report.packed_share < 1 and not report.rewrite_calls["packing into one row"].fast_calls


@pytest.mark.usefixtures("device_kind")
def test_dropout_repeats_under_checkpointing():
    report = use_backend(model := eager(attention_dropout=0.2, lora={"lora_dropout": 0.2}), **LEAN)
    step(model, chats())
    assert max(replay_errors(model, chats()).values()) < 1e-4 and report.packed_share == 75 / 120


@pytest.mark.parametrize("derivative", [hessian_vector_product, vmap_over_grad, batched_grad])
@pytest.mark.filterwarnings("ignore:There is a performance drop")
def test_other_derivatives(derivative):
    want = derivative(model := eager(), chats())
    report = use_backend(model, **LEAN)
    assert error(derivative(model, chats()), want) < 1e-3 and report.packed_share < 1


@pytest.mark.parametrize("has_backward", [False, True])
def test_a_checkpointed_graph_is_freed(has_backward):
    use_backend(model := eager(), **LEAN)
    model.gradient_checkpointing_enable({"use_reentrant": False})
    x = torch.randn(5, 24, 32, requires_grad=True)
    loss = model(**chats() | {"input_ids": None, "inputs_embeds": x}).loss
    if has_backward:
        loss.backward()

    leaf = weakref.ref(x)
    del loss, x
    gc.collect()
    assert leaf() is None


def with_images(family):
    """Every row begins with the same token ids, for different images."""
    text, vision = MULTIMODAL[family]
    fields = dict(image_token_index=IMAGE, mm_tokens_per_image=4) if family == "gemma3" else dict(image_token_id=IMAGE)
    config = transformers.AutoConfig.for_model(family, text_config=SIZES | text, vision_config=dict(vision), **fields)
    torch.manual_seed(0)
    base = transformers.AutoModelForImageTextToText.from_config(config)

    inputs = chats()
    inputs["input_ids"][:, 1:5] = IMAGE
    types = (inputs["input_ids"] == IMAGE).int()
    if family == "gemma3":  # whose images attend in both directions
        torch.nn.init.normal_(base.model.multi_modal_projector.mm_input_projection_weight)
        return on_all_layers(base), inputs | dict(pixel_values=torch.randn(5, 3, 28, 28), token_type_ids=types)
    images = dict(pixel_values=torch.randn(5 * 16, 1536), image_grid_thw=torch.tensor([[1, 4, 4]] * 5))
    return on_all_layers(base), inputs | images | dict(mm_token_type_ids=types)


@pytest.mark.usefixtures("device_kind")
@pytest.mark.parametrize("family", ["qwen3_vl", "qwen3_5", "gemma3"])
def test_a_batch_with_images_is_packed_in_the_language_model(family):
    got, _, report = compare_step(*with_images(family), **LEAN)
    assert report.packed_share == 75 / 120 and got.logits is None


def test_images_in_bfloat16_are_as_close_to_float32_as_in_peft():
    model, inputs = with_images("qwen3_vl")
    exact, theirs = model(**inputs).logits, model.bfloat16()(**inputs).logits
    report = use_backend(model)
    assert error(model(**inputs).logits, exact) < 2 * error(theirs, exact)
    assert torch.bfloat16 not in SLOW_DTYPES or report.rewrites["convolution"] == ""


def test_what_a_model_stores_during_a_packed_pass_is_kept():
    model, inputs = with_images("qwen3_vl")
    use_backend(model, **LEAN)
    model(**inputs)
    assert model.get_base_model().model.rope_deltas.shape == (5, 1)


@pytest.mark.parametrize("family", ["qwen3_vl", "gemma4", "gemma3"])
def test_token_types_of_text_stop_nothing(family):
    name = "token_type_ids" if family == "gemma3" else "mm_token_type_ids"
    _, _, report = compare_step(adapted(family), chats() | {name: torch.zeros(5, 24, dtype=torch.long)}, **LEAN)
    assert report.packed_share == 43 / 120 and report.rewrite_calls["packing into one row"].fast_calls == 1


@pytest.mark.parametrize("family", ["gemma4", "gemma4_text"])
def test_a_model_that_cuts_its_rows_for_logits_to_keep(family):
    model, inputs = adapted(family), chats("left") | {"labels": None, "logits_to_keep": 3}
    want, report = model(**inputs).logits, use_backend(model, packing=True)
    assert error(model(**inputs).logits, want) < 1e-4 and report.packed_share < 1


@pytest.mark.filterwarnings("ignore:use_backend")
@pytest.mark.parametrize(
    ("family", "fields"),
    [
        ("switch_transformers", dict(expert_capacity=30, num_experts=2, num_sparse_encoder_layers=2)),
        ("big_bird", dict(block_size=4, num_random_blocks=1, max_position_embeddings=1024)),
        ("longt5", dict(encoder_attention_type="transient-global", local_radius=9, global_block_size=16)),
    ],
)
def test_encoders_that_change_their_ways_on_long_rows(family, fields):
    torch.manual_seed(0)
    sizes = FAMILIES["bert"] if family == "big_bird" else dict(d_model=32, d_ff=64, num_layers=2, num_heads=2)
    base = transformers.AutoModel.from_config(
        transformers.AutoConfig.for_model(family, vocab_size=200, **sizes, **fields)
    )
    model = on_all_layers(base if family == "big_bird" else base.encoder).eval()
    mask = torch.arange(64) < torch.tensor([64, 21, 42])[:, None]
    inputs = dict(input_ids=torch.randint(3, 200, mask.shape) * mask, attention_mask=mask.long())

    want = model(**inputs)[0]
    use_backend(model, packing=True)
    assert error(model(**inputs)[0][mask], want[mask]) < 1e-5


def deberta():
    torch.manual_seed(0)
    relative = dict(relative_attention=True, position_buckets=12, share_att_key=True, pos_att_type=["p2c", "c2p"])
    sizes = FAMILIES["bert"] | dict(vocab_size=50, pooler_hidden_size=32, initializer_range=0.2)
    return with_lora(transformers.DebertaV2ForSequenceClassification(transformers.DebertaV2Config(**sizes, **relative)))


def test_relative_positions_of_the_batchs_shape_are_not_taken_for_tokens():
    _, _, report = compare_step(deberta(), {name: value[1:2] for name, value in batch().items()})
    assert report.packed_share == 9 / 24


@pytest.mark.skipif(torch.bfloat16 not in SLOW_DTYPES, reason="this CPU has bfloat16 instructions")
@pytest.mark.parametrize(
    ("family", "autocast"), [("deberta", False), ("gpt_oss", False), ("bloom", False), ("bloom", True)]
)
def test_no_matmul_is_emulated(family, autocast):
    if family == "bloom":
        model = on_all_layers(transformers.BloomForCausalLM(transformers.BloomConfig(vocab_size=1024)))
    else:
        model = deberta() if family == "deberta" else adapted(family, num_experts_per_tok=4, initializer_range=0.05)
    inputs = batch() if family == "deberta" else batch(labels=IDS.where(MASK.bool(), -100))
    [*model.get_base_model().children()][-2 if family == "deberta" else -1].requires_grad_()  # the output layer
    _, exact = step(model, inputs)

    model.forward = torch.autocast("cpu", enabled=autocast)(model.forward)
    _, theirs = step(model if autocast else model.bfloat16(), inputs)
    use_backend(model)
    with Operators("mm", "bmm", "addmm", "baddbmm") as seen:
        _, ours = step(model, inputs)
    assert {x.dtype for x in seen.inputs} == {torch.float32} and error(ours, exact) < 2 * error(theirs, exact)


@pytest.mark.usefixtures("device_kind")
@pytest.mark.parametrize("length", [6, 7, 8, 24])
@pytest.mark.parametrize("family", ["modernbert", "embeddinggemma"])
def test_bidirectional_windows_are_packed_into_one_row(family, length):
    if family == "modernbert":
        config = transformers.ModernBertConfig(**FAMILIES[family], vocab_size=50, pad_token_id=1, local_attention=12)
        base = transformers.ModernBertModel(config)
    else:
        base = tiny_model("gemma3_text", sliding_window=12, use_bidirectional_attention=True, pad_token_id=1).model
    model, mask = with_lora(base).train(), MASK[:, :length]
    want = model(IDS[:, :length], mask)[0] * mask[..., None]

    report = use_backend(model, packing=True)
    assert error(model(IDS[:, :length], mask)[0], want) < 1e-5
    assert report.rewrite_calls["packing into one row"].fast_calls == 1
