"""Tests how times, durations, patterns and field names are read from text and written as text."""

from contextlib import suppress
from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given, strategies as st

from nodestate.model.text import (
    Glob,
    Timestamp,
    format_duration,
    format_rfc3339,
    nomad_name,
    parse_duration_ns,
    parse_rfc3339,
)

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
YEAR_9999_NS = 253_402_300_799 * 10**9


@given(st.integers(min_value=-62_000_000_000, max_value=253_402_300_799))
def test_rfc3339_dates_agree_with_pythons_datetime(seconds):
    expected = (EPOCH + timedelta(seconds=seconds)).strftime("%m-%dT%H:%M:%SZ")

    text = format_rfc3339(seconds * 10**9)

    if seconds == 0:
        assert text is None
    else:
        assert text.endswith(expected)


@given(st.integers(min_value=1, max_value=YEAR_9999_NS))
def test_an_rfc3339_time_round_trips_to_the_nanosecond(ns):
    text = format_rfc3339(ns)

    assert text is not None
    assert parse_rfc3339(text) == ns


@pytest.mark.parametrize(
    ("ns", "text"),
    [
        (0, None),
        (10**9, "1970-01-01T00:00:01Z"),
        (1_500_000_000, "1970-01-01T00:00:01.5Z"),
        (1_000_000_001, "1970-01-01T00:00:01.000000001Z"),
        (1_566_814_982 * 10**9, "2019-08-26T10:23:02Z"),
    ],
)
def test_rfc3339_formatting_drops_trailing_zeros_and_gives_none_for_time_zero(ns, text):
    assert format_rfc3339(ns) == text


@pytest.mark.parametrize(
    ("text", "utc"),
    [
        ("2020-02-29T12:00:00+02:00", "2020-02-29T10:00:00Z"),
        ("2019-12-31T23:30:00.25-01:00", "2020-01-01T00:30:00.25Z"),
        ("2020-01-01t00:00:00z", "2020-01-01T00:00:00Z"),
        ("2020-01-01T00:00:00.1234567899Z", "2020-01-01T00:00:00.123456789Z"),
        ("0001-01-01T00:00:00Z", None),
    ],
)
def test_rfc3339_parsing_accepts_zone_offsets_and_lower_case(text, utc):
    assert format_rfc3339(parse_rfc3339(text)) == utc


@pytest.mark.parametrize(
    "text",
    [
        "",
        "2020-01-01",
        "2020-01-01T00:00:00",
        "2020-13-01T00:00:00Z",
        "2020-00-01T00:00:00Z",
        "2019-02-29T00:00:00Z",
        "1900-02-29T00:00:00Z",
        "2020-04-31T00:00:00Z",
        "2020-01-01T24:00:00Z",
        "2020-01-01T00:60:00Z",
        "2020-01-01T00:00:60Z",
        "٢٠٢٠-01-01T00:00:00Z",
        "2020-01-01T00:00:00.Z",
        "x" * 10_000,
    ],
)
def test_a_malformed_rfc3339_time_is_refused(text):
    with pytest.raises(ValueError, match=r"time|day"):
        parse_rfc3339(text)


def test_timestamps_compare_by_their_nanoseconds():
    assert Timestamp(5) == Timestamp(5)
    assert Timestamp(5) != Timestamp(6)
    assert Timestamp(5) != 5
    assert hash(Timestamp(5)) == hash(Timestamp(5))
    assert repr(Timestamp(10**9)) == "Timestamp('1970-01-01T00:00:01Z')"


# Durations as Go has them


S = 1_000_000_000


