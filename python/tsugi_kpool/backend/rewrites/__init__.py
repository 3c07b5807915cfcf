"""Rewrites of a whole decoder or encoder of transformers: packing, the chunked head, its layers and the loss.

A rewrite replaces code of the library, so it runs only where it is shown to be equal. That takes two things:

1. The modules and functions involved are the library's own (``provenance.py``).
2. A numerical probe of the model's own code agrees with the rewrite (``probe.py``).

``table.py`` lists the rewrites. ``decisions.py`` applies this rule to them, and again when the model changes.
``passes.py`` and ``model.py`` are the forward passes that ask it.
"""
