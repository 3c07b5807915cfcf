"""Local SGD and K-of-N pools, with slow networks, stragglers and faults."""
