"""Run the proofs, and check that the verifier notices injected faults. The exit status is 1 after any other verdict."""

import json
import re
import struct
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

import sentryward

from tools import machine_code

from .launches import FORMULAS, RACES, Launch, Matrix

_DTYPES = {"bf16": ("bfloat16", 2), "f16": ("float16", 2), "f32": ("float32", 4)}
_CASTS = {"bf16": "bfloat16", "f16": "half", "f32": "float"}
#: For each fault: the pattern in the PTX, its replacement, and the verdict that it must get.
_FAULTS = {
    "a transposed ldmatrix": (r"x4\.shared", "x4.trans.shared", "equivalence_not_proven"),
    "one more copy in flight": (r"wait_group 2", "wait_group 3", "potential_race"),
    "no barriers": (r"bar\.sync\s+0;", "", "potential_race"),
}


def _entry(files: list[str], launch: Launch) -> str:
    """Return the PTX of one kernel, without the scalar instructions that the verifier cannot evaluate."""
    start = f".visible .entry {launch.kernel}("
    file = next(file for file in files if start in file)
    code = start + file.partition(start)[2].partition("\n}")[0] + "\n}\n"

    code = re.sub(r"and\.b64\s+(%rd\d+), %rd\d+, 15;", r"mov.u64 \1, 0;", code)  # every pointer is aligned
    code = re.sub(r"bfi\.b(\d+)\s+(\S+), (\S+), (\S+), (\d+), (\d+);", _bit_field_insertion, code)
    code = code.replace("\n{\n", "\n{\n.reg .b32 %new32, %old32;\n.reg .b64 %new64, %old64;\n", 1)
    for offset, kind, value in launch.fields:
        if kind in ("f32", "f64"):  # which would stay symbolic
            literal = "0f" + struct.pack(">f", value).hex() if kind == "f32" else "0d" + struct.pack(">d", value).hex()
            code = re.sub(rf"ld\.param\.{kind}\s+(%\w+), \[\S+\+{offset}\]", rf"mov.{kind} \1, {literal}", code)
    return file.partition(".visible .entry")[0] + code


def _bit_field_insertion(match: re.Match[str]) -> str:
    bits, target, new, old, position, length = match.groups()
    mask = (2 ** int(length) - 1) << int(position)
    return (
        f"shl.b{bits} %new{bits}, {new}, {position};\nand.b{bits} %new{bits}, %new{bits}, {mask};\n"
        f"and.b{bits} %old{bits}, {old}, {~mask};\nor.b{bits} {target}, %new{bits}, %old{bits};"
    )


def _configuration(launch: Launch) -> Mapping[str, object]:
    fields = [({"parameter": 0, "offset": offset, "type": kind}, value) for offset, kind, value in launch.fields]
    return {
        "schema": "spverify.kernel-input/v1",
        "entry": launch.kernel,
        "launch": {"grid_dim": [1, 1, 1], "block_dim": [256, 1, 1], "dynamic_shared_bytes": 96 * 1024},
        "declarations": [at | {"space": "global", "object": value} for at, value in fields if isinstance(value, str)],
        "arguments": [at | {"value": value} for at, value in fields if not isinstance(value, str)],
    }


def _allocation(name: str) -> str:
    return f"6:global{len(name)}:{name}"


def _layout(matrix: Matrix, *sides: str) -> dict[str, object]:
    size = _DTYPES[matrix.dtype][1]
    layout: dict[str, object] = {"element_bytes": size, "shape": [matrix.rows, matrix.columns]}
    for side in sides:
        layout |= {f"{side}_offset": 0, f"{side}_strides_bytes": [size * matrix.columns, size]}
    return layout


def _binding(launch: Launch) -> Mapping[str, object]:
    """Return how the tensors of the kernel correspond to those of its formula."""
    inputs = {
        "allocations": {_allocation(name): name for name in launch.inputs},
        "layouts": {_allocation(name): _layout(matrix, "source", "target") for name, matrix in launch.inputs.items()},
        "parameters": {},
    }
    arguments = [
        {"name": name, "dtype": _DTYPES[matrix.dtype][0], "allocation": _allocation(name)}
        for name, matrix in launch.inputs.items()
    ]

    ((name, matrix),) = launch.outputs.items()
    output = {"kind": "dense_tensor", "left_allocation": _allocation(name), "right_allocation": _allocation(name)}
    return {
        "schema": "spverify.equivalence-mapping.v1",
        "left_inputs": inputs,
        "right_inputs": inputs,
        "outputs": {"kind": "dense_tensors", "tensors": [output | _layout(matrix, "left", "right")]},
        "output_value_semantics": "ideal_real",
        "reference": {"arguments": arguments},
    }


def _reference(launch: Launch) -> str:
    """The function has no global names, because the verifier's module for it cannot be imported."""
    (output,) = launch.outputs.values()
    lines = [f"def reference({', '.join(launch.inputs)}):"]
    lines += [f"    {name} = {name}.float()" for name in launch.inputs]
    return "\n".join([*lines, f"    return ({launch.formula}).{_CASTS[output.dtype]}()\n"])


def _verdict(code: str, launch: Launch, compares: bool) -> str:
    with tempfile.TemporaryDirectory() as name:
        ptx, configuration, reference = (Path(name, file) for file in ("kernel.ptx", "input.json", "reference.py"))
        ptx.write_text(code)
        configuration.write_text(json.dumps(_configuration(launch)))
        if compares:
            reference.write_text(_reference(launch))
            Path(name, "reference_binding.json").write_text(json.dumps(_binding(launch)))
        return sentryward.verify(ptx, input=configuration, reference=reference if compares else None)["result"]


def _verdicts() -> Iterator[tuple[str, str, str]]:
    """Yield each check's name, its verdict and the expected one."""
    files = machine_code.ptx_files("tsugi_lora_")
    for launch in FORMULAS:
        yield launch.kernel, _verdict(_entry(files, launch), launch, compares=True), "verified"
    for launch in RACES:
        yield launch.kernel, _verdict(_entry(files, launch), launch, compares=False), "race_free"

    launch = FORMULAS[1]
    for fault, (pattern, replacement, expected) in _FAULTS.items():
        code = re.sub(pattern, replacement, _entry(files, launch))
        yield f"{launch.kernel} with {fault}", _verdict(code, launch, compares="race" not in expected), expected


def main() -> int:
    status = 0
    for name, verdict, expected in _verdicts():
        print(f"{name}: {verdict}" + f", expected {expected}" * (verdict != expected), flush=True)
        status |= verdict != expected
    return status


if __name__ == "__main__":
    sys.exit(main())
