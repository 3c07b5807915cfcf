"""What all accelerated layers share: the plan of a call, its counters, and its recomputation."""
