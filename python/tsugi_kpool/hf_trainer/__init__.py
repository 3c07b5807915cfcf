"""Local SGD and pools under transformers' ``Trainer``. Start reading at ``callback.py``."""

from . import patches as patches
