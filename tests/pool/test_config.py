"""KPoolLoraConfig: defaults, validation and serialization."""

from __future__ import annotations

import copy
import dataclasses
import json
import warnings

import peft
import pytest
from peft import LoraConfig, PeftConfig

from tsugi_kpool import KPoolLoraConfig, recommend_buffer_convergence_eps

DEFAULTS = dict(
    r=16, lora_alpha=32, lora_dropout=0.0, bias="none", n_adapters=8, k_active=2, routing_strategy="round_robin",
    routing_seed=0, sideband_enabled=False, sideband_addr="tcp://127.0.0.1:51820", sideband_peers=(),
    sideband_heartbeat_ms=50, max_drift_ms=250, aggregation_mode="synchronous", buffer_capacity=32,
    buffer_convergence_eps=None, diagnostics_dir=None, trigger="variance", hold_steps=2, fire_cost=2.0,
    agreement=None, decision_delay=1, hold_action=None, lr_scaling=None, wire_dtype="float32", overlap=True,
    max_hold_steps=None, stagger=True, sync_timeout_s=600.0, sideband_psk_file=None, relative_theta=1.5,
)  # fmt: skip


def test_defaults():
    config = KPoolLoraConfig()
    assert {name: getattr(config, name) for name in DEFAULTS} == DEFAULTS
    assert config.target_modules == {"q_proj", "v_proj"}
    assert isinstance(config, LoraConfig) and config.peft_type == "KPOOL"
    assert KPoolLoraConfig(use_rslora=True, rank_pattern={"x": 3}).rank_pattern == {"x": 3}


def test_registered_with_peft():
    assert peft.PeftType("KPOOL") is peft.PeftType.KPOOL
    assert "KPOOL" in peft.PeftType.__members__ and peft.PeftType.KPOOL in list(peft.PeftType)
    assert peft.PEFT_TYPE_TO_CONFIG_MAPPING[peft.PeftType.KPOOL] is KPoolLoraConfig
    assert peft.PEFT_TYPE_TO_CONFIG_MAPPING[peft.PeftType.LORA] is LoraConfig, "LoRA itself was replaced"


OTHER_VALUES = dict(
    n_adapters=5, k_active=3, routing_strategy="loss_aware", routing_seed=2**64 - 1, sideband_enabled=True,
    sideband_addr="tcp://[::1]:0", sideband_peers=("tcp://node-1:65535", "tcp://[fe80::2]:9"), max_drift_ms=1.5,
    aggregation_mode="buffer_convergence", buffer_capacity=2, trigger="noise_scale", agreement="stepwise",
    decision_delay=0, hold_action="local", lr_scaling="sqrt", wire_dtype="bfloat16", overlap=False, max_hold_steps=4,
    stagger=False, sync_timeout_s=1.0, sideband_psk_file="key", diagnostics_dir="log", r=2, lora_dropout=0.5,
)  # fmt: skip


def test_save_load_round_trip(tmp_path):
    config = KPoolLoraConfig(**OTHER_VALUES, target_modules=("b", "a"))
    config.save_pretrained(tmp_path)
    for loaded in (PeftConfig.from_pretrained(tmp_path), KPoolLoraConfig.from_pretrained(tmp_path)):
        assert type(loaded) is KPoolLoraConfig
        for name, value in OTHER_VALUES.items():
            assert getattr(loaded, name) == value, name
            assert type(getattr(loaded, name)) is type(value), name
        assert loaded.target_modules == {"a", "b"}
    values = json.loads((tmp_path / "adapter_config.json").read_text())
    assert values["peft_type"] == "KPOOL"


@pytest.mark.parametrize(
    "field, value",
    [
        ("r", 0), ("r", 1.5), ("lora_dropout", -0.1), ("lora_dropout", float("nan")), ("lora_dropout", 1.1),
        ("n_adapters", 0), ("n_adapters", True), ("k_active", 0), ("k_active", 9), ("routing_strategy", "best"),
        ("routing_seed", -1), ("routing_seed", 2**64), ("aggregation_mode", "async"), ("buffer_capacity", 1),
        ("relative_theta", 0), ("buffer_convergence_eps", 0.0), ("buffer_convergence_eps", float("inf")), ("trigger", "norm"),
        ("hold_steps", 0), ("hold_steps", 1.5), ("fire_cost", 0.0), ("max_mbit_s", 0), ("max_mbit_s", "50"),
        ("max_mbit_s", 50.0), ("agreement", "none"), ("decision_delay", 2), ("hold_action", "drop"),
        ("lr_scaling", "log"), ("max_hold_steps", 0), ("wire_dtype", "int2"), ("overlap", 1), ("stagger", None),
        ("sync_timeout_s", 0.0), ("max_drift_ms", -1), ("max_drift_ms", "250"), ("sideband_heartbeat_ms", 0),
        ("sideband_enabled", "yes"), ("sideband_enabled", True), ("sideband_psk_file", 3), ("diagnostics_dir", 3),
        ("sideband_addr", "127.0.0.1:1"), ("sideband_addr", "tcp://host"), ("sideband_addr", "tcp://host:"),
        ("sideband_addr", "tcp://:1"), ("sideband_addr", "tcp://host:65536"), ("sideband_addr", "tcp://::1:80"),
        ("sideband_addr", "tcp://[::1:80"), ("sideband_addr", "tcp://[::g]:80"), ("sideband_addr", "tcp://[::1]"),
        ("sideband_addr", "tcp://a b:1"), ("sideband_addr", "tcp://host:+1"), ("sideband_addr", None),
        ("sideband_peers", "tcp://host:1"), ("sideband_peers", ("tcp://host:1", "host")),
        ("nonfinite_limit", -1), ("nonfinite_limit", True), ("init_lora_weights", "pissa"), ("layer_replication", [(0, 1)]),
    ],
)  # fmt: skip
def test_invalid_value_error_names_field(field, value):
    with pytest.raises(ValueError) as caught:
        KPoolLoraConfig(**{field: value})
    shown = value[1] if field == "sideband_peers" and isinstance(value, tuple) else value
    assert field in str(caught.value) and repr(shown) in str(caught.value)


