"""Reports and warnings of use_backend: other PEFT methods, models without LoRA, HTML output, warning locations."""

from __future__ import annotations

import contextlib
import copy
import html.parser
import sys
import threading
import typing
import warnings

import pytest
import torch
from peft import (
    AdaLoraConfig,
    IA3Config,
    LoHaConfig,
    LoKrConfig,
    LoraConfig,
    OFTConfig,
    PrefixTuningConfig,
    TrainableTokensConfig,
    VeraConfig,
    get_peft_model,
)
from torch import nn
from torch.utils.checkpoint import checkpoint

from support.peft_models import TwoLinears, assert_same, lora_model, run, tiny_llama
from tsugi_kpool import ops, use_backend
from tsugi_kpool.backend import injection, swap
from tsugi_kpool.backend.core import calls
from tsugi_kpool.backend.frozen.quantized import BUILD_INFO
from tsugi_kpool.util.warn import warn_user

X = torch.randn(4, 12, generator=torch.Generator().manual_seed(3))
IDS = torch.tensor([[3, 1, 7, 60]])


@contextlib.contextmanager
def told():
    """Collect this package's warnings."""
    ours = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield ours
    ours += [w for w in caught if "tsugi_kpool" in str(w.message) or "use_backend" in str(w.message)]


# ---- strict means LoRA -----------------------------------------------------------------------------------------------

#: LoRA combined with another PEFT feature, and that feature's name in the report.
BESIDE = {
    "trained tokens": (
        {"trainable_token_indices": {"embed_tokens": [3, 7]}},
        ["trainable_tokens.TrainableTokensLayer"],
    ),
    "trained tokens, tied": (
        {"trainable_token_indices": {"embed_tokens": [3]}, "base": tiny_llama(tie_word_embeddings=True)},
        ["trainable_tokens.TrainableTokensLayer"] * 2,
    ),
    "modules_to_save": ({"modules_to_save": ["lm_head"]}, []),
}


@pytest.mark.parametrize("name", BESIDE)
def test_non_lora_layers_are_ignored(name):
    config, kinds = BESIDE[name]
    config = dict(config)
    model = lora_model(config.pop("base", None) or tiny_llama(), count=1, targets=["q_proj", "v_proj"], **config)
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            if "trainable_tokens_delta" in name:
                parameter.normal_()
    theirs = run(model, IDS)
    with told() as warned:
        for choice in ("auto", "tsugi"):
            report = use_backend(model, choice)
            assert_same(run(model, IDS), theirs)
    assert not warned
    assert len(report.layers) == len(report.accelerated) == 4
    assert [layer.kind for layer in report.not_lora] == kinds
    assert ("not LoRA, left as it is: " in str(report)) == bool(kinds)
    assert report.fast_calls == 8


def test_other_peft_method_is_ignored():
    model = get_peft_model(TwoLinears(), LoraConfig(r=4, target_modules=["first"]), adapter_name="lora", mixed=True)
    with told() as warned:
        report = use_backend(model, "tsugi")
        model.add_adapter("loha", LoHaConfig(r=4, target_modules=["second"]))
    assert not warned
    assert [layer.kind for layer in report.layers] == ["lora.Linear"]
    assert [layer.kind for layer in report.not_lora] == ["loha.Linear"]
    assert [(layer.reason, layer.adapters, layer.ranks) for layer in report.not_lora] == [("not LoRA", 0, ())]


def test_strict_rejects_unsupported_lora():
    model = get_peft_model(TwoLinears(), AdaLoraConfig(r=4, target_modules=["first"], total_step=10))
    with pytest.raises(RuntimeError, match="cannot accelerate 1 of 1 layers: no op .* .SVDLinear."):
        use_backend(model, "tsugi")


WITHOUT_LORA = {
    "plain": (None, ""),
    "IA3": (IA3Config(target_modules=["first"], feedforward_modules=[]), "1 x ia3.Linear"),
    "LoKr": (LoKrConfig(target_modules=["first", "second"]), "2 x lokr.Linear"),
    "VeRA": (VeraConfig(target_modules=["first"]), "1 x vera.Linear"),
    "OFT": (OFTConfig(target_modules=["first"], oft_block_size=4), "1 x oft.Linear"),
}


@pytest.mark.parametrize("choice", ["auto", "tsugi"])
@pytest.mark.parametrize("name", WITHOUT_LORA)
def test_model_without_lora_warns(name, choice):
    config, what = WITHOUT_LORA[name]
    model = TwoLinears() if config is None else get_peft_model(TwoLinears(), config)
    expected = run(model, X)
    with pytest.warns(UserWarning, match="has no LoRA layer.*after get_peft_model.*later will be covered") as caught:
        report = use_backend(model, choice)
    (warning,) = caught
    assert (f"are not LoRA: {what}." in str(warning.message)) == bool(what)
    assert_same(run(model, X), expected, 0)
    assert report.layers == [] and "no LoRA layer yet; those added later are covered" in str(report)


