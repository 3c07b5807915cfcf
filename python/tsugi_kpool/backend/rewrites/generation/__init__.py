"""A step of generation on the CPU, with one operator call for each layer.

Reading a layer's weights empties the CPU's caches, so Python between two matmuls runs several times slower than usual.
So ``layers.py`` first composes a program (``program.py``) for each layer, and ``step.py`` then runs them all. That
happens on every step, so weights, adapters and hooks may change between any two. The model's code is checked with the
prompt, and still computes the embeddings, the positions and the masks.
"""
