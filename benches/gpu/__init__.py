"""``make gpu``: the checks and benchmarks that need a GPU."""
