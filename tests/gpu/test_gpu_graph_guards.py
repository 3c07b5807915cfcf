"""A graph is never replayed for another state of its model, and whatever cannot be captured runs eagerly."""

import contextlib
import gc
import weakref
from concurrent.futures import ThreadPoolExecutor

import peft
import pytest
import torch
from transformers.integrations.neftune import neftune_post_forward_hook

from gpu_steps import Step, once_as, paths_of_a_real_model, trained, worst_error
from graph_steps import (
    EAGER_PASSES,
    Pair,
    assert_equal_within_rounding,
    chat_batch,
    loss_of,
    reasons,
    replays,
)
from observed import calls
from tsugi_kpool import use_backend
from tsugi_kpool.backend.rewrites.graphs import capture, replay, state

pytestmark = once_as(80)
SMALL = dict(num_hidden_layers=1)


@pytest.fixture(autouse=True)
def as_for_a_real_model():
    calls.stop()  # the profiler cannot watch a capture
    with paths_of_a_real_model():
        yield


def decoder_of(model):
    return model.get_base_model().model


def layer_of(model):
    return decoder_of(model).layers[0].mlp.down_proj


# ---- the key ---------------------------------------------------------------------------------------------------------

_kept = []


def replace_weight(model):
    weight = layer_of(model).base_layer.weight
    _kept.append(weight.data)  # so that a stale graph reads allocated memory
    weight.data = weight.data * 2


def replace_scales(model):
    scales = layer_of(model).base_layer.weight.quant_state
    _kept.append(scales.absmax)
    scales.absmax = scales.absmax.flip(0)


def transpose_weight(model):
    weight = decoder_of(model).layers[0].self_attn.o_proj.base_layer.weight
    weight.data = weight.data.t()


def add_second_adapter(model):
    torch.manual_seed(3)
    model.add_adapter("second", peft.LoraConfig(target_modules="all-linear", init_lora_weights=False))
    model.base_model.set_adapter(["default", "second"])


def use_activation(function):
    def change(model):
        mlp = decoder_of(model).layers[0].mlp
        mlp._modules.pop("act_fn", None)
        mlp.act_fn = function

    return change


def observer(module, args, output):
    """Like the hooks of this package that count passes, it is not part of the survey."""


observer.__qualname__ = "make_inputs_require_grads"

#: The part of the key, how the model is prepared, the change, and whether a stale graph would give other results.
CHANGES = {
    "dropout": ("survey", None, lambda model: setattr(layer_of(model).lora_dropout["default"], "p", 0.5), True),
    "evaluation mode": ("survey", None, lambda model: model.eval(), True),
    "epsilon": ("survey", None, lambda model: setattr(decoder_of(model).norm, "variance_epsilon", 1.0), True),
    "weight": ("addresses", None, replace_weight, True),
    "scales of NF4": ("addresses", None, replace_scales, True),
    "strides": ("forms", None, transpose_weight, True),
    "frozen factor": ("forms", None, lambda model: layer_of(model).lora_A["default"].requires_grad_(False), False),
    "scaling": ("adapters", None, lambda model: layer_of(model).scale_layer(3.0), True),
    "active adapters": (
        "adapters",
        add_second_adapter,
        lambda model: setattr(layer_of(model), "_active_adapter", ["second"]),
        True,
    ),
    "disabled adapter": ("adapters", None, lambda model: setattr(layer_of(model), "_disable_adapters", True), True),
    "counters": ("layers", None, lambda model: use_backend(model, "tsugi"), False),
    "activation": ("functions", use_activation(torch.relu), use_activation(torch.tanh), True),
    "hook": ("hooks", None, lambda model: decoder_of(model).embed_tokens.register_forward_hook(observer), False),
}


