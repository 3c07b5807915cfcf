"""Analyzes the SASS of the CUDA kernels in the built library. No GPU is needed.

    python tools/machine_code.py [--architecture sm_90] [KERNEL ...]

prints for each kernel the instructions that a warp executes in one step of its main loop, or from start to end where it
has none. Needs nvidia-cuda-cuobjdump and nvidia-cuda-nvdisasm from PyPI.
"""

from __future__ import annotations

import argparse
import os
import re
import struct
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
LIBRARY = ROOT / "python" / "tsugi_kpool" / "_native.abi3.so"
FATBIN = struct.pack("<IHH", 0xBA55ED50, 1, 16)  # magic, version, bytes of the header


@dataclass(frozen=True)
class Instruction:
    address: int
    predicate: str  # "@P0", or nothing
    name: str  # with its modifiers: "STG.E.128"
    operands: str

    @property
    def target(self) -> int | None:
        """Return the branch target."""
        found = re.search(r"0x([0-9a-f]+)\s*$", self.operands) if self.name.startswith("BRA") else None
        return int(found.group(1), 16) if found else None


# Instructions that mark the hot path. Of two paths, the one with more MMAs and copies is the main-loop step. On a tie
# the shorter one wins, since the other handles edges or unaligned tensors.
_WORK = re.compile(r"HMMA|DMMA|LDGSTS|STS\.128|(LD|LDG|ST|STG)\.E\S*\.128")


@dataclass(frozen=True)
class Loop:
    first: int
    last: int
    path: list[Instruction]  # one iteration, including one of each nested loop
    inner: list[Loop]

    @property
    def is_ring(self) -> bool:
        """Return whether the loop is pipelined: it waits for all but some of its asynchronous copies."""
        return any(re.search(r"DEPBAR.*SB0, 0x[1-9]", f"{one.name} {one.operands}") for one in self.path)

    def executed(self, *trips: Sequence[int]) -> int:
        """Count the instructions of one iteration, where the i-th nested loop at depth d runs trips[d][i] times."""
        total, on_path = len(self.path), {one.address for one in self.path}
        for i, loop in enumerate(loop for loop in self.inner if loop.path[0].address in on_path):
            times = trips[0][i % len(trips[0])] if trips else 1
            total += times * loop.executed(*trips[1:]) - len(loop.path)
        return total


@dataclass(frozen=True)
class Kernel:
    name: str
    code: tuple[Instruction, ...]

    def named(self, *stems: str) -> list[Instruction]:
        return [one for one in self.code if one.name.startswith(stems)]

    def _path(self, first: int, last: int) -> list[Instruction]:
        """Return the hot path between two instructions, or to the kernel's end. Nested loops are traversed once."""
        index = {one.address: i for i, one in enumerate(self.code)}
        best: dict[int, tuple[tuple[int, int], int | None]] = {}
        for i in range(last, first - 1, -1):
            one = self.code[i]
            mine = (-bool(_WORK.match(one.name)), 1)
            ends = i == last or (one.name == "EXIT" and not one.predicate and last == len(self.code) - 1)
            if ends:
                best[i] = (mine, None)
                continue
            after = [] if one.name in ("EXIT", "RET", "BRA") and not one.predicate else [i + 1]
            if one.target is not None:
                after.append(index.get(one.target, -1))
                if "P" in one.operands.split("0x")[0]:  # BRA P1, 0x...: conditional as well
                    after.append(i + 1)
            ways = [(best[j][0], j) for j in after if i < j <= last and j in best]
            if ways:
                (work, steps), j = min(ways)
                best[i] = ((mine[0] + work, mine[1] + steps), j)
        path, i = [], first if first in best else None
        while i is not None:
            path.append(self.code[i])
            i = best[i][1]
        return path

    @cached_property
    def loops(self) -> list[Loop]:
        """Return the outermost loops that contain MMAs, with their nested loops."""
        index = {one.address: i for i, one in enumerate(self.code)}
        found: list[Loop] = []
        for last, one in enumerate(self.code):
            if one.target is None or one.target > one.address:
                continue
            path = self._path(index[one.target], last)
            if not any(step.name.startswith(("HMMA", "DMMA")) for step in path):
                continue
            inner = [loop for loop in found if loop.first >= index[one.target]]
            found = [loop for loop in found if loop not in inner]
            found.append(Loop(index[one.target], last, path, inner))
        return found

    @cached_property
    def step(self) -> list[Instruction]:
        """What a warp executes in one step of the loop that does most of the work, or in the whole kernel without one."""
        rings = [loop.path for loop in self.loops if loop.is_ring]
        if rings:
            return max(rings, key=lambda path: sum(bool(_WORK.match(one.name)) for one in path))
        return self._path(0, len(self.code) - 1)

    def without(self, *stems: str) -> Kernel:
        """Return the same kernel with a hot path that avoids these instructions where possible."""
        return Kernel(self.name, tuple(replace(o, name="NOP") if o.name.startswith(stems) else o for o in self.code))


