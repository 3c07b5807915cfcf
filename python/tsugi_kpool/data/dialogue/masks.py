"""Replace the numbers and addresses in a chat that a trained model must not give away."""

import re
from collections.abc import Iterator

from ..rows.report import Report, require

_MAIL = re.compile(r"(?<![\w.+%-])[\w.+%-]{1,64}@[\w-]{1,63}(?:\.[\w-]{1,63})+")
_DEGREES = r"""\d{1,3}(?:[.,]\d+)? ?° ?(?:\d\d?(?:[.,]\d+)? ?['′’] ?)?(?:\d\d?(?:[.,]\d+)? ?(?:["″”]|'') ?)?"""
_DECIMAL = r"[-−+]?\d{1,3}\.\d{3,}"
_LOCATION = re.compile(
    r"https?://(?:maps\.(?:google|apple)\.|maps\.app\.goo\.gl|(?:www\.)?(?:google\.[a-z.]{2,6}|goo\.gl)/maps)\S*"
    rf"|(?<![\d.])(?:{_DEGREES}[NS][,; ]*{_DEGREES}[EWO]|{_DECIMAL}°? ?[NS]?(?:[,;/] ?| |%2C){_DECIMAL}°?(?: ?[EW]\b)?)"
)
#: The start of an IBAN, and the text that may be its rest.
_IBAN = re.compile(r"\b[A-Za-z]{2}\d\d(?=((?:[ -]?[A-Za-z0-9]){11,30}))")
#: Digits in groups. Amounts such as 1,250,000 have commas, and times have colons.
_DIGITS = re.compile(r"(?<![\d+])[+(]?\d(?:[^\S\n]?[-‐‑–./()]?[^\S\n]?\d){6,}")
_DATE = r"(?:\d\d?[-./] ?\d\d?[-./] ?(?:19|20)\d\d|(?:19|20)\d\d[-./]\d\d?[-./]\d\d?|\d\d?[./]\d\d?[./]\d\d)"
_YEAR = r"(?:1[89]|20)\d\d"
_CLOCK = r"\d\d?\.[0-5]\d"
#: Dates, perhaps before an hour, ranges of years and of times, and round amounts.
_HARMLESS = re.compile(
    rf"\(?(?:{_DATE}(?: ?[-–] ?{_DATE}| \d\d?)?|{_YEAR} ?[-–/] ?{_YEAR}|{_CLOCK} ?[-–] ?{_CLOCK}|"
    r"[1-9]\d{0,2}[. ]\d{3}[. ]000)"
)
_CARD_DIGITS = range(13, 20)
#: The start and the end of a part of a text, and what it is.
Span = tuple[int, int, str]


def masked(text: str, where: str, report: Report) -> str:
    """Each kind is searched in what the earlier ones have left, so that no number is masked only in part."""
    for find in (_addresses, _locations, _accounts, _phones, _numbers):
        pieces, position = list[str](), 0
        for start, end, kind in find(text):
            if start >= position:
                pieces += [text[position:start], f"[{kind}]"]
                position = end
                report.add("masked", kind, "see --keep-personal-data", where)
        text = "".join([*pieces, text[position:]])
    return text


def _addresses(text: str) -> Iterator[Span]:
    return ((*match.span(), "mail address") for match in _MAIL.finditer(text))


def _locations(text: str) -> Iterator[Span]:
    return ((*match.span(), "location") for match in _LOCATION.finditer(text))


def _accounts(text: str) -> Iterator[Span]:
    """Words may follow an IBAN, so its checksum and its country's length decide where it ends."""
    for match in _IBAN.finditer(text):
        iban = require("stdnum.iban", "dialogue")
        ends = range(match.end(1), match.end(), -1)
        if end := next(
            (end for end in ends if text[end - 1].isalnum() and iban.is_valid(text[match.start() : end])), 0
        ):
            yield match.start(), end, "account number"


def _phones(text: str) -> Iterator[Span]:
    """Find the phone numbers that name their country."""
    if "+" in text or "＋" in text:
        matches = require("phonenumbers", "dialogue").PhoneNumberMatcher(text, region=None)
        yield from ((match.start, match.end, "phone number") for match in matches)


def _numbers(text: str) -> Iterator[Span]:
    """National phone and account numbers have no form in common, so every number of seven digits or more is masked."""
    for match in _DIGITS.finditer(text):
        if not _HARMLESS.fullmatch(match[0]):
            yield *match.span(), _kind_of(match[0])


def _kind_of(number: str) -> str:
    digits = "".join(str(int(each)) for each in number if each.isdecimal())
    if (
        len(digits) in _CARD_DIGITS
        and not number.startswith("+")
        and require("stdnum.luhn", "dialogue").is_valid(digits)
    ):
        return "card number"
    return "phone number" if number.startswith(("+", "(", "0")) else "number"