def changed_step(name):
    """Return the results of both models after a change, and whether the graph was replayed for it."""
    _, prepare, change, _ = CHANGES[name]
    lora = dict(lora_dropout=0.1) if name in ("dropout", "evaluation mode") else {}
    pair = Pair(Step(fields=SMALL, lora=lora, weights="nf4" if "NF4" in name else "dense", options=dict(packing=True)))
    if prepare:
        pair.both(prepare)
    pair.captured().both(change)
    found, wanted = pair.steps(chat_batch(7))
    _kept.clear()
    return found, wanted, replays(pair.report) > 1


@pytest.mark.sample(3)
@pytest.mark.parametrize("name", CHANGES)
def test_a_change_of_the_model_is_noticed_by_its_part_of_the_key(name, monkeypatch):
    monkeypatch.setattr(state.provenance, "foreign_hook", lambda module: None)
    found, wanted, is_replayed = changed_step(name)
    assert not is_replayed and worst_error(found, wanted) < 1e-3

    part, *_, changes_results = CHANGES[name]
    monkeypatch.delitem(state.PARTS, part)
    found, wanted, is_replayed = changed_step(name)
    assert is_replayed
    assert not changes_results or len(found) != len(wanted) or worst_error(found, wanted) > 0.05


@contextlib.contextmanager
def exact_reductions():
    torch.backends.cuda.matmul.allow_bf16_reduced_precision_reduction = False
    try:
        yield
    finally:
        torch.backends.cuda.matmul.allow_bf16_reduced_precision_reduction = True


def with_other_backends(model):
    with exact_reductions():
        loss_of(model, chat_batch(7))


CALLS = {
    "autocast": lambda model: loss_of(model, chat_batch(7), None),
    "backends": with_other_backends,
    "options": lambda model: loss_of(model, chat_batch(7) | {"step": 3}),
}


@pytest.mark.sample(1)
@pytest.mark.parametrize("part", CALLS)
def test_a_change_of_the_call_is_noticed_by_its_part_of_the_key(part, monkeypatch):
    for replayed in (1, 2):
        pair = Pair(Step(fields=SMALL)).captured()
        CALLS[part](pair.model)
        assert replays(pair.report) == replayed
        monkeypatch.delitem(state.PARTS, part, raising=False)


def test_each_part_of_the_key_is_tested():
    assert {part for part, *_ in CHANGES.values()} | CALLS.keys() == state.PARTS.keys() - {"int8"}  # test_gpu_int8.py


def differentiate_twice(model):
    gradients = torch.autograd.grad(loss_of(model, chat_batch(7)), trained(model), create_graph=True)
    return torch.autograd.grad(gradients[0].square().sum(), trained(model))


@pytest.mark.sample(1)
@pytest.mark.parametrize("remedy", ["eager attention", "graphs=False"])
def test_a_second_derivative_is_an_error_whose_remedies_work(remedy):
    lora = dict(target_modules=["up_proj"]) if remedy == "graphs=False" else {}
    model = Pair(Step(fields=SMALL, lora=lora, options=dict(packing=True))).captured().model
    loss = loss_of(model, chat_batch(7))
    gradients = torch.autograd.grad(loss, trained(model), create_graph=True)
    with pytest.raises(RuntimeError, match="no second derivative"):
        gradients[0].square().sum().backward()

    if remedy == "graphs=False":
        use_backend(model, graphs=False)
    else:
        model.set_attn_implementation("eager")
    found = differentiate_twice(model)
    use_backend(model, "peft")
    assert worst_error(found, differentiate_twice(model)) < 0.1


def test_changes_between_the_passes_are_errors():
    model = Pair(Step(fields=SMALL)).captured().model
    first, second = loss_of(model, chat_batch(7)), loss_of(model, chat_batch(8))
    replace_weight(model)
    with pytest.raises(RuntimeError, match="a weight was moved or replaced"):
        first.backward()
    trained(model)[0].detach().zero_()
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        second.backward()


# ---- eager passes ----------------------------------------------------------------------------------------------------


def assert_stays_eager(pair, reason, passes=EAGER_PASSES + 2):
    for seed in range(passes - 1):
        loss_of(pair.model, chat_batch(seed))
    assert worst_error(*pair.steps(chat_batch(7))) < 1e-3
    assert not replays(pair.report) and any(reason in each for each in reasons(pair.report)), reasons(pair.report)


