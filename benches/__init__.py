"""Benchmarks against PEFT and plain torch: ``python -m benches`` lists them."""

import sys
from pathlib import Path

# Keeps the import paths of earlier releases, such as `benches.link`.
__path__ += [str(Path(__file__).parent / folder) for folder in ("kernels", "training")]
# For the package `support`, which the benchmarks share with the tests.
sys.path.append(str(Path(__file__).resolve().parents[1] / "tests"))
