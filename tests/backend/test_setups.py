"""The bare line keeps its gain and its gradients in the setups that users of GPUs run."""

import dataclasses
import importlib.util
import platform
import warnings
from unittest import mock

import peft
import psutil
import pytest
import torch
import transformers
from torch.distributed.tensor import DTensor

from decoders import error
from support.causal_models import tiny_model
from support.setup_gains import COLUMNS, GAINS
from support.setup_steps import SETUPS, Setup, adapters_of, save_model, train
from support.sync_worker import launch
from tsugi_kpool import check_backend
from tsugi_kpool.backend.core import sharding
from tsugi_kpool.backend.frozen.quantized import INT8_KERNELS
from tsugi_kpool.ops import autograd

pytestmark = pytest.mark.long("starts ranks")
needs_deepspeed = pytest.mark.skipif(not importlib.util.find_spec("deepspeed"), reason="run `make test-deepspeed`")
#: Wide enough for int8.
WIDE = dict(dtype=torch.bfloat16, hidden_size=256, intermediate_size=256, head_dim=64, initializer_range=0.02)
#: The rewrites whose counts differ. transformers gives the last norm another class, and TRL gathers its head itself.
OTHER_COUNTS = {"FSDP2 at load": "RMSNorm", "ZeRO-3": "TRL's head"}


def cases():
    for name in SETUPS:
        of_zero = [pytest.mark.exhaustive, needs_deepspeed] * name.startswith("ZeRO")
        for kind in ("Trainer", "SFTTrainer"):
            yield pytest.param(name, kind, SETUPS[name].ranks, marks=of_zero)
        if name in ("FSDP2", "FSDP2 at load", "ZeRO-2", "ZeRO-3"):
            yield pytest.param(name, "Trainer", 4, marks=[pytest.mark.exhaustive, *of_zero])


def compare(rank, name, kind, narrow, wide):
    """With dropout, PEFT draws other masks. So that step is compared with the line alone, without this setup."""
    setup = SETUPS[name]
    without_setup = Setup(load=setup.load) if "QLoRA" in name else Setup()
    in_16_bits = dataclasses.replace(setup, arguments=setup.arguments | dict(bf16=name.startswith("ZeRO")))
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "use_backend|tsugi_kpool")
        return (
            train(setup, narrow, False, kind),
            train(setup, narrow, True, kind),
            train(setup, narrow, True, kind, dropout=0.2),
            train(without_setup, narrow, True, kind, dropout=0.2),
            train(in_16_bits, wide, True, kind),
        )


@pytest.mark.sample(1)
@pytest.mark.parametrize(("name", "kind", "ranks"), [*cases()])
def test_the_line_keeps_its_gain_and_its_gradients(name, kind, ranks, tmp_path):
    if kind != "Trainer":
        pytest.importorskip("trl", reason="TRL's newest needs Python 3.11")
    folders = save_model(tmp_path / "narrow", "qwen2"), save_model(tmp_path / "wide", **WIDE)

    for of_peft, ours, with_dropout, alone, wide in launch(ranks, compare, name, kind, *folders, timeout=600):
        assert error(ours.update, of_peft.update) < 1e-4
        assert error(with_dropout.update, alone.update) < 1e-4 < error(with_dropout.update, ours.update)
        assert ours.collectives <= of_peft.collectives and bool(ours.collectives) == (ranks > 1)

        counts = ours.ran | {"int8": [int8 for int8, _ in wide.precisions] == ["all"]}
        counts.setdefault("chunked head", kind == "SFTTrainer")  # which has its own
        lacks = {column for column, counted in COLUMNS.items() if not counts[counted]}
        assert lacks == {*GAINS[name][1], *["int8 forward pass"] * (torch.bfloat16 not in INT8_KERNELS)}, wide

        differing = {each for each in alone.ran if ours.ran.get(each) != alone.ran[each]}
        assert differing <= {*GAINS[name][1], OTHER_COUNTS.get(name)}


def too_large_in_rank_1(op, *args, **options):
    is_faulty = torch.distributed.get_rank() == 1 and getattr(op, "name", str)().startswith("tsugi::_lora_backward")
    return op(1.5 * args[0], *args[1:], **options) if is_faulty else op(*args, **options)


def checked(rank, name, folder):
    def check(trainer):
        with torch.no_grad():  # as in a new adapter
            for path, parameter in trainer.model.named_parameters():
                if "lora_B" in path:
                    parameter.zero_()
        before = adapters_of(trainer.model)
        right = check_backend(trainer)
        with mock.patch.object(autograd, "interceptors", [too_large_in_rank_1]):
            wrong = check_backend(trainer)

        assert torch.equal(adapters_of(trainer.model), before)
        assert all(isinstance(each, DTensor) for each in trainer.model.parameters() if not each.requires_grad)
        return right.agrees and right.is_conclusive, wrong.agrees, right.loss

    return train(SETUPS[name], folder, True, dropout=0.1, then=check)


