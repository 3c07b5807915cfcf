"""Benchmarks against PEFT and plain torch: ``python -m benches`` lists them."""

import sys
from pathlib import Path

# For the package `support`, which the benchmarks share with the tests.
sys.path.append(str(Path(__file__).resolve().parents[1] / "tests"))
