"""The path under which release 8068916 pickled the configuration of a pool. Only ``pickle`` imports this module."""

from .pool.tuner import KPoolLoraConfig as KPoolLoraConfig
