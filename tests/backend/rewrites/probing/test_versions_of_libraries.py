"""A later release of TRL or transformers keeps the rewrites, or else turns one off with one warning."""

import warnings

import pytest
from transformers.loss import loss_utils

from customizations import code_of, later_release
from decoders import adapted, chats, compare_step, step
from tsugi_kpool.backend.rewrites.base import grants
from tsugi_kpool.backend.rewrites.base.arguments import signature_of
from tsugi_kpool.backend.rewrites.head import loss

utils = pytest.importorskip("trl.trainer.utils", reason="TRL's newest needs Python 3.11")
FUSED = chats() | {"fused_lm_head": True}


@pytest.fixture(autouse=True)
def small_tensors_are_rewritten(monkeypatch):
    monkeypatch.setattr(grants, "MIN_ELEMENTS", 0)
    monkeypatch.setattr(loss, "_MIN_LOGITS", 0)


def run_twice(model, batch, rewrite, **options):
    """Compare with PEFT. Return the calls of a rewrite, the warnings about versions, and the report."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        _, _, report = compare_step(model, batch, **options)
        step(model, batch)
    messages = [str(each.message) for each in caught if "cannot use its rewrite" in str(each.message)]
    return report.rewrite_calls.get(rewrite), messages, report


# ---- TRL -------------------------------------------------------------------------------------------------------------


def other_trl(monkeypatch, parameters, arguments, statement="pass"):
    """Return a model under a TRL whose function has these parameters, and arguments, in place of ``vocab_size``."""
    from trl.kernels import ChunkedLogProbFunction as present

    last = "    vocab_size: int | None = None,\n) -> tuple[torch.Tensor, ...]:\n"
    forward = later_release(present.forward, last, f"{parameters}):\n    vocab_size = None; {statement}\n")
    monkeypatch.setattr(utils, "_ChunkedLogProbFunction", type("Other", (present,), {"forward": forward}))
    monkeypatch.setattr(utils, "_use_triton", utils._use_triton)

    add_head = later_release(utils.add_fused_lm_head, "    vocab_size,\n", arguments)
    add_head((model := adapted()).get_base_model())
    return model


@pytest.mark.parametrize(("parameters", "arguments"), [("", ""), ("new=None", "None"), ("new=1.0", "1.0")], ids=str)
def test_trl_may_lack_or_add_optional_parameters(monkeypatch, parameters, arguments):
    calls, messages, _ = run_twice(other_trl(monkeypatch, parameters, arguments), FUSED, "TRL's head")
    assert calls.fast_calls == 2 and not messages


@pytest.mark.parametrize(
    ("parameters", "arguments", "reason"),
    [("new=1.0", "2.0", "the call has the argument new"), ("new=2.0", "", "the probe gave a different result")],
)
def test_trl_that_computes_something_else_warns_once(monkeypatch, parameters, arguments, reason):
    model = other_trl(monkeypatch, parameters, arguments, "temperature *= new")
    calls, (message,), report = run_twice(model, FUSED, "TRL's head")
    assert calls.fallback_calls == {reason: 2} and report.packed_share < 0.5
    assert "with trl 1." in message and reason in message


@pytest.mark.parametrize("name", ["_use_triton", "_ChunkedLogProbFunction", "fused_lm_head"])
def test_trl_that_renames_a_part_warns_once(monkeypatch, name):
    add_head = later_release(utils.add_fused_lm_head, f" {name}", " renamed")
    if is_function := hasattr(utils, name):
        monkeypatch.setattr(utils, "renamed", getattr(utils, name), raising=False)
        monkeypatch.delattr(utils, name)
    add_head((model := adapted()).get_base_model())

    calls, (message,), report = run_twice(model, FUSED if is_function else chats() | {"renamed": True}, "TRL's head")
    assert f"has no {name}" in message and calls.fallback_calls
    assert (report.packed_share < 0.5) == is_function


def test_trl_scores_only_the_unpadded_vocabulary():
    model = adapted()
    model.config.unpadded_vocab_size = 210
    utils.add_fused_lm_head(model.get_base_model())
    assert run_twice(model, FUSED, "TRL's head")[0].fast_calls == 2


# ---- transformers ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("cls", "old", "new", "rewrite"),
    [
        ("LlamaAttention", "key_states, cos, sin)", "key_states, sin=sin, cos=cos, unsqueeze_dim=1)", "RoPE"),
        ("LlamaAttention", "dropout=0.0 if", "0.0 if", "attention"),
        ("LlamaDecoderLayer", "self.mlp(hidden_states)", "self.mlp(x=hidden_states)", "gated MLP"),
        ("LlamaRMSNorm", "hidden_states: torch.Tensor)", "hidden_states, gate=None)", "RMSNorm"),
    ],
)
def test_arguments_are_bound_by_name(monkeypatch, cls, old, new, rewrite):
    cls = getattr(code_of((model := adapted()).get_base_model()), cls)
    monkeypatch.setattr(cls, "forward", later_release(cls.forward, old, new))
    calls, messages, _ = run_twice(model, chats(), rewrite, packing=True)
    assert calls.fast_calls and not (calls.fallback_calls or messages)


@pytest.mark.parametrize(
    ("cls", "old", "new", "rewrite"),
    [
        ("LlamaAttention", "key_states, cos, sin)", "key_states, cos, sin, -3)", "RoPE"),
        ("LlamaAttention", "scaling=self.scaling,", "scaling=self.scaling, temperature=2.0,", "attention"),
        ("LlamaMLP", "self.up_proj(x)", "2 * self.up_proj(x)", "gated MLP"),
        ("LlamaRMSNorm", "variance + self", "2 * variance + self", "RMSNorm"),
        ("LlamaDecoderLayer", "self.mlp(hidden_states)", "self.mlp(hidden_states.cumsum(1))", "packing into one row"),
    ],
)
def test_transformers_that_turns_a_rewrite_off_warns_once(monkeypatch, cls, old, new, rewrite):
    cls = getattr(code_of((model := adapted()).get_base_model()), cls)
    monkeypatch.setattr(cls, "forward", later_release(cls.forward, old, new))
    calls, (message,), _ = run_twice(model, chats(), rewrite, packing=True)
    assert f"{rewrite!r} with transformers 5." in message and not calls.fast_calls


@pytest.mark.parametrize("logits", [None, False])
@pytest.mark.parametrize("given", [{}, {"factor": 2}])
def test_the_loss_may_add_an_optional_parameter(monkeypatch, request, logits, given):
    function = loss_utils.ForCausalLMLoss
    changed = later_release(
        function, "**kwargs,\n) -> torch.Tensor:", "factor=1, **kwargs):\n    logits = logits * factor"
    )
    monkeypatch.setattr(function, "__code__", changed.__code__)
    monkeypatch.setattr(function, "__defaults__", changed.__defaults__)
    signature_of.cache_clear()
    request.addfinalizer(signature_of.cache_clear)

    calls, messages, _ = run_twice(adapted(), chats() | given, "loss", logits=logits)
    assert (calls.fast_calls, len(messages)) == ((0, 1) if given else (2, 0))


def test_transformers_without_a_function_warns_once(monkeypatch):
    monkeypatch.delattr("transformers.PreTrainedModel._get_resized_lm_head")
    calls, (message,), report = run_twice(adapted(), chats(), "RMSNorm")
    assert "_get_resized_lm_head" in message and calls is None and report.fast_calls
