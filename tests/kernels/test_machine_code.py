"""Checks the kernels' SASS in the built library for performance bugs that do not affect results."""

from __future__ import annotations

import dataclasses
import os
import re
import subprocess
from pathlib import Path

import kernel_model
import machine_code
import pytest

from support import sampling
from tsugi_kpool import _native

ROOT = Path(__file__).resolve().parents[2]

pytestmark = [
    pytest.mark.skipif(not _native.build_info()["cuda_kernels"], reason="built without the cuda feature"),
    pytest.mark.long("disassembles every kernel and assembles it for newer GPUs"),
]

#: The most instructions that a warp may execute in one step of a kernel's main loop, or from start to end where it has
#: none. Lower a number when the kernel gets better.
GATES = {
    "lora_shrink_bf16_bf16_r16": 71,
    "lora_shrink_bf16_bf16_r32": 69,
    "lora_shrink_bf16_bf16_r64": 100,
    "lora_shrink_bf16_bf16_r128": 150,
    "lora_shrink_bf16_f32_r32": 243,
    "lora_expand_bf16_bf16": 526,
    "lora_dx_bf16_bf16": 362,
    "lora_dx_masked_bf16_bf16": 741,
    "lora_dy_pass_bf16_bf16_r16": 1204,  # eight tiles of 16 KB
    "lora_dy_pass_bf16_bf16_r32": 598,  # four
    "lora_dy_pass_bf16_bf16_r64": 427,  # two
    "lora_x_pass_bf16_bf16_r16": 95,
    "lora_x_pass_bf16_bf16_r32": 104,
    "lora_x_pass_bf16_bf16_r64": 139,
    "lora_x_pass_bf16_bf16_r128": 191,
    "lora_expand_bf16_f32": 633,
    "lora_dx_bf16_f32": 548,
    "lora_dy_pass_bf16_f32_r32": 365,
    "lora_shrink_bf16_f32_r64": 427,
    "lora_x_pass_bf16_f32_r32": 252,
    "lora_experts_shrink_bf16_bf16_r32": 69,
    "lora_experts_expand_bf16_bf16": 587,
    "lora_experts_dy_pass_bf16_bf16_r32": 603,
    "lora_experts_x_pass_bf16_bf16_r32": 104,
}


#: The same with dropout and two adapters of rank 16, each of which draws a mask.
GATES_WITH_DROPOUT = {
    "lora_shrink_bf16_bf16_r32": 698,
    "lora_x_pass_bf16_bf16_r32": 723,
    "lora_dx_masked_bf16_bf16": 1037,
}


@pytest.fixture(scope="module")
def kernels():
    return machine_code.built()


def test_every_kernel_is_read(kernels):
    assert sorted(kernels) == sorted(_native.kernel_names())


def too_new(images) -> list[str]:
    """List the images that early CUDA 12 drivers reject. A driver loads code from its own or an older major version."""
    return [f"{image.kind} for sm_{image.device}: {image.made_for}" for image in images if image.made_for > 12]


def test_cuda_12_drivers_can_load_the_kernels():
    images = [image for code in machine_code.fatbins() for image in machine_code.images(code)]
    assert {(image.kind, image.device) for image in images} >= {("machine code", 80), ("machine code", 90), ("PTX", 80)}
    assert too_new(images) == []


@pytest.mark.parametrize("part", ["machine code", "PTX"])
def test_detects_a_kernel_that_needs_a_cuda_13_driver(tmp_path, part):
    """Build and pack a kernel with the CUDA 13 tools."""
    ptx = ".version 9.0\n.target sm_90\n.address_size 64\n.visible .entry nothing() { ret; }\n" + "// and more\n" * 99
    (tmp_path / "nothing.ptx").write_text(ptx)
    assemble = [machine_code.tool("ptxas"), "-arch=sm_90", "nothing.ptx", "-o", "nothing.cubin"]
    subprocess.run(assemble, cwd=tmp_path, check=True)
    kind, file = ("elf", "nothing.cubin") if part == "machine code" else ("ptx", "nothing.ptx")
    image = f"--image3=kind={kind},sm=90,file={file}"
    pack = [machine_code.tool("fatbinary"), "--64", "--create=nothing.fatbin", image]
    subprocess.run(pack, cwd=tmp_path, check=True)
    assert too_new(machine_code.images((tmp_path / "nothing.fatbin").read_bytes())) == [f"{part} for sm_90: 13"]


def in_local_memory(kernels) -> list[str]:
    return [name for name, kernel in kernels.items() if kernel.named("LDL", "STL")]


def in_float64(kernels) -> list[str]:
    """List kernels that use float64 unexpectedly. Only statistics and float64 instances may."""
    wide = [name for name, kernel in kernels.items() if kernel.named("DADD", "DMUL", "DFMA", "DMMA")]
    return [name for name in wide if not re.search("sideband|variance|f64", name)]


