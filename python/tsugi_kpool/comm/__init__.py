"""Communication between ranks: process groups, liveness, consistency checks and quantized collectives."""
