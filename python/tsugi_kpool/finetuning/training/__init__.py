"""Train a plan with transformers' ``Trainer``, and report on the result. Start at ``loop.py``."""
