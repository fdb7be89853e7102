"""Names of fields, times, durations, quotes and lists of errors, as Nomad writes them."""

import json
import re
from collections.abc import Sequence
from decimal import Decimal
from functools import lru_cache
from hashlib import sha256
from typing import Final, override

# Nomad's spelling of a field name, derived from ours.

_SPELLINGS: Final = {
    "acl": "ACL",
    "cidr": "CIDR",
    "dns": "DNS",
    "http": "HTTP",
    "id": "ID",
    "ids": "IDs",
    "iops": "IOPS",
    "ip": "IP",
    "mb": "MB",
    "mbits": "MBits",
    "rpc": "RPC",
    "tls": "TLS",
    "ttl": "TTL",
}


def nomad_name(field_name: str) -> str:
    """Return the JSON key for a field: `modify_index` is `ModifyIndex`, `id` is `ID`."""
    words = field_name.split("_")
    return "".join(_SPELLINGS.get(word, word.capitalize()) for word in words)


# A point in time as it is sent: RFC 3339 with up to nine digits, or `null` for none.

NANOSECONDS: Final = 1_000_000_000
IN_NANOSECONDS: Final = "; a duration is in nanoseconds, 1000000000 for a second"
"""Added to the error for a duration that was written as text."""
DURATION_NS_MIN: Final = 1_000_000
"""The shortest plausible duration. Nobody means less than a millisecond, and the threshold catches
numbers of seconds up to eleven days."""
DEADLINE_NS_MIN: Final = 1_000_000_000
"""The shortest plausible deadline. The threshold catches numbers of milliseconds up to eleven days."""
_DAYS_TO_EPOCH: Final = 719_468  # from 0000-03-01, where the calendar below starts
_RFC3339: Final = re.compile(
    r"(\d{4})-(\d\d)-(\d\d)[Tt](\d\d):(\d\d):(\d\d)(?:\.(\d{1,9})\d*)?"
    r"(?:[Zz]|([+-])(\d\d):(\d\d))",
    re.ASCII,
)
_DAYS_IN_MONTH: Final = (31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31)


class Timestamp:
    """Unix nanoseconds; zero means "no time" and is sent as `null`."""

    __slots__ = ("ns",)

    def __init__(self, ns: int) -> None:
        self.ns = ns

    @override
    def __eq__(self, other: object) -> bool:
        return isinstance(other, Timestamp) and other.ns == self.ns

    @override
    def __hash__(self) -> int:
        return hash(self.ns)

    @override
    def __repr__(self) -> str:
        return f"Timestamp({format_rfc3339(self.ns)!r})"


