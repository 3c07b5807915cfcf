"""Training steps of whole models: their speed, memory and precision."""
