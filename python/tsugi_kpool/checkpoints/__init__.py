"""The saved state of a handle: its schema, its files, and the checks before it is loaded."""
