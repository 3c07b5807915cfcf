"""Open a GGUF file, or a model in Ollama's store, as transformers' classes."""