@pytest.mark.parametrize(
    ("fields", "remedy"),
    [({}, "trigger='steps'"), ({"trigger": "noise_scale", "agreement": "stepwise"}, "agreement='planned'")],
)
def test_max_mbit_s_requires_planned_agreement(fields, remedy):
    with pytest.raises(ValueError, match=f"max_mbit_s is 50.*{remedy}"):
        KPoolLoraConfig(aggregation_mode="buffer_convergence", max_mbit_s=50, **fields)
    fields = {"trigger": "variance", "agreement": "planned"}
    assert KPoolLoraConfig(aggregation_mode="buffer_convergence", max_mbit_s=50, **fields).max_mbit_s == 50


HELD = dict(aggregation_mode="buffer_convergence")


@pytest.mark.parametrize(
    ("fields", "wire"),
    [
        ({}, "float32"),
        ({"trigger": "steps"}, "float32"),  # synchronous
        (HELD, "float32"),
        (HELD | {"trigger": "noise_scale"}, "float32"),
        (HELD | {"trigger": "relative"}, "float32"),
        (HELD | {"trigger": "steps"}, "int4"),
        (HELD | {"trigger": "noise_scale", "max_mbit_s": 9}, "int4"),
        (HELD | {"trigger": "steps", "wire_dtype": "float32"}, "float32"),
        (HELD | {"wire_dtype": "int8"}, "int8"),
    ],
)
@pytest.mark.filterwarnings("ignore:trigger is 'relative'")
def test_default_wire_dtype_per_trigger(fields, wire, tmp_path):
    config = KPoolLoraConfig(**fields)
    assert config.wire_dtype == wire and config.names_wire == ("wire_dtype" in fields)
    # Passing LoraConfig's fields through does not count as setting wire_dtype.
    lora = {name: value for name, value in LoraConfig(r=4).to_dict().items() if name != "runtime_config"}
    assert KPoolLoraConfig(**lora, **fields).wire_dtype == wire
    config.save_pretrained(tmp_path)
    assert PeftConfig.from_pretrained(tmp_path).wire_dtype == wire


@pytest.mark.parametrize("named", [None, "float32"])
@pytest.mark.parametrize("fields", [HELD | {"trigger": "steps"}, {"all_learn": True}])
def test_default_wire_follows_later_changes(fields, named):
    config = KPoolLoraConfig(wire_dtype=named)
    derived, assigned = dataclasses.replace(config, **fields), copy.deepcopy(config)
    for name, value in fields.items():
        setattr(assigned, name, value)
    assert derived.wire_dtype == assigned.wire_dtype == (named or "int4")
    assert dataclasses.replace(derived, all_learn=False, trigger="variance").wire_dtype == "float32"
    assert type(derived.to_dict()["wire_dtype"]) is str


@pytest.mark.parametrize(("fields", "wire"), [({}, "float32"), (HELD, "int4"), (HELD | {"trigger": "steps"}, "int4")])
def test_null_wire_dtype_loads_as_int4_when_holding(fields, wire, tmp_path):
    """One release saved null and trained with int4."""
    KPoolLoraConfig(**fields).save_pretrained(tmp_path)
    path = tmp_path / "adapter_config.json"
    path.write_text(json.dumps({**json.loads(path.read_text()), "wire_dtype": None}))
    assert PeftConfig.from_pretrained(tmp_path).wire_dtype == wire


def test_relative_trigger_warns_once(tmp_path):
    with pytest.warns(UserWarning, match="trigger is 'relative'.* choose 'steps'") as caught:
        KPoolLoraConfig(trigger="relative", relative_theta=0.5).save_pretrained(tmp_path)
    assert len(caught) == 1 and caught[0].filename == __file__
    with pytest.warns(UserWarning, match="trigger is 'relative'") as caught:
        assert PeftConfig.from_pretrained(tmp_path).threshold == 0.5
    assert len(caught) == 1
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert KPoolLoraConfig(trigger="noise_scale", relative_theta=0.5).threshold == 2.0


def test_recommend_eps_from_samples():
    recommend = recommend_buffer_convergence_eps
    assert recommend([4.0, 1.0, float("nan"), 3.0, 2.0, float("inf")]) == 2.5
    assert recommend(iter([1.0, 2.0]), quantile=0.25) == 1.25
    assert recommend([3.0], quantile=1.0) == 3.0
    assert recommend([]) == 1e-12 and recommend([0.0], floor=0.5) == 0.5
    for wrong in (dict(quantile=1.5), dict(quantile=float("nan")), dict(floor=0.0)):
        with pytest.raises(ValueError, match=next(iter(wrong))):
            recommend([1.0], **wrong)
