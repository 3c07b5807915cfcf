"""The run log: an elastic run is an append-only log of summed deltas in a store, committed by conditional writes.

``log.py`` defines the stored objects; start reading there. ``aggregator.py`` extends the log, and ``client.py`` follows it for
a worker, and ``reader.py`` for everyone else. The store is a bucket, or a folder behind ``server.py``.
"""

#: The environment variable with the address of a run.
COORDINATOR_VARIABLE = "TSUGI_KPOOL_COORDINATOR"
