"""Runs ``python -m benches gpu`` on mock devices (tests/support/stand_in), to cover the GPU-only code. Skips the result
comparisons and the whole models, whose Python code depends on computed values."""

from __future__ import annotations

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from benches.device import layers, main, models, sanitizer, steps  # noqa: E402
from support import stand_in  # noqa: E402

stand_in.pass_self_tests()
layers.Layer.check = lambda *_: None  # type: ignore[method-assign]
models.whole_models = models.families = models.curves = steps.step_table = lambda *_: iter([])  # type: ignore[assignment]
main.self_test = lambda device: {}
main.checks = main.operators = lambda *_: {}
sanitizer.small_calls("cuda")
sys.exit(main.main(["verify", "speed", "--tiny", "--adapters", "1", "--results", sys.argv[1]]))
