"""What only the programs and pickles of earlier releases need: old functions, operators and import paths."""
