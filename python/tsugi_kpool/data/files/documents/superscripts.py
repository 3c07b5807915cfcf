"""Tell an exponent from a footnote's mark. As plain digits, both would change the number before them."""

import re

_RAISED = str.maketrans("0123456789+-−", "⁰¹²³⁴⁵⁶⁷⁸⁹⁺⁻⁻")
_EXPONENT = re.compile(r"[-−+]\d+|[2-9]|\d\d+")
#: A number, a parenthesis, a variable or a unit.
_BASE = re.compile(r"(\d|\)|(?<![^\W\d])([^\W\d]|[kcdm]m|ft|in|yd|mi))$")
_MARK = re.compile(r"[\d\s,–*†‡§-]+|[\[(]\w{1,8}[\])]|\d+\)")


def superscript(before: str, raised: str) -> str:
    """Return what is trained of the ``raised`` text that follows ``before``. Endings such as "th" stay as they are."""
    raised = raised.strip()
    if _EXPONENT.fullmatch(raised) and _BASE.search(before):
        return raised.translate(_RAISED)
    return "" if _MARK.fullmatch(raised) else raised
