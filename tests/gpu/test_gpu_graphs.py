"""Passes that are replayed as CUDA graphs equal eager ones, in the ways in which people train."""

import copy
import functools
import threading
from collections import Counter
from unittest import mock

import peft
import pytest
import torch
import torch.distributed as dist
import transformers
from datasets import Dataset
from torch.nn.parallel import DistributedDataParallel

import tsugi_kpool
from gpu_steps import HALF, IS_T4, LEAN, SIZES, Step, once_as, only_as, paths_of_a_real_model, trained, worst_error
from graph_steps import (
    EAGER_PASSES,
    Pair,
    assert_equal_within_rounding,
    chat_batch,
    gradients_of,
    loss_of,
    one_step,
    reasons,
    replays,
)
from observed import calls
from support import flash_attention
from support.causal_models import tiny_model
from support.chat_models import byte_tokenizer
from support.thread_ranks import run_ranks
from tsugi_kpool import use_backend
from tsugi_kpool.backend.rewrites.graphs import capture, sizes
from tsugi_kpool.backend.rewrites.layers import cudnn

WINDOW = {} if IS_T4 else dict(sliding_window=8)  # for which a T4 has no kernel
FLOAT32 = dict(dtype=torch.float32, autocast=False)
FAMILIES = {
    "mistral": Step("mistral", WINDOW),
    "qwen2": Step("qwen2"),
    "qwen3": Step("qwen3"),
    "gemma": Step("gemma"),
    "gemma3_text": Step("gemma3_text", dict(sliding_window=4096) | WINDOW),
    "granite": Step("granite"),
    "olmo2": Step("olmo2"),
    "phi3": Step("phi3"),
    "smollm3": Step("smollm3"),
    "gpt2": Step("gpt2"),
    "gpt_neox": Step("gpt_neox"),
}
SETUPS = {
    "checkpointing": Step(checkpointing="plain", is_large=True),
    "reentrant checkpointing": Step(checkpointing="reentrant"),
    "NF4": Step(weights="nf4", adapter_dtype=HALF, checkpointing="plain"),
    "NF4 prepared for k-bit training": Step(weights="kbit"),
    "GGUF": Step(weights=("Q4_0", "Q8_0")),
    "float16": Step(dtype=torch.float16, autocast=torch.float16),
    "float32": Step(**FLOAT32),
    "without autocast": Step(autocast=False),
    "rank 40": Step(lora=dict(r=40)),
    "trained biases": Step("qwen2", lora=dict(bias="all")),
    "with logits": Step(options=dict(packing=True)),
}
SHAPES = {
    "common prefixes": (LEAN, dict(lengths=(30, 26, 22), prefix=14)),
    "documents": ({}, dict(is_joined=True)),
    "one row": ({}, dict(lengths=(50,))),
}


@pytest.fixture(autouse=True)
def as_for_a_real_model():
    calls.stop()  # the profiler cannot watch a capture
    with paths_of_a_real_model():
        yield


def assert_replays_equal(pair, **shape):
    pair.captured(**shape)
    for seed in (7, 8):
        assert_equal_within_rounding(*pair.steps(chat_batch(seed, **shape)))
    assert replays(pair.report) == 3


def test_a_replay_runs_no_layer_and_is_counted_as_if_it_had(monkeypatch):
    pair = Pair(Step()).captured()
    before = pair.report.fast_calls
    wanted = one_step(pair.eager, chat_batch(7))

    monkeypatch.setattr(capture.Graph, "__init__", lambda *_: pytest.fail("a second capture"))
    calls.clear()
    assert_equal_within_rounding(one_step(pair.model, chat_batch(7)), wanted)
    assert not any("attention" in name or "tsugi_lora" in name for name in calls.counts())
    assert pair.report.fast_calls - before == pair.eager_report.fast_calls == before // (EAGER_PASSES + 1)
    assert "CUDA graphs x2" in str(pair.report)


@pytest.mark.sample(1)
@pytest.mark.parametrize("family", FAMILIES)
def test_family(family):
    assert_replays_equal(Pair(FAMILIES[family]))


