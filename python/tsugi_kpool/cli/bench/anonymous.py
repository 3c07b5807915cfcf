"""Removes what identifies a user or a machine from error messages, because the results are meant to be shared."""

import contextlib
import getpass
import os
import platform
import re

#: An absolute path of any system, up to the next space or quote.
_PATH = re.compile(r"""(?<![\w/:.])(?:[A-Za-z]:[\\/]|\\\\|~?/)[^\s'"`,;()]+""")


def anonymous(message: str) -> str:
    # The name of the home folder may contain spaces.
    message = message.replace(os.path.expanduser("~") + os.sep, "~/")
    message = _PATH.sub("<path>", message)

    names = {"<host>": platform.node()}
    with contextlib.suppress(ImportError, KeyError, OSError):  # in a container, the user may have no name
        names["<user>"] = getpass.getuser()
    for placeholder, name in names.items():
        if name:
            message = re.sub(rf"(?<!\w){re.escape(name)}(?!\w)", placeholder, message)
    return message
