"""Replays a decoder's forward and backward pass as CUDA graphs, where the GPU would otherwise wait for Python.

The host still plans each batch. The packed row is then filled up to one of a few sizes (``sizes.py``), so that a graph
serves batches of any shape. A graph belongs to one state of the model (``state.py``). ``capture.py`` makes and checks
it, and ``replay.py`` decides which passes get one.

Two forward passes before one backward pass are right, but each is then replayed twice. Second derivatives raise an
error.
"""
