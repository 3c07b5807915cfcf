"""The text side of a GGUF model: pre-tokenizers, and chat templates in Jinja and in Go."""
