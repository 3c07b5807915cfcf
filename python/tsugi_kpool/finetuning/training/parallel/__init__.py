"""How the ranks of a job and the workers of an elastic run divide the training. Start at ``mode.py``."""
