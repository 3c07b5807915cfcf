"""Local SGD on the log of an elastic run. ``worker.py`` runs in the training thread, above the client in ``runlog``."""