class LocalTimestamp(Timestamp):
    """A time that is sent in the time zone that is `offset_s` seconds ahead of UTC."""

    __slots__ = ("offset_s",)

    def __init__(self, ns: int, offset_s: int) -> None:
        super().__init__(ns)
        self.offset_s = offset_s

    def text(self) -> str | None:
        text = format_rfc3339(self.ns + self.offset_s * NANOSECONDS)
        if text is None or not self.offset_s:
            return text
        hours, minutes = divmod(abs(self.offset_s) // 60, 60)
        return (
            f"{text[:-1]}{'+' if self.offset_s > 0 else '-'}{hours:02d}:{minutes:02d}"
        )


NO_TIME: Final = Timestamp(0)


@lru_cache(maxsize=4096)  # each change of a node encodes all of its events again
def format_rfc3339(ns: int) -> str | None:
    """Return the UTC text of a point in time, `None` for zero.

    Done by hand on integers: a float or a microsecond type would lose digits.
    """
    if ns == 0:
        return None
    seconds, fraction = divmod(ns, NANOSECONDS)
    digits = f".{fraction:09d}".rstrip("0") if fraction else ""
    return f"{_format_second(seconds)}{digits}Z"


@lru_cache(maxsize=4096)  # a busy log has many times within one second
def _format_second(seconds: int) -> str:
    days, second_of_day = divmod(seconds, 86_400)
    year, month, day = _civil_from_days(days)
    hour, rest = divmod(second_of_day, 3600)
    minute, second = divmod(rest, 60)
    return f"{year:04d}-{month:02d}-{day:02d}T{hour:02d}:{minute:02d}:{second:02d}"


def parse_rfc3339(text: str) -> int:
    """Return the Unix nanoseconds of an RFC 3339 text; `ValueError` if it is none."""
    match = _RFC3339.fullmatch(text)
    if match is None:
        raise ValueError(f"expected an RFC 3339 time, found {text[:SHOWN_MAX]!r}")
    year, month, day, hour, minute, second, fraction, sign, *offset = match.groups()
    day_start_s = _day_start_s(year, month, day)
    if day_start_s is None:
        raise ValueError(f"no such day: {text[:SHOWN_MAX]!r}")
    if hour > "23" or minute > "59" or second > "59":
        raise ValueError(f"no such time of day: {text[:SHOWN_MAX]!r}")
    seconds = day_start_s + int(hour) * 3600 + int(minute) * 60 + int(second)
    if sign:
        offset_s = int(offset[0]) * 3600 + int(offset[1]) * 60
        seconds += -offset_s if sign == "+" else offset_s
    ns = seconds * NANOSECONDS
    if fraction:
        ns += int(fraction.ljust(9, "0"))
    # Go's zero time, which some clients send for "none".
    return 0 if year == "0001" else ns


@lru_cache(maxsize=1024)
def _day_start_s(year_text: str, month_text: str, day_text: str) -> int | None:
    """Return when a day began, in Unix seconds; `None` if there is no such day.

    Remembered, as most of the times that come in are of a few days.
    """
    year, month, day = int(year_text), int(month_text), int(day_text)
    if not (1 <= month <= 12 and 1 <= day <= _DAYS_IN_MONTH[month - 1]):
        return None
    is_leap = year % 4 == 0 and (year % 100 != 0 or year % 400 == 0)
    if month == 2 and day == 29 and not is_leap:
        return None
    return _days_from_civil(year, month, day) * 86_400


def _days_from_civil(year: int, month: int, day: int) -> int:
    """Count the days since 1970-01-01; years begin in March so that leap days are last."""
    year -= month <= 2
    era, year_of_era = divmod(year, 400)
    day_of_year = (153 * ((month + 9) % 12) + 2) // 5 + day - 1
    day_of_era = year_of_era * 365 + year_of_era // 4 - year_of_era // 100 + day_of_year
    return era * 146_097 + day_of_era - _DAYS_TO_EPOCH


def _civil_from_days(days: int) -> tuple[int, int, int]:
    """Undo `_days_from_civil`."""
    era, day_of_era = divmod(days + _DAYS_TO_EPOCH, 146_097)
    year_of_era = (
        day_of_era - day_of_era // 1460 + day_of_era // 36_524 - day_of_era // 146_096
    ) // 365
    day_of_year = day_of_era - (
        365 * year_of_era + year_of_era // 4 - year_of_era // 100
    )
    shifted_month = (5 * day_of_year + 2) // 153
    day = day_of_year - (153 * shifted_month + 2) // 5 + 1
    month = shifted_month + 3 if shifted_month < 10 else shifted_month - 9
    return era * 400 + year_of_era + (month <= 2), month, day


# Durations as Go writes and reads them: `1h30m`, `250ms`, `1.5s`.

_UNITS_NS: Final = {
    "ns": 1,
    "us": 1_000,
    "µs": 1_000,
    "μs": 1_000,
    "ms": 1_000_000,
    "s": 1_000_000_000,
    "m": 60_000_000_000,
    "h": 3_600_000_000_000,
}
_MAX_NS: Final = (1 << 63) - 1
CHARACTERS_MAX: Final = 64
"""No sensible duration is longer, and a long text takes long to read."""
_PART: Final = re.compile(r"(\d+\.?\d*|\.\d+)([^\d.]*)", re.ASCII)


def lacks_unit(ns: int, *, is_deadline: bool = False) -> bool:
    """Say whether a duration is so short that it was surely meant in another unit.

    The end of a deadline stops work, or gives it up. One nanosecond passes: people write it for
    "at once" where zero means the default.
    """
    return 1 < ns < (DEADLINE_NS_MIN if is_deadline else DURATION_NS_MIN)


def parse_duration_ns(text: str) -> int:
    """Return nanoseconds; `ValueError` with Go's text if it is no duration."""
    invalid = f'time: invalid duration "{text[:CHARACTERS_MAX]}"'
    if len(text) > CHARACTERS_MAX:
        raise ValueError(invalid)
    sign = -1 if text.startswith("-") else 1
    digits = text[1:] if text[:1] in {"-", "+"} else text
    if digits == "0":
        return 0
    total, position = Decimal(0), 0
    while position < len(digits):
        part = _PART.match(digits, position)
        if part is None:
            raise ValueError(invalid)
        number, unit = part.groups()
        if not unit:
            raise ValueError(f'time: missing unit in duration "{text}"')
        if unit not in _UNITS_NS:
            raise ValueError(f'time: unknown unit "{unit}" in duration "{text}"')
        total += Decimal(number) * _UNITS_NS[unit]
        position = part.end()
    if not digits or total > _MAX_NS:
        raise ValueError(invalid)
    return sign * int(total)


def format_duration(ns: int) -> str:
    """Write whole milliseconds in Go's way: `1h0m0s`, `14.25s`, `250ms`."""
    milliseconds = ns // 1_000_000
    if milliseconds < 1000:
        return f"{milliseconds}ms" if milliseconds else "0s"
    minutes, rest = divmod(milliseconds, 60_000)
    hours, minutes = divmod(minutes, 60)
    seconds = f"{rest / 1000:g}s"
    if hours:
        return f"{hours}h{minutes}m{seconds}"
    return f"{minutes}m{seconds}" if minutes else seconds


# Booleans, as Go's `strconv.ParseBool` reads them

_BOOLEANS: Final = {
    **dict.fromkeys(("1", "t", "T", "TRUE", "true", "True"), True),
    **dict.fromkeys(("0", "f", "F", "FALSE", "false", "False"), False),
}


def parse_bool(text: str) -> bool | None:
    """Return the boolean that Go would read from the text, or `None` if the text is no boolean."""
    return _BOOLEANS.get(text)


# Wildcards, as in `dc*`


class Glob:
    """A pattern in which each `*` matches zero or more characters."""

    __slots__ = ("_inner", "_prefix", "_suffix", "letter_count")

    def __init__(self, label: str) -> None:
        self._prefix, *self._inner, self._suffix = label.split("*")
        self.letter_count = len(label) - label.count("*")

    def matches(self, name: str) -> bool:
        if len(name) < self.letter_count:
            return False
        if not (name.startswith(self._prefix) and name.endswith(self._suffix)):
            return False
        # Each part where it first occurs leaves the most room for those that follow.
        position, end = len(self._prefix), len(name) - len(self._suffix)
        for part in self._inner:
            position = name.find(part, position, end)
            if position < 0:
                return False
            position += len(part)
        return True


# Errors and warnings

SHOWN_MAX: Final = 64
"""Characters of a user's text that an error repeats."""
LONG_SHOWN_MAX: Final = 256
"""Like `SHOWN_MAX`, but for a path or a name that may well be long."""


def quoted(text: str) -> str:
    """Return the whole text in quotes. Never change the format: stored outcomes contain it."""
    return json.dumps(text, ensure_ascii=False)


def excerpt(text: str, characters_max: int = SHOWN_MAX) -> str:
    """Return the start of a user's text in quotes, and in ASCII, which fits a header."""
    return json.dumps(text[:characters_max])


def fault_list(faults: Sequence[str]) -> str:
    """Return the faults as Nomad lists errors; a nested list keeps its two final newlines."""
    if not faults:
        return ""
    head = "1 error" if len(faults) == 1 else f"{len(faults)} errors"
    lines = "".join(f"\n\t* {fault}" for fault in faults)
    return f"{head} occurred:{lines}\n\n"


def host_and_port(ip: str, port: int) -> str:
    return f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}"


def short_digest(text: str) -> str:
    """Return eight hex digits that tell apart texts whose other characters a name cannot hold."""
    return sha256(text.encode(errors="surrogatepass")).hexdigest()[:8]
