"""Packing keeps the results of calls that no short probe has, and separates the padding-free rows of hybrids."""

import gc
import warnings

import peft
import pytest
import torch
from datasets import Dataset

from architectures import build
from decoders import adapted, chats, compare_step, error, joined, step
from support.chat_models import byte_tokenizer
from tsugi_kpool import use_backend
from tsugi_kpool.backend.rewrites.packing.blocks import _Tokens

HYBRIDS = ["qwen3_5", "lfm2", "granitemoehybrid"]
BOUNDARIES = {
    "seq_idx": {"return_seq_idx": True},
    "cu_seq_lens": {"return_flash_attn_kwargs": True},
    "both": {"return_seq_idx": True, "return_flash_attn_kwargs": True},
}


@pytest.mark.parametrize("positions", [torch.arange(24) - 12, torch.arange(24) / 2, torch.arange(24) + 2**32])
def test_unusual_positions_stay_padded(positions):
    with pytest.warns(UserWarning, match="position_ids are negative, fractional or too large"):
        compare_step(adapted(), chats() | {"position_ids": positions[None]}, packing=True)


def test_an_adapter_that_averages_over_the_batch_stays_padded():
    model = adapted(lora={"velora_config": peft.VeloraConfig(num_groups=4)})
    with pytest.warns(UserWarning, match="not known to treat each token alone"):
        compare_step(model, chats(), packing=True)


def test_an_unknown_flag_stays_padded():
    with pytest.warns(UserWarning, match="the pass has return_shared_kv_states"):
        got, want, _ = compare_step(adapted("gemma4_text"), chats() | {"return_shared_kv_states": True}, packing=True)
    torch.testing.assert_close(dict(got.shared_kv_states), dict(want.shared_kv_states), atol=1e-3, rtol=1e-3)


def test_no_effect_is_said_only_of_training_passes_in_which_nothing_is_packed():
    model, batch = build("encoder-decoder", "bart")
    report = use_backend(model, packing=True)
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".*no effect")
        with torch.no_grad():
            model(**batch, output_hidden_states=True)
        model(**batch)
    assert report.packed_share < 1

    with pytest.warns(UserWarning, match="packing=True does not apply to this pass: the pass has output_hidden"):
        model(**batch, output_hidden_states=True)


@pytest.mark.long("compiles a model")
def test_a_compiled_model_warns_of_its_options():
    use_backend(model := adapted(num_hidden_layers=1), logits=False)
    with pytest.warns(UserWarning, match="logits=False has no effect: the whole model is compiled"):
        torch.compile(model, backend="eager", fullgraph=True)(**chats())


def test_an_interrupted_checkpoint_keeps_no_later_pass():
    def interrupt(_):
        raise KeyboardInterrupt

    use_backend(model := adapted(attn_implementation="eager"), packing=True)
    with pytest.raises(KeyboardInterrupt) as kept, torch.no_grad():
        torch.utils.checkpoint.checkpoint(interrupt, torch.ones(1), use_reentrant=False)

    counts = []
    for _ in range(2):
        step(model, chats())
        gc.collect()
        counts.append(sum(type(each) is _Tokens for each in gc.get_objects()))
    del kept
    gc.collect()
    assert counts[1] == counts[0]


@pytest.mark.pairwise
@pytest.mark.parametrize("checkpoints", [False, True])
@pytest.mark.parametrize("packing", [None, False])
@pytest.mark.parametrize("boundaries", BOUNDARIES)
@pytest.mark.parametrize("model_type", HYBRIDS)
def test_a_padding_free_row_of_a_hybrid_equals_its_separate_rows(model_type, boundaries, packing, checkpoints):
    model, batch = adapted(model_type), chats(length=260)
    _, want = step(model, batch)
    if checkpoints:
        model.gradient_checkpointing_enable()
    report = use_backend(model, packing=packing)
    assert error(step(model, joined(batch, **BOUNDARIES[boundaries]))[1], want) < 1e-3
    assert report.rewrite_calls["packing"].fast_calls == (packing is None), report


@pytest.mark.sample(2)
@pytest.mark.parametrize("reentrant", [False, True])
@pytest.mark.parametrize("packing", [None, False])
@pytest.mark.parametrize("model_type", HYBRIDS)
def test_checkpointing_changes_no_padding_free_row_with_dropout(model_type, packing, reentrant):
    def seeded():
        torch.manual_seed(0)
        return step(model, joined(chats(length=100), **BOUNDARIES["seq_idx"]))[1]

    use_backend(model := adapted(model_type, lora={"lora_dropout": 0.2}), packing=packing)
    want = seeded()
    model.gradient_checkpointing_enable({"use_reentrant": reentrant})
    assert error(seeded(), want) < 1e-4


@pytest.mark.parametrize("model_type", HYBRIDS)
def test_positions_alone_leak_as_in_transformers_and_warn(model_type):
    with pytest.warns(UserWarning, match="carry their state from one sequence into the next"):
        compare_step(adapted(model_type), joined(chats()), 1e-4)


@pytest.mark.long("trains with TRL")
@pytest.mark.filterwarnings("ignore")
def test_trl_packs_the_rows_of_a_hybrid(tmp_path):
    trl = pytest.importorskip("trl")
    rows = Dataset.from_list([{"text": f"{count} cats sat. " * count} for count in (1, 2, 3)])

    def first_log(packing):
        args = trl.SFTConfig(tmp_path, max_steps=1, logging_steps=1, use_cpu=True, bf16=False, packing=packing)
        trainer = trl.SFTTrainer(adapted("qwen3_5"), args, train_dataset=rows, processing_class=byte_tokenizer())
        use_backend(trainer.model, "auto" if packing else "peft")
        trainer.train()
        return [trainer.state.log_history[0][name] for name in ("loss", "grad_norm")]

    assert first_log(packing=True) == pytest.approx(first_log(packing=False), rel=1e-3)
