"""From the cells of a row to an example: its columns, layout and messages."""
