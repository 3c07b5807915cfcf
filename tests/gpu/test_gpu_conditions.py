"""Steps stay right on side streams, in graphs, with odd layouts, near float16's overflow, and at the limits of size."""

import copy
import threading

import pytest
import torch
from accelerate.utils.memory import should_reduce_batch_size
from peft import LoraConfig, get_peft_model
from torch import nn

from gpu_steps import (
    HALF,
    IS_T4,
    LEAN,
    Step,
    assert_as_close_as_peft,
    batch_of,
    on_device_only,
    on_gpu,
    once_as,
    paths_of_a_real_model,
    trained,
    worst_error,
)
from observed import IS_STAND_IN, calls, has_called
from tsugi_kpool import use_backend

#: The stand-in is too slow for tensors that span many blocks of a kernel.
FIELDS = {} if IS_STAND_IN else dict(hidden_size=512, intermediate_size=1024, head_dim=128, initializer_range=0.03)
EXPERTS = dict(target_modules=["q_proj"], target_parameters=["experts.gate_up_proj", "experts.down_proj"])


@pytest.fixture(autouse=True)
def without_the_profiler():
    """It would make the device wait, and cannot watch a graph's capture."""
    calls.stop()


def random_batch(rows, length, seed=1):
    ids = torch.randint(6, 1500, (rows, length), generator=torch.Generator().manual_seed(seed))
    return dict(input_ids=ids, labels=ids.clone())


def step(model, batch, dtype=HALF, scale=256.0):
    """Return the loss and the gradients. Unlike ``loss_and_gradients``, this may run in a thread or in a graph."""
    with torch.autocast("cuda", dtype, enabled=dtype is not torch.float32, cache_enabled=False):
        loss = model(**batch).loss
    gradients = torch.autograd.grad(loss * scale, trained(model))
    return [loss.detach(), *(each / scale for each in gradients)]


def keep_busy(seconds):
    if not IS_STAND_IN:
        torch.cuda._sleep(int(seconds * 1.5e9))


@once_as(75)
@pytest.mark.parametrize("options", [{}, pytest.param(LEAN, marks=pytest.mark.exhaustive)], ids=str)
def test_two_threads_train_on_side_streams_while_the_default_stream_is_busy(options):
    """A launch on the wrong stream would run late, and scratch memory that both threads use would mix their values."""
    model, exact = Step(fields=FIELDS).models()
    batches = [random_batch(2, 24 if IS_STAND_IN else 300, seed) for seed in (1, 2)]
    wanted = [step(exact, batch) for batch in batches]
    batches = [*map(on_gpu, batches)]
    of_peft = [step(model, batch) for batch in batches]

    copies = [copy.deepcopy(model) for _ in batches]
    streams = [torch.cuda.Stream() for _ in batches]
    found = {}

    def work(index, batch):
        with torch.cuda.stream(streams[index]):
            keep_busy(0.05)
            found[index] = [each.cpu() for each in step(copies[index], batch)]

    with paths_of_a_real_model():
        for index, each in enumerate(copies):
            use_backend(each, **options)
            torch.cuda.synchronize()
            work(index, batches[1 - index])  # which leaves other values in the memory that is freed
        found.clear()

        keep_busy(2)
        threads = [threading.Thread(target=work, args=each) for each in enumerate(batches)]
        for thread in threads:
            thread.start()
            if IS_STAND_IN:  # which has no locks
                thread.join()
        for thread in threads:
            thread.join()

    for index in range(2):
        assert_as_close_as_peft(found[index], of_peft[index], wanted[index])


def captured(model):
    """Capture a step in a CUDA graph, and return the function that replays it on another batch."""
    static = on_gpu(random_batch(4, 256, seed=9))
    side = torch.cuda.Stream()
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        for _ in range(3):
            step(model, static)
    torch.cuda.synchronize()
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
        results = step(model, static)

    def replay(batch):
        for name, value in batch.items():
            static[name].copy_(value)
        graph.replay()
        return [each.clone() for each in results]

    return replay