def add_neftune(model):
    embeddings = model.get_input_embeddings()
    embeddings.neftune_noise_alpha = 5
    embeddings.register_forward_hook(neftune_post_forward_hook)


class Wrapped(torch.Tensor):
    pass


def add_buffer(model, tensor):
    decoder_of(model).norm.register_buffer("unused", tensor)


DYNAMIC_ROPE = dict(rope_parameters=dict(rope_type="dynamic", factor=2.0, rope_theta=1e4))
REFUSED = {
    "DoraLinearLayer": Step(fields=SMALL, lora=dict(use_dora=True)),
    "ModulesToSaveWrapper": Step(fields=SMALL, lora=dict(modules_to_save=["norm"]), dtype=torch.float32),
    "a weight is a Wrapped": Step(fields=SMALL),
    "a weight is sparse": Step(fields=SMALL),
    "peft.tuners.lora.layer.Embedding": Step(fields=SMALL, lora=dict(target_modules=["embed_tokens", "v_proj"])),
    "offloads its tensors": Step(fields=SMALL, checkpointing="offloaded"),
    "needs padded rows": Step(fields=SMALL | dict(head_dim=24)),
    "on several devices": Step(on_two_gpus=True),
    "has a hook (neftune": Step(fields=SMALL),
    "scaling is not a number": Step(fields=SMALL),
    "no trained parameter": Step(fields=SMALL, lora=dict(target_modules=["lm_head"])),
}
PREPARED = {
    "has a hook (neftune": add_neftune,
    "scaling is not a number": lambda model: layer_of(model).scaling.update(default=torch.tensor(2.0)),
    "a weight is a Wrapped": lambda model: add_buffer(model, torch.ones(2, device="cuda").as_subclass(Wrapped)),
    "a weight is sparse": lambda model: add_buffer(model, torch.ones(2).to_sparse()),
}


@pytest.mark.sample(2)
@pytest.mark.parametrize("reason", REFUSED)
def test_a_model_that_is_not_understood_stays_eager(reason):
    pair = Pair(REFUSED[reason])
    pair.both(PREPARED.get(reason, lambda model: None))
    assert_stays_eager(pair, reason)


def test_a_pass_that_waits_for_the_gpu_leaves_the_process_usable():
    assert_stays_eager(Pair(Step(fields=SMALL | DYNAMIC_ROPE)), "waits for the GPU")
    assert torch.rand(3, device="cuda").sum() > 0
    Pair(Step(fields=SMALL)).captured()


@pytest.mark.parametrize("fault", ["hidden", "gradients"])
def test_a_graph_with_a_fault_of_a_tenth_is_not_trusted(fault, monkeypatch):
    method = "replay_forward" if fault == "hidden" else "replay_backward"
    right = getattr(capture.Graph, method)

    def wrong(graph, *args):
        right(graph, *args)
        (graph.hidden if fault == "hidden" else graph.gradients[3]).mul_(1.1)

    monkeypatch.setattr(capture.Graph, method, wrong)
    assert_stays_eager(Pair(Step(fields=SMALL)), "differs from an eager pass")


def test_the_environment_turns_graphs_off_unless_the_option_is_given(monkeypatch):
    pair = Pair(Step(fields=SMALL))
    monkeypatch.setenv("TSUGI_KPOOL_GRAPHS", "no")
    with pytest.raises(ValueError, match="TSUGI_KPOOL_GRAPHS is 'no', expected 0 or 1"):
        loss_of(pair.model, chat_batch(0))

    monkeypatch.setenv("TSUGI_KPOOL_GRAPHS", "0")
    assert_stays_eager(pair, "TSUGI_KPOOL_GRAPHS is 0")
    use_backend(pair.model, graphs=True)
    pair.captured()


