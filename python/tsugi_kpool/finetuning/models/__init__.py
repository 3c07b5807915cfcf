"""Open a checkpoint, load it on the devices, and run it on batches."""