@pytest.mark.parametrize("options", [{}, LEAN], ids=str)
def test_a_captured_step_is_right_on_another_batch(options):
    (model, exact), batch = Step(fields=FIELDS).models(), random_batch(4, 256)
    of_peft = step(model, on_gpu(batch))

    with paths_of_a_real_model():
        use_backend(model, **options)
        ours = captured(model)(batch)
    assert_as_close_as_peft(ours, of_peft, step(exact, batch))
    assert has_called("tsugi_lora") != IS_T4


def test_each_replay_draws_new_dropout_masks():
    (model, _), batch = Step(fields=FIELDS, lora=dict(lora_dropout=0.3)).models(), random_batch(4, 256)
    use_backend(model)
    replay = captured(model)
    assert 0.1 < worst_error(replay(batch), replay(batch)) < 3


LAYOUTS = {
    "transposed": lambda x: x.t().contiguous().t(),
    "every other column": lambda x: x.repeat_interleave(2, 1)[:, ::2],
    "at an odd address": lambda x: torch.cat([x.new_zeros(1), x.flatten()])[1:].view_as(x),
    "expanded": lambda x: x[:1].expand_as(x),
}


def layer_with_two_adapters(width, rank, dtype, adapter_dtype):
    """One adapter alone may take torch's matmuls."""
    lora = dict(target_modules=["0"], init_lora_weights=False)
    model = get_peft_model(nn.Sequential(nn.Linear(width, width + 8)).to(dtype), LoraConfig(r=rank, **lora))
    model.add_adapter("other", LoraConfig(r=3, **lora))
    model.base_model.set_adapter(["default", "other"])
    for p in trained(model):
        p.data = p.data.to(adapter_dtype)
    return model


def move_into_one_buffer(parameters):
    """DeepSpeed and FSDP do so, which leaves the parameters at any address."""
    flat = torch.cat([parameters[0].new_zeros(1), *(p.detach().flatten() for p in parameters)])
    for p, part in zip(parameters, flat[1:].split([p.numel() for p in parameters])):
        p.data = part.view_as(p)


@once_as(80)
@pytest.mark.sample(2)
@pytest.mark.parametrize(("width", "rank"), [(64, 1), (37, 7)] if IS_STAND_IN else [(1024, 1), (1001, 7), (1002, 65)])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32], ids=str)
@pytest.mark.parametrize("has_float32_adapters", [True, False])
def test_odd_widths_strides_and_addresses(width, rank, dtype, has_float32_adapters):
    model = layer_with_two_adapters(width, rank, dtype, torch.float32 if has_float32_adapters else dtype)
    exact = copy.deepcopy(model).double()
    ours = copy.deepcopy(model.cuda())
    move_into_one_buffer(trained(ours))
    use_backend(ours, "tsugi")
    x, grad = (torch.randn(19 if IS_STAND_IN else 515, size).to("cuda", dtype) for size in (width, width + 8))
    grad /= 64  # the sum over equal rows would overflow float16

    def results(model, x, grad):
        x = x.detach().requires_grad_()
        y = model(x)
        return [y, *torch.autograd.grad(y, [x, *trained(model)], grad)]

    for layout in LAYOUTS.values():
        inputs = layout(x), layout(grad)
        wanted = results(exact, *(each.cpu().double() for each in inputs))
        assert_as_close_as_peft(results(ours, *inputs), results(model, *inputs), wanted)
    assert has_called("tsugi_lora")


