"""Parses times and durations as people type them.

Examples are `14:00`, `yesterday 14:00`, `2h ago`, RFC 3339, and `2d` for 48 hours. No library for
such times is used: they guess at text that they do not understand, and take longer to import than a
command takes to run. Calendar arithmetic is left to `datetime`.
"""

import re
from datetime import date, datetime, time, timedelta, tzinfo
from typing import Final

from nodestate.model.text import NANOSECONDS, parse_duration_ns, parse_rfc3339

FORMS: Final = '14:00, "yesterday 14:00", "2026-01-31 14:00", "2h ago", or RFC 3339'
FORMS_AHEAD: Final = '18:00, "tomorrow 9:00", "2030-01-31 18:00", "in 2h", or RFC 3339'
_YEARS: Final = range(1971, 2262)
"""The years that 64-bit Unix nanoseconds can express, whatever the time zone."""
_DAYS_AWAY: Final = {"yesterday": -1, "today": 0, "tomorrow": 1}
_DURATION: Final = re.compile(
    r"(in )?(?=\d)(?:(\d{1,4})w)?(?:(\d{1,5})d)?(\d[\d.hms]*[hms])?( ago)?", re.ASCII
)
_UNIT: Final = re.compile(
    r"(?<=\d) ?((?:week|day|hour|hr|minute|min|second|sec)s?|[wdhms])(?: (?=\d))?"
)
_DAY_AND_TIME: Final = re.compile(
    r"(yesterday|today|tomorrow|\d{4}-\d\d-\d\d)?(?:(?:^|[ t])(\d\d?:\d\d(?::\d\d)?))?"
    r" ?(z|utc|[-+]\d\d:\d\d)?",
    re.ASCII,
)


def days_as_hours(text: str) -> str:
    """Return a duration as Go and the servers read it: `1d12h` becomes `24h12h`.

    Any other text is returned as it is, so that an error quotes what was typed.
    """
    days = re.fullmatch(r"([0-9]{1,5})d((?:[0-9.]+(?:[nuµμm]?s|m|h))*)", text)
    return f"{int(days[1]) * 24}h{days[2]}" if days else text


def is_local(text: str) -> bool:
    """Say whether the text names a day or a time of day without a zone."""
    found = _DAY_AND_TIME.fullmatch(" ".join(text.lower().split()))
    return found is not None and not found[3]


def parse_time(text: str, now_ns: int, *, is_ahead: bool = False) -> int:
    """Parse a time into Unix nanoseconds, or raise `ValueError`. A time without a zone is local.

    A bare duration or time of day lies in the past: at nine in the morning, `14:00` means
    yesterday. With `is_ahead`, it lies in the future.
    """
    words = " ".join(text.lower().split())
    if words == "now":
        return now_ns
    if found := _DURATION.fullmatch(_UNIT.sub(lambda unit: unit[1][0], words)):
        has_in, weeks, days, rest, has_ago = found.groups()
        if has_in and has_ago:
            raise ValueError(text)
        hours = (int(weeks or 0) * 7 + int(days or 0)) * 24
        away_ns = parse_duration_ns(f"{hours}h{rest or ''}")
        at_ns = now_ns + (away_ns if has_in or (is_ahead and not has_ago) else -away_ns)
    elif (found := _DAY_AND_TIME.fullmatch(words)) and (found[1] or found[2]):
        at_ns = _on_day(found, now_ns // NANOSECONDS, is_ahead=is_ahead) * NANOSECONDS
    else:
        at_ns = parse_rfc3339(words.upper())
    if datetime.fromtimestamp(at_ns // NANOSECONDS).astimezone().year not in _YEARS:
        raise ValueError(text)
    return at_ns


def _on_day(found: re.Match[str], now_s: int, *, is_ahead: bool) -> int:
    """Return the Unix seconds for a matched day, time of day and zone; each may be missing."""
    day_text, time_text, zone_text = found.groups("")
    zone: tzinfo | None = None
    if zone_text:
        offset = zone_text if zone_text[0] in "+-" else "Z"
        zone = time.fromisoformat(f"00:00{offset}").tzinfo
    hour, minute, second, *_ = map(int, f"{time_text or 0}:0:0".split(":"))
    time_of_day = time(hour, minute, second, tzinfo=zone)
    today = datetime.fromtimestamp(now_s, zone).date()

    def on(day: date, days_away: int = 0) -> int:
        # Step by calendar days, not by 24 hours: a day on which clocks change has more or fewer.
        return int(
            datetime.combine(day + timedelta(days_away), time_of_day).timestamp()
        )

    if day_text in _DAYS_AWAY:
        return on(today, _DAYS_AWAY[day_text])
    if day_text:
        return on(date.fromisoformat(day_text))
    if is_ahead:
        return on(today, on(today) <= now_s)
    return on(today, -(on(today) > now_s))
