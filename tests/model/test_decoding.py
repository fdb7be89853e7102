"""Tests how parsed JSON is decoded into typed records, and how an error names the faulty place."""

from typing import Any

import msgspec
import pytest
from hypothesis import given, strategies as st

from nodestate.errors import RequestError
from nodestate.model.decoding import WHERE_CHARACTERS_MAX, to_struct, value_at
from nodestate.model.encoding import encode_json
from nodestate.model.node import Record


class Part(Record, frozen=True, kw_only=True):
    count: int = 3
    meta: dict[str, str] | None = None


class Whole(Record, frozen=True, kw_only=True):
    part: Part | None = None
    parts: list[Part] | None = None
    by_name: dict[str, Part] | None = None
    config: Any = None


def refusal(value):
    with pytest.raises(RequestError) as refused:
        to_struct(value, Whole)
    return str(refused.value)


def test_a_null_body_decodes_as_an_empty_object():
    assert to_struct(None, Whole) == Whole()


@pytest.mark.parametrize(
    ("value", "where"),
    [
        ({"Part": {"Count": "1"}}, "Part.Count"),
        ({"parts": [{}, {"count": 1.5}]}, "Parts[1].Count"),
        ({"ByName": {"eth0": {"Meta": {"a": 1}}}}, "ByName.eth0.Meta.a"),
        ({"Config": {"a": [1, 1e999]}}, "Config.a[1]"),
    ],
)
def test_a_decoding_error_names_the_path_of_the_bad_field(value, where):
    assert f"request body at {where}: found" in refusal(value)


def test_a_long_field_path_is_truncated_in_the_error():
    text = refusal({"ByName": {"k" * 100_000: 1}})

    assert len(text) < WHERE_CHARACTERS_MAX + 100


def test_an_empty_map_decodes_as_none():
    assert to_struct({"Part": {"Meta": {}}}, Whole) == Whole(part=Part())


def test_null_in_a_string_map_decodes_as_an_empty_string():
    sent = {"Part": {"Meta": {"a": None, "b": "x"}}}

    assert to_struct(sent, Whole) == Whole(part=Part(meta={"a": "", "b": "x"}))


PARTS = st.builds(
    Part,
    count=st.integers(-(2**63), 2**63 - 1),
    meta=st.none() | st.dictionaries(st.text(), st.text(), min_size=1, max_size=3),
)


@pytest.mark.sweep
@given(
    st.builds(
        Whole,
        part=st.none() | PARTS,
        parts=st.none() | st.lists(PARTS, max_size=3),
        by_name=st.none() | st.dictionaries(st.text(), PARTS, min_size=1, max_size=3),
    )
)
def test_a_request_body_survives_the_json_round_trip(whole):
    assert to_struct(msgspec.json.decode(encode_json(whole)), Whole) == whole


def test_among_keys_that_differ_in_case_the_last_non_null_value_wins():
    assert value_at({"ID": "a", "id": "b", "Id": None}, "ID") == "b"
