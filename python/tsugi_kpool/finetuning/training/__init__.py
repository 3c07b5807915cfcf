"""Train a plan with transformers' ``Trainer``, and report on the result. Start at ``loop.py``."""


def __getattr__(name: str) -> object:
    """Resolve the names of the former module ``finetuning.training``."""
    from ...compat.moved import look_up

    return look_up(__name__, name)
