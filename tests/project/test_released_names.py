"""Names and keys that released programs use, and that the stored surfaces do not list."""

from __future__ import annotations

import ast
import dataclasses
import importlib
import pickle
from pathlib import Path

import pytest
import torch
from peft import LoraConfig, get_peft_model

import tsugi_kpool
from support.peft_models import TwoLinears
from tsugi_kpool.cli import doctor
from tsugi_kpool.finetuning.scoring.metrics import Metrics

PACKAGE = Path(tsugi_kpool.__file__).parent
#: What ``from module import *`` gave in 340339c, for the modules that are not in its surface.
EXPORTS = {
    "comm.diagnostics": "Diagnostics",
    "data": "DataError Example Report read_examples",
    "legacy": "apply_kpool_step get_runtime plesio_init plesio_shutdown post_backward_step pre_forward_step",
    "ops.selftest": "dtype_name fault fault_when_compiled lasting_fault",
    "pool.attach": "check_wrapping",
    "pool.members": "Members PoolTuner collect_parameters find_members find_tuner member_names",
    "pool.whole": "end_evaluation evaluate_active evaluate_whole whole_pool without_evaluation",
    "training": "attach keep_ddp_local",
}


@pytest.mark.parametrize("name", EXPORTS)
def test_module_lists_its_exports(name):
    module = importlib.import_module(f"tsugi_kpool.{name}")
    assert set(module.__all__) >= set(EXPORTS[name].split())
    assert [each for each in module.__all__ if not hasattr(module, each)] == []


@pytest.mark.parametrize(
    "path",
    "plan:make_plan training:train training:AdapterTrainer gguf:GGUF_FILE gguf.writer:Checkpoint source:LABELS".split(),
)
def test_modules_of_finetuning_have_their_released_paths(path):
    module, name = path.split(":")
    assert getattr(importlib.import_module(f"tsugi_kpool.finetuning.{module}"), name)


def test_static_tools_can_read_every_list_of_exports():
    lists = {}
    for path in PACKAGE.rglob("*.py"):
        if "__all__ =" in (text := path.read_text()):
            assignments = [node for node in ast.parse(text).body if isinstance(node, ast.Assign)]
            (lists[path],) = (node.value for node in assignments if ast.unparse(node.targets[0]) == "__all__")

    assert len(lists) >= 19
    assert [path for path, value in lists.items() if not isinstance(value, ast.List)] == []


@pytest.mark.parametrize(
    "value",
    [
        Metrics("model", 2, 0.5, (0.1, 0.9)),
        tsugi_kpool.FinetuneResult(Path("out"), tsugi_kpool.FinetuneConfig("model", "data"), 8),
        tsugi_kpool.LayerReport("layer", "lora.Linear", 4, 4),
    ],
)
def test_pickle_of_an_earlier_release_gets_the_fields_that_it_lacks(value):
    earlier = object.__new__(type(value))
    for field in dataclasses.fields(value):
        if field.default is field.default_factory is dataclasses.MISSING:
            vars(earlier)[field.name] = getattr(value, field.name)

    assert pickle.loads(pickle.dumps(earlier)) == value


def test_doctor_keeps_its_keys():
    released = {"tsugi-kpool", "native", "CUDA kernels", "python", "torch", "peft", "transformers", "accelerate"}
    released |= {"numpy", "processor", "features", "bfloat16", "float16", "int16 GEMM", "threads", "GPU"}
    assert dict(doctor.facts()).keys() >= released


def test_doctor_says_where_the_int16_gemm_runs():
    kernels = {"float32": "int16 GEMM (AVX2)", "bfloat16": "torch", "float16": "int16 GEMM (AVX2)"}
    where = 'float32 with matmul precision "high", float16'
    assert doctor.int16_gemm(kernels) == f"int16 GEMM (AVX2); runs the frozen matmuls for {where}"
    assert doctor.int16_gemm({"float32": "torch", "bfloat16": "float32 GEMM"}).startswith("not used: ")


def test_config_of_a_handle_is_replaced_by_old_and_new_names():
    model = get_peft_model(TwoLinears(), LoraConfig(target_modules=["first", "second"]))
    with tsugi_kpool.attach(model) as sync:
        config = dataclasses.replace(sync.config, k_active=1, n_adapters=3)

    assert (config.fragments_per_sync, config.num_fragments) == (1, 3)
    assert dataclasses.replace(config, fragments_per_sync=2).k_active == 2
    with tsugi_kpool.attach(model, config=config) as sync:
        assert (sync.config.k_active, sync.config.n_adapters) == (1, 3)
    with pytest.raises(ValueError, match="fragments_per_sync is 0"):
        dataclasses.replace(config, k_active=0)
    with pytest.raises(TypeError, match="k_activ"):
        dataclasses.replace(config, k_activ=1)


def test_program_that_installs_the_inductor_pass_runs():
    from tsugi_kpool.backend import graph

    model = get_peft_model(TwoLinears(), LoraConfig(target_modules=["first", "second"], init_lora_weights=False))
    x = torch.randn(4, 12)
    expected = model(x)

    graph.share()
    tsugi_kpool.use_backend(model)
    torch.testing.assert_close(torch.compile(model, backend="eager")(x), expected)


def test_operators_of_the_inductor_pass_equal_separate_layers():
    x = torch.randn(3, 8, requires_grad=True)
    weights = [torch.randn(5, 8), torch.randn(6, 8)]
    A = [torch.randn(r, 8, requires_grad=True) for r in (2, 3, 4)]
    B = [torch.randn(shape, requires_grad=True) for shape in ((5, 2), (5, 3), (6, 4))]
    scaling = [0.5, 2.0, 3.0]
    updates = [s * b @ a for s, a, b in zip(scaling, A, B)]
    expected = [x @ (weights[0] + updates[0] + updates[1]).T, x @ (weights[1] + updates[2]).T]
    grads = [torch.randn_like(y) for y in expected]

    with torch.no_grad():
        outputs, h = torch.ops.tsugi._lora_linears(x, weights, [None, None], A, B, scaling, [2, 1])
        dx, dA, dB = torch.ops.tsugi._lora_linears_backward(
            grads, x, h.split([5, 4], 1), weights, A, B, scaling, [2, 1]
        )

    torch.testing.assert_close(outputs, expected, atol=1e-4, rtol=1e-4)
    torch.testing.assert_close([dx, *dA, *dB], torch.autograd.grad(expected, [x, *A, *B], grads), atol=1e-4, rtol=1e-4)
