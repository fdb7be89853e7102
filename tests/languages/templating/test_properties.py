"""Tests the properties that must hold for any template and any value."""

import json
from contextlib import suppress
from datetime import UTC, datetime

import pytest
from hypothesis import given, settings, strategies as st

from nodestate.languages.templating import (
    FUNCTIONS,
    Dependency,
    Service,
    TemplateError,
    Variable,
    VariableMetadata,
    parse,
    render,
)
from nodestate.languages.templating.objects import METHODS
from nodestate.languages.templating.printing import date_of

SECRET = "hunter2"
KNOWN = {
    Dependency("variable", "db"): Variable(VariableMetadata("n", "db"), {"a": SECRET}),
    Dependency("service", "web"): [Service("id", "web", "::1", 80, tags=("t",))],
}
START = """{{ $v := nomadVar "db" }}{{ $s := nomadService "web" }}
{{ $j := parseJSON `{"a":[1,null,{"b":"c"}]}` }}"""
OPERANDS = [
    *("nil", ".", "true", "0", "-1", "2", "9223372036854775807", "1.5", "(divide 0.0 1)"),
    *('""', '"a"', r'"\xff"', '"%d%s%[1]*v%#x"', '"1"', '(parseUint "3")', "(loop 2)"),
    *("$v", "$v.a", "$v.none", "$v.a.Value", "$v.Values", "$v.Tuples", "$v.Parent"),
    *("$v.Metadata", "$v.Metadata.CreateTime", "$v.Metadata.CreateTime.Time", "scratch"),
    *("$s", "(index $s 0)", "(index $s 0).Tags", "$j", "$j.a", "$v.ItemsMap"),
]  # fmt: skip
WORDS = [
    *("{{", "}}", "{{- ", " -}}", "/*", "*/", " ", "\n", "(", ")", "|", ",", ":=", "="),
    *("if", "else", "end", "range", "with", "define", "block", "template", "break"),
    *("$", "$x", ".", ".a", '"a"', '"', "`", "'", "\\", "1", "-", "0x", "e", "print", "é"),
    *("{{ end }}", "{{ else }}", "{{ if 1 }}", "{{ range loop 2 }}", "\udcff", "\ud800"),
]  # fmt: skip
INTEGERS = st.integers(-(2**63), 2**63 - 1)
DOCUMENTS = st.recursive(
    st.none()
    | st.booleans()
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=8,
)


def text_of(text, **environment):
    return render(parse(text), environment=environment, known=KNOWN).text


@pytest.mark.sweep
@settings(max_examples=300)
@given(st.lists(st.sampled_from(WORDS), max_size=12).map("".join))
def test_any_text_renders_or_fails_with_a_valid_line_number(words):
    for text in (words, f"{{{{ {words} }}}}"):
        line = 1
        try:
            text_of(text)
        except TemplateError as error:
            line = error.line
        assert 1 <= line <= 1 + text.count("\n")


@pytest.mark.slow
@pytest.mark.sweep
@settings(max_examples=10)
@given(st.lists(st.sampled_from(OPERANDS), min_size=4, max_size=4))
def test_any_call_renders_or_fails_without_showing_a_value(operands):
    receiver, *arguments = operands
    methods = {f"({receiver}).{name}" for table in METHODS.values() for name in table}
    for name in sorted(FUNCTIONS | methods):
        for count in range(4):
            cause = ""
            try:
                text_of(f"{START}{{{{ {name} {' '.join(arguments[:count])} }}}}")
            except TemplateError as error:
                cause = error.cause
            assert SECRET not in cause


@given(st.text("%[]*.12-+#0 vdsqxXfgceUTt", max_size=8), st.sampled_from(OPERANDS))
def test_any_format_prints_or_is_refused(form, operand):
    with suppress(TemplateError):
        text = text_of(f'{START}{{{{ printf (env "F") {operand} 2 }}}}', F=f"<%{form}")
        assert text.startswith("\n<")


@pytest.mark.slow
@pytest.mark.sweep
@given(st.text().filter(lambda text: "{{" not in text))
def test_text_without_an_action_stays_as_it_is(text):
    assert text_of(text) == text


@given(st.text())
def test_a_value_is_never_read_as_a_template(text):
    assert text_of('{{ env "X" }}', X=f"{{{{{text}}}}}") == f"{{{{{text}}}}}"


@given(st.binary())
def test_any_bytes_survive_a_round_trip_through_quoting_and_base64(string):
    text = string.decode(errors="surrogateescape")
    quoted = text_of('{{ env "X" | printf "%q" }}', X=text)

    assert text_of(f"{{{{ {quoted} | base64Encode | base64Decode }}}}") == text


@pytest.mark.slow
@pytest.mark.sweep
@given(
    DOCUMENTS, st.sampled_from(sorted(one for one in FUNCTIONS if "JSON" in one)[1:])
)
def test_json_survives_a_round_trip(document, name):
    written = text_of(f'{{{{ env "X" | parseJSON | {name} }}}}', X=json.dumps(document))

    assert json.loads(written, parse_int=float) == document


@given(st.floats(allow_nan=False, allow_infinity=False))
def test_a_float_is_printed_without_loss(number):
    assert float(text_of(f"{{{{ {number!r} }}}}")) == number


@given(INTEGERS, INTEGERS.filter(bool))
def test_quotient_and_remainder_make_up_the_number(number, divisor):
    pair = f"{divisor} {number}"
    text = f"{{{{ divide {pair} | multiply {divisor} | add (modulo {pair}) }}}}"

    assert text_of(text) == str(number)


@pytest.mark.slow
@given(st.text("abé"), st.text("abé", min_size=1, max_size=2), st.text("xy"))
def test_replace_all_regex_replace_all_and_split_join_agree(text, old, new):
    ways = (
        f'replaceAll "{old}" "{new}" "{text}"',
        f'regexReplaceAll "{old}" "{new}" "{text}"',
        f'split "{old}" "{text}" | join "{new}"',
    )

    assert {text_of(f"{{{{ {way} }}}}") for way in ways} == {text.replace(old, new)}


@given(st.integers(0, 2**33))
def test_a_timestamp_is_printed_as_its_utc_date_and_time(seconds):
    expected = f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M:%S} +0000 UTC"

    assert date_of(seconds * 10**9).decode() == expected
