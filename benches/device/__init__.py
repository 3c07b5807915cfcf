"""Estimates of a step on a GPU, from a trace on the stand-in."""
