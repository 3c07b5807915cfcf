"""The column that an encoder predicts: which it is, and whether it holds labels, sets of labels or numbers."""
