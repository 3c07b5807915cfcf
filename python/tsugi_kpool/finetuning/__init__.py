"""Fine-tuning from data to a checked model: ``finetune``, and what ``train``, ``evaluate``, ``chat`` and ``export`` share.

Start at ``api.py``. That module, ``config.py`` and ``dataset.py`` do not import torch, so bad input is reported at once.
"""