def test_a_busy_gpu_gets_no_graph(monkeypatch):
    monkeypatch.setattr(torch.cuda.Event, "elapsed_time", lambda *_: 1e6)
    assert_stays_eager(Pair(Step(fields=SMALL)), "does not wait for the host")


def test_a_model_that_two_threads_train_is_not_captured():
    pair = Pair(Step(fields=SMALL))
    with ThreadPoolExecutor(1) as thread:
        thread.submit(loss_of, pair.model, chat_batch(7)).result()
        assert_stays_eager(pair, "several threads")


def test_a_model_that_draws_on_the_host_stays_eager(monkeypatch):
    layer_norm = torch.nn.functional.layer_norm

    def drawing(*args, **kwargs):
        torch.rand([])  # as LayerDrop does
        return layer_norm(*args, **kwargs)

    monkeypatch.setattr(state.provenance, "foreign_origin", lambda function: None)
    monkeypatch.setattr(torch.nn.functional, "layer_norm", drawing)
    assert_stays_eager(Pair(Step("phi", fields=SMALL)), "draws random numbers on the host")


def test_a_draw_of_another_thread_during_a_capture_is_kept(monkeypatch):
    eager_pass, drawn = capture._eager_pass, []

    def beside_another_thread(*args):
        drawn.append(torch.rand(4))
        return eager_pass(*args)

    monkeypatch.setattr(capture, "_eager_pass", beside_another_thread)
    Pair(Step(fields=SMALL)).captured()
    assert not drawn[0].equal(torch.rand(4))


def test_an_interrupted_capture_leaves_the_model_as_it_was(monkeypatch):
    pair = Pair(Step(fields=SMALL))
    parameters = [*pair.model.parameters()]

    def interrupt(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(torch, "_foreach_copy_", interrupt)
        pair.captured()
    assert [*map(id, parameters)] == [*map(id, pair.model.parameters())] and gc.isenabled()
    assert_equal_within_rounding(*pair.steps(chat_batch(7)))
    assert replays(pair.report) == 1


# ---- memory ----------------------------------------------------------------------------------------------------------


def pool_of(model):
    return weakref.ref(replay._graphs[decoder_of(model)]._pool)


def test_short_memory_frees_the_graphs(monkeypatch):
    pair = Pair(Step(fields=SMALL)).captured()
    pool = pool_of(pair.model)
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device: (0, torch.cuda.max_memory_allocated()))
    with torch.no_grad():
        loss_of(pair.model, chat_batch(7))
    assert pool() is None

    assert worst_error(*pair.steps(chat_batch(7))) < 1e-3
    assert replays(pair.report) == 1


def test_a_capture_that_runs_out_of_memory_leaves_the_pass_eager(monkeypatch):
    monkeypatch.setattr(torch, "_foreach_copy_", lambda *_: torch.empty(1 << 50, device="cuda"))
    assert_stays_eager(Pair(Step(fields=SMALL)), "too little memory")


RELEASES = {
    "graphs=False": lambda model: use_backend(model, graphs=False),
    "PEFT's backend": lambda model: use_backend(model, "peft"),
    "a move": lambda model: model.cpu(),
    "deletion": lambda model: None,
}


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", RELEASES)
def test_the_graphs_are_freed(name):
    model = Pair(Step(fields=SMALL)).captured().model
    pool = pool_of(model)
    RELEASES[name](model)
    if name == "deletion":
        del model
    gc.collect()
    assert pool() is None


def test_a_graph_that_is_not_used_makes_room_for_another(monkeypatch):
    monkeypatch.setattr(replay, "MOST_GRAPHS", 1)
    monkeypatch.setattr(replay, "_STALE_AFTER", 4)
    pair = Pair(Step(fields=SMALL)).captured()
    pair.both(lambda model: layer_of(model).scale_layer(2.0))
    for seed in range(4):
        loss_of(pair.model, chat_batch(seed))
    assert replays(pair.report) == 1 and reasons(pair.report)[str(replay.TOO_MANY)] == 3

    assert_equal_within_rounding(*pair.steps(chat_batch(7)))
    assert replays(pair.report) == 2