@pytest.mark.sample(1)
@pytest.mark.parametrize(("name", "ranks"), [("FSDP2", 2), ("FSDP2 with QLoRA", 2), ("FSDP2 at load", 4)])
def test_check_backend_leaves_a_model_sharded_and_finds_a_fault_of_one_rank(name, ranks, tmp_path):
    results = launch(ranks, checked, name, save_model(tmp_path), timeout=600)
    assert results == [(True, False, results[0][2])] * ranks


def test_check_backend_says_when_a_trainer_has_yet_to_shard_its_model(tmp_path):
    model = peft.get_peft_model(tiny_model("llama"), peft.LoraConfig())
    trainer = transformers.Trainer(model, transformers.TrainingArguments(tmp_path, use_cpu=True))
    trainer.is_fsdp_enabled = True
    model.to("meta")  # as on the other ranks, while only rank 0 has loaded the weights
    with pytest.raises(ValueError, match=r"not on cpu until FSDP shards them; call it after trainer\.train"):
        check_backend(trainer)


def with_adam(rank, folder, ranks, out, checkpoint=None):
    """Each step has the same 8 rows on any number of ranks."""
    saving = dict(output_dir=out, save_strategy="steps", save_steps=2, max_steps=4)
    arguments = dict(optim="adamw_torch", learning_rate=0.01, per_device_train_batch_size=8 // ranks)
    # With PEFT too, gloo aborts while accelerate gathers a full state.
    fsdp = dict(fsdp=True, fsdp_config=dict(version=2, state_dict_type="SHARDED_STATE_DICT"))
    setup = dataclasses.replace(SETUPS["FSDP2"], arguments=fsdp | saving | arguments)
    return train(setup, folder, True, checkpoint=checkpoint).update


@pytest.mark.exhaustive
def test_fsdp2_resumes_on_another_number_of_ranks(tmp_path):
    folder, first = save_model(tmp_path / "base"), tmp_path / "first"
    whole, _ = launch(2, with_adam, folder, 2, str(first), timeout=600)
    resumed, *_ = launch(4, with_adam, folder, 4, str(tmp_path), str(first / "checkpoint-2"), timeout=600)
    assert error(resumed, whole) < 1e-3


def share_that_is_returned():
    """Free every other one of some tensors of a projection's size, so that none ends the heap."""
    torch.empty(2**24, dtype=torch.uint8)  # after which glibc takes smaller tensors from its heap
    tensors = [torch.ones(2**23, dtype=torch.uint8) for _ in range(32)]
    before = psutil.Process().memory_info().rss
    del tensors[::2]
    return (before - psutil.Process().memory_info().rss) / 2**27


def returned_after_training(rank, folder):
    """The model counts as large only on rank 1."""
    if rank == 1:
        sharding._MANY_PARAMETERS = 1000
    train(SETUPS["FSDP2 at load"], folder, True)
    return share_that_is_returned()


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other allocators leave no such gaps")
def test_only_a_large_sharded_model_returns_freed_tensors_to_the_system(tmp_path):
    of_small, of_large = launch(2, returned_after_training, save_model(tmp_path), timeout=600)
    assert of_small < 0.2 and of_large > 0.5


def after_the_engine(rank, folder):
    sharding.gather_by_blocks = lambda backbone: None
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        of_peft, ours = (train(SETUPS["ZeRO-3"], folder, each) for each in (False, True))
    return error(ours.update, of_peft.update), [str(each.message) for each in caught]


@pytest.mark.exhaustive
@needs_deepspeed
def test_a_model_that_zero_gathers_layer_by_layer_is_left_to_peft_with_a_remedy(tmp_path):
    for difference, messages in launch(2, after_the_engine, save_model(tmp_path), timeout=600):
        assert difference < 1e-4
        assert sum("before you call use_backend" in each for each in messages) == 1


def compiled_steps(rank, folder):
    from accelerate.utils import TorchDynamoPlugin

    TorchDynamoPlugin.to_kwargs = lambda _: dict(backend="eager", fullgraph=True)
    setup = dataclasses.replace(SETUPS["torch_compile"], checkpointing=False)
    with pytest.warns(UserWarning, match="with fullgraph=True, batches stay padded"):
        return error(train(setup, folder, True).update, train(Setup(), folder, False).update)


@pytest.mark.exhaustive
def test_a_trainer_that_allows_no_graph_break_stays_compiled(tmp_path):
    assert launch(1, compiled_steps, save_model(tmp_path), timeout=600)[0] < 1e-4
