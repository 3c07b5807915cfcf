"""Skips the padding of a batch, and computes its common prefixes once (``../base/layout.py``). Outputs are padded.

- ``row.py`` gives the model one row of tokens. Only this package's attention and recurrences tell the sequences apart,
  so the tokens must interact through nothing else.
- ``blocks.py`` serves all other models and calls. The model gets the padded batch, with its own masks and positions,
  and only the layers that work token by token run packed.

``verification.py`` shows which of the two equals the padded pass, and ``../planning.py`` chooses for each batch.

A GPU shares prefixes, and packs by default, only if that saves a tenth of the tokens. Attention unpacks the row on MPS
and XPU, with attention dropout on a GPU, for head widths that the self-test leaves out, and for a sliding window on a
T4 or in float32 on CUDA. ROCm takes torch's variable-length kernels as CUDA does, if they pass the self-test.
"""
