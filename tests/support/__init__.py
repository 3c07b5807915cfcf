"""Models, workers, mock devices and fault harnesses that the tests and the benchmarks share."""
