"""Cross-rank consistency checks at attach and at each FIRE."""

from __future__ import annotations

import copy
import dataclasses
import re
import warnings
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.testing._internal.two_tensor import TwoTensor

from support.good_arguments import misaligned
from support.peft_models import TwoLinears, tiny_llama
from support.pool_models import pool_model
from support.sync_worker import Toy, advance, config, fingerprint, launch, make_optimizer
from tsugi_kpool import KPoolLoraConfig, attach, use_backend
from tsugi_kpool.comm import consistency
from tsugi_kpool.comm.consistency import LOCAL_FIELDS, plain
from tsugi_kpool.comm.errors import SyncError
from tsugi_kpool.comm.fingerprint import adapter_fingerprint, as_record_field
from tsugi_kpool.comm.fingerprint import fingerprint as bits_of
from tsugi_kpool.comm.stored_values import stored_bits
from tsugi_kpool.pool import aggregator as aggregator_
from tsugi_kpool.pool.stepwise import StepwiseAggregator

pytestmark = pytest.mark.long("starts ranks")

# ---- Fingerprints ----------------------------------------------------------------------------------------------------

DTYPES = [torch.float32, torch.bfloat16, torch.float64, torch.uint8, torch.bool, torch.complex64, torch.float8_e4m3fn]


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_fingerprint_depends_only_on_bits_and_order(dtype):
    # Longer than a chunk, and not a multiple of the row or word size.
    x = (
        torch.randn(3, 60_001, generator=torch.Generator().manual_seed(0))
        .mul(3)
        .to(torch.uint8 if dtype == torch.bool else dtype)
        .to(dtype)
    )
    want = bits_of(x)
    shifted = torch.cat((x.flatten()[:1], x.flatten()))[1:].view(x.shape)  # not aligned to a word
    assert bits_of(shifted) == want and bits_of(x.t().contiguous().t()) == want
    assert bits_of(misaligned(x)) == want
    raw = x.clone()
    for place in (0, raw.nbytes // 2, raw.nbytes - 1):
        for bit in (1, 128):
            raw.flatten().view(torch.uint8)[place] ^= bit
            assert bits_of(raw) != want and as_record_field(bits_of(raw)) != as_record_field(want)
            raw.flatten().view(torch.uint8)[place] ^= bit
    raw = x.view(torch.uint8) if dtype == torch.float8_e4m3fn else x
    assert bits_of(raw.roll(1, 1)) != want


def test_fingerprint_detects_sign_flips_and_swaps():
    x = torch.randn(1000)
    for changed in (-x, torch.cat((-x[:2], x[2:])), torch.cat((x[:1], -x[1:2], x[2:3], -x[3:4], x[4:]))):
        assert as_record_field(bits_of(changed)) != as_record_field(bits_of(x))
    a, b, half = torch.randn(4, 5), torch.randn(5, 4), torch.randn(7).bfloat16()
    assert adapter_fingerprint([a, b, half]) != adapter_fingerprint([b, a, half])
    assert bits_of(torch.zeros(0)) == 0 != bits_of(torch.tensor(1.0))


def mixed(place: int) -> int:
    """Return the SplitMix64 hash of an index, made odd."""
    x = place * 0x9E3779B97F4A7C15 % 2**64
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
        x = (x ^ (x >> shift)) * factor % 2**64
    return (x ^ (x >> 31)) | 1


@pytest.mark.parametrize("words", [1, 4096, 3 * 4096 + 5, 32 * 4096 + 4097])
def test_fingerprint_matches_reference(words):
    x = torch.randn(words, generator=torch.Generator().manual_seed(0))
    columns, total = [mixed(2**50 + column) for column in range(4096)], 0
    for row, values in enumerate(x.view(torch.int32).split(4096)):
        total += mixed(row) * sum(map(int.__mul__, values.tolist(), columns))
    assert int(bits_of(x)) % 2**64 == total % 2**64
    assert int(adapter_fingerprint([x])) % 2**64 == mixed(2**40) * total % 2**64


# ---- Checks at attach ------------------------------------------------------------------------------------------------


def other_value(value):
    """Return a different value of a similar type."""
    if isinstance(value, bool):
        return not value
    if isinstance(value, (int, float)):
        return value + 1
    return f"{value} or so"


def model_with(**settings) -> nn.Module:
    torch.manual_seed(0)
    return pool_model(base=settings.pop("base", None), **settings)


def adamw(model: nn.Module, **settings) -> torch.optim.Optimizer:
    return torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], **{"lr": 1e-3, **settings})


