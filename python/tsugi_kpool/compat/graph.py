"""Keeps programs running that import the former Inductor pass, which fused LoRA layers with the same input."""


def share() -> None:
    """Do nothing. Compiled layers compute the same results without the pass that this function installed."""
