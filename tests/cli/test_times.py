"""Tests how the command line parses the points in time that users type."""

import time

import pytest

from nodestate.cli.times import parse_time
from nodestate.model.text import format_rfc3339, parse_rfc3339

NOW_NS = parse_rfc3339("2026-03-29T09:00:00+02:00")
"""Clocks in Berlin were put forward in the night before."""


@pytest.fixture(autouse=True)
def in_berlin():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("text", "back", "ahead"),
    [
        ("now", "03-29T07:00:00", None),
        ("2h", "03-29T05:00:00", "03-29T09:00:00"),
        ("1d1h30m ago", "03-28T05:30:00", None),
        ("10 minutes ago", "03-29T06:50:00", None),
        ("1 hour 5min 3 secs ago", "03-29T05:54:57", None),
        ("1w 1 day ago", "03-21T07:00:00", None),
        ("in 2d", "03-31T07:00:00", None),
        ("8:15", "03-29T06:15:00", "03-30T06:15:00"),
        ("14:00:05", "03-28T13:00:05", "03-29T12:00:05"),
        ("14:00 UTC", "03-28T14:00:00", "03-29T14:00:00"),
        (" Yesterday  14:00", "03-28T13:00:00", None),
        ("tomorrow", "03-29T22:00:00", None),
        ("2026-01-31", "01-30T23:00:00", None),
        ("2026-01-31 14:00", "01-31T13:00:00", None),
        ("2026-01-31T14:00-05:00", "01-31T19:00:00", None),
        ("2026-01-31T14:00:00.25Z", "01-31T14:00:00.25", None),
    ],
)
def test_a_time_is_read_in_the_local_zone(text, back, ahead):
    assert format_rfc3339(parse_time(text, NOW_NS)) == f"2026-{back}Z"
    later_ns = parse_time(text, NOW_NS, is_ahead=True)
    assert format_rfc3339(later_ns) == f"2026-{ahead or back}Z"


@pytest.mark.parametrize(
    "text",
    [
        *("", "14", "ago", "in", "utc", "25:00", "2026-02-30", "in 2h ago", "-2h"),
        *("99999d", "0001-01-01T00:00:00Z", "9999-01-01", "yesterday14:00", "٢h"),
        *("1 month ago", "1 2h"),
    ],
)
def test_an_invalid_time_is_refused(text):
    with pytest.raises(ValueError):  # noqa: PT011  the flag has the message
        parse_time(text, NOW_NS)


@pytest.mark.sweep
@pytest.mark.parametrize("line", ["node status -at", "history -since", "diff -from"])
@pytest.mark.parametrize(
    ("typed", "count"), [("06:03", 1), ("2023-11-14", 1), ("06:03Z", 0), ("2h", 0)]
)
async def test_a_time_without_a_zone_gets_a_note_that_it_is_local(
    run, line, typed, count
):
    ran = await run(line, typed)

    assert ran.err.count("is local time (CET)") == count
    assert ("2023-11-14T05:03:00Z" in ran.err) == (typed == "06:03")