def two_groups(model: nn.Module) -> torch.optim.Optimizer:
    params = [p for p in model.parameters() if p.requires_grad]
    return torch.optim.AdamW([{"params": params[:5]}, {"params": params[5:]}], lr=1e-3)


def with_state(model: nn.Module) -> torch.optim.Optimizer:
    opt = adamw(model, lr=0.0)
    for p in opt.param_groups[0]["params"]:
        p.grad = torch.ones_like(p)
    opt.step()
    opt.zero_grad()
    opt.param_groups[0]["lr"] = 1e-3
    return opt


def done(_) -> None:
    """Discard a result so that it is not mistaken for an optimizer."""


def normed() -> nn.Module:
    base = TwoLinears()
    base.norm = nn.BatchNorm1d(7)
    base.register_buffer("table", torch.arange(5.0))
    base.register_buffer("cache", torch.arange(5.0), persistent=False)
    return base


def lora_layer(model: nn.Module) -> nn.Module:
    return next(m for m in model.modules() if hasattr(m, "scaling"))


def frozen(model: nn.Module) -> nn.Parameter:
    return next(p for p in model.parameters() if not p.requires_grad)


OTHER_BASE = "the base models of ranks 0 and 1 differ in 1 weight, such as first.base_layer.weight"
# name -> (change on rank 1, expected message fragment or None)
APART = {
    "lr": (lambda m: adamw(m, lr=1e-2), "lr of the optimizer's group 0: rank 0 has 0.001, rank 1 has 0.01"),
    "lr as a tensor": (lambda m: adamw(m, lr=torch.tensor(0.5)), "lr of the optimizer's group 0"),
    "betas": (lambda m: adamw(m, betas=(0.8, 0.99)), "betas of the optimizer's group 0"),
    "decay": (lambda m: adamw(m, weight_decay=0.3), "weight_decay of the optimizer's group 0"),
    "eps": (lambda m: adamw(m, eps=1e-6), "eps of the optimizer's group 0"),
    "amsgrad": (lambda m: adamw(m, amsgrad=True), "amsgrad of the optimizer's group 0"),
    "foreach": (lambda m: adamw(m, foreach=True), None),
    "fused": (lambda m: adamw(m, fused=True), "fused of the optimizer's group 0"),
    "class": (lambda m: torch.optim.SGD([p for p in m.parameters() if p.requires_grad], lr=1e-3), "optimizer: rank 0"),
    "groups": (two_groups, "parameter groups: rank 0 has 1, rank 1 has 2"),
    "no optimizer": (lambda m: "none", "optimizer: rank 0 has AdamW, rank 1 has none"),
    "state": (with_state, "the optimizer's exp_avg of"),
    "base": (lambda m: done(frozen(m).data.view(-1)[-1].add_(1e-3)), OTHER_BASE),
    "base at an odd address": (lambda m: setattr(frozen(m), "data", misaligned(frozen(m))), None),
    "another at an odd address": (lambda m: setattr(frozen(m), "data", misaligned(-frozen(m))), OTHER_BASE),
    "base dtype": (lambda m: setattr(frozen(m), "data", frozen(m).data.bfloat16()), "has bfloat16"),
    "unfrozen": (lambda m: done(frozen(m).requires_grad_(True)), "requires grad"),
    "scaling": (lambda m: lora_layer(m).scaling.update({"adapter_1": 9.0}), "scaling['adapter_1'] of base_model.model.first: rank 0 has 1.66"),
    "dropout": (lambda m: setattr(m.base_model.model.first.lora_dropout, "default_1", nn.Dropout(0.5)), "module "),
    "buffer": (lambda m: done(m.base_model.model.table.add_(1.0)), "buffer base_model.model.table"),
    "statistics": (lambda m: done(m.base_model.model.norm.running_mean.add_(1.0)), None),
    "cache": (lambda m: done(m.base_model.model.cache.add_(1.0)), "warned: the ranks differ in buffer"),
    "backend": (lambda m: done(use_backend(m)), None),
    "one adapter": (lambda m: done(next(p for p in m.parameters() if p.requires_grad).data.add_(1.0)), "warned: 1 of 4"),
    "all adapters": (lambda m: done([p.data.mul_(2.0) for p in m.parameters() if p.requires_grad]), "warned: 4 of 4"),
}  # fmt: skip

