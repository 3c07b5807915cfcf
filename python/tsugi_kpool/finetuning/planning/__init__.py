"""From the rows and the options to every setting of a run, without weights."""
