"""Rewrites of the output layer and the loss."""