def poorly_written(kernels) -> list[str]:
    """Kernels whose 16-bit results are not packed two at a time, or leave in stores of less than 16 bytes."""
    found = []
    for name, kernel in kernels.items():
        if not re.search(r"lora_(experts_)?(expand|dx(_masked)?(_onto)?)_b?f16|sideband_drain_b?f16", name):
            continue
        step = [one.name for one in kernel.step]
        stores = {one for one in step if re.match(r"STG?\.E", one)}
        stores -= {"STG.E.64"} if "drain" in name else set()  # the statistics, which are zeroed
        wide = stores and all(one.endswith(".128") for one in stores)
        single = any(re.match(r"F2F\.B?F16", one) for one in step)
        if not wide or single or not any(one.startswith("F2FP") for one in step):
            found.append(name)
    return found


@pytest.mark.parametrize("fault", [in_local_memory, in_float64, poorly_written])
def test_no_kernel_has_a_performance_bug(kernels, fault):
    assert fault(kernels) == []


@pytest.mark.parametrize(
    ("fault", "instruction", "instead"),
    [
        (in_local_memory, "LDG", "LDL"),
        (in_float64, "IMAD", "DADD"),
        (poorly_written, "ST.E.128", "ST.E"),
        (poorly_written, "F2FP", "F2F.BF16"),
    ],
)
def test_detects_each_performance_bug(kernels, fault, instruction, instead):
    """Inject the bug by replacing an instruction."""
    name = "tsugi_lora_expand_bf16_bf16"
    code = kernels[name].code
    assert any(one.name.startswith(instruction) for one in code)
    changed = [dataclasses.replace(one, name=instead) if one.name.startswith(instruction) else one for one in code]
    assert fault({name: dataclasses.replace(kernels[name], code=tuple(changed))}) == [name]


@pytest.mark.parametrize(("name", "most"), GATES.items(), ids=GATES)
def test_step_stays_within_its_instruction_budget(kernels, name, most):
    assert len(kernels[f"tsugi_{name}"].step) <= most


@pytest.mark.parametrize(("name", "most"), GATES_WITH_DROPOUT.items(), ids=GATES_WITH_DROPOUT)
def test_dropout_step_stays_within_its_instruction_budget(kernels, name, most):
    name = f"tsugi_{name}"
    assert kernel_model.work(name, kernels[name], (1, 1, 1), 8192, 4096, 4096, [16, 16], 0.1).instructions <= most


def test_additional_adapters_cost_almost_nothing_by_the_model(kernels):
    """That is the purpose of fusing them."""
    arguments = (kernels, kernel_model.registers(), 8192)
    modelled = {name: kernel_model.overhead(*arguments, *case) for name, case in kernel_model.cases(16)}
    assert modelled["K = 4"] <= modelled["K = 1"] + 0.02


#: Architectures without SASS in the build, where the driver JIT-compiles the PTX.
LATER = ["sm_100", "sm_103", "sm_120"]


def spilled(ptx: Path, kernels: list[str], architecture: str) -> dict[str, int]:
    """Return the kernels that spill registers, with the bytes spilled."""
    command = [
        machine_code.tool("ptxas"),
        "-v",
        "-arch",
        architecture,
        "--entry",
        ",".join(kernels),
        ptx,
        "-o",
        os.devnull,
    ]
    log = subprocess.run(command, capture_output=True, text=True, check=True).stderr
    stores = re.findall(r"Compiling entry function '(\w+)'.*?(\d+) bytes spill stores", log, re.DOTALL)
    assert sorted(name for name, _ in stores) == sorted(kernels)
    return {name: int(size) for name, size in stores if size != "0"}


@pytest.fixture(scope="module")
def tight(tmp_path_factory):
    """Return each LoRA file's PTX and its kernels at risk of spilling: those that run two blocks per SM, and the one
    with the most registers."""
    folder, registers, found = tmp_path_factory.mktemp("ptx"), kernel_model.registers(), {}
    for i, text in enumerate(machine_code.ptx_files("tsugi_lora_")):
        (ptx := folder / f"{i}.ptx").write_text(text)
        entries = {part.partition("(")[0]: part for part in ptx.read_text().split(".entry ")[1:]}
        shared = {name for name, part in entries.items() if re.search(r"\.minnctapersm [2-9]", part)}
        found[ptx] = sorted(shared | {max(entries, key=lambda name: registers[name])})
    return found


def test_ptx_version_is_supported_by_cuda_12_drivers(tight):
    assert {re.search(r"^\.version (\S+)", ptx.read_text(), re.M)[1] for ptx in tight} == {"8.1"}


@pytest.mark.sample(1)
@pytest.mark.parametrize("architecture", LATER)
def test_later_devices_assemble_the_ptx_without_spills(tight, architecture):
    assert len(tight) == 7 and sum(map(len, tight.values())) >= 60
    for ptx in sampling.sample(tight, 2, "spills"):
        assert spilled(ptx, tight[ptx], architecture) == {}


def test_detects_spills_on_later_devices(tight, tmp_path):
    """Force spills with launch bounds that request more blocks per SM than the registers allow."""
    name, ptx = next((name, ptx) for ptx, names in tight.items() for name in names if "dy_pass" in name)
    text = ptx.read_text()
    (tmp_path / "tight.ptx").write_text(text.replace(".minnctapersm 1", ".minnctapersm 8"))
    assert list(spilled(tmp_path / "tight.ptx", [name], "sm_100")) == [name]
