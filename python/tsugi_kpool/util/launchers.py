"""What the environment says about the launcher of this process."""

import os

#: The variables in which torchrun and the implementations of MPI give the number of processes.
_SIZES = ("WORLD_SIZE", "PMI_SIZE", "OMPI_COMM_WORLD_SIZE", "MV2_COMM_WORLD_SIZE")


def size_variable() -> str | None:
    """Return the variable by which a launcher has started several processes, if one has."""
    sizes = {name: os.environ.get(name, "") for name in _SIZES}
    return next((name for name, size in sizes.items() if size.isdecimal() and int(size) > 1), None)
