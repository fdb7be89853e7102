"""Tests how the query parameters and the body of a request are parsed."""

import json
from types import UnionType
from typing import Annotated, Any, get_args, get_origin

import msgspec
import pytest
from hypothesis import given, strategies as st

from nodestate import wire
from nodestate.config.settings import ServerConfig
from nodestate.errors import RequestError
from nodestate.model.decoding import to_struct
from nodestate.model.encoding import encode_json
from nodestate.model.node import (
    DeviceResource,
    DrainStrategy,
    Driver,
    HostVolume,
    LegacyResources,
    NetworkResource,
    NodeEvent,
    NodeResources,
    Record,
    ReservedResources,
)
from nodestate.model.text import NO_TIME, Timestamp, parse_bool
from nodestate.server.api import request
from nodestate.server.api.request import (
    PARTS_MAX,
    bare_read,
    parse_body,
    parse_query,
    parse_read_options,
    read_namespace,
)
from nodestate.wire.nodes import DrainSent, EligibilitySent
from nodestate.wire.problems import ProblemError

# Query parameters.

CONFIG = ServerConfig()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a=b", {"a": "b"}),
        ("a", {"a": ""}),
        ("a=", {"a": ""}),
        ("a=1&a=2", {"a": "1"}),
        ("a=%zz&b=%4", {}),
        ("%zz=1&b=2", {"b": "2"}),
        ("a=b+c%20d", {"a": "b c d"}),
        ("%61=%3D%26", {"a": "=&"}),
        ("a=1;b=2&c=3", {"c": "3"}),
        ("&&a=1&", {"a": "1"}),
        ("a=%C3%A9", {"a": "é"}),
        ("a=%FF", {"a": "\udcff"}),
    ],
)
def test_a_query_is_split_as_go_does(text, expected):
    assert parse_query(text) == expected


@pytest.mark.slow
@pytest.mark.sweep
@given(st.text(max_size=60))
def test_parse_query_accepts_any_text(text):
    assert isinstance(parse_query(text), dict)


@pytest.mark.parametrize(
    ("text", "value"),
    [
        *((word, True) for word in ("1", "t", "T", "TRUE", "true", "True")),
        *((word, False) for word in ("0", "f", "F", "FALSE", "false", "False")),
        *((word, None) for word in ("", "yes", "tRUE", "2", " true")),
    ],
)
def test_parse_bool_maps_each_word_to_its_value(text, value):
    assert parse_bool(text) is value


@pytest.mark.parametrize(
    ("query", "index", "wait_s"),
    [
        ({}, 0, 300),
        ({"index": "5", "wait": "2s"}, 5, 2),
        ({"index": "18446744073709551615"}, 2**64 - 1, 300),
        ({"index": "007"}, 7, 300),
        ({"wait": "1h"}, 0, 300),
        ({"wait": "-1s"}, 0, 300),
        ({"wait": "0"}, 0, 300),
    ],
)
def test_the_index_and_wait_parameters_are_parsed(query, index, wait_s):
    options = parse_read_options(query, CONFIG)

    assert (options.index, options.wait_s) == (index, wait_s)


@pytest.mark.parametrize(
    "text",
    ["-1", "+1", "1.5", "0x1", " 1", "\u0661", "18446744073709551616", "9" * 9999],
)
def test_an_invalid_index_is_refused(text):
    with pytest.raises(RequestError, match="Invalid index"):
        parse_read_options({"index": text}, CONFIG)


@pytest.mark.parametrize(
    ("query", "mode", "is_consistent", "is_stale"),
    [
        ({}, "default", False, False),
        ({}, "consistent", True, False),
        ({"consistent": ""}, "default", True, False),
        ({"consistent": "false"}, "consistent", False, False),
        ({"stale": ""}, "consistent", False, True),
        ({"stale": "false"}, "consistent", True, False),
        ({"stale": "", "consistent": "false"}, "default", False, True),
    ],
)
def test_a_reads_mode_comes_from_stale_then_consistent_then_the_read_consistency_setting(
    query, mode, is_consistent, is_stale
):
    """The setting is for reads that do not say."""
    config = ServerConfig(read_consistency=mode)

    options = parse_read_options(query, config)

    assert (options.is_consistent, options.is_stale) == (is_consistent, is_stale)
    if not query:
        assert bare_read(config).is_consistent is is_consistent


