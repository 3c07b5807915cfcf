"""Prove small launches of the built kernels with SentryWard, which has its own model of PTX: ``make verify-ptx``."""
