"""Converts Python's durations and times to the forms that servers read."""

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Any

from nodestate.model.text import Timestamp, format_rfc3339

Time = datetime | Timestamp | str
"""A string must be in RFC 3339; a `datetime` without a time zone is in local time."""


def time_text(time: Time) -> str:
    """Return the time in RFC 3339, or "" for `NO_TIME`; a string is returned unchanged."""
    if isinstance(time, Timestamp):
        return format_rfc3339(time.ns) or ""
    return time.astimezone(UTC).isoformat() if isinstance(time, datetime) else time


def in_seconds(duration: float | timedelta) -> float:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def in_nanoseconds(duration: int | timedelta) -> int:
    if isinstance(duration, timedelta):
        return duration // timedelta(microseconds=1) * 1000
    return duration


def duration_text(duration: str | timedelta) -> str:
    if isinstance(duration, timedelta):
        return f"{in_nanoseconds(duration)}ns"
    return duration


def with_plain_times(value: Any) -> Any:
    """Return a body with nanoseconds for each `timedelta`, and a text for each `datetime`."""
    match value:
        case Mapping():
            return {key: with_plain_times(one) for key, one in value.items()}
        case list() | tuple():
            return [with_plain_times(one) for one in value]
        case timedelta():
            return in_nanoseconds(value)
        case datetime():
            return time_text(value)
        case _:
            return value
