"""Fallback to PEFT: the reason, the result, and the error in strict mode."""

import contextlib
import copy
import subprocess
import sys
import warnings
from functools import partial
from pathlib import Path

import pytest
import torch
from peft import LoraConfig, VeloraConfig
from peft.helpers import disable_input_dtype_casting
from peft.tuners import lora
from peft.tuners.lora.layer import LoraVariant
from torch import nn

from support.peft_models import assert_same, compare, lora_model, run
from tsugi_kpool import use_backend
from tsugi_kpool.backend.core import plan
from tsugi_kpool.ops import selftest

X = torch.randn(4, 12, generator=torch.Generator().manual_seed(3))


def first(model):
    return model.base_model.model.first


def hooked(register, part="lora_A"):
    def change(model):
        getattr(getattr(first(model), part)["a0"], register)(lambda *args: None)

    return change


class Scaled(nn.Linear):
    def forward(self, x):
        return super().forward(x) * 2


def swap_part(part, make):
    def change(model):
        parts = getattr(first(model), part)
        old = parts["a0"]
        parts["a0"] = make(old)
        if isinstance(old, nn.Linear):
            parts["a0"].load_state_dict(old.state_dict(), strict=False)

    return change


def set_dropout(model, dropout):
    first(model).lora_dropout.update({"a0": dropout, "a1": dropout})


def patch_forward(model):
    part = first(model).lora_B["a0"]
    part.forward = lambda h: nn.Linear.forward(part, h) + 1


class MiCALinearVariant(LoraVariant):
    """A third-party variant with the name of a supported PEFT variant."""

    @staticmethod
    def forward(module, active_adapter, x, result, **kwargs):
        return result + 1.0


def disable(model):
    model.base_model.disable_adapter_layers()


def deactivate(model):
    model.base_model.set_adapter([])


IDLE = {
    "disabled": (disable, {}, "adapters are disabled"),
    "merged": (lambda m: m.merge_adapter(), {}, "adapters are merged into the base weight"),
    "inactive": (deactivate, {}, "no active adapter on this layer"),
}

# name: (model factory, modification, expected reason)
ADAPTERS = {
    "VeLoRA in training": (
        {"velora_config": VeloraConfig(num_groups=2, init_type="random")},
        None,
        "LoRA variant VeloraLinearVariant",
    ),
    "a variant of somebody's own": (
        {},
        lambda m: first(m).lora_variant.update(a0=MiCALinearVariant()),
        "LoRA variant MiCALinearVariant",
    ),
    "forward hook on A": ({}, hooked("register_forward_hook"), "hooks on a submodule of an adapter"),
    "patched B": ({}, patch_forward, "hooks on a submodule of an adapter"),
    "patched dropout": (
        {},
        lambda m: setattr(first(m).lora_dropout["a0"], "forward", lambda x: x * 2),
        "hooks on a submodule of an adapter",
    ),
    "bias in A": (
        {},
        swap_part("lora_A", lambda old: nn.Linear(12, 4)),
        "an adapter's A has a bias",
    ),
    "A of another class": (
        {},
        swap_part("lora_A", lambda old: Scaled(12, 4, bias=False)),
        "an adapter's A or B is not a plain nn.Linear",
    ),
    "parametrised B": (
        {},
        lambda m: nn.utils.parametrizations.weight_norm(first(m).lora_B["a0"]),
        "an adapter's A or B is not a plain nn.Linear",
    ),
    "p of 1": ({}, partial(set_dropout, dropout=nn.Dropout(1.0)), "lora_dropout is not nn.Dropout with p below 1"),
    "dropout in place": (
        {},
        partial(set_dropout, dropout=nn.Dropout(0.0, inplace=True)),
        "lora_dropout is not nn.Dropout with p below 1",
    ),
    "another dropout": (
        {},
        partial(set_dropout, dropout=nn.Sequential()),
        "lora_dropout is not nn.Dropout with p below 1",
    ),
    "adapters in two dtypes": (
        {},
        lambda m: first(m).lora_A["a1"].double() and first(m).lora_B["a1"].double(),
        "the active adapters differ in dtype",
    ),
    "a scaling for each element": (
        {},
        lambda m: first(m).scaling.update(a0=torch.ones(1)),
        "an adapter's scaling is neither a number nor a tensor of one",
    ),
    "narrower adapters": (
        {},
        lambda m: [part.bfloat16() for name, part in m.named_modules() if name.endswith((".a0", ".a1"))],
        "bfloat16 adapters on float32 input",
    ),
    "wider adapters": (
        {},
        lambda m: [part.double() for name, part in m.named_modules() if name.endswith((".a0", ".a1"))],
        "float64 adapters on float32 input",
    ),
}


