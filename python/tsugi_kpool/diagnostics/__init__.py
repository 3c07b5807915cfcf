"""The metrics that a handle writes to files and reports to experiment trackers."""