@pytest.mark.parametrize(
    ("query", "is_on"),
    [({}, False), ({"x": ""}, True), ({"x": "True"}, True), ({"x": "0"}, False)],
)
def test_a_flag_is_on_when_present_unless_its_value_is_false(query, is_on):
    assert request.read_flag(query, "x") is is_on


@pytest.mark.parametrize(
    ("query", "namespace"),
    [
        ({}, "default"),
        ({"namespace": ""}, "default"),
        ({"namespace": "team-1"}, "team-1"),
        ({"namespace": "A" * 128}, "A" * 128),
    ],
)
def test_read_namespace_returns_the_querys_namespace_or_the_default(query, namespace):
    assert read_namespace(query) == namespace
    assert read_namespace(query, may_be_all=True) == namespace


def test_only_a_list_accepts_the_wildcard_namespace():
    assert read_namespace({"namespace": "*"}, may_be_all=True) == "*"
    with pytest.raises(RequestError, match="only lists"):
        read_namespace({"namespace": "*"})


@pytest.mark.parametrize("name", ["a b", "a*", "a/b", "é", "\udcff", "A" * 129, "a\n"])
def test_an_invalid_namespace_name_is_refused_in_a_short_error(name):
    with pytest.raises(RequestError, match=r"^invalid namespace \"") as raised:
        read_namespace({"namespace": name}, may_be_all=True)

    assert len(str(raised.value)) < 500


# What a request body may be, rule by rule, and that nothing else gets past.

INT64_MAX = 2**63 - 1
INT64_MIN = -(2**63)
BODY_BYTES_MAX = 1 << 20


class Spec(Record, frozen=True, kw_only=True):
    deadline: int = 0
    ignore_system_jobs: bool = False


class Sent(Record, frozen=True, kw_only=True):
    """One field of every kind that a request can have."""

    eligibility: str = "unset"
    mark_eligible: bool = False
    count: int = 7
    weight: float | None = None
    at: Timestamp = NO_TIME
    drain_spec: Spec | None = None
    specs: list[Spec] | None = None
    by_name: dict[str, Spec] | None = None
    meta: dict[str, str] | None = None


def decode_body(body, kind):
    return to_struct(parse_body(body), kind)


def refusal(body, kind=Sent):
    with pytest.raises(RequestError) as refused:
        decode_body(body, kind)
    text = str(refused.value)
    text.encode("utf-8", "strict")
    return text


# What is taken


