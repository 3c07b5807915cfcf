"""test_pure_python.py runs these tests with the pure Python wheel. Those that are imported hold for both builds."""

# ruff: noqa: F401

import re
from pathlib import Path

import pytest
import torch

from support.good_arguments import typical
from test_ops import (
    test_a_failed_call_writes_nothing,
    test_adapters_in_any_sequence_get_their_gradients,
    test_an_in_place_write_is_seen_by_autograd,
    test_autocast_casts_as_linear_does,
    test_compile_fullgraph_matches_eager,
    test_ends_that_decrease_or_exceed_the_rows_are_rejected,
    test_inference_mode_and_threads,
    test_opcheck_of_every_operator,
    test_scaling_is_captured_in_forward,
    test_scaling_that_requires_grad_is_rejected,
    test_sideband_against_the_reference,
)
from tsugi_kpool import ops


def test_readmes_snippet_gives_the_gradient():
    assert ops.is_pure_python()
    section = (
        (Path(__file__).parents[2] / "README.md").read_text(encoding="utf-8").partition("## Call the operators")[2]
    )
    exec(re.search(r"```python\n(.*?)```", section, re.DOTALL)[1], names := {})
    torch.testing.assert_close(names["b"].grad, 2 * (names["x"] @ names["a"].T).sum(0).expand(32, 4))


def test_dynamic_shapes_compile_once():
    values = typical("lora_linear") | {"row_weights": None}
    compiled = torch.compile(torch.ops.tsugi.lora_linear, fullgraph=True, dynamic=True, backend="aot_eager")
    for rows, stance in (11, "default"), (13, "fail_on_recompile"):
        values["x"] = torch.randn(rows, values["x"].shape[-1])
        with torch.compiler.set_stance(stance):
            torch.testing.assert_close(compiled(**values), ops.lora_linear(**values))


@pytest.mark.parametrize("name", ["lora_linear", "lora_delta", "lora_experts"])
def test_vmap_over_stacked_adapters(name):
    values = typical(name) | {"dropout_p": 0.0, "rng": None}
    stacked = [torch.stack([a, -2 * a]) for a in values["A"]]

    def call(A):
        return getattr(torch.ops.tsugi, name)(**values | {"A": A})

    expected = torch.stack([call([*A]) for A in zip(*stacked)])
    torch.testing.assert_close(torch.vmap(call)(stacked), expected)


def test_sparse_operators_compile():
    def round_trip(values):
        total = torch.zeros_like(values)
        ops.sparse_add_(total, ops.sparse_pack(values, 60)[0], 2.0)
        return total

    values = torch.randn(300)
    assert torch.compile(round_trip, fullgraph=True, backend="aot_eager")(values).equal(round_trip(values))


def test_a_trainable_weight_is_refused_as_in_the_native_build():
    values = typical("lora_linear")
    values["weight"].requires_grad_()
    with pytest.raises(RuntimeError, match="lora_linear: weight requires grad"):
        torch.ops.tsugi.lora_linear(**values)
