"""Read times as programs and locales write them. They serve only to order messages and to find pauses."""

import calendar
import datetime
import itertools
import re
from collections.abc import Sequence

DATE = r"(?<![\d:])(\d{1,4}) ?[-/.年] ?(\d{1,2}) ?[-/.月] ?(\d{1,4})(?![\d:])"
CLOCK = r"(?<!\d)(\d{1,2})[:.h](\d\d)(?:[:.](\d\d(?:\.\d+)?))?"
_AFTERNOON = re.compile(r"(?<![a-z])(p\.?\s?m|nachm|abends|da tarde|da noite|ös)|오후|下午|中午|晚上|傍晚|午後|م", re.I)
_MORNING = re.compile(r"(?<![a-z])(a\.?\s?m|vorm|nachts|da madrugada|öö)|오전|上午|凌晨|午前|ص", re.I)
_MONTHS = "jan feb mar apr may jun jul aug sep oct nov dec".split()
#: Such as 01-Mar-26, 1 March 2026 and March 1, 2026.
_NAMED_DATE = re.compile(
    rf"(?:(?P<before>\d\d?)\W+)?(?P<month>{'|'.join(_MONTHS)})[a-z]*\W+"
    r"(?(before)|(?P<after>\d\d?)\W+)(?P<year>\d{2,4})",
    re.IGNORECASE,
)
#: The years 1982 to 2064, as a spreadsheet counts their days.
_SERIAL_DAYS = (30_000, 60_000)
#: The places of the year, the month and the day.
_ORDERS = ((2, 1, 0), (2, 0, 1), (0, 1, 2))


def read_times(stamps: Sequence[str]) -> list[float | None]:
    """Return seconds. Of the orders of day and month, it takes the one in which time runs most evenly."""
    numbers = [_as_number(stamp) for stamp in stamps]
    parts = [None if number is not None else _parts_of(stamp) for number, stamp in zip(numbers, stamps)]
    if not any(parts):
        return numbers

    readings = [[_seconds(*each, order) if each else None for each in parts] for order in _ORDERS]
    return min(readings, key=_unevenness)


def _as_number(stamp: str) -> float | None:
    """Read Unix time in seconds, or in thousandths or millionths of them, or the days of a spreadsheet."""
    if not re.fullmatch(r"[0-9]{1,19}(\.[0-9]*)?", stamp):
        return None
    seconds = float(stamp)
    if _SERIAL_DAYS[0] < seconds < _SERIAL_DAYS[1] and "." in stamp:
        return seconds * 86_400
    while seconds > 1e11:
        seconds /= 1000
    return seconds


def _parts_of(stamp: str) -> tuple[tuple[int, ...], float] | None:
    """Return the three numbers of a date, and the seconds of its day."""
    stamp = _NAMED_DATE.sub(_in_numbers, stamp)
    date = re.search(DATE, stamp)
    if date is None:
        return None

    rest = f"{stamp[: date.start()]} {stamp[date.end() :]}"
    clock = re.search(CLOCK, rest)
    hours, minutes, seconds = map(float, clock.groups("0")) if clock else (0, 0, 0)
    if _AFTERNOON.search(rest):
        hours = hours % 12 + 12
    elif _MORNING.search(rest):
        hours %= 12
    return tuple(map(int, date.groups())), 3600 * hours + 60 * minutes + seconds


def _in_numbers(date: re.Match[str]) -> str:
    year, month = int(date["year"]), _MONTHS.index(date["month"].lower()) + 1
    return f"{year + 2000 * (year < 100)}-{month}-{date['before'] or date['after']}"


def _seconds(numbers: tuple[int, ...], of_day: float, order: tuple[int, int, int]) -> float | None:
    year, month, day = (numbers[place] for place in order)
    try:
        date = datetime.date(year + 2000 * (year < 100), month, day)
    except ValueError:
        return None
    return calendar.timegm(date.timetuple()) + of_day


def _unevenness(times: Sequence[float | None]) -> tuple[int, float]:
    known = [time for time in times if time is not None]
    return len(times) - len(known), sum(abs(later - earlier) for earlier, later in itertools.pairwise(known))
