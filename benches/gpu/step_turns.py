"""The process of one contender in the benchmark of whole steps.

Compiling takes longer than timing. So all contenders first rehearse side by side, on two layers of each model, and then
take the GPU in turns. File locks order them, because the system releases those of a process that has crashed.
"""

import argparse
import contextlib
import fcntl
import importlib
import os
from collections.abc import Iterator

from benches.gpu import workloads

#: These are timed before the other contenders, which a stage's time limit may cut off.
_FIRST = (workloads.OURS, workloads.UNSLOTH)


@contextlib.contextmanager
def _locked(name: str, kind: int) -> Iterator[None]:
    with open(f"{name}.lock", "w") as file:
        fcntl.flock(file, kind)
        try:
            yield
        finally:
            fcntl.flock(file, fcntl.LOCK_UN)  # a forked process may still have the file open


def beside_others() -> contextlib.AbstractContextManager[None]:
    """Nothing is timed while any process is within this block."""
    return _locked("gpu", fcntl.LOCK_SH)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("contender", choices=workloads.CONTENDERS)
    parser.add_argument("base", choices=[*workloads.BASES, "all"])
    parser.add_argument("--tiny", action="store_true")
    options = parser.parse_args()
    setups = [setup for setup in workloads.SETUPS if options.base in (setup.base, "all")]

    with contextlib.ExitStack() as stack:
        if options.contender in _FIRST:
            stack.enter_context(_locked("first", fcntl.LOCK_SH))

        with beside_others():
            if options.contender == workloads.UNSLOTH:  # which must precede transformers and TRL, to patch them
                os.environ["UNSLOTH_DISABLE_STATISTICS"] = "1"
                importlib.import_module("unsloth")
            from benches.gpu.steps import Contender

            contender = Contender(options.contender, options.tiny)
            setups = [setup for setup in setups if contender.run(setup, is_rehearsal=True)]

        if options.contender not in _FIRST:
            stack.enter_context(_locked("first", fcntl.LOCK_EX))
        with _locked("gpu", fcntl.LOCK_EX):
            for setup in setups:
                contender.run(setup, is_rehearsal=False)


if __name__ == "__main__":
    main()
