"""Models in GGUF, the file format of llama.cpp and Ollama: their families, their text, the reader and the writers.

Importing this package needs neither torch nor llama.cpp's ``gguf`` package.
"""
