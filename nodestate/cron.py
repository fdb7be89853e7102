"""Cron specs as Nomad reads them, and their next launch.

cronsim does the calendar. This module adds what Nomad's dialect has beyond Debian's: the
year, `?`, `15W`, whole names and `@daily`. Times are Unix seconds.
"""

import re
from calendar import FRIDAY, SATURDAY, SUNDAY, monthrange
from collections.abc import Generator, Iterable, Iterator
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

YEARS: Final = range(1970, 2100)
"""The years that Nomad knows; there is no launch after them."""

_ALIASES: Final = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@hourly": "0 * * * *",
}
_FIELDS: Final = (
    "second", "minute", "hour", "day-of-month", "month", "day-of-week", "year",
)  # fmt: skip
_NAMES: Final = {
    "month": (
        "", "JANUARY", "FEBRUARY", "MARCH", "APRIL", "MAY", "JUNE", "JULY", "AUGUST",
        "SEPTEMBER", "OCTOBER", "NOVEMBER", "DECEMBER",
    ),
    "day-of-week": (
        "SUNDAY", "MONDAY", "TUESDAY", "WEDNESDAY", "THURSDAY", "FRIDAY", "SATURDAY",
    ),
}  # fmt: skip
_NEAREST_WEEKDAY: Final = re.compile(r"([0-9]{1,2})W")
_YEAR: Final = re.compile(r"(?:\*|([0-9]{4})(?:-([0-9]{4}))?)(?:/([1-9][0-9]?))?")
_SOME_TIME: Final = datetime.combine(date(YEARS[0], 1, 1), time())


class _Cron(NamedTuple):
    """A spec's fields in cronsim's dialect, and its years in ascending order."""

    seconds: str
    minutes: str
    hours: str
    days: str
    months: str
    weekdays: str
    years: list[int]


def spec_fault(spec: str) -> str:
    """Return why a spec cannot be read, in Nomad's words; `""` if it can."""
    try:
        _parse(spec)
    except ValueError as error:
        return str(error)
    return ""


def find_zone(name: str) -> ZoneInfo | None:
    """Return a time zone of the system or of the `tzdata` package, `None` if unknown."""
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError):
        return None


def utc_offset_s(zone: ZoneInfo, at_s: int) -> int:
    offset = datetime.fromtimestamp(at_s, zone).utcoffset()
    return 0 if offset is None else int(offset.total_seconds())


def next_launch_s(
    specs: Iterable[str], zone: ZoneInfo, after_s: int
) -> Generator[None, None, int | None]:
    """Return the first time after `after_s` that a valid spec names, `None` for never.

    A time that the clock leaves out is skipped. One that comes twice counts the first time,
    unless the spec names every hour.
    """
    first_s = None
    for spec in specs:
        at_s = yield from _next_s(_parse(spec), zone, after_s + 1)
        if at_s is not None and (first_s is None or at_s < first_s):
            first_s = at_s
    return first_s


def _next_s(
    cron: _Cron, zone: ZoneInfo, from_s: int
) -> Generator[None, None, int | None]:
    """Find a time of day, then a day, until the two agree: a few times a year at most."""
    while True:
        yield
        times = CronSim(
            f"{cron.seconds} {cron.minutes} {cron.hours} * * *",
            datetime.fromtimestamp(from_s - 1, zone),
        )
        at = next(times)
        day = min(_first_days(cron, at.date()), default=date.max)
        year = next((one for one in cron.years if one >= day.year), None)
        if year is None:
            return None
        day = max(day, date(year, 1, 1))
        if day > at.date():
            from_s = int(datetime.combine(day, time(), zone).timestamp())
        elif at.fold and len(times.hours) < 24:
            from_s = int(at.timestamp()) + 3600 - 60 * at.minute - at.second
        else:
            return int(at.timestamp())


def _first_days(cron: _Cron, start: date) -> Iterator[date]:
    """Yield the first day from `start` on for each rule; one day field is enough."""
    rules: list[Iterable[date]] = []
    if cron.weekdays != "*":
        rules.append(_days(f"* {cron.months} {cron.weekdays}", start))
    if cron.weekdays == "*" or cron.days != "*":
        terms = cron.days.split(",")
        plain = [one for one in terms if not _NEAREST_WEEKDAY.fullmatch(one)]
        if plain:
            rules.append(_days(f"{','.join(plain)} {cron.months} *", start))
        rules += (
            map(
                _nearest_weekday,
                _days(f"{one[:-1]} {cron.months} *", start.replace(day=1)),
            )
            for one in terms
            if one not in plain
        )
    for days in rules:
        yield next((day for day in days if day >= start), date.max)


def _days(fields: str, start: date) -> Iterator[date]:
    before = datetime.combine(start, time()) - timedelta(seconds=1)
    with suppress(CronSimError):  # the 31st of February
        yield from (at.date() for at in CronSim(f"0 0 {fields}", before))


def _nearest_weekday(day: date) -> date:
    """Return the nearest of Monday to Friday in the same month."""
    if day.weekday() == SATURDAY:
        return day + timedelta(2 if day.day == 1 else -1)
    if day.weekday() == SUNDAY:
        is_last = day.day == monthrange(day.year, day.month)[1]
        return day + timedelta(FRIDAY - SUNDAY if is_last else 1)
    return day


def _parse(spec: str) -> _Cron:
    """Read five fields, six with the year, or seven with the second; ignore any further."""
    fields = _ALIASES.get(spec.strip(), spec).split()[: len(_FIELDS)]
    if len(fields) < 5:
        raise ValueError("missing field(s)")
    if len(fields) < len(_FIELDS):
        fields = ["0", *fields, "*"][: len(_FIELDS)]
    terms = [
        list(dict.fromkeys(_term(name, one) for one in field.split(",")))
        for name, field in zip(_FIELDS, fields, strict=True)
    ]
    seconds, minutes, hours, days, months, weekdays, _ = map(",".join, terms)
    years = sorted({year for term in terms[-1] for year in _years(term)})
    return _Cron(seconds, minutes, hours, days, months, weekdays, years)


def _term(field: str, written: str) -> str:
    """Return one item of a field's list in cronsim's dialect, or raise `ValueError`."""
    term = "*" if written == "?" else written.upper()
    for number, name in enumerate(_NAMES.get(field, ())):
        if name:
            term = re.sub(
                f"(?<![A-Z0-9])({name}|{name[:3]})(?![0-9])", str(number), term
            )
    if field == "day-of-week":
        # cronsim counts on to 7, which is Sunday again.
        term = re.sub(r"^([0-6])/", r"\1-6/", term)
    if not _is_valid(field, term):
        raise ValueError(f"syntax error in {field} field: '{written}'")
    return term


def _is_valid(field: str, term: str) -> bool:
    if field == "year":
        return bool(_years(term))
    nearest = _NEAREST_WEEKDAY.fullmatch(term) if field == "day-of-month" else None
    alone = ["1"] * 6
    alone[_FIELDS.index(field)] = nearest[1] if nearest else term
    try:
        CronSim(" ".join(alone), _SOME_TIME)
    except (CronSimError, AssertionError):  # it asserts that `5L/2` is a number
        return False
    return True


def _years(term: str) -> range:
    """Return the years that a term names; none if it cannot be read."""
    found = _YEAR.fullmatch(term)
    if found is None:
        return range(0)
    first, last, step = found.groups()
    start = int(first or YEARS[0])
    end = int(last or (first if first and not step else YEARS[-1]))
    return (
        range(start, end + 1, int(step or 1))
        if start in YEARS and end in YEARS
        else range(0)
    )