TAKEN = {
    b"{}": Sent(),
    b"null": Sent(),
    b" \t\r\n{}": Sent(),
    # exact key
    b'{"Eligibility":"a"}': Sent(eligibility="a"),
    # upper case
    b'{"ELIGIBILITY":"a"}': Sent(eligibility="a"),
    # lower case
    b'{"eligibility":"a"}': Sent(eligibility="a"),
    # any case inside an object
    b'{"drainspec":{"DEADLINE":5}}': Sent(drain_spec=Spec(deadline=5)),
    # the last of two counts
    b'{"Eligibility":"a","Eligibility":"b"}': Sent(eligibility="b"),
    # null unsets what may be unset
    b'{"DrainSpec":{"Deadline":5},"DrainSpec":null}': Sent(),
    # unknown keys are passed over
    b'{"Other":{"a":[1,2.5,"x",null,true]},"Count":1}': Sent(count=1),
    # null is as left out
    b'{"Eligibility":null,"MarkEligible":null,"Count":null,"At":null}': Sent(),
    # null inside an object
    b'{"DrainSpec":{"Deadline":null}}': Sent(drain_spec=Spec()),
    b'{"Count":-0}': Sent(count=0),
    # largest integer
    b'{"Count":%d}' % INT64_MAX: Sent(count=INT64_MAX),
    # smallest integer
    b'{"Count":%d}' % INT64_MIN: Sent(count=INT64_MIN),
    b'{"Weight":1.5}': Sent(weight=1.5),
    # a float without a point
    b'{"Weight":1}': Sent(weight=1.0),
    b'{"Weight":1e3}': Sent(weight=1000.0),
    # a time
    b'{"At":"1970-01-01T00:00:01Z"}': Sent(at=Timestamp(1_000_000_000)),
    # a list of objects
    b'{"Specs":[{"Deadline":1},null]}': Sent(specs=[Spec(deadline=1), Spec()]),
    # a map of objects, whose keys keep their case
    b'{"ByName":{"a":{"deadline":1},"A":null}}': Sent(
        by_name={"a": Spec(deadline=1), "A": Spec()}
    ),
    # null in a map of texts is an empty text
    b'{"Meta":{"a":"x","b":null}}': Sent(meta={"a": "x", "b": ""}),
    # the last of a map's key counts
    b'{"Meta":{"a":"x","a":"y"}}': Sent(meta={"a": "y"}),
    # a surrogate pair, and the replacement character itself
    b'{"Meta":{"\\ufffd":"\\ud83d\\ude00"}}': Sent(meta={"\ufffd": "\U0001f600"}),
    # a byte-order mark
    b'\xef\xbb\xbf{"Count": 1}': Sent(count=1),
    # escapes
    b'{"Eligibility":"\\u0000\\n"}': Sent(eligibility="\0\n"),
}


@pytest.mark.sweep
@pytest.mark.parametrize(("body", "expected"), TAKEN.items())
def test_a_valid_body_is_decoded(body, expected):
    decoded = decode_body(body, Sent)
    assert decoded == expected
    encode_json(decoded).decode("utf-8")


# What is refused


@pytest.mark.parametrize(
    "body",
    [
        b"{",
        b"{ ",
        b'{"Eligibility"',
        b'{"Eligibility":',
        b'{"Eligibility":"elig',
        b'{"Eligibility":"a"',
        b'{"Eligibility":"a",',
        b'{"Specs":[',
        b'{"Specs":[{},',
    ],
)
def test_a_truncated_body_is_refused_for_its_early_end(body):
    assert "truncated" in refusal(body)


@pytest.mark.parametrize(
    "body",
    [
        pytest.param(b"garbage", id="a word"),
        pytest.param(b"nope", id="nearly null"),
        pytest.param(b"nul", id="null cut off"),
        pytest.param(b"\xff\xfe{\0}\0", id="UTF-16"),
        pytest.param(b"\0", id="a nought byte"),
        pytest.param(b'\x0b{"Count":1}', id="white space that is none in JSON"),
        pytest.param(b'{"Count":1,}', id="a comma at the end of an object"),
        pytest.param(b'{"Specs":[{},]}', id="a comma at the end of a list"),
        pytest.param(b"{'Count':1}", id="single quotes"),
        pytest.param(b"{Count:1}", id="no quotes"),
        pytest.param(b'{"Count":1 /* one */}', id="a comment"),
        pytest.param(b'{"Count" 1}', id="no colon"),
        pytest.param(b'{"Count":01}', id="a leading nought"),
        pytest.param(b'{"Count":+1}', id="a plus sign"),
        pytest.param(b'{"Weight":.5}', id="no digit before the point"),
        pytest.param(b'{"Weight":1.}', id="no digit after the point"),
        pytest.param(b'{"Weight":NaN}', id="not a number"),
        pytest.param(b'{"Weight":-Infinity}', id="infinity"),
        pytest.param(b'{"x":NaN}', id="not a number where nobody reads it"),
        pytest.param(b'{"Eligibility":"a\nb"}', id="a raw line end in a text"),
        pytest.param(b'{"Eligibility":"\\x"}', id="an escape that is none"),
        pytest.param(b"[]", id="a list"),
        pytest.param(b'"x"', id="a text"),
        pytest.param(b"5", id="a number"),
        pytest.param(b"false", id="a boolean"),
    ],
)
def test_an_invalid_body_is_refused(body):
    assert refusal(body).startswith("request body")


