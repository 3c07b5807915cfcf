"""Compare the answers of a model and of baselines with the expected ones."""
