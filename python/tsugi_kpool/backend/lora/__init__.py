"""The forward passes of PEFT's LoRA layers. ``kinds.py`` lists them.

To add a type of layer, note that a swapped layer must compute what PEFT computes. When in doubt, fall back by returning
a ``Refusal``.

- A LoRA variant that only changes the factors needs a few lines in ``backend/lora/adapters.py``.
- A quantized layer of the form ``base(x) + LoRA(x)`` needs a ``LinearKind`` entry in ``KINDS`` in
  ``backend/lora/kinds.py``.
- Anything else needs a ``Plan`` subclass with ``read``, ``refuse`` and ``compute``, an entry in
  ``backend/lora/kinds.py``, and a row in ``tests/backend/lora/test_backend_kinds.py``. ``backend/lora/convolution.py``
  is the shortest example.

Do not cache parameters between calls, because casts and hot swaps replace them in place. DoRA's norms are the
exception, and are revalidated on every call. ``read_adapters`` in ``backend/core/plan.py`` runs on every call, so
measure ``python -m benches layer --tokens 1`` before and after you change it.
"""