@pytest.mark.parametrize(
    ("body", "text"),
    [
        (b'{"Eligibility":"s3cr3t\xe4"}', "utf-8"),
        (b'{"s3cr3t\xe4":1}', "utf-8"),
        (b"\xff\xfe{\0}\0", "UTF-8"),
        (b'{"Eligibility":"s3cr3t\\ud800"}', "surrogate"),
        (b'{"Eligibility":"s3cr3t\\ud800 and more"}', "surrogate"),
        (b'{"Meta":{"\\udfff":"s3cr3t"}}', "surrogate"),
        (b'{"Count":1}\n{"Count":2}', "trailing characters near line 2"),
        (b"{} s3cr3t", "trailing characters"),
        (b"{\0}\0", "UTF-8"),
        (b"nullify", "trailing characters"),
        (b'{"Other":1e999}', "out of range"),
        (b'{"Meta":{"a":"s3cr3t"},"meta":{"b":"c"}}', "Meta in two spellings"),
        (b'{"meta":null,"Meta":{}}', "Meta in two spellings"),
        (b'{"DrainSpec":{"deadline":1,"DEADLINE":2}}', "DrainSpec: found Deadline in"),
    ],
)
def test_a_body_is_refused_and_never_repaired_or_cut(body, text):
    refused = refusal(body)

    assert text.lower() in refused.lower()
    assert "s3cr3t" not in refused


@pytest.mark.parametrize(
    ("body", "where"),
    [
        (b'{"Eligibility":5}', "Eligibility"),
        (b'{"Eligibility":{}}', "Eligibility"),
        (b'{"MarkEligible":1}', "MarkEligible"),
        (b'{"MarkEligible":"true"}', "MarkEligible"),
        (b'{"Count":"1"}', "Count"),
        (b'{"Count":true}', "Count"),
        (b'{"Count":1.5}', "Count"),
        (b'{"Count":1.0}', "Count"),
        (b'{"Count":1e9}', "Count"),
        (b'{"Count":%d}' % (INT64_MAX + 1), "Count"),
        (b'{"Count":%d}' % (INT64_MIN - 1), "Count"),
        (b'{"Weight":"1"}', "Weight"),
        (b'{"Weight":true}', "Weight"),
        (b'{"At":5}', "At"),
        (b'{"At":"yesterday"}', "At"),
        (b'{"DrainSpec":"x"}', "DrainSpec"),
        (b'{"DrainSpec":[]}', "DrainSpec"),
        (b'{"DrainSpec":{"Deadline":"1h"}}', "DrainSpec.Deadline"),
        (b'{"drainspec":{"deadline":1.5}}', "DrainSpec.Deadline"),
        (b'{"Specs":{}}', "Specs"),
        (b'{"Specs":[{},{"Deadline":""}]}', "Specs[1].Deadline"),
        (b'{"ByName":{"eth0":{"Deadline":[]}}}', "ByName.eth0.Deadline"),
        (b'{"ByName":[]}', "ByName"),
        (b'{"Meta":{"a":1}}', "Meta.a"),
        (b'{"Meta":{"a":{}}}', "Meta.a"),
    ],
)
def test_a_type_error_names_its_place_in_the_body(body, where):
    text = refusal(body)
    assert f" {where}:" in text
    assert "found" in text
    assert "expected" in text


def test_a_decimal_point_in_an_integer_is_explained_in_the_error():
    text = refusal(b'{"DrainSpec": {"Deadline": 1.0}}', DrainSent)

    assert "expected an integer, without a point or an exponent" in text