#: One case per outcome runs on real ranks, as do those of the base model. The others run in a single process.
OF_BASE = ("base", "base at an odd address", "another at an odd address")
ON_RANKS = ("lr", "no optimizer", "state", "backend", "cache", "one adapter", "all adapters", *OF_BASE)

# Config fields and attach arguments that differ on rank 1.
SETTINGS = {
    "k_active": ({"k_active": 3}, {}, "k_active: rank 0 has 2, rank 1 has 3"),
    "routing_seed": ({"routing_seed": 3}, {}, "routing_seed: rank 0 has 0, rank 1 has 3"),
    "lora_alpha": ({"lora_alpha": 7}, {}, "lora_alpha: rank 0 has 5, rank 1 has 7"),
    "r": ({"r": 5}, {}, "r: rank 0 has 3, rank 1 has 5"),
    "sideband": (
        {"aggregation_mode": "buffer_convergence", "sideband_enabled": True},
        {},
        "sideband_enabled: rank 0 has",
    ),
    "max_grad_norm": ({}, {"max_grad_norm": 1.0}, "max_grad_norm: rank 0 has None, rank 1 has 1.0"),
    "its own error": (
        {"aggregation_mode": "buffer_convergence", "hold_action": "local"},
        {"optimizer": None},
        "hold_action is 'local'",
    ),
}


# Each rank's max_mbit_s, and the resulting default wire_dtype.
LIMITS = {"no limit": (None, None, "float32"), "a limit of one rank": (None, 9.0, "int4")}


def attached(rank: int, model: nn.Module, **arguments) -> tuple[str, str]:
    """Attach, and return the error or warnings and a fingerprint of the adapters."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            attach(model, **arguments).close(flush=False)
            said = "; ".join(f"warned: {w.message}" for w in caught if "ranks" in str(w.message))
        except (ValueError, RuntimeError) as error:
            said = f"{type(error).__name__}: {error}"
    return said, fingerprint([p for name, p in model.named_parameters() if ".lora_" in name])


def sharded() -> nn.Module:
    """Return a model whose frozen base is sharded with FSDP2."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    model = model_with(n=4, base=normed())
    whole = {p for name, p in model.named_parameters() if ".lora_" in name}
    fully_shard(model.base_model.model, mesh=init_device_mesh("cpu", (2,)), ignored_params=whole)
    assert type(frozen(model).data).__name__ == "DTensor"
    return model


def changed(name: str, apart: bool) -> tuple[nn.Module, torch.optim.Optimizer | None]:
    """Return a model and its optimizer, with the change APART[name] if ``apart`` is set."""
    model = model_with(n=4, base=normed())
    opt = APART[name][0](model) if apart else None
    return model, None if opt == "none" else opt if isinstance(opt, torch.optim.Optimizer) else adamw(model)


def models_apart(rank: int) -> dict[str, tuple[str, str]]:
    results = {}
    for name in ON_RANKS:
        model, opt = changed(name, apart=rank == 1)
        results[name] = attached(rank, model, optimizer=opt)
    results["sharded"] = attached(rank, model := sharded(), optimizer=adamw(model))
    for name, (fields, arguments, _) in SETTINGS.items():
        model = model_with(n=4, base=normed(), **(fields if rank == 1 else {}))
        arguments = {"optimizer": adamw(model)} | (arguments if rank == 1 else {})
        results[name] = attached(rank, model, **arguments)
    held = {"aggregation_mode": "buffer_convergence", "trigger": "noise_scale"}
    for name, limit in LIMITS.items():
        model = model_with(n=4, **held, max_mbit_s=limit[rank])
        said, _ = attached(rank, model, optimizer=adamw(model))
        results[name] = said, model.peft_config["default"].wire_dtype
    return results


@pytest.mark.parametrize("name", [name for name in APART if name not in OF_BASE])
def test_model_and_optimizer_differences(name):
    expected, facts = APART[name][1], []
    for other in (False, True):
        torch.manual_seed(0)
        model, opt = changed(name, apart=other)
        members = [[p for key, p in model.named_parameters() if f".adapter_{i}." in key] for i in range(4)]
        facts.append(vars(consistency.facts_of(members, config(), model=model, optimizer=opt, settings={"k": 2})))
    found = {part: consistency._differences([each[part] for each in facts], [0, 1]) for part in facts[0]}
    warned = {"cache": "remarks", "one adapter": "adapters", "all adapters": "adapters"}.get(name)
    if expected is None:
        assert not any(found.values())
    elif warned:
        assert {part for part, names in found.items() if names} == {warned}
        assert len(found[warned]) == (4 if name == "all adapters" else 1)
    else:
        assert expected in consistency._mismatch_message(found) and not found["remarks"] and not found["adapters"]


