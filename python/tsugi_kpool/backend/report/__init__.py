"""The report that ``use_backend`` returns."""