@once_as(75)
@pytest.mark.parametrize("options", [pytest.param({}, marks=pytest.mark.exhaustive), LEAN], ids=str)
def test_under_each_loss_scale_float16_is_right_or_not_finite(options):
    """A GradScaler notices only what is not finite, and should find about the scale that it finds for PEFT."""
    model, exact = Step(fields=FIELDS, dtype=torch.float16).models()
    for each in (model, exact):  # pretrained models have such channels
        each.get_input_embeddings().weight.data[:, 3] *= 32
    batch = {name: value[1:] for name, value in batch_of().items()}
    powers = range(10, 31, 10 if IS_STAND_IN else 2)

    def finite_steps():
        steps = {power: step(model, on_gpu(batch), torch.float16, 2.0**power) for power in powers}
        return {power: found for power, found in steps.items() if all(each.isfinite().all() for each in found)}

    of_peft = finite_steps()
    with paths_of_a_real_model():
        use_backend(model, **options)
        ours = finite_steps()

    assert max(of_peft) - powers.step <= max(ours) < powers[-1]
    wanted = step(exact, batch)
    for power, found in ours.items():
        assert_as_close_as_peft(found, of_peft[min(power, max(of_peft))], wanted)


@pytest.fixture
def limit_memory():
    """Returns the function that lets this process allocate only so many more bytes."""

    def limit(size):
        torch.cuda.empty_cache()
        total = torch.cuda.get_device_properties(0).total_memory
        torch.cuda.set_per_process_memory_fraction((torch.cuda.memory_reserved() + size) / total)

    yield limit
    torch.cuda.set_per_process_memory_fraction(1.0)


@on_device_only("its tensors are too large for the stand-in")
def test_running_out_of_memory_anywhere_is_recognized_and_the_next_step_is_right(limit_memory):
    """Trainer then halves the batch, also if the allocation has failed inside an operator."""
    model, exact = Step(fields=FIELDS | dict(num_hidden_layers=1, intermediate_size=16384)).models()
    batch, large = batch_of(), on_gpu(random_batch(32, 512))
    of_peft = step(model, on_gpu(batch))
    use_backend(model)
    step(model, on_gpu(batch))

    messages = []
    for megabytes in range(100, 3000, 100):
        limit_memory(megabytes << 20)
        try:
            step(model, large)
        except torch.OutOfMemoryError as error:
            assert should_reduce_batch_size(error)
            messages.append(str(error))
    assert any(not message.startswith("CUDA out of memory") for message in messages), "none failed in an operator"
    assert_as_close_as_peft(step(model, on_gpu(batch)), of_peft, step(exact, batch))


_WIDE = 2**16
#: What has more than 2^31 elements, with 136 rows of 256 tokens.
LARGE = {
    "logits": ("llama", dict(vocab_size=_WIDE + 3), {}),
    "MLP": ("llama", dict(intermediate_size=_WIDE), {}),
    "experts": ("qwen3_moe", dict(num_experts=8, num_experts_per_tok=8, moe_intermediate_size=_WIDE // 16), EXPERTS),
    "queries": ("qwen3", dict(num_attention_heads=_WIDE // 128, num_key_value_heads=8, head_dim=128), {}),
}


@on_device_only("its tensors are too large for the stand-in")
@pytest.mark.xdist_group("much memory")
@pytest.mark.parametrize("name", LARGE)
def test_tensors_beyond_32_bit_offsets(name):
    """Rows on both sides of that limit have labels. Float32 computes only those rows.

    With large queries PEFT computes all, so that a fault of torch's own attention shows in the reference.
    """
    if torch.cuda.get_device_properties(0).total_memory < 70e9:
        pytest.skip("it needs 70 GB")
    family, fields, lora = LARGE[name]
    model, exact = Step(family, fields | dict(num_hidden_layers=1, initializer_range=0.02), lora).models()
    batch = on_gpu(random_batch(136, 256))
    labeled = {key: torch.cat([value[:2], value[-6:]]) for key, value in batch.items()}
    batch["labels"][2:-6] = -100
    of_peft = step(model, batch if name == "queries" else labeled)
    wanted = step(exact.cuda(), labeled, dtype=torch.float32)

    use_backend(model, packing=False, logits=True)
    ours = step(model, batch)
    torch.cuda.empty_cache()
    assert_as_close_as_peft(ours, of_peft, wanted)