@pytest.mark.parametrize(
    "config",
    [
        TrainableTokensConfig(token_indices=[1], target_modules=["embed_tokens"]),
        PrefixTuningConfig(num_virtual_tokens=2),
    ],
    ids=lambda config: type(config).__name__,
)
def test_prompt_learning_model_warns(config):
    config.task_type = "CAUSAL_LM"
    model = get_peft_model(tiny_llama(), config)
    with pytest.warns(UserWarning, match="has no LoRA layer"):
        assert use_backend(model).layers == []


def test_peft_backend_without_lora():
    with told() as warned:
        report = use_backend(TwoLinears(), "peft")
    assert not warned and "those added later stay PEFT's" in str(report)


# ---- at which line ---------------------------------------------------------------------------------------------------


def hooked():
    """Return a model in which one layer falls back on every call."""
    model = lora_model(nn.Sequential(nn.Linear(12, 7)), targets=["0"])
    use_backend(model)
    model.base_model.model[0].lora_A["a0"].register_forward_hook(lambda *args: None)
    return model


def conv_config():
    return LoraConfig(target_modules=["0"])


def convolution(config=None):
    base = nn.Sequential(nn.Conv1d(4, 4, 3))
    return base if config is None else get_peft_model(base, config)


def used_everywhere(action):
    def run():
        with use_backend():
            return action()

    return run


def in_with(model):
    with use_backend(model): pass  # fmt: skip # noqa: E701


# A one-line call and the expected warning, which must point at the lambda's line.
WAYS = {
    "the call": (lambda: use_backend(convolution(conv_config())), "no op for LoRA"),
    "by name": (lambda: use_backend(model=convolution(conv_config()), backend="auto"), "no op for LoRA"),
    "no LoRA": (lambda: use_backend(TwoLinears()), "has no LoRA layer"),
    "a forward": (lambda: hooked()(X), "hooks on a submodule"),
    "a forward in a container": (lambda: nn.Sequential(hooked(), nn.ReLU())(X), "hooks on a submodule"),
    "under a checkpoint": (lambda: checkpoint(hooked(), X, use_reentrant=False), "hooks on a submodule"),
    "in vmap": (lambda: torch.vmap(hooked())(X), "hooks on a submodule"),
    "a new adapter": (lambda: lora_on_convolution(use_backend), "first: '0'"),
}


def lora_on_convolution(use):
    base = nn.Sequential(nn.Conv1d(4, 4, 3), nn.Linear(4, 4))
    model = get_peft_model(base, LoraConfig(target_modules=["1"]))
    use(model)
    model.add_adapter("b", conv_config())  # the line


def line_of(function) -> int:
    lines = open(__file__).read().splitlines()
    return next(i for i in range(function.__code__.co_firstlineno, len(lines) + 1) if "# the line" in lines[i - 1])


@pytest.mark.parametrize("way", WAYS)
def test_warning_points_at_caller(way):
    function, about = WAYS[way]
    with told() as warned:
        function()
    (warning,) = [w for w in warned if about in str(w.message)]
    line = line_of(lora_on_convolution) if way == "a new adapter" else function.__code__.co_firstlineno
    assert (warning.filename, warning.lineno) == (__file__, line)


def test_warning_location_in_with_and_get_peft_model():
    with told() as warned:
        in_with(convolution(conv_config()))
    (warning,) = warned
    assert (warning.filename, warning.lineno) == (__file__, in_with.__code__.co_firstlineno + 1)
    base, config = convolution(), conv_config()
    calls.warned.clear()
    with told() as warned, use_backend():
        line = sys._getframe().f_lineno + 1
        get_peft_model(base, config)
    assert [(w.filename, w.lineno) for w in warned] == [(__file__, line)]


def test_warning_location_without_native_library(monkeypatch):
    monkeypatch.setattr(ops, "unavailable_reason", "the native library could not be loaded")
    with told() as warned:
        line = sys._getframe().f_lineno + 1
        use_backend().__exit__()
    assert [(w.filename, w.lineno) for w in warned] == [(__file__, line)]
    with pytest.raises(RuntimeError, match="could not be loaded"):
        use_backend(None, "tsugi")


def test_warning_from_worker_thread():
    model = hooked()
    with told() as warned:
        thread = threading.Thread(target=model, args=(X,))
        thread.start()
        thread.join()
    assert len(warned) == 1


def test_warning_filter_by_module():
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        warnings.filterwarnings("ignore", "tsugi_kpool leaves", module=__name__)
        use_backend(convolution(conv_config()))
        with pytest.raises(UserWarning, match="something else"):
            warn_user("something else")


# ---- the report and the arguments ------------------------------------------------------------------------------------


class Table(html.parser.HTMLParser):
    def __init__(self):
        super().__init__()
        self.open, self.rows, self.text = [], [], []

    def handle_starttag(self, tag, attributes):
        if tag != "br":
            self.open.append(tag)
        if tag == "tr":
            self.rows.append([])
        if tag in ("td", "th"):
            self.rows[-1].append("")

    def handle_endtag(self, tag):
        assert self.open.pop() == tag

    def handle_data(self, data):
        self.text.append(data)
        if self.open[-1] in ("td", "th"):
            self.rows[-1][-1] += data