def test_model_config_skips_local_entries():
    model = tiny_llama()
    model.config._own = 1
    facts = consistency.facts_of([[next(model.parameters())]], config(), model=model, optimizer=None, settings={})
    end = " of the model's configuration"
    compared = {name.removesuffix(end) for name in facts.settings if name.endswith(end)}
    assert compared == {name for name in model.config.to_dict() if name[0] != "_"} - consistency.LOCAL_MODEL_ENTRIES
    assert "hidden_size" in compared and "use_cache" not in compared


def test_parameter_facts_include_optimizer_group():
    adapters = [[nn.Parameter(torch.zeros(2))], [nn.Parameter(torch.zeros(2))]]
    opt = torch.optim.SGD([{"params": each} for each in adapters], lr=0.1)
    opt.state[adapters[1][0]] = {"step": 3, "momentum_buffer": torch.ones(2)}
    facts = consistency.facts_of(adapters, config(), model=None, optimizer=opt, settings={})
    layout = "float32 [2] on cpu, requires grad"
    assert facts.model == {f"parameter 0 of adapter {i}": f"{layout}, group {i} of the optimizer" for i in (0, 1)}
    end = "of 0 of adapter 1"
    assert facts.optimizer_state == {
        f"the optimizer's step {end}": "3",
        f"the optimizer's momentum_buffer {end}": stored_bits(torch.ones(2)),
    }
    alone = consistency.facts_of(adapters, SimpleNamespace(r=3, _own=4), model=None, optimizer=None, settings={})
    assert alone.model == {f"parameter 0 of adapter {i}": layout for i in (0, 1)}
    assert alone.settings["r"] == "3" and "_own" not in alone.settings


def test_adapter_on_two_devices_raises():
    apart_ = [nn.Parameter(torch.zeros(2)), nn.Parameter(torch.zeros(2, device="meta"))]
    with pytest.raises(ValueError, match=r"adapters\[0\] is on \['cpu', 'meta'\], expected one device"):
        consistency.check_parameters([apart_], None)


def test_layer_settings_exclude_tensors():
    layer = SimpleNamespace(
        r={"a": 2, "b": None}, out=3, _own=1, training=True, weight=torch.zeros(1), kinds=[object()]
    )
    assert consistency._layer_settings("q", layer) == {"r['a'] of q": "2", "r['b'] of q": "None", "out of q": "3"}


def test_long_messages_are_truncated():
    assert consistency.describe_values(["a", "b", "a"], [0, 1, 4]) == "ranks 0, 4 have a, rank 1 has b"
    assert consistency.format_ranks(range(6)) == "ranks 0, 1, 2, 3, 4, 5"
    assert consistency.format_ranks(range(8)) == "ranks 0, 1, 2, 3, 4, 5 and 2 more"
    six = consistency.describe_values("abcdef", range(6))
    assert (
        six.endswith("rank 5 has f")
        and consistency.describe_values("abcdefgh", range(8)) == f"{six} and 2 other values"
    )
    assert consistency.describe_values(["x" * 120], [0]) == f"rank 0 has {'x' * 120}"
    assert consistency.describe_values(["x" * 121], [0]) == f"rank 0 has {'x' * 100}... (121 characters)"


@pytest.mark.parametrize(("bits", "field"), [(5, 5), (2**48, 2**16), (2**50, 2**18), (-1, 0), (2**40, 2**40 + 2**8)])
def test_record_field_folds_64_bits_into_48(bits, field):
    assert as_record_field(torch.tensor(bits)) == float(field)


def test_extra_differences_are_counted():
    sixth = {str(i): "rank 0 has 1, rank 1 has 2" for i in range(6)}
    assert " more" not in consistency._mismatch_message({"settings": sixth})
    assert "; and in 1 more" in consistency._mismatch_message(
        {"settings": sixth, "model": {"x": "other"}, "remarks": {}}
    )


@pytest.fixture(scope="module")
def apart():
    return launch(2, models_apart, timeout=240)