@pytest.mark.parametrize(
    ("text", "ns"),
    [
        ("0", 0),
        ("-0", 0),
        ("1ns", 1),
        ("5us", 5_000),
        ("5µs", 5_000),
        ("5\u03bcs", 5_000),
        ("250ms", 250_000_000),
        ("1.5s", 1_500_000_000),
        (".5s", 500_000_000),
        ("5.s", 5 * S),
        ("1h30m", 5_400 * S),
        ("1.5h", 5_400 * S),
        ("-1.5s", -3 * S // 2),
        ("+10s", 10 * S),
        ("2562047h47m16.854775807s", (1 << 63) - 1),
    ],
)
def test_a_go_duration_is_parsed_to_nanoseconds(text, ns):
    assert parse_duration_ns(text) == ns


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("", 'time: invalid duration ""'),
        ("x", 'time: invalid duration "x"'),
        ("-", 'time: invalid duration "-"'),
        (".s", 'time: invalid duration ".s"'),
        ("1 h", 'time: unknown unit " h" in duration "1 h"'),
        ("5", 'time: missing unit in duration "5"'),
        ("5d", 'time: unknown unit "d" in duration "5d"'),
        ("9999999h", 'time: invalid duration "9999999h"'),
        ("٣s", 'time: invalid duration "٣s"'),
    ],
)
def test_a_malformed_duration_gets_gos_error_message(text, complaint):
    with pytest.raises(ValueError, match="time:") as caught:
        parse_duration_ns(text)

    assert str(caught.value) == complaint


@pytest.mark.parametrize(
    "text", ["s", "1S", "--1s", "1e3s", "2562048h", "1" * 65 + "s", "0x1s", "1s1"]
)
def test_a_malformed_duration_is_refused(text):
    with pytest.raises(ValueError, match="duration"):
        parse_duration_ns(text)


@given(st.text(alphabet="0123456789.hmsnu+-", max_size=70))
def test_parsing_any_text_as_a_duration_gives_an_integer_or_a_value_error(text):
    with suppress(ValueError):
        assert isinstance(parse_duration_ns(text), int)


@pytest.mark.parametrize(
    ("ns", "text"),
    [
        (0, "0s"),
        (250_000_000, "250ms"),
        (1 * S, "1s"),
        (14_250_000_000, "14.25s"),
        (60 * S, "1m0s"),
        (3_600 * S, "1h0m0s"),
    ],
)
def test_a_duration_is_formatted_as_in_go(ns, text):
    assert format_duration(ns) == text


# Names with stars in them


@pytest.mark.parametrize(
    ("label", "name", "is_match"),
    [
        ("*", "", True),
        ("*", "anything", True),
        ("a*", "a", True),
        ("a*", "ba", False),
        ("*a", "ba", True),
        ("*a", "ab", False),
        ("a*a", "a", False),
        ("a*a", "aa", True),
        ("a*b*c", "aXbYc", True),
        ("a*b*c", "aXcYb", False),
        ("a*b*b", "ab", False),
        ("a*b*b", "abb", True),
        ("*ab*ab*", "ab", False),
        ("*ab*ab*", "xabx", False),
        ("*aa*a*", "baab", False),
        ("*ab*ab*", "aabab", True),
        ("**", "x", True),
        ("a**b", "ab", True),
        ("prod-*", "production", False),
    ],
)
def test_a_star_in_a_glob_matches_any_run_of_characters(label, name, is_match):
    assert Glob(label).matches(name) is is_match


def matches_slowly(label, name):
    """The definition: a star is nothing, or a character and a star."""
    if not label:
        return not name
    if label[0] == "*":
        return matches_slowly(label[1:], name) or (
            bool(name) and matches_slowly(label, name[1:])
        )
    return bool(name) and name[0] == label[0] and matches_slowly(label[1:], name[1:])


@given(st.text("ab*", max_size=7), st.text("ab", max_size=8))
def test_glob_matching_agrees_with_a_reference_implementation(label, name):
    if "*" in label:
        assert Glob(label).matches(name) is matches_slowly(label, name)


# Nomad's spelling of field names


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        ("modify_index", "ModifyIndex"),
        ("id", "ID"),
        ("http_addr", "HTTPAddr"),
        ("memory_mb", "MemoryMB"),
        ("tls_enabled", "TLSEnabled"),
        ("mbits", "MBits"),
        ("cidr", "CIDR"),
        ("eval_ids", "EvalIDs"),
        ("heartbeat_ttl", "HeartbeatTTL"),
        ("leader_rpc_addr", "LeaderRPCAddr"),
        ("cpu_shares", "CpuShares"),
    ],
)
def test_a_field_is_spelt_as_nomad_spells_it(ours, theirs):
    assert nomad_name(ours) == theirs
