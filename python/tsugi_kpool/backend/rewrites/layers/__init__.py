"""Rewrites of single layers: norms, MLPs, attention and recurrences."""
