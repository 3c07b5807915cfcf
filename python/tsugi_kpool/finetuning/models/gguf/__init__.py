"""Models in GGUF, the file format of llama.cpp and Ollama: the table of families, and the reader of their files.

Only ``file.py`` and the modules above it need llama.cpp's ``gguf`` package. ``export/gguf`` writes such files.
"""