def check_fallback(model, reason, run_both, expected_fast=0):
    """Check that the result equals PEFT's bitwise, is counted under its reason, and warns once."""
    use_backend(model, "peft")
    theirs = run_both(model)
    report = use_backend(model)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        ours = run_both(model)
        run_both(model)
    told = [str(w.message) for w in caught if "tsugi_kpool" in str(w.message)]
    assert_same(ours, theirs, 0)
    layer = report.layers[0]
    assert (layer.fast_calls, set(layer.fallback_calls)) == (expected_fast, {reason})
    assert layer.fallback_calls[reason] >= 2
    assert told == [f"tsugi_kpool leaves calls of LoRA layers to PEFT: {reason}"] or reason in plan.IDLE
    assert reason in str(report)
    return report


def in_first_layer(**kwargs):
    return lora_model(targets=["first"], **kwargs)


@pytest.mark.parametrize("name", ADAPTERS)
def test_unsupported_adapters_fall_back(name):
    config, change, reason = ADAPTERS[name]
    model = in_first_layer(**config)
    if change is not None:
        change(model)
    report = check_fallback(model, reason, lambda m: run(m, X))
    assert [layer.op for layer in report.layers] == [None] or "input" in reason
    # Strict mode raises: immediately, if the reason does not depend on the input.
    if report.layers[0].op is None:
        use_backend(model, "peft")
        with pytest.raises(RuntimeError) as error:
            use_backend(model, "tsugi")
        assert str(error.value) == (
            f"use_backend(model, \"tsugi\") cannot accelerate 1 of 1 layers: {reason} (1, first 'base_model.model.first')"
        )
        assert type(first(model)) is lora.Linear  # and nothing has changed
    else:
        use_backend(model, "tsugi")
        with pytest.raises(RuntimeError, match=f"lora.Linear .12 -> 20. cannot be accelerated: {reason}"):
            model(X)


@pytest.mark.parametrize("name", IDLE)
def test_idle_layers_do_not_raise(name):
    change, kwargs, reason = IDLE[name]
    model = in_first_layer()
    change(model)
    check_fallback(model, reason, lambda m: run(m, X))
    report = use_backend(model, "tsugi")
    model(X)
    # The layer stayed accelerated while it was idle.
    assert report.layers[0].op == "lora_linear" and report.layers[0].reason == reason
    model.base_model.enable_adapter_layers()
    model.base_model.set_adapter(["a0"])
    if first(model).merged:
        model.unmerge_adapter()
    model(X)
    assert report.fast_calls == 1


def test_idle_layer_reports_its_operator():
    model = lora_model()
    first(model).base_layer.requires_grad_()  # so it is called
    disable(model)
    assert [layer.op for layer in use_backend(model).layers] == ["lora_delta", "lora_linear"]


WITHOUT_LIBRARY = """
import sys
sys.modules["tsugi_kpool._native"] = None  # as if it were missing or built for another torch
import pytest
import torch
from support.peft_models import lora_model, run
from tsugi_kpool import ops, use_backend
from tsugi_kpool.backend.frozen import dense as frozen

assert not ops.available()
try:
    ops.lora_shrink(torch.ones(2, 2), [torch.ones(1, 2)])
except RuntimeError as error:
    assert str(error).startswith("lora_shrink: the native library of tsugi-kpool could not be loaded: "), error
with pytest.raises(AttributeError, match="tsugi.lora_linear is missing, because the native library .* not be loaded"):
    torch.ops.tsugi.lora_linear
for dtype in (torch.bfloat16, torch.float32):
    model, x = lora_model(count=1, targets=["first"], dtype=dtype), torch.randn(4, 12, dtype=dtype)
    theirs = run(model, x)
    report = use_backend(model)
    is_widened = dtype in frozen.SLOW_DTYPES
    assert is_widened or (report.accelerated == [] and "could not be loaded" in report.layers[0].reason), report
    for name, value in run(model, x).items():
        assert (value - theirs[name]).norm() <= 0.02 * is_widened * value.norm(), name
print("as it was")
"""