def test_html_report():
    class Net(nn.Module):
        def __init__(self):
            super().__init__()
            self.add_module("<b>&", nn.Linear(12, 7))
            self.conv = nn.Conv1d(12, 7, 1)

        def forward(self, x):
            return self._modules["<b>&"](x)

    model = get_peft_model(Net(), LoraConfig(r=4, target_modules=["<b>&", "conv"]))
    with pytest.warns(UserWarning, match="no op"):
        report = use_backend(model)
    model(X)
    table = Table()
    table.feed(report._repr_html_())
    assert table.open == []
    assert table.rows[0] == ["layers", "", "kind", "in -> out", "computed by"]
    assert table.rows[1] == ["<b>&", "x1", "lora.Linear", "12 -> 7", "lora_linear"]
    assert table.rows[2][-1] == "PEFT: no op for LoRA on this kind of layer (Conv1d)"
    assert "tsugi_kpool backend 'auto': 1 of 2 LoRA layers accelerated; adapters active: 1 of 1, r=4" in table.text
    assert "calls: 1 by tsugi, 0 by PEFT" in table.text
    assert repr(report) == "<BackendReport 'auto': 1 of 2 layers accelerated>"


@pytest.mark.parametrize("model", [None, TwoLinears()], ids=["process-wide", "no layers"])
def test_html_report_without_layers(model):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        with use_backend(model) as report:
            shown = report._repr_html_()
    assert shown.startswith("<p>tsugi_kpool backend &#x27;auto&#x27;") and "<table>" not in shown


def test_copies_under_default_are_restored():
    with use_backend():
        model = lora_model(TwoLinears())
        both = (model, copy.deepcopy(model))
        assert all(any(calls.CALLS in vars(m) for m in one.modules()) for one in both)
    assert not any(calls.CALLS in vars(m) for one in both for m in one.modules())


def test_peft_mark_only_overrides_default():
    model = lora_model(TwoLinears())
    use_backend(model, "peft")
    assert injection.get_mark(model) is None
    with use_backend():
        use_backend(model, "peft")
        assert injection.get_mark(model) == "peft"


def test_marked_modules():
    outer = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    outer[1].peft_config = {}  # as transformers' own add_adapter leaves it
    assert list(injection._marked_modules(outer)) == [outer, outer[1]]


def test_report_ranks_of_active_adapters():
    model = get_peft_model(TwoLinears(), LoraConfig(r=2, target_modules=["first"]), adapter_name="two")
    model.add_adapter("five", LoraConfig(r=5, target_modules=["first"]))
    report = use_backend(model)
    assert [layer.ranks for layer in report.layers] == [(2,)]
    for layer in (m for m in model.modules() if hasattr(m, "lora_A")):
        layer._active_adapter = []
    assert [layer.ranks for layer in report.layers] == [(2, 5)]


def test_backend_literal_annotation():
    choices = typing.get_args(typing.get_type_hints(use_backend)["backend"])
    assert choices == swap.BACKENDS
    for choice in choices:
        use_backend(lora_model(), choice)


@pytest.mark.parametrize(
    ("arguments", "error", "sentence"),
    [
        ((TwoLinears(), "Auto"), ValueError, "backend is 'Auto', expected one of 'auto', 'tsugi', 'peft'"),
        ((TwoLinears(), None), ValueError, "backend is None, expected one of"),
        ((TwoLinears(), True), ValueError, "backend is True, expected one of"),
        ((None, "TSUGI"), ValueError, "backend is 'TSUGI', expected one of"),
        (("tsugi",), TypeError, "model is a str, expected a torch.nn.Module; write use_backend.model, 'tsugi'."),
        (("gpt2",), TypeError, "model is a str, expected a torch.nn.Module$"),
        (([TwoLinears()],), TypeError, "model is a list, expected a torch.nn.Module$"),
        ((LoraConfig(),), TypeError, "model is a LoraConfig, expected a torch.nn.Module$"),
        ((TwoLinears,), TypeError, "model is a type, expected a torch.nn.Module$"),
    ],
)
def test_wrong_arguments(arguments, error, sentence):
    with pytest.raises(error, match=sentence):
        use_backend(*arguments)


def test_count_calls_skips_idle_layers():
    model = lora_model()
    layers = [module for module in model.modules() if hasattr(module, "lora_A")]
    use_backend(model)
    model(X)
    layers[0].lora_A["a0"].register_forward_hook(lambda *_: None)
    model(X)
    model.base_model.disable_adapter_layers()
    model(X)
    fast, by_peft = calls.count_calls([*layers, model])
    assert (len(layers), fast, dict(by_peft)) == (2, 3, {"hooks on a submodule of an adapter": 1})


def test_kernel_that_failed_its_self_test_is_named_once(monkeypatch):
    monkeypatch.setitem(BUILD_INFO, "failed_kernels", ["int8 GEMM (AVX2)"])
    with told() as warned:
        for _ in range(2):
            use_backend(get_peft_model(torch.nn.Sequential(torch.nn.Linear(4, 4)), LoraConfig(target_modules=["0"])))
    (warning,) = warned
    assert str(warning.message).endswith("failed their self-test: int8 GEMM (AVX2)")
