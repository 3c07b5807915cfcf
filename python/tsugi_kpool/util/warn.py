"""Warnings attributed to the user's code, however many library frames lie in between."""

import sys
import warnings
from types import FrameType

#: Top-level packages whose frames are skipped.
_LIBRARIES = frozenset(
    "tsugi_kpool torch peft transformers accelerate trl lightning pytorch_lightning contextlib functools threading "
    "concurrent".split()
)


def warn_user(message: str, category: type[Warning] = UserWarning) -> None:
    """Issue a warning at the nearest caller outside the libraries.

    A fixed ``stacklevel`` does not work, because a layer's forward is reached through a varying number of frames.
    """
    frame = _user_frame(sys._getframe(1))
    warnings.warn_explicit(
        message,
        category,
        filename=frame.f_code.co_filename,
        lineno=frame.f_lineno,
        module=frame.f_globals.get("__name__") or "<string>",  # with None, Python drops the warning
        registry=frame.f_globals.setdefault("__warningregistry__", {}),
    )


def _user_frame(frame: FrameType) -> FrameType:
    while str(frame.f_globals.get("__name__")).partition(".")[0] in _LIBRARIES and frame.f_back is not None:
        frame = frame.f_back
    return frame  # the outermost frame, if a library started this thread
