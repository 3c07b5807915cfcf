"""Generates licenses/: the licence texts and the SBOM of the code linked into the wheel's native library.

    .venv/bin/python tools/third_party.py [--check]

Both files are derived reproducibly from Cargo.lock and the licence files of the crates and torch. ``--check`` writes
nothing and fails if they are out of date. Build-time crates, such as procedural macros, are excluded.
"""

from __future__ import annotations

import argparse
import importlib.metadata
import json
import re
import subprocess
import sys
import uuid
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TEXTS, BILL = ROOT / "licenses" / "THIRD-PARTY.txt", ROOT / "licenses" / "sbom.cdx.json"
TARGETS = ("x86_64-unknown-linux-gnu", "x86_64-pc-windows-gnu")
LICENCE_FILES = re.compile(r"(licen[cs]e|copying|copyright|notice|unlicense)", re.IGNORECASE)

HEAD = """\
What the native library of tsugi-kpool has inside, and under which licences
===========================================================================

Where a project offers the Apache License 2.0 among others, that is the licence chosen here. Its text is in the file
LICENSE beside this one.

Under the Apache License 2.0
----------------------------

Rust's standard library (https://www.rust-lang.org)
{apache}

Under other licences, with their texts
--------------------------------------
"""


def crates() -> tuple[dict, dict[str, dict], dict[str, list[str]]]:
    """Return the root crate, its linked dependencies by ID, and the dependency graph."""
    command = [
        "cargo",
        "metadata",
        "--format-version",
        "1",
        "--locked",
        *(f"--filter-platform={each}" for each in TARGETS),
    ]
    done = subprocess.run([*command, "--features", "extension,cuda"], cwd=ROOT, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"cargo metadata failed: {done.stderr.strip()}")
    metadata = json.loads(done.stdout)
    packages = {package["id"]: package for package in metadata["packages"]}
    nodes = {node["id"]: node for node in metadata["resolve"]["nodes"]}
    root = metadata["resolve"]["root"]
    needs: dict[str, list[str]] = {}
    waiting = [root]
    while waiting:
        name = waiting.pop()
        if name in needs:
            continue
        linked = (d["pkg"] for d in nodes[name]["deps"] if any(kind["kind"] is None for kind in d["dep_kinds"]))
        needs[name] = [other for other in linked if not is_macro(packages[other])]
        waiting += needs[name]
    for own in [name for name in needs if name != root and packages[name]["source"] is None]:  # workspace crates
        needs[root] = [name for name in needs[root] if name != own] + needs.pop(own)
    order = sorted(needs, key=lambda name: (packages[name]["name"], packages[name]["version"]))
    return packages[root], {name: packages[name] for name in order if name != root}, needs


def is_macro(package: dict) -> bool:
    return any("proc-macro" in target["kind"] for target in package["targets"])


def under_apache(package: dict) -> bool:
    """Whether one may choose the Apache License 2.0; "A/B" is an old spelling of "A OR B"."""
    expression = package["license"] or ""
    return "Apache-2.0" in re.split(r" OR |/", expression)


def texts_of(package: dict, others: list[dict]) -> str:
    """Return a crate's licence files, or those of a crate from the same repository if it ships none."""
    for candidate in [package, *(o for o in others if o["repository"] == package["repository"])]:
        folder = Path(candidate["manifest_path"]).parent
        files = sorted(f for f in folder.iterdir() if f.is_file() and LICENCE_FILES.match(f.name))
        if files:
            return "\n\n".join(file.read_text().strip() for file in files)
    sys.exit(f"{package['name']} {package['version']} ships no licence text: add it to tools/third_party.py.")


def torch_licence() -> str:
    """Return PyTorch's own licence without its bundled projects', since only its headers are compiled in."""
    files = importlib.metadata.files("torch") or []
    text = next(file for file in files if file.name == "LICENSE" and "dist-info" in str(file)).locate().read_text()
    return text.partition("The PyTorch repository and source distributions bundle")[0].strip()


def third_party(packages: list[dict]) -> str:
    apache = [package for package in packages if under_apache(package)]
    rest = [package for package in packages if not under_apache(package)]
    sections = [("PyTorch's headers", "https://pytorch.org", "BSD-3-Clause", torch_licence())]
    sections += [(f"{p['name']} {p['version']}", p["repository"], p["license"], texts_of(p, packages)) for p in rest]
    text = HEAD.format(apache="\n".join(f"{p['name']} {p['version']} ({p['repository']})" for p in apache))
    for name, address, licence, body in sections:
        title = f"{name}: {licence} ({address})"
        lines = "\n".join(line.rstrip() for line in body.splitlines())
        text += f"\n\n{title}\n{'-' * len(title)}\n\n{lines}\n"
    return text


def bill(root: dict, packages: dict[str, dict], needs: dict[str, list[str]]) -> str:
    """Return a CycloneDX SBOM, without a timestamp so that it is reproducible."""
    lock = (ROOT / "Cargo.lock").read_text()
    sums = {
        (name, version): checksum
        for name, version, checksum in re.findall(
            r'name = "([^"]+)"\nversion = "([^"]+)"\nsource = "[^"]+"\nchecksum = "([^"]+)"', lock
        )
    }

    def reference(package: dict) -> str:
        kind = "pypi" if package is root else "cargo"
        return f"pkg:{kind}/{package['name']}@{package['version']}"

    everything = {**packages, root["id"]: root}
    components = [
        {
            "type": "library",
            "bom-ref": reference(package),
            "name": package["name"],
            "version": package["version"],
            "purl": reference(package),
            "hashes": [{"alg": "SHA-256", "content": sums[package["name"], package["version"]]}],
            "licenses": [{"expression": package["license"].replace("/", " OR ")}],
        }
        for package in packages.values()
    ]
    dependencies = [
        {"ref": reference(everything[name]), "dependsOn": sorted({reference(everything[other]) for other in others})}
        for name, others in sorted(needs.items(), key=lambda item: reference(everything[item[0]]))
    ]
    itself = {
        "type": "library",
        "bom-ref": reference(root),
        "name": root["name"],
        "version": root["version"],
        "purl": reference(root),
        "licenses": [{"license": {"id": root["license"]}}],
    }
    content = {"metadata": {"component": itself}, "components": components, "dependencies": dependencies}
    serial = uuid.uuid5(uuid.NAMESPACE_URL, json.dumps(content, sort_keys=True))
    document = {"bomFormat": "CycloneDX", "specVersion": "1.5", "serialNumber": f"urn:uuid:{serial}", "version": 1}
    return json.dumps(document | content, indent=1) + "\n"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if a file is out of date")
    check = parser.parse_args().check
    root, packages, needs = crates()
    outdated = 0
    for file, text in ((TEXTS, third_party(list(packages.values()))), (BILL, bill(root, packages, needs))):
        if file.is_file() and file.read_text() == text:
            continue
        if check:
            print(f"{file.relative_to(ROOT)} is out of date: run tools/third_party.py.", file=sys.stderr)
            outdated = 1
        else:
            file.parent.mkdir(exist_ok=True)
            file.write_text(text)
    return outdated


if __name__ == "__main__":
    sys.exit(main())
