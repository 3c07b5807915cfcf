"""The subcommands of ``tsugi-kpool``.

Declare a new command with ``@command``, two examples and its options in ``cli/options.py``, which must not import
torch. Implement ``main(options) -> int`` in ``cli/foo.py``, or in a folder ``cli/foo/`` if it needs several files, and
raise ``CommandError`` for user errors. Then regenerate ``docs/options.md``. An option of ``train`` is a field of
``FinetuneConfig`` in ``finetuning/config.py``, from which its flag is derived.
"""

import logging

# On import, bitsandbytes warns about a missing 4-bit CPU kernel. Processes that a command spawns run this line too.
logging.getLogger("bitsandbytes.backends.cpu.ops").setLevel(logging.ERROR)
