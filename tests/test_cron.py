"""Cron specs beyond the recorded ones; `compat/test_batch.py` has those."""

import zoneinfo
from datetime import datetime

import pytest
from hypothesis import example, given, strategies as st

from nodestate.cron import find_zone, next_launch_s, spec_fault
from tests.steps import finish

NOW = "2026-12-24T18:07:16Z"


def seconds(text):
    return int(datetime.fromisoformat(text).timestamp())


def launches(spec, count, after=NOW, zone="UTC"):
    found, at_s = [], seconds(after)
    while len(found) < count:
        at_s = finish(next_launch_s([spec], find_zone(zone), at_s))
        if at_s is None:
            break
        found.append(datetime.fromtimestamp(at_s, find_zone(zone)).isoformat())
    return found


@pytest.mark.parametrize(
    ("spec", "days"),
    [
        ("0 0 LW * *", ["2026-12-31", "2027-01-29"]),
        ("0 0 1W 5 *", ["2027-05-03", "2028-05-01"]),
        ("0 0 31W 1,2 *", ["2027-01-29", "2028-01-31"]),
        ("0 0 27W * *", ["2026-12-28", "2027-01-27"]),
        ("0 0 3,16W * *", ["2027-01-03", "2027-01-15"]),
        ("0 0 * january monday", ["2027-01-04", "2027-01-11"]),
        ("0 0 * * friL", ["2026-12-25", "2027-01-29"]),
        ("0 0 * * 1/2", ["2026-12-25", "2026-12-28"]),
        ("0 0 */10 * SAT", ["2026-12-26", "2026-12-31"]),
        ("0 0 31 2 MON", ["2027-02-01", "2027-02-08"]),
        ("0 0 29 2 * 2027-2040/3", ["2036-02-29"]),
        ("0 0 1 1 * 2098/1", ["2098-01-01", "2099-01-01"]),
        ("0 0 30W 2 *", []),
        ("@daily", ["2026-12-25", "2026-12-26"]),
    ],
)
def test_days_are_those_of_nomad(spec, days):
    assert [one[:10] for one in launches(spec, 2)] == days


@pytest.mark.parametrize(
    ("spec", "after", "times"),
    [
        ("30 2 * * *", "2027-10-31T00:00+02:00", ["31T02:30:00+02", "01T02:30:00+01"]),
        ("30 2 * * *", "2027-10-31T02:10+01:00", ["01T02:30:00+01", "02T02:30:00+01"]),
        ("30 * * * *", "2027-10-31T02:00+02:00", ["31T02:30:00+02", "31T02:30:00+01"]),
        ("30 2 * * *", "2027-03-27T00:00+01:00", ["27T02:30:00+01", "29T02:30:00+02"]),
        ("30 * * * *", "2027-03-28T01:00+01:00", ["28T01:30:00+01", "28T03:30:00+02"]),
    ],
)
def test_a_change_of_the_clock_doubles_no_fixed_time_and_pauses_no_hourly_job(
    spec, after, times
):
    assert [one[8:22] for one in launches(spec, 2, after, "Europe/Berlin")] == times


def test_a_day_without_midnight_has_its_other_launches():
    found = launches("0 0,1 5 9 *", 1, zone="America/Santiago")

    assert found == ["2027-09-05T01:00:00-03:00"]


def test_a_time_that_the_clock_always_leaves_out_takes_a_few_steps_a_year():
    steps = next_launch_s(["* * 2 * 3 0L *"], find_zone("Europe/Berlin"), seconds(NOW))

    assert len(list(steps)) < 3 * (2100 - 2026)


@pytest.mark.parametrize(
    ("spec", "field", "term"),
    [
        ("60 * * * * * *", "second", "60"),
        ("1,R * * * *", "minute", "R"),
        ("*/0 * * * *", "minute", "*/0"),
        ("* 5-1 * * *", "hour", "5-1"),
        ("* * 32W * *", "day-of-month", "32W"),
        ("* * * 1JAN *", "month", "1JAN"),
        ("* * * * 1#2/2", "day-of-week", "1#2/2"),
        ("* * * * monkey", "day-of-week", "monkey"),
        ("* * * * ²L", "day-of-week", "²L"),
        ("* * * * * 2100", "year", "2100"),
    ],
)
def test_a_fault_names_its_field(spec, field, term):
    assert spec_fault(spec) == f"syntax error in {field} field: '{term}'"


WRITTEN = "* * * ? 0 1 2 5 7 29 31 L LW 5L 30W 1W 1#5 */7 2/3 1-4 L/2 FEB 2031 - / #"
TERMS = st.sampled_from(WRITTEN.split())
FIELDS = st.lists(TERMS, min_size=1, max_size=2).map(",".join)
ZONES = ("UTC", "Europe/Berlin", "Australia/Lord_Howe", "America/Havana")


@given(st.lists(FIELDS, min_size=5, max_size=7).map(" ".join), st.sampled_from(ZONES))
@example("0 0 L/2,30W 2 1#5", "America/Havana")
def test_a_spec_without_a_fault_has_a_later_launch_or_none(spec, zone):
    if not spec_fault(spec):
        at_s = finish(next_launch_s([spec], find_zone(zone), seconds(NOW)))

        assert at_s is None or at_s > seconds(NOW)


@pytest.mark.parametrize("name", ["", "Mars", "Europe", "../x", "/x", "a\0", "x" * 999])
def test_what_is_no_zone_is_not_found(name):
    assert find_zone(name) is None


def test_zones_are_known_on_a_machine_without_any():
    zoneinfo.reset_tzpath(())
    zoneinfo.ZoneInfo.clear_cache()
    try:
        found = launches("0 0 * * *", 1, zone="Asia/Kathmandu")
    finally:
        zoneinfo.reset_tzpath()

    assert found == ["2026-12-25T00:00:00+05:45"]