@pytest.mark.long("a new process imports transformers")
def test_missing_native_library():
    command = [sys.executable, "-W", "ignore", "-c", WITHOUT_LIBRARY]
    done = subprocess.run(command, cwd=Path(__file__).parents[1], capture_output=True, text=True)
    assert done.stdout == "as it was\n", done.stderr


class Repeating(nn.Linear):
    def forward(self, x, times=1):
        return super().forward(x) * times


def test_arguments_for_the_base_layer():
    model = in_first_layer()
    first(model).base_layer.__class__ = Repeating
    check_fallback(
        model,
        "called with arguments that are the base layer's own",
        lambda m: {"output": first(m)(X, times=3).detach()},
    )


HOOKS = ["forward_hook", "forward_pre_hook", "full_backward_hook", "full_backward_pre_hook"]


@pytest.mark.parametrize("kind", HOOKS)
@pytest.mark.parametrize("part", ["lora_A", "lora_B", "lora_dropout"])
def test_adapter_hooks_are_detected(part, kind):
    model = in_first_layer()
    hooked(f"register_{kind}", part)(model)
    assert use_backend(model).layers[0].reason == "hooks on a submodule of an adapter"


@pytest.mark.parametrize("kind", HOOKS)
def test_hooked_base_is_called(kind):
    model, seen = in_first_layer(), []
    getattr(first(model).base_layer, f"register_{kind}")(lambda *args: seen.append(kind))
    assert compare(model, X.clone()).layers[0].op == "lora_delta" and seen == [kind] * 2


@pytest.mark.parametrize(
    ("adapters", "x"), [("float64", "float64"), ("float16", "float32"), ("float64", "float32"), ("bfloat16", "float64")]
)
def test_unsupported_autocast_dtypes(adapters, x):
    model = in_first_layer(dtype=getattr(torch, x), cast_adapters=False)
    for name, module in model.named_modules():
        if name.endswith((".a0", ".a1")):
            module.to(getattr(torch, adapters))
    report = use_backend(model)
    with torch.autocast("cpu", torch.bfloat16), warnings.catch_warnings(), contextlib.suppress(RuntimeError):
        warnings.simplefilter("ignore")
        model(X.to(getattr(torch, x)))  # some of these PEFT cannot compute either
    assert report.fallback_calls == {f"{adapters} adapters on {x} input": 1}


@pytest.mark.parametrize("kind", HOOKS)
def test_global_module_hooks(kind):
    handle = getattr(nn.modules.module, f"register_module_{kind}")(lambda *args: None)
    with contextlib.closing(contextlib.ExitStack()) as stack:
        stack.callback(handle.remove)
        check_fallback(in_first_layer(), "global module hooks are registered", lambda m: run(m, X))


def test_input_casting_disabled():
    model = in_first_layer(dtype=torch.bfloat16)
    use_backend(model)
    with disable_input_dtype_casting(model), pytest.raises(RuntimeError, match="dtype"):
        with pytest.warns(UserWarning, match="casting the input is turned off"):
            model(X.bfloat16())
    assert model(X.bfloat16()).dtype is torch.bfloat16
    assert use_backend(model).fast_calls == 1


def test_invalid_input_raises_peft_error():
    model = in_first_layer()
    messages = []
    for name in ("peft", "auto"):
        use_backend(model, name)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            for bad in (X.long(), X.to(torch.complex64)):
                with pytest.raises(RuntimeError) as error:
                    first(model)(bad)
                messages.append(str(error.value))
    assert messages[:2] == messages[2:]


def test_input_shape_mismatch_error():
    model = in_first_layer()
    use_backend(model, "tsugi")
    with pytest.raises(RuntimeError, match="lora_linear: weight is float32 but x is bfloat16"):
        model(X.bfloat16())
    with pytest.raises(RuntimeError, match=r"lora_linear: .*\[4, 5\]"):
        model(X[:, :5])


def test_device_mismatch_raises_peft_error():
    model = in_first_layer()
    first(model).to("meta")
    use_backend(model)
    with (
        pytest.warns(UserWarning, match="the adapters are on another device"),
        pytest.raises(RuntimeError, match="meta"),
    ):
        model(X)


def test_sparse_input():
    model = in_first_layer()
    sparse = (X * (X > 0)).to_sparse()
    check_fallback(model, "the input is not a plain strided tensor", lambda m: {"output": first(m)(sparse).detach()})


