"""Elastic training: a run is an append-only log of summed deltas in a store, committed by conditional writes.

``log.py`` defines the stored objects; start reading there. ``aggregator.py`` extends the log. On a worker, ``worker.py`` runs
in the training thread and ``client.py`` in the background. The store is a bucket, or a folder behind ``server.py``.
"""
