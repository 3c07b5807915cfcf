"""What a rewrite is, and what it knows of a call."""