def test_tensor_subclasses():
    class Tagged(torch.Tensor):
        pass

    model = in_first_layer()
    tagged = X.as_subclass(Tagged)
    check_fallback(model, "the input is not a plain strided tensor", lambda m: {"output": first(m)(tagged).detach()})


def test_meta_tensors():
    model = in_first_layer().to("meta")
    use_backend(model)
    with pytest.warns(UserWarning, match="no kernel for device type 'meta'"):
        assert model(X.to("meta")).shape == (4, 7)


def test_torch_func_and_forward_mode():
    model = in_first_layer(dtype=torch.float64, cast_adapters=False)
    x, tangent = X.double(), torch.randn(4, 12, dtype=torch.float64)

    def transformed(m):
        with torch.autograd.forward_ad.dual_level():
            dual = torch.autograd.forward_ad.make_dual(x, tangent)
            forward_mode = torch.autograd.forward_ad.unpack_dual(m(dual)).tangent.detach()
        return {
            "forward mode": forward_mode,
            "jvp": torch.func.jvp(m, (x,), (tangent,))[1].detach(),
            "vmap": torch.vmap(m)(x).detach(),
            "jacobian": torch.func.jacrev(m)(x[0]).detach(),
        }

    check_fallback(model, "inside a torch.func transform or forward-mode differentiation", transformed)


def test_data_parallel_replicas():
    # What nn.DataParallel makes on each device: parameters become plain attributes.
    model = in_first_layer()
    use_backend(model)
    layer = first(model)
    replica = layer._replicate_for_data_parallel()
    for name, child in layer.named_children():
        replica._modules[name] = child
    replica._modules["lora_A"] = copy.copy(layer.lora_A)
    part = layer.lora_A["a0"]._replicate_for_data_parallel()
    part.weight = layer.lora_A["a0"].weight * 1.0
    part._parameters["bias"] = None
    replica.lora_A._modules = dict(layer.lora_A._modules, a0=part)
    with pytest.warns(UserWarning, match="not a plain nn.Parameter"):
        torch.testing.assert_close(replica(X), layer(X))


def test_sharded_adapters():
    import torch.distributed as dist
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_tensor

    model = in_first_layer()
    expected = model(X)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        mesh = init_device_mesh("cpu", (1,))
        for parameter in first(model).parameters():
            owner, name = next(
                (m, n) for m in first(model).modules() for n, p in m.named_parameters(recurse=False) if p is parameter
            )
            sharded = nn.Parameter(distribute_tensor(parameter.data, mesh, [Shard(0)]), parameter.requires_grad)
            setattr(owner, name, sharded)
        report = use_backend(model)
        with pytest.warns(UserWarning, match="not a plain nn.Parameter"):
            y = first(model)(distribute_tensor(X, mesh, [Replicate()]))
        assert isinstance(y, DTensor)
        y = model.base_model.model.second(torch.tanh(y.full_tensor()))
        torch.testing.assert_close(y, expected)
        assert report.fast_calls == 0
    finally:
        dist.destroy_process_group()


@pytest.mark.long("compiles a model")
def test_trace_and_export_use_only_torch_ops():
    model = in_first_layer().eval()
    expected = model(X)
    use_backend(model)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        traced = torch.jit.trace(model, X) if hasattr(torch.jit, "trace") else None  # torch 2.16 has none
        exported = [torch.export.export(model, (X,), strict=strict) for strict in (False, True)]
    if traced is not None:
        assert "tsugi::" not in str(traced.inlined_graph)
        torch.testing.assert_close(traced(X), expected)
    for program in exported:
        assert "tsugi" not in str(program.graph)
        torch.testing.assert_close(program.module()(X), expected)


def test_a_patched_layer():
    model = in_first_layer()
    layer = first(model)
    layer.forward = lambda x: lora.Linear.forward(layer, x) * 2
    expected = run(model, X)
    with pytest.warns(UserWarning, match="forward is replaced on the instance"):
        report = use_backend(model)
    assert [item.op for item in report.layers] == [None]
    assert_same(run(model, X), expected, 0)


def test_a_patched_class(monkeypatch):
    def faster(self, x):
        return lora.Linear.original(self, x)

    monkeypatch.setattr(lora.Linear, "original", lora.Linear.forward, raising=False)
    monkeypatch.setattr(lora.Linear, "forward", faster)
    with pytest.warns(UserWarning, match="Linear.forward was replaced by test_backend_fallback"):
        report = use_backend(in_first_layer())
    assert not report.accelerated


