"""Parses cron specs in Nomad's dialect, and computes their next launch time.

The library cronsim does the calendar arithmetic. It is used without time zones, because it assumes
that clocks change by whole hours. This module adds the zones, and what Nomad's dialect has beyond
Debian's: the year, `?`, `15W`, full names of months and days, and `@daily`. Times are Unix seconds.
"""

import os
import re
from bisect import bisect_left
from calendar import FRIDAY, SATURDAY, SUNDAY, monthrange
from collections.abc import Generator, Iterable, Iterator
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

YEARS: Final = range(1970, 2100)
"""The years that Nomad knows; there is no launch after them."""
LOCAL: Final = "Local"
"""The name of this machine's time zone."""

_ALIASES: Final = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@hourly": "0 * * * *",
}
_WEEKDAYS: Final = "day-of-week"
_FIELDS: Final = (
    "second", "minute", "hour", "day-of-month", "month", _WEEKDAYS, "year",
)  # fmt: skip
_NAMES: Final = {
    "month": (
        "", "JANUARY", "FEBRUARY", "MARCH", "APRIL", "MAY", "JUNE", "JULY", "AUGUST",
        "SEPTEMBER", "OCTOBER", "NOVEMBER", "DECEMBER",
    ),
    _WEEKDAYS: (
        "SUNDAY", "MONDAY", "TUESDAY", "WEDNESDAY", "THURSDAY", "FRIDAY", "SATURDAY",
    ),
}  # fmt: skip
_NEAREST_WEEKDAY: Final = re.compile(r"([0-9]{1,2})W")
_WEEKDAY_RANGE: Final = re.compile(r"0*([0-7])(?:-0*([0-7]))?(/[0-9]+)?")
_YEAR: Final = re.compile(r"(?:\*|([0-9]{4})(?:-([0-9]{4}))?)(?:/([1-9][0-9]?))?")
_SOME_TIME: Final = datetime.combine(date(YEARS[0], 1, 1), time())


class _Cron(NamedTuple):
    """A spec's fields in cronsim's dialect, and its years in ascending order.

    A field that was written as only commas is empty here, and matches no time.
    """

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


def weekday_difference(spec: str) -> str:
    """Describe how a valid spec's weekdays differ between here and Nomad; `""` if they do not.

    Nomad reads 7 as 0, and stops at Saturday if a range ends on Sunday.
    """
    written = _items(spec)[_WEEKDAYS]
    if _parse(spec).weekdays == "*":
        return ""
    here, in_nomad = set[int](), set[int]()
    for term in (_with_numbers(_WEEKDAYS, one) for one in written):
        named = CronSim(f"0 0 * * {_term(_WEEKDAYS, term)}", _SOME_TIME).weekdays
        days = {one % 7 for one in named if isinstance(one, int)}
        here |= days
        found = _WEEKDAY_RANGE.fullmatch(term)
        if found is not None and (found[2] or found[3]):
            first, last = int(found[1]) % 7, int(found[2] or 0) % 7 or 6
            days = set(range(first, last + 1, int((found[3] or "/1")[1:])))
        in_nomad |= days
    if here == in_nomad:
        return ""
    ours, theirs = (
        ", ".join(
            _NAMES[_WEEKDAYS][day % 7][:3] for day in range(1, 8) if day % 7 in one
        )
        for one in (here, in_nomad)
    )
    return f"{','.join(written)} names {ours} here, and {theirs} in Nomad"


def find_zone(name: str) -> ZoneInfo | None:
    """Return a time zone of the system or of the `tzdata` package, `None` if unknown."""
    if name == LOCAL:
        return _local_zone(os.environ.get("TZ", "/etc/localtime").removeprefix(":"))
    try:
        return ZoneInfo(name)
    except Exception:  # noqa: BLE001  the name is tried as a path and as a module
        return None


@cache
def _local_zone(name: str) -> ZoneInfo:
    """Return the zone of a name or of a file; as in Nomad, UTC if it cannot be read."""
    if name.startswith("/"):
        with suppress(OSError, ValueError), Path(name).open("rb") as file:
            return ZoneInfo.from_file(file)
    return (name != LOCAL and find_zone(name)) or ZoneInfo("UTC")


def utc_offset_s(zone: ZoneInfo, at_s: int) -> int:
    offset = datetime.fromtimestamp(at_s, zone).utcoffset()
    return 0 if offset is None else int(offset.total_seconds())