@pytest.mark.sample(1)
@pytest.mark.parametrize("name", SETUPS)
def test_setup(name):
    with paths_of_a_real_model(SETUPS[name].is_large):
        assert_replays_equal(Pair(SETUPS[name]))


@pytest.mark.sample(1)
@pytest.mark.parametrize("name", SHAPES)
def test_shape_of_the_batch(name):
    options, shape = SHAPES[name]
    assert_replays_equal(Pair(Step(options=options)), **shape)


def equal_rows(seed, rows=2):
    ids = torch.randint(6, 1500, (rows, 64 // rows), generator=torch.Generator().manual_seed(seed)).cuda()
    return dict(input_ids=ids, labels=ids)


def captured_on_equal_rows(step, monkeypatch):
    monkeypatch.setattr(sizes, "_FEWEST_UNFILLED", 64)
    pair = Pair(step)
    for seed in range(EAGER_PASSES + 1):
        loss_of(pair.model, equal_rows(seed))
    assert replays(pair.report) == 1, reasons(pair.report)
    return pair


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "step", [Step(checkpointing="plain"), Step("mistral", dict(sliding_window=8))], ids=["plain", "window"]
)
def test_equal_rows_of_a_usual_size_get_no_fillers_and_a_graph_of_their_own(step, monkeypatch):
    pair = captured_on_equal_rows(step, monkeypatch)
    assert_equal_within_rounding(*pair.steps(equal_rows(7)))
    assert (replays(pair.report), pair.report.packed_share) == (2, 1)

    for other in (equal_rows(8, rows=4), chat_batch(8, (12, 9))):
        assert_equal_within_rounding(*pair.steps(other))
    assert replays(pair.report) == 2


@once_as(80)
@pytest.mark.sample(1)
@pytest.mark.parametrize("checkpointing", ["plain", "reentrant"])
def test_a_graph_of_equal_rows_draws_the_masks_of_an_eager_pass(checkpointing, monkeypatch):
    pair = captured_on_equal_rows(Step(lora=dict(lora_dropout=0.3), checkpointing=checkpointing), monkeypatch)
    assert_equal_within_rounding(*pair.steps(equal_rows(7)))
    assert replays(pair.report) == 2


@only_as(90)
def test_a_graph_of_long_rows_takes_cudnn_where_new_shapes_avoid_it(monkeypatch):
    monkeypatch.setattr(cudnn, "_LONG_ROW", 32)
    monkeypatch.setattr(cudnn, "_passes", Counter())
    enabled = mock.Mock(wraps=cudnn._enabled)
    with cudnn.avoiding(), mock.patch.object(cudnn, "_enabled", enabled):
        pair = captured_on_equal_rows(Step(fields=dict(num_hidden_layers=1)), monkeypatch)
        assert enabled.call_args.args == (True,)
        assert_equal_within_rounding(*pair.steps(equal_rows(7)))


@once_as(75, 80)
def test_a_larger_graph_serves_a_new_size():
    pair = Pair(Step()).captured(lengths=(30, 26, 22), prefix=14)
    assert_equal_within_rounding(*pair.steps(chat_batch(7, (12, 9))))
    assert replays(pair.report) == 2


@once_as(75, 80)
@pytest.mark.sample(1)
@pytest.mark.parametrize("checkpointing", ["plain", "reentrant"])
def test_each_replay_draws_new_masks_which_checkpointing_repeats(checkpointing):
    def two_steps(checkpointing):
        torch.manual_seed(0)
        model = Pair(Step(lora=dict(lora_dropout=0.3), checkpointing=checkpointing)).captured().model
        torch.manual_seed(1)
        losses = [loss_of(model, chat_batch(7)) for _ in range(2)]
        state = torch.cuda.get_rng_state()
        steps = [[loss, *torch.autograd.grad(loss * 256, trained(model))] for loss in losses]
        assert torch.equal(state, torch.cuda.get_rng_state())
        return steps

    first, second = two_steps(checkpointing)
    assert worst_error(first, second) > 0.1
    for found, wanted in zip((first, second), two_steps(None)):
        assert_equal_within_rounding(found, wanted)


@once_as(80)
def test_the_kernels_draw_the_masks_of_an_eager_pass():
    assert_replays_equal(Pair(Step(lora=dict(lora_dropout=0.3))))


def accumulate(model):
    for seed in (7, 8):
        loss_of(model, chat_batch(seed)).mul(256).backward()
    return gradients_of(model)


def two_passes_then_one_backward(model):
    (loss_of(model, chat_batch(7)) - 2 * loss_of(model, chat_batch(8))).mul(256).backward()
    return gradients_of(model)


def backward_twice(model):
    loss = loss_of(model, chat_batch(7)) * 256
    loss.backward(retain_graph=True)
    loss.backward()
    return gradients_of(model)


def evaluate_before_backward(model):
    loss = loss_of(model, chat_batch(7))
    with torch.no_grad(), model.disable_adapter():
        reference = loss_of(model.eval(), chat_batch(8))
    (loss * 256).backward()
    return [reference, *gradients_of(model), *one_step(model.train(), chat_batch(9))]


def scale_and_step(model):
    """The first step overflows."""
    start = [p.detach().clone() for p in trained(model)]
    scaler = torch.amp.GradScaler(init_scale=2.0**126, backoff_factor=2.0**-118)
    optimizer = torch.optim.SGD(trained(model), 0.1)
    for seed in (7, 8, 9):
        scaler.scale(loss_of(model, chat_batch(seed)) * (4 if seed == 7 else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    assert scaler.get_scale() == 2**8
    return [p - before for p, before in zip(trained(model), start)]


@once_as(80)
@pytest.mark.sample(2)
@pytest.mark.parametrize(
    "loop", [accumulate, two_passes_then_one_backward, backward_twice, evaluate_before_backward, scale_and_step]
)
def test_loop(loop):
    pair = Pair(Step(options=dict(packing=True))).captured()
    assert_equal_within_rounding(*pair.both(loop))
    assert replays(pair.report) >= (2 if loop is backward_twice else 3)


@once_as(90)
def test_ddp_sees_each_gradient_once(tmp_path):
    pair, reduced = Pair(Step()), []

    def note(_, bucket):
        reduced.append(bucket.buffer().numel())
        done = torch.futures.Future()
        done.set_result(bucket.buffer().mul_(2))
        return done

    dist.init_process_group("gloo", store=dist.FileStore(str(tmp_path / "store"), 1), rank=0, world_size=1)
    try:
        ddp = DistributedDataParallel(pair.model, init_sync=False, broadcast_buffers=False)
        ddp.register_comm_hook(None, note)
        for seed in range(EAGER_PASSES + 2):
            found = one_step(ddp, chat_batch(seed))
    finally:
        dist.destroy_process_group()

    loss, *gradients = one_step(pair.eager, chat_batch(seed))
    assert_equal_within_rounding(found, [loss, *(2 * each for each in gradients)])
    assert replays(pair.report) == 2
    assert sum(reduced) == (EAGER_PASSES + 2) * sum(p.numel() for p in trained(pair.model))


@once_as(80)
@pytest.mark.sample(1, of="graphs in other setups")
def test_a_replay_delivers_its_gradients_in_the_order_of_an_eager_pass():
    """Hooks of ZeRO reduce them as they arrive, and another rank may be eager."""

    def arrivals(model):
        found = []
        for index, each in enumerate(trained(model)):
            each.register_post_accumulate_grad_hook(lambda _, index=index: found.append(index))
        one_step(model, chat_batch(7))
        return found

    pair = Pair(Step(fields=dict(num_hidden_layers=1))).captured()
    replayed, eager = pair.both(arrivals)
    assert replayed == eager and len(eager) == 14 and replays(pair.report) == 2


@once_as(80)
@pytest.mark.sample(1, of="graphs in other setups")
def test_the_kernels_of_flash_attention_are_replayed():
    with flash_attention.installed():
        pair = Pair(Step(fields=dict(num_hidden_layers=1)))
        pair.both(flash_attention.use)
        assert_replays_equal(pair, lengths=(30, 26, 22), prefix=14)


def trained_updates(model, handle, optimizer, steps, first_seed=0):
    start = [p.detach().clone() for group in optimizer.param_groups for p in group["params"]]
    with handle:
        for seed in range(first_seed, first_seed + steps):
            with handle.step():
                loss_of(model, chat_batch(seed)).mul(256).backward()
            optimizer.step()
            optimizer.zero_grad()
    return [p - before for p, before in zip(optimizer.param_groups[0]["params"], start)]


@once_as(90)
@pytest.mark.exhaustive
def test_local_sgd():
    base = Step(fields=dict(num_hidden_layers=1)).models()[0]

    def train(graphs, ranks):
        model = copy.deepcopy(base)
        report = use_backend(model, **LEAN, graphs=graphs)
        optimizer = torch.optim.SGD(trained(model), 1e-4)
        config = tsugi_kpool.SyncConfig(trigger="round_robin", wire_dtype="int8")
        sync = tsugi_kpool.attach(model, optimizer=optimizer, config=config)
        updates = trained_updates(model, sync, optimizer, EAGER_PASSES + 2, 10 * ranks.rank)
        assert replays(report) == 2 * graphs
        return updates

    found, wanted = (run_ranks(2, functools.partial(train, graphs))[0] for graphs in (True, False))
    assert_equal_within_rounding(found, wanted)


@once_as(90)
def test_another_thread_may_wait_for_the_gpu_during_a_capture(monkeypatch):
    backward, sums = capture._backward, []

    def beside_a_thread(*args):
        thread = threading.Thread(target=lambda: sums.append(torch.ones(5, device="cuda").sum().item()))
        thread.start()
        thread.join()
        backward(*args)

    monkeypatch.setattr(capture, "_backward", beside_a_thread)
    assert_replays_equal(Pair(Step(fields=dict(num_hidden_layers=1))))
    assert sums == [5, 5]


@once_as(80)
@pytest.mark.exhaustive
def test_a_pool_gets_a_graph_for_each_set_of_adapters():
    def train(graphs):
        torch.manual_seed(0)
        base = tiny_model(**SIZES, num_hidden_layers=1, use_cache=False).to("cuda", HALF)
        config = tsugi_kpool.KPoolLoraConfig(r=4, target_modules="all-linear", n_adapters=4, k_active=2)
        model = peft.get_peft_model(base, config).train()
        report = use_backend(model, **LEAN, graphs=graphs)
        optimizer = torch.optim.SGD(trained(model), 1e-4)
        updates = trained_updates(model, tsugi_kpool.attach(model, optimizer=optimizer), optimizer, 8)
        assert replays(report) >= 4 * graphs
        return updates

    assert_equal_within_rounding(train(True), train(False))


@once_as(80)
@pytest.mark.sample(1)
@pytest.mark.usefixtures("one_gpu")
@pytest.mark.parametrize("name", ["Trainer", "SFTTrainer"])
def test_the_bare_line_under_a_trainer(name):
    rows = [each[each > 0].tolist() for seed in range(4) for each in chat_batch(seed, (20, 20))["input_ids"]]
    settings = dict(per_device_train_batch_size=2, gradient_accumulation_steps=2, max_steps=2, optim="sgd")
    settings |= dict(learning_rate=1.0, bf16=True, save_strategy="no", disable_tqdm=True)
    tokenizer = byte_tokenizer()
    tokenizer.pad_token = tokenizer.eos_token
    data = dict(train_dataset=Dataset.from_dict({"input_ids": rows}), processing_class=tokenizer)
    if name == "Trainer":
        data["data_collator"] = transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False)
        trainer_of = functools.partial(transformers.Trainer, args=transformers.TrainingArguments(**settings), **data)
    else:
        trl = pytest.importorskip("trl", reason="TRL's newest needs Python 3.11")
        trainer_of = functools.partial(trl.SFTTrainer, args=trl.SFTConfig(**settings), **data)

    def train(model):
        start = [p.detach().clone() for p in trained(model)]
        trainer_of(model).train()
        return [p - before for p, before in zip(trained(model), start)]

    pair = Pair(Step(fields=dict(num_hidden_layers=1), options={}))
    assert_equal_within_rounding(*pair.both(train))
    assert replays(pair.report) == 4 - EAGER_PASSES