@pytest.mark.parametrize("name", [*ON_RANKS, "sharded", *SETTINGS])
def test_mismatch_names_ranks_and_values(apart, name):
    (first, ours), (second, theirs) = (rank[name] for rank in apart)
    expected = None if name == "sharded" else (APART.get(name) or SETTINGS[name])[-1]
    if expected is None:
        assert (first, second) == ("", "") and ours == theirs
    elif expected.startswith("warned: "):
        assert expected in first and second == "" and ours == theirs  # rank 0 warns and broadcasts its adapters
    else:
        assert expected in first and expected in second
        assert len(first) < 3000


@pytest.mark.parametrize("name", LIMITS)
def test_wire_dtype_agrees_despite_different_limits(apart, name):
    assert [rank[name] for rank in apart] == [("", LIMITS[name][2])] * 2


@pytest.mark.parametrize("name", [field.name for field in dataclasses.fields(KPoolLoraConfig)])
def test_all_nonlocal_config_fields_are_compared(name):
    ours, theirs = config(), config()
    setattr(theirs, name, other_value(getattr(theirs, name)))
    both = [consistency.facts_of([], each, model=None, optimizer=None, settings={}) for each in (ours, theirs)]
    found = consistency._differences([facts.settings for facts in both], [0, 1])
    assert found.keys() == {name} - LOCAL_FIELDS and all(who.startswith("rank 0 has") for who in found.values())


def quantised(scale: float) -> torch.Tensor:
    return torch.quantize_per_tensor(torch.arange(6.0) * scale, scale, 0, torch.qint8)


class Packed:
    """A stand-in for the quant_state of a bitsandbytes weight."""

    def __init__(self, absmax: float):
        self.absmax, self.code, self.offset, self.state2 = torch.full((2,), absmax), torch.arange(3.0), None, None


def packed(absmax: float) -> torch.Tensor:
    weight = torch.arange(6, dtype=torch.uint8)
    weight.quant_state = Packed(absmax)
    return weight


@pytest.mark.parametrize("before", [None, torch.tensor([1.0, -2.0, 0.5])])
@pytest.mark.parametrize("left", [None, torch.tensor([0.25, 3.0, -1.0])])
def test_norm_accounts_for_residual(before, left):
    share = torch.tensor([2.0, 1.0, -4.0])
    sent = share + (0 if before is None else before) - (0 if left is None else left)
    assert aggregator_._norm2_increase(share, before, left) == sent.square().sum() - share.square().sum()


def test_bits_of_special_tensors():
    plain_ = torch.arange(6.0)
    assert stored_bits(plain_) == stored_bits(nn.Parameter(plain_)) != stored_bits(plain_ + 1)
    assert stored_bits(plain_.to("meta")) == stored_bits(torch.zeros(3, device="meta")) == "without memory"
    assert "not initialised" in stored_bits(nn.LazyLinear(3).weight)
    for other in (plain_.to_sparse(), plain_.view(2, 3).to_sparse_csr(), plain_.to_mkldnn()):
        assert stored_bits(other) == stored_bits(other.to_dense()) == stored_bits(plain_.view(other.shape))
    freed = torch.ones(2)
    freed.untyped_storage().resize_(0)
    with pytest.warns(
        UserWarning, match=r"a Tensor of layout torch.strided cannot be compared between ranks, .*\(RuntimeError: "
    ):
        assert "not inspected" in stored_bits(freed)
    assert stored_bits(torch.complex(plain_, -plain_)) == stored_bits(torch.complex(plain_, plain_).conj())
    assert stored_bits(torch._neg_view(plain_)) == stored_bits(-plain_)
    assert stored_bits(plain_.expand(4, 6)) == stored_bits(plain_.repeat(4, 1))
    assert all(re.fullmatch("[0-9a-f]{16}", stored_bits(torch.tensor(float(i)))) for i in range(8))
    one, two = (TwoTensor(plain_, plain_ + i) for i in (1, 2))  # a wrapper subclass, as in torchao
    assert stored_bits(one) == stored_bits(TwoTensor(plain_, plain_ + 1)) != stored_bits(two)
    assert stored_bits(packed(1.0)) == stored_bits(packed(1.0)) != stored_bits(packed(2.0))
    assert torch.equal(quantised(0.5).int_repr(), quantised(0.25).int_repr())
    assert stored_bits(quantised(0.5)) == stored_bits(quantised(0.5)) != stored_bits(quantised(0.25))


class At(nn.Module):
    """A module whose repr includes its device."""

    def __init__(self, index: int):
        super().__init__()
        self.place = torch.device("cuda", index)

    def extra_repr(self) -> str:
        return f"{self.place!r}"


