"""Rewrites of a whole decoder or encoder of transformers: packing, the chunked head, its layers and the loss.

A rewrite replaces code of the library, so it runs only where it is shown to be equal. That takes two things:

1. The modules and functions involved are the library's own (``provenance.py``).
2. A numerical probe of the model's own code agrees with the rewrite (``probe.py``).

``table.py`` lists the rewrites. ``decisions.py`` applies this rule to them, and again when the model changes.
``passes.py`` and ``model.py`` are the forward passes that ask it.

To add a rewrite, add an entry to ``backend/rewrites/table.py``, with every module name that it needs. That of a layer
is a ``LayerRewrite``. GELU in ``backend/rewrites/layers/elementwise.py`` is the shortest example.

- ``verify`` compares it with the library's code on a twin, and ``decline`` says why one call falls back. Both refuse by
  returning a ``Refusal``, whose remedy the report lists.
- What it draws from a generator must not depend on grad mode or on an earlier pass. Read hooks and other conditions
  that may change before the backward pass through ``repeated`` in ``backend/core/replay.py``.
- Its backward pass must not call a module of the model, whose adapters or mode may have changed. Give it tensors, or a
  copy from ``shallow_copy``. ``tests/backend/test_between_passes.py`` checks that.
- List its operator in ``tests/backend/test_every_architecture.py``, which compares its counts with the profiler.

To give a family fused steps of generation, list it and the names of its parts in the table.
``backend/rewrites/generation/layers.py`` composes each layer from those, and a new kind of step goes into
``src/ops/decode/``. ``backend/rewrites/generation/expert_twins.py`` gives the probe its experts.
"""