def next_launch_s(
    specs: Iterable[str], zone: ZoneInfo, after_s: int
) -> Generator[None, None, int | None]:
    """Return the first time after `after_s` that any of the valid `specs` matches, or `None`.

    This is a generator that yields between steps of the search. A local time that a clock change
    leaves out is skipped. A local time that occurs twice matches only the first time, unless the
    spec matches every hour.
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
    """Return the first Unix time from `from_s` on that `cron` matches in `zone`, or `None`.

    This finds the next matching local time, and then the Unix time at which the clock shows it.
    """
    if not (cron.seconds and cron.minutes and cron.hours and cron.months):
        return None
    is_hourly = len(CronSim(f"0 {cron.hours} * * *", _SOME_TIME).hours) == 24
    while True:
        start = datetime.fromtimestamp(from_s, zone).replace(tzinfo=None, fold=0)
        at = yield from _next_on_wall(cron, start)
        first_s, second_s = _seconds_of(start, zone)
        if is_hourly and from_s < second_s:
            # The clock is about to be put back, and then shows earlier times again.
            change_s = _change_s(zone, first_s, second_s)
            if at is None or _seconds_of(at, zone)[0] >= change_s:
                from_s = change_s
                continue
        if at is None:
            return None
        first_s, second_s = _seconds_of(at, zone)
        if second_s < first_s:  # a clock change skips this local time
            from_s = _change_s(zone, second_s, first_s)
        elif first_s >= from_s:
            return first_s
        elif is_hourly:
            return second_s
        else:  # skip to the end of the local times that occur twice
            from_s = _change_s(zone, first_s, second_s) + second_s - first_s


def _seconds_of(wall: datetime, zone: ZoneInfo) -> tuple[int, int]:
    """Return a local time as Unix time twice: by the UTC offsets before and after a clock change.

    The two results are usually equal. The first is smaller for a local time that occurs twice, and
    larger for a local time that is skipped.
    """
    before, after = (wall.replace(tzinfo=zone, fold=fold) for fold in (0, 1))
    return int(before.timestamp()), int(after.timestamp())


def _change_s(zone: ZoneInfo, before_s: int, after_s: int) -> int:
    """Return the Unix time of the clock change between `before_s` and `after_s`."""
    offset_s = utc_offset_s(zone, after_s)
    span = range(before_s, after_s)
    return before_s + bisect_left(
        span, 1, key=lambda at_s: utc_offset_s(zone, at_s) == offset_s
    )


def _next_on_wall(
    cron: _Cron, start: datetime
) -> Generator[None, None, datetime | None]:
    """Return the first local time from `start` on that `cron` matches, or `None`.

    This alternates between finding a time of day and a day until both match, which takes at most a
    few rounds for each year.
    """
    while True:
        yield
        times = f"{cron.seconds} {cron.minutes} {cron.hours} * * *"
        at = next(CronSim(times, start - timedelta(seconds=1)))
        day = min(_first_days(cron, at.date()), default=date.max)
        year = next((one for one in cron.years if one >= day.year), None)
        if year is None:
            return None
        day = max(day, date(year, 1, 1))
        if day == at.date():
            return at
        start = datetime.combine(day, time())


def _first_days(cron: _Cron, start: date) -> Iterator[date]:
    """Yield the first matching day from `start` on, for each of the spec's rules about days.

    A day has to match only one of the two fields, day-of-month or day-of-week.
    """
    rules: list[Iterable[date]] = []
    if cron.weekdays not in ("*", ""):
        rules.append(_days(f"* {cron.months} {cron.weekdays}", start))
    if cron.weekdays == "*" or cron.days != "*":
        terms = cron.days.split(",") if cron.days else []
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
    with suppress(CronSimError):  # an impossible date, such as the 31st of February
        yield from (at.date() for at in CronSim(f"0 0 {fields}", before))


def _nearest_weekday(day: date) -> date:
    """Return the day from Monday to Friday that is nearest to `day`, within the same month."""
    if day.weekday() == SATURDAY:
        return day + timedelta(2 if day.day == 1 else -1)
    if day.weekday() == SUNDAY:
        is_last = day.day == monthrange(day.year, day.month)[1]
        return day + timedelta(FRIDAY - SUNDAY if is_last else 1)
    return day


def _items(spec: str) -> dict[str, list[str]]:
    """Return the items of each field, without empty ones.

    A spec has five fields, or six with the year, or seven with the second and the year. Further
    fields are ignored.
    """
    fields = _ALIASES.get(spec.strip(), spec).split()[: len(_FIELDS)]
    if len(fields) < 5:
        raise ValueError("missing field(s)")
    if len(fields) < len(_FIELDS):
        fields = ["0", *fields, "*"][: len(_FIELDS)]
    return {
        name: [one for one in field.split(",") if one]
        for name, field in zip(_FIELDS, fields, strict=True)
    }


def _parse(spec: str) -> _Cron:
    terms = [
        list(dict.fromkeys(_term(name, one) for one in items))
        for name, items in _items(spec).items()
    ]
    # If one of the two day fields has `*` among its items, the other field decides the days.
    seconds, minutes, hours, days, months, weekdays, _ = (
        "*" if "*" in one else ",".join(one) for one in terms
    )
    years = sorted({year for term in terms[-1] for year in _years(term)})
    return _Cron(seconds, minutes, hours, days, months, weekdays, years)


def _term(field: str, written: str) -> str:
    """Return one item of a field's list in cronsim's dialect, or raise `ValueError`."""
    term = _with_numbers(field, written)
    if field == _WEEKDAYS:
        # End an open range at 6: cronsim would count on to 7, which is Sunday again.
        term = re.sub(r"^([0-6])/", r"\1-6/", _around_sunday(term))
    if not _is_valid(field, term):
        raise ValueError(f"syntax error in {field} field: '{written}'")
    return term


def _with_numbers(field: str, written: str) -> str:
    term = "*" if written == "?" else written.upper()
    for number, name in enumerate(_NAMES.get(field, ())):
        if name:
            term = re.sub(
                f"(?<![A-Z0-9])({name}|{name[:3]})(?![0-9])", str(number), term
            )
    return term


def _around_sunday(term: str) -> str:
    """Write Sunday as 7 where it ends a range of weekdays, and as 0 where it begins one."""
    found = _WEEKDAY_RANGE.fullmatch(term)
    if found is None or found[2] is None or found[1] <= found[2]:
        return term
    first, last = int(found[1]), int(found[2])
    return f"{first % 7 if last else first}-{last or 7}{found[3] or ''}"


def _is_valid(field: str, term: str) -> bool:
    if field == "year":
        return bool(_years(term))
    nearest = _NEAREST_WEEKDAY.fullmatch(term) if field == "day-of-month" else None
    alone = ["1"] * 6
    alone[_FIELDS.index(field)] = nearest[1] if nearest else term
    try:
        CronSim(" ".join(alone), _SOME_TIME)
    except CronSimError, AssertionError:  # cronsim fails an assertion on `5L/2`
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