def test_of_a_repeated_key_only_the_last_one_counts():
    assert decode_body(b'{"Count":"x","Count":1}', Sent) == Sent(count=1)
    assert "Count" in refusal(b'{"Count":1,"Count":"x"}')


def test_a_type_error_does_not_quote_the_bodys_value():
    assert "5f3c" not in refusal(b'{"Count":"5f3c"}')


def test_an_exact_key_match_wins_over_a_case_insensitive_match():
    class Twins(msgspec.Struct, frozen=True):
        upper: int = msgspec.field(name="KEY", default=0)
        lower: int = msgspec.field(name="key", default=0)

    assert decode_body(b'{"key":1}', Twins) == Twins(lower=1)
    assert decode_body(b'{"KEY":1}', Twins) == Twins(upper=1)
    assert decode_body(b'{"Key":1}', Twins) == Twins(upper=1)


# Limits


@pytest.mark.parametrize("opening", [b"[", b'{"a":', b'{"DrainSpec":', b'[{"a":['])
def test_deep_nesting_is_refused(opening):
    text = refusal(opening * 50_000)

    # Python 3.14 goes as deep as its stack allows, which may be to the end.
    assert "nested" in text or "truncated" in text


@pytest.mark.parametrize(
    "number", [b"9" * BODY_BYTES_MAX, b"-" + b"9" * 5000, b"1." + b"9" * 100_000]
)
def test_a_number_of_many_digits_is_refused(number):
    refusal(b'{"Count":%b}' % number)


# Everything else


@pytest.mark.parametrize(
    "kind",
    [
        kind
        for module in (wire.acl, wire.nodes, wire.operator, wire.work)
        for name, kind in vars(module).items()
        if name.endswith("Sent")
    ],
)
def test_every_request_type_decodes_from_an_empty_object(kind):
    assert decode_body(b"{}", kind) == kind()


_JSON_VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats()
    | st.text()
    | st.sampled_from(["1970-01-01T00:00:01Z", "eligible"]),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(
            st.sampled_from(
                [field.encode_name for field in msgspec.structs.fields(Sent)]
            )
            | st.sampled_from(["deadline", "Deadline", "IgnoreSystemJobs"])
            | st.text(),
            inner,
            max_size=4,
        )
    ),
    max_leaves=5,
)


@pytest.mark.slow
@given(st.binary() | _JSON_VALUES.map(lambda value: json.dumps(value).encode()))
def test_any_body_is_decoded_or_refused_with_a_request_error(body):
    try:
        decoded = decode_body(body, Sent)
    except RequestError as error:
        str(error).encode("utf-8", "replace")
    else:
        plain = msgspec.to_builtins(decoded, builtin_types=(Timestamp,))
        assert msgspec.convert(plain, Sent, dec_hook=lambda _, value: value) == decoded


@given(st.binary(max_size=4), st.integers(0, 60))
def test_a_damaged_body_gives_a_value_or_a_refusal(junk, place):
    body = b'{"DrainSpec":{"Deadline":-1},"Meta":{"a":"\\u00e9"},"At":null}'
    try:
        decoded = decode_body(body[:place] + junk + body[place:], Sent)
    except RequestError:
        return
    assert isinstance(decoded, Sent)


def values_of(kind):
    """Draw any value of a type that records are made of."""
    if get_origin(kind) is Annotated:
        return values_of(get_args(kind)[0])
    inner = [values_of(one) for one in get_args(kind) if one is not ...]
    if isinstance(kind, UnionType):
        return st.one_of(inner)
    if get_origin(kind) is dict:  # an empty map comes back as none
        return st.dictionaries(*inner, min_size=1, max_size=3)
    if inner:
        return st.lists(*inner, max_size=2).map(get_origin(kind))
    if kind in SCALARS:
        return SCALARS[kind]
    fields = msgspec.structs.fields(kind)
    return st.builds(kind, **{one.name: values_of(one.type) for one in fields})


