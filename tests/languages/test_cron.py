"""Tests cron specs beyond those recorded from Nomad, which `compat/test_batch.py` tests."""

import zoneinfo
from datetime import datetime

import pytest
from hypothesis import assume, example, given, strategies as st

from nodestate.jobspec.batch import validate_parent
from nodestate.languages.cron import find_zone, next_launch_s, spec_fault
from nodestate.model.batch import Periodic
from nodestate.model.job import JobType
from nodestate.planning.launches import NO_TIME_LEFT, next_launch
from tests.planning.works import SECOND_NS, job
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
        ("0 0 1,15, * *", ["2027-01-01", "2027-01-15"]),
        (",0 0,, * ,2, ,1 ,2028", ["2028-02-07", "2028-02-14"]),
        ("0 0 15 * ,", ["2027-01-15", "2027-02-15"]),
        (", * * * *", []),
        ("0 0 , * *", []),
        ("0 0 * * ,", []),
        ("0 0 15 * *,1", ["2027-01-15", "2027-02-15"]),
        ("0 0 15,? * 1", ["2026-12-28", "2027-01-04"]),
        ("0 0 * * 7-1", ["2026-12-27", "2026-12-28"]),
        ("@daily", ["2026-12-25", "2026-12-26"]),
    ],
)
def test_day_expressions_select_the_same_dates_as_in_nomad(spec, days):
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
def test_a_dst_change_repeats_no_fixed_time_and_pauses_no_hourly_job(
    spec, after, times
):
    assert [one[8:22] for one in launches(spec, 2, after, "Europe/Berlin")] == times


@pytest.mark.parametrize(
    ("weekdays", "days"),
    [
        ("SAT-SUN", [26, 27, 2]),
        ("saturday-sunday", [26, 27, 2]),
        ("6-0", [26, 27, 2]),
        ("6-7", [26, 27, 2]),
        ("MON-SUN/2", [25, 27, 28]),
        ("SUN-SUN", [27, 3, 10]),
    ],
)
def test_a_range_of_weekdays_may_end_on_sunday(weekdays, days):
    assert [int(one[8:10]) for one in launches(f"0 9 * * {weekdays}", 3)] == days


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(
    ("zone", "change"),
    [
        ("Australia/Lord_Howe", "2027-04-03T15:00Z"),
        ("Australia/Lord_Howe", "2027-10-02T15:30Z"),
        ("America/Havana", "2027-03-14T05:00Z"),
        ("America/Havana", "2027-11-07T05:00Z"),
        ("America/Santiago", "2027-04-04T03:00Z"),
        ("Antarctica/Troll", "2027-10-31T01:00Z"),
        ("Pacific/Chatham", "2027-09-25T14:00Z"),
    ],
)
@pytest.mark.parametrize("minutes", [(0,), (45,), (0, 15, 30, 45)])
def test_launches_around_a_dst_change_follow_the_local_wall_clock(
    zone, change, minutes
):
    tz, day_s = find_zone(zone), 86_400
    span = range(seconds(change) - day_s, seconds(change) + 2 * day_s, 900)
    shown = [datetime.fromtimestamp(one, tz) for one in span]
    assert shown[0].utcoffset() != shown[-1].utcoffset()
    for hours in (0,), (1,), (2,), (1, 2, 3, 23), range(24):
        spec = " ".join(",".join(map(str, one)) for one in (minutes, hours)) + " * * *"
        named = [
            at_s
            for at_s, at in zip(span, shown, strict=True)
            if at.minute in minutes
            and at.hour in hours
            and (len(hours) == 24 or not at.fold)
        ]
        for after_s in (*span[84:108], *named[:-1][:4]):
            wanted = next(one for one in named if one > after_s)
            assert finish(next_launch_s([spec], tz, after_s)) == wanted, (spec, after_s)


@pytest.mark.parametrize(
    ("tz", "offset"),
    [
        ("Asia/Tokyo", "+09:00"),
        (":Asia/Tokyo", "+09:00"),
        ("", "+00:00"),
        ("x", "+00:00"),
    ],
)
def test_local_is_the_zone_of_the_server(monkeypatch, tz, offset):
    monkeypatch.setenv("TZ", tz)

    assert launches("0 0 1 1 *", 1, zone="Local") == [f"2027-01-01T00:00:00{offset}"]


def test_a_day_whose_midnight_is_skipped_by_dst_keeps_its_other_launches():
    found = launches("0 0,1 5 9 *", 1, zone="America/Santiago")

    assert found == ["2027-09-05T01:00:00-03:00"]


def test_the_search_for_a_time_that_dst_always_skips_takes_few_steps_per_year():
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
TERMS = st.sampled_from([*WRITTEN.split(), "", "", "6-0", "7-2"])
ZONES = ("UTC", "Europe/Berlin", "Australia/Lord_Howe", "America/Havana")


def lists_for(position):
    """Return lists of the items that the field takes, so that every spec is accepted."""

    def is_taken(term):
        return not spec_fault(
            " ".join(f"{term},*" if at == position else "*" for at in range(7))
        )

    return st.lists(TERMS.filter(is_taken), min_size=1, max_size=3).map(
        lambda terms: ",".join(terms) or "*"
    )


@pytest.mark.slow
@pytest.mark.sweep
@given(st.tuples(*map(lists_for, range(7))).map(" ".join), st.sampled_from(ZONES))
@example("0 0 L/2,30W 2 1#5", "America/Havana")
@example("0,30, * * * *", "UTC")
def test_every_valid_spec_has_a_future_launch_or_reports_that_none_is_left(spec, zone):
    periodic = Periodic(specs=(spec,), time_zone=zone)
    parent = job(kind=JobType.BATCH, periodic=periodic)
    assume(not list(validate_parent(parent)))

    at, reason = finish(next_launch(parent, seconds(NOW) * SECOND_NS))

    assert reason == ("" if at.ns else NO_TIME_LEFT)
    assert not at.ns or at.ns > seconds(NOW) * SECOND_NS


@pytest.mark.parametrize(
    "name",
    [
        "",
        "Mars",
        "Europe",
        "../x",
        "/x",
        "a\0",
        "x" * 999,
        "__init__/x",
        "a/" * 999 + "a",
    ],
    ids=range(9),
)
def test_an_invalid_time_zone_name_is_not_found(name):
    assert find_zone(name) is None


def test_time_zones_work_without_a_system_zone_database():
    zoneinfo.reset_tzpath(())
    zoneinfo.ZoneInfo.clear_cache()
    try:
        found = launches("0 0 * * *", 1, zone="Asia/Kathmandu")
    finally:
        zoneinfo.reset_tzpath()

    assert found == ["2026-12-25T00:00:00+05:45"]
