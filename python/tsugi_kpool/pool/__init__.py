"""K-of-N pools: the PEFT method, routing, gradient buffers with their HOLD and FIRE triggers, and export."""

# Whichever module of this package is imported first, this registers KPOOL with PEFT. Release 8068916 also pickled the
# class under this path.
from .tuner import KPoolModel as KPoolModel