SCALARS = {
    type(None): st.none(),
    msgspec.UnsetType: st.just(msgspec.UNSET),
    bool: st.booleans(),
    int: st.integers(INT64_MIN, INT64_MAX),
    float: st.floats(allow_nan=False, allow_infinity=False),
    str: st.text(max_size=12),
    Timestamp: st.integers(0, 4 * 10**18).map(Timestamp),
}
RECORDS = (
    NodeEvent,
    Driver,
    HostVolume,
    NetworkResource,
    DeviceResource,
    NodeResources,
    ReservedResources,
    LegacyResources,
    DrainStrategy,
)


@pytest.mark.sweep
@given(st.one_of(map(values_of, RECORDS)))
def test_an_encoded_record_decodes_to_itself(record):
    assert decode_body(encode_json(record), type(record)) == record


@pytest.mark.slow
@given(values_of(DeviceResource))
def test_an_encoded_record_decodes_with_lower_case_keys(record):
    def lowered(value):
        if isinstance(value, dict):
            return {key.lower(): lowered(part) for key, part in value.items()}
        if isinstance(value, list):
            return [lowered(part) for part in value]
        return value

    # The keys of a map are not ours to change.
    sent = {**json.loads(encode_json(record)), "Attributes": None}
    expected = msgspec.structs.replace(record, attributes=None)
    assert decode_body(json.dumps(lowered(sent)).encode(), DeviceResource) == expected


@pytest.mark.parametrize("piece", [b"0,", b'{"a":1},', b"[],"])
def test_a_body_of_very_many_values_is_refused_before_it_is_read(piece):
    body = b"[" + piece * (PARTS_MAX + 1) + b"0]"

    with pytest.raises(ProblemError, match="number of values") as raised:
        decode_body(body, EligibilitySent)

    assert raised.value.problem.status == 413


@pytest.mark.parametrize("piece", ["1,", "{{", "[", '",', "\\,", '\\",'])
def test_the_punctuation_in_a_string_counts_as_no_values(piece):
    sent = {"First": "\\", "Unknown": piece * (PARTS_MAX + 1)}

    assert decode_body(json.dumps(sent).encode(), EligibilitySent) == EligibilitySent()


@pytest.mark.parametrize("text", ["", '"', "\\", '\\"', ","])
@pytest.mark.parametrize("value", [0, ""])
def test_no_string_hides_the_values_after_it_from_their_limit(text, value):
    body = json.dumps([text, *[value] * 3 * PARTS_MAX]).encode()

    with pytest.raises(ProblemError, match="number of values"):
        decode_body(body, EligibilitySent)


def test_a_body_at_the_limit_of_values_is_read():
    body = b'{"Unknown":[' + b"0," * (PARTS_MAX - 2) + b"0]}"

    assert decode_body(body, EligibilitySent) == EligibilitySent()


class Kept(Record, frozen=True, kw_only=True):
    """A shape with a part of which only matters that it is kept."""

    config: Any = None


@pytest.mark.parametrize(
    ("sent", "kept"),
    [
        (b"null", None),
        (b'{"a":[1,1.5,true,null],"b":{}}', {"a": [1, 1.5, True, None], "b": {}}),
        (b'{"a":1,"a":2,"A":3}', {"a": 2, "A": 3}),
        (b"[" * 65 + b"]" * 65, json.loads("[" * 65 + "]" * 65)),
    ],
)
def test_a_free_form_config_is_kept_as_sent(sent, kept):
    assert decode_body(b'{"Config":' + sent + b"}", Kept).config == kept


@pytest.mark.parametrize(
    ("sent", "text"),
    [
        (b"[" * 66 + b"]" * 66, "at most 64 levels"),
    ],
)
def test_a_free_form_config_has_limits_too(sent, text):
    with pytest.raises(RequestError, match=text):
        decode_body(b'{"Config":' + sent + b"}", Kept)