def test_values_are_normalized_for_comparison():
    assert plain({"b", "a"}) == plain({"a", "b"}) and plain({1: 2, "a": None}) == plain({"a": None, 1: 2})
    assert plain(torch.tensor(0.5)) == plain(0.5) and plain((1, 2)) == plain([1, 2])
    assert plain(copy.deepcopy) != plain(copy.copy) and plain(1) != plain(True) and plain(range(3)) != plain(range(4))
    # Addresses and device indices are stripped from reprs, but not from strings.
    assert plain(object()) == plain(object()) and plain(torch.device("cuda:1")) == plain(torch.device("cuda:0"))
    assert consistency._module(At(1)) == consistency._module(At(0)) != consistency._module(nn.Module())
    assert plain("cuda:1") != plain("cuda:0")
    here = consistency.Facts(settings={"a": "1"})
    assert plain(here) == plain(copy.deepcopy(here)) != plain(consistency.Facts()) != plain(consistency.Facts)


# ---- Checks during training ------------------------------------------------------------------------------------------


class Driven:
    """A Toy model with a single-step training loop."""

    def __init__(self, fields: dict, attached: bool = True, lr: float = 1e-2):
        self.model = Toy()
        self.opt = make_optimizer(self.model.trained(), lr=lr)
        self.attached = attached
        self.aggregator = StepwiseAggregator(
            self.model.adapters(),
            config(**fields),
            optimizer=make_optimizer(self.model.trained()) if attached else None,
        )

    def step(self, rank: int, step: int, active=None, **keywords) -> list:
        decisions = advance(self.aggregator, self.model, step, rank, active=active, **keywords)
        if not self.attached:
            self.opt.step()
            self.opt.zero_grad()
        return decisions


PLANNED = {"trigger": "noise_scale", "lr_scaling": "none", "buffer_capacity": 3}
STEPWISE = {"lr_scaling": "none", "buffer_capacity": 3}


def edited(run: Driven, rank: int, step: int) -> None:
    if rank == 1 and step == 4:
        run.model.adapters()[2][1].data[0, 0] += 1e-6


def more_active(run: Driven, rank: int, step: int):
    return (0, 1, 2) if rank == 1 and step == 4 else None


# name -> (fields, whether the optimizer is passed, change on rank 1, expected message fragment)
DRIFT = {
    "synchronous": ({"aggregation_mode": "synchronous"}, True, edited, "adapter 2 differs across ranks"),
    "planned": (PLANNED, True, edited, "adapter 2 differs across ranks"),
    "stepwise": (STEPWISE, True, edited, "adapter 2 differs across ranks"),
    "caller steps": (PLANNED, False, edited, "adapter 2 differs across ranks"),
    "different lr": (PLANNED, False, "rate", "differs across ranks"),
    "more active, stepwise": (STEPWISE, True, more_active, "the ranks "),
    "more active, planned": (PLANNED, True, more_active, "the ranks "),
    "more active": ({"aggregation_mode": "synchronous"}, True, more_active, "the ranks "),
}


def drifting(rank: int) -> dict[str, tuple[int, str, bool]]:
    results = {}
    for name, (fields, attached_, change, _) in DRIFT.items():
        run = Driven({**fields, "sync_timeout_s": 60.0}, attached_, lr=1e-3 if change == "rate" and rank == 1 else 1e-2)
        results[name] = (-1, "no error", False)
        for step in range(24):
            try:
                active = None if change == "rate" else change(run, rank, step)
                run.step(rank, step, active)
            except SyncError as error:
                held = [a.stats[0].item() for a in run.aggregator._adapters]
                results[name] = (step, str(error), held == run.aggregator.held)
                break
        run.aggregator.close()
    return results


@pytest.fixture(scope="module")
def drift():
    return launch(3, drifting, timeout=240)


@pytest.mark.parametrize("name", DRIFT)
def test_diverged_ranks_stop_at_next_fire(drift, name):
    ranks = [rank[name] for rank in drift]
    for step, said, _ in ranks:
        assert DRIFT[name][3] in said and 4 - 3 * (name == "different lr") <= step < 12
    if "differs across" in ranks[0][1]:
        assert len({(step, said) for step, said, _ in ranks}) == 1
        assert "the weights on rank 1 differ from those on the other 2 ranks" in ranks[0][1]
    assert all(whole for _, _, whole in ranks)  # unsent gradients are kept
