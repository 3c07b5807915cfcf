"""Matmuls with frozen weights: dense, quantized, and in the output layer."""