def test_peft_layer_subclass():
    class Special(lora.Linear):
        def forward(self, x):
            return super().forward(x) + 1

    model = in_first_layer()
    first(model).__class__ = Special
    expected = run(model, X)
    with pytest.warns(UserWarning, match="no op for LoRA on this kind of layer .Special."):
        use_backend(model)
    assert_same(run(model, X), expected, 0)


class Assorted(nn.Module):
    """Each kind of layer that PEFT puts LoRA on, besides linear ones."""

    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(10, 8)
        self.conv = nn.Conv1d(8, 8, 3, padding=1)
        self.attention = nn.MultiheadAttention(8, 2, batch_first=True)
        self.linear = nn.Linear(8, 4)

    def forward(self, tokens):
        x = self.conv(self.embed(tokens).transpose(1, 2)).transpose(1, 2)
        x, _ = self.attention(x, x, x)
        return self.linear(x)


def test_unsupported_layer_types():
    model = lora_model(Assorted(), count=1, targets=["embed", "conv", "attention", "linear"])
    tokens = torch.randint(0, 10, (2, 5))
    expected = run(model, tokens)
    with pytest.warns(UserWarning) as caught:
        report = use_backend(model)
    told = sorted(str(w.message) for w in caught)
    prefix = "tsugi_kpool leaves LoRA layers to PEFT: "
    assert told == [
        f"{prefix}lora.MultiheadAttention merges this layer's weight instead of calling it "
        "(1, first 'base_model.model.attention.base_layer.out_proj')",
        f"{prefix}no op for LoRA on this kind of layer (Conv1d) (1, first 'base_model.model.conv')",
        f"{prefix}no op for LoRA on this kind of layer (MultiheadAttention) (1, first 'base_model.model.attention')",
    ]
    assert_same(run(model, tokens), expected)
    assert {layer.name.rpartition("model.")[2]: layer.op for layer in report.layers} == {
        "embed": "lora_expand_",
        "conv": None,
        "attention": None,
        "attention.base_layer.out_proj": None,
        "linear": "lora_linear",
    }
    assert report.fast_calls == 2
    use_backend(model, "peft")
    with pytest.raises(RuntimeError, match="cannot accelerate 3 of 5 layers: no op for LoRA on this kind of layer"):
        use_backend(model, "tsugi")
    assert type(model.base_model.model.linear) is lora.Linear


def test_failed_self_test_falls_back(monkeypatch):
    before = lora_model()
    report = use_backend(before)
    monkeypatch.setattr(selftest, "_faults", {"cpu": "the operations are wrong on cpu"})
    before(X)
    assert report.fallback_calls == {"the operations are wrong on cpu": 2}
    model = lora_model()
    with pytest.raises(RuntimeError, match="cannot accelerate 2 of 2 layers: the operations are wrong on cpu"):
        use_backend(model, "tsugi")
    use_backend(model.to("meta"), "tsugi")  # the self-test never runs on meta


def test_strict_rejects_unsupported_new_layer():
    model = lora_model(Assorted(), count=1, targets=["linear"])
    use_backend(model, "tsugi")
    with pytest.raises(RuntimeError, match="the new layer 'conv' cannot be accelerated: no op for LoRA"):
        model.add_adapter("late", LoraConfig(target_modules=["conv"]))


@pytest.mark.parametrize("everywhere", [False, True])
def test_new_layer_inherits_strict_mode(everywhere):
    model = None if everywhere else in_first_layer()
    with use_backend(model, "tsugi"):
        model = model or in_first_layer()
        model.add_adapter("late", LoraConfig(r=2, target_modules=["second"]))
        model.base_model.set_adapter("late")
        model.base_model.model.second.lora_A["late"].register_forward_hook(lambda *args: None)
        with pytest.raises(RuntimeError, match="cannot be accelerated: hooks on a submodule"):
            model(X)


def test_unsupported_new_layer_warns_once():
    model = lora_model(Assorted(), count=1, targets=["linear"])
    report = use_backend(model)
    with pytest.warns(UserWarning, match="first: 'conv'") as caught:
        model.add_adapter("b", LoraConfig(target_modules=["conv"]))
        model.add_adapter("c", LoraConfig(target_modules=["conv"]))
    assert len([w for w in caught if "tsugi_kpool" in str(w.message)]) == 1
    assert [layer.op for layer in report.layers] == [None, "lora_linear"]