def tool(name: str) -> str:
    """Find a CUDA tool in the installed ``nvidia`` packages or on PATH."""
    for folder in sys.path:
        for found in sorted(Path(folder or ".").glob(f"nvidia/cu*/bin/{name}")):
            return str(found)
    return name


def fatbins(library: Path = LIBRARY) -> list[bytes]:
    """The device code that is built into the library."""
    data, found, at = library.read_bytes(), [], 0
    while (at := data.find(FATBIN, at)) >= 0:
        (size,) = struct.unpack_from("<Q", data, at + 8)
        found.append(data[at : at + 16 + size])
        at += 16
    return found


@dataclass(frozen=True)
class Image:
    """Code for one device within a fatbin."""

    kind: str
    device: int  # 90 for sm_90
    made_for: int  # first CUDA version whose driver can load it; 12 includes earlier versions


def images(fatbin: bytes) -> list[Image]:
    """List a fatbin's images. The format is undocumented; these fields were inferred by packing files with several
    toolkit versions."""
    found, at = [], 16
    while at < len(fatbin):
        kind, header, size, device, flags = struct.unpack_from("<HxxIQ12xI8xQ", fatbin, at)
        body = fatbin[at + header : at + header + size]
        if kind == 2:  # the eighth byte of an ELF file identifies its ABI
            found.append(Image("machine code", device, 13 if body[8] > 7 else 12))
        else:  # Zstandard compression, the default in CUDA 13
            found.append(Image("PTX", device, 13 if flags & 0x8000 else 12))
        at += header + size
    return found


def disassemble(device_code: bytes, architecture: str, suffix: str = ".fatbin") -> dict[str, Kernel]:
    path = os.pathsep.join([str(Path(tool("nvdisasm")).parent), os.environ.get("PATH", "")])
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / f"kernels{suffix}"
        file.write_bytes(device_code)
        command = [tool("cuobjdump"), "-sass", "-arch", architecture, str(file)]
        text = subprocess.run(
            command, env={**os.environ, "PATH": path}, capture_output=True, text=True, check=True
        ).stdout
    kernels = {}
    for part in text.split("Function : ")[1:]:
        name, _, body = part.partition("\n")
        code = tuple(
            Instruction(int(address, 16), (predicate or "").strip(), opcode, operands.strip())
            for address, predicate, opcode, operands in re.findall(
                r"/\*([0-9a-f]{4,})\*/\s+(@!?U?P\w+ )?\s*([A-Z][\w.]*)([^;]*);", body
            )
        )
        kernels[name.strip()] = Kernel(name.strip(), code)
    return kernels


def ptx_files(part: str) -> list[str]:
    """Return the PTX of the built library's files that have a kernel whose name contains ``part``."""
    with tempfile.TemporaryDirectory() as folder:
        for index, code in enumerate(code for code in fatbins() if part.encode() in code):
            Path(folder, f"{index}.fatbin").write_bytes(code)
            command = [tool("cuobjdump"), "-xptx", "all", f"{index}.fatbin"]
            subprocess.run(command, cwd=folder, check=True, stdout=subprocess.DEVNULL)
        return [file.read_text() for file in sorted(Path(folder).glob("*.ptx"))]


def built(part: str = "", architecture: str = "sm_90") -> dict[str, Kernel]:
    """Return the built library's kernels whose names contain ``part``."""
    codes = [code for code in fatbins() if part.encode() in code]
    kernels = [one for code in codes for one in disassemble(code, architecture).values()]
    return {one.name: one for one in kernels if part in one.name}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--architecture", default="sm_90")
    parser.add_argument("--file", type=Path, help="a cubin or fatbin to read instead of the library")
    parser.add_argument("--show", action="store_true", help="print the instructions too")
    parser.add_argument("kernel", nargs="*", help="a substring of a kernel name")
    arguments = parser.parse_args()
    if arguments.file:
        kernels = disassemble(arguments.file.read_bytes(), arguments.architecture, arguments.file.suffix)
    else:
        kernels = built(architecture=arguments.architecture)
    for name, kernel in sorted(kernels.items()):
        if arguments.kernel and not any(part in name for part in arguments.kernel):
            continue
        work = Counter(one.name.split(".")[0] for one in kernel.step if _WORK.match(one.name))
        print(f"{name}: {len(kernel.step)} of {len(kernel.code)} instructions, {dict(work)}")
        if arguments.show:
            for one in kernel.step:
                print(f"  {one.address:05x} {one.predicate:5} {one.name} {one.operands}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
