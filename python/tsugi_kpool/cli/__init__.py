"""The subcommands of ``tsugi-kpool``."""

import logging

# On import, bitsandbytes warns about a missing 4-bit CPU kernel. Processes that a command spawns run this line too.
logging.getLogger("bitsandbytes.backends.cpu.ops").setLevel(logging.ERROR)
