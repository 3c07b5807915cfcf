"""Fine-tuning from data: what a run learns, and what its result does in Ollama."""
