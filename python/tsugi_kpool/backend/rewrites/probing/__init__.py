"""The means to show that a rewrite equals a model's own code."""
