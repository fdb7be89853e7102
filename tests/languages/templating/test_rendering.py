"""Tests what callers of the template renderer rely on: its passes, its errors and its limits."""

import re
import sys
import traceback
from pathlib import Path

import pytest

from nodestate.languages.templating import (
    FUNCTIONS,
    Dependency,
    Service,
    TemplateError,
    Variable,
    VariableMetadata,
    limits,
    parse,
    render,
)

DB = Dependency("variable", "db")
SECRET = "hunter2"


def variable(**items):
    return Variable(VariableMetadata("default", "db"), items)


def rendered(text, known=None, **environment):
    return render(parse(text), environment=environment, known=known or {})


def failure(text, known=None, **environment):
    with pytest.raises(TemplateError) as raised:
        rendered(text, known, **environment)
    return raised.value


def test_each_pass_asks_for_the_dependencies_that_the_previous_pass_revealed():
    text = '{{ with nomadVar "db" }}{{ range nomadService .name.Value }}{{ .Port }}{{ end }}{{ end }}'
    web = Dependency("service", "web")
    known = {DB: variable(name="web")}

    assert rendered(text).missing == {DB}
    assert rendered(text, known).missing == {web}
    last = rendered(text, known | {web: [Service("id", "web", "10.0.0.1", 80)]})
    assert (last.text, last.used, last.missing) == ("80", {DB, web}, set())


def test_one_pass_reports_all_missing_dependencies_and_renders_no_partial_text():
    first = rendered(
        'a{{ (nomadVar "db").a }}{{ range nomadVar "b" }}{{ end }}{{ nomadServices }}'
    )

    assert first.missing == {DB, Dependency("variable", "b"), Dependency("services")}
    assert first.text == ""


def test_an_absent_variable_is_missing_for_nomad_var_but_false_for_nomad_var_exists():
    assert rendered('{{ nomadVar "db" }}', {DB: None}).missing == {DB}
    assert rendered('{{ nomadVarExists "db" }}', {DB: None}).text == "false"
    assert rendered(
        '{{ nomadVarExists "db" }}{{ nomadVar "db" }}', {DB: None}
    ).missing == {DB}


def test_an_empty_variable_list_is_missing_only_for_nomad_var_list_safe():
    known = {Dependency("variables", "a"): []}

    assert rendered('{{ nomadVarList "a" }}', known).text == "[]"
    assert rendered('{{ nomadVarListSafe "a" }}', known).missing == set(known)


@pytest.mark.parametrize(
    ("call", "dependency"),
    [
        ('nomadVar " /a/b/ "', Dependency("variable", "a/b")),
        ('nomadVar "a.b@c.d"', Dependency("variable", "a.b", "c", region="d")),
        ('nomadVarList "/a/@*"', Dependency("variables", "a/", "*")),
        (
            'nomadService "v1.2.web@eu"',
            Dependency("service", "web", tag="v1.2", region="eu"),
        ),
        ('nomadService 2 "key" "web"', Dependency("service", "web", choose="2|key")),
        ('nomadServices "@eu"', Dependency("services", region="eu")),
    ],
)
def test_a_query_argument_is_parsed_into_its_dependency(call, dependency):
    assert rendered(f"{{{{ {call} }}}}").missing == {dependency}


def test_an_error_is_raised_only_once_no_earlier_dependency_is_missing():
    text = '{{ (index (nomadService "web") 0).Port }}'
    web = Dependency("service", "web")

    assert rendered(text).missing == {web}
    assert str(failure(text, {web: []})) == "line 1: index: the index is out of range"


def test_functions_that_we_lack_are_named_and_fail_only_the_rendering():
    text = '{{ env "A" }}{{ define "unused" }}\n{{ key "a" | toUpper }}{{ end }}'

    assert parse(text).functions == {"env", "key", "toUpper"}
    assert parse(text).functions - FUNCTIONS == {"key"}
    assert str(failure(text)) == "line 2: there is no function key"


def test_bytes_that_are_not_utf8_come_out_as_they_are():
    assert rendered('\udcfe{{ base64Decode "/w==" }}').content == b"\xfe\xff"


def test_an_item_in_place_of_a_string_gets_a_hint():
    error = failure('\n{{ (nomadVar "db").a | toUpper }}', {DB: variable(a=SECRET)})

    assert error.line == 2
    assert error.cause.endswith("an item's text is its .Value")


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("name", sorted(FUNCTIONS))
def test_no_error_of_a_function_shows_a_value(name):
    known = {DB: variable(a=f"({SECRET}@@")}
    for argument in ("$v", "$v.a", "$v.a.Value", "$v.Values"):
        for call in ("{0}", "{0} {0}", "{0} {0} {0}", "1 {0}", "$v.Keys {0}"):
            text = (
                f'{{{{ $v := nomadVar "db" }}}}{{{{ {name} {call.format(argument)} }}}}'
            )
            try:
                shown = repr(rendered(text, known))
            except TemplateError as error:
                shown = "".join(traceback.format_exception(error)) + repr(
                    error.__context__
                )
            assert SECRET not in shown + repr(known)


def test_the_manual_names_every_function_and_every_limit():
    reference = Path(__file__).parents[3] / "docs/reference"
    page = (reference / "job-files.md").read_text("utf-8")
    section = page.partition("## The template language")[2].partition("All other")[0]
    bounds = (reference / "limits.md").read_text("utf-8")

    assert FUNCTIONS - set(re.findall(r"`(\w+)", section)) == set()
    assert {name for name in vars(limits) if name.endswith("_MAX")} == {
        limit for limit, _ in BEYOND if f"`{limit}`" in bounds
    }


def doubled(step, start='"ab"'):
    return f"{{{{ $x := {start} }}}}{{{{ range loop 99 }}}}{{{{ $x = {step} }}}}{{{{ end }}}}"


def forever(action):
    return f'{{{{ $x := env "LONG" }}}}{{{{ range loop 999999999999 }}}}{{{{ $y := {action} }}}}{{{{ end }}}}'


CYCLE = '{{ scratch.MapSet "a" "b" 1 }}{{ scratch.MapSet "a" "b" (scratch.Get "a") }}'
BEYOND = [
    ("TEMPLATE_BYTES_MAX", "é" * (limits.TEMPLATE_BYTES_MAX // 2 + 1)),
    ("TOKENS_MAX", "{{/**/}}" * limits.TOKENS_MAX),
    ("TOKENS_MAX", '{{ "' + r"\n" * limits.TOKENS_MAX + '" }}'),
    ("NESTING_MAX", "{{ if 1 }}" * 49),
    ("NESTING_MAX", "{{ " + "(" * 49 + "}}"),
    ("NESTING_MAX", '{{ block "a" 1 }}' * 49),
    ("WORD_CHARACTERS_MAX", "{{ " + "1" * 5000 + " }}"),
    ("STEPS_MAX", "{{ range loop 9223372036854775807 }}{{ end }}"),
    ("STEPS_MAX", forever("sha256Hex $x")),
    ("STEPS_MAX", forever("eq $x $x")),
    ("STEPS_MAX", forever('split "" $x')),
    ("STEPS_MAX", forever('printf "%.999999f" 1.0')),
    ("STEPS_MAX", forever("trim $x $x")),
    ("STEPS_MAX", '{{ regexMatch "(a|b){500}c" (env "LONG") }}'),
    ("STEPS_MAX", '{{ regexReplaceAll "a.*b|a" "" (env "LONG") }}'),
    ("STEPS_MAX", '{{ regexMatch "' + r"\\pL{0}" * 600 + '" "" }}'),
    ("OUTPUT_BYTES_MAX", '{{ range loop 99 }}{{ env "LONG" }}{{ end }}'),
    ("OUTPUT_BYTES_MAX", '{{ replaceAll "a" (env "LONG") (env "LONG") }}'),
    ("OUTPUT_BYTES_MAX", '{{ replaceAll "" (env "LONG") (env "LONG") }}'),
    ("OUTPUT_BYTES_MAX", '{{ split "" (env "LONG") | join (env "LONG") }}'),
    ("OUTPUT_BYTES_MAX", '{{ regexReplaceAll ".+" "' + "$0" * 99 + '" (env "LONG") }}'),
    ("OUTPUT_BYTES_MAX", '{{ indent 99999999999 "a" }}'),
    ("OUTPUT_BYTES_MAX", '{{ printf "%999999s" (split "" "abcdefgh") }}'),
    ("OUTPUT_BYTES_MAX", '{{ sprig_repeat 99999999999 "a" }}'),
    ("OUTPUT_BYTES_MAX", r'{{ sprig_repeat 999999 "\n" | sprig_indent 999999 }}'),
    ("OUTPUT_BYTES_MAX", '{{ split "" (env "LONG") | sprig_join (env "LONG") }}'),
    ("STEPS_MAX", doubled("sprig_list $x $x") + "{{ $x }}"),
    ("STEPS_MAX", doubled('printf "%x" $x')),
    ("DEPTH_MAX", '{{ define "a" }}{{ template "a" }}{{ end }}{{ template "a" }}'),
    (
        "DEPTH_MAX",
        '{{ define "a" }}{{ executeTemplate "a" }}{{ end }}{{ template "a" }}',
    ),
    ("DEPTH_MAX", CYCLE + '{{ scratch.Get "a" }}'),
    ("DEPTH_MAX", CYCLE + '{{ scratch.Get "a" | toJSON }}'),
    ("DEPTH_MAX", '{{ parseJSON "' + "[" * 200 + "]" * 200 + '" }}'),
    ("DEPENDENCIES_MAX", "{{ range loop 1001 }}{{ nomadVar (print .) }}{{ end }}"),
    ("DEPENDENCY_BYTES_MAX", '{{ nomadVar (env "LONG") }}'),
    ("PATTERN_BYTES_MAX", '{{ regexMatch (env "LONG") "" }}'),
    ("PATTERN_MEMORY_BYTES_MAX", r'{{ regexMatch `\pL{999}` "" }}'),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("limit", "text"), BEYOND, ids=[f"{at}-{row[0]}" for at, row in enumerate(BEYOND)]
)
def test_exceeding_a_limit_fails_the_rendering_and_names_the_limit(limit, text):
    assert failure(text, LONG="a" * 100_000).cause.endswith(f"({limit})")


def test_the_deepest_rendering_fits_in_700_stack_frames():
    call = "print (" * 40 + 'executeTemplate "a"' + ")" * 40
    texts = [text for limit, text in BEYOND if limit == "DEPTH_MAX"]
    texts.append(
        f'{{{{ define "a" }}}}{{{{ {call} }}}}{{{{ end }}}}{{{{ template "a" }}}}'
    )
    frames_max = sys.getrecursionlimit()
    sys.setrecursionlimit(len(traceback.extract_stack()) + 700)
    try:
        causes = {failure(text).cause for text in texts}
    finally:
        sys.setrecursionlimit(frames_max)

    assert len(causes) == 1


def test_a_long_chain_of_else_if_does_not_reach_the_depth_limit():
    text = "{{ if 0 }}" + "{{ else if 0 }}" * 500 + "{{ else }}last{{ end }}"

    assert rendered(text).text == "last"


@pytest.mark.slow
def test_a_thousand_instances_fit_the_limits():
    web = [
        Service(f"{at}", "web", "10.0.0.1", at, tags=("a", "b")) for at in range(1000)
    ]
    text = """{{ range $i, $s := nomadService "web" }}{{ if in .Tags "a" }}
      server {{ regexReplaceAll "[^a-z0-9]" "_" .Address }}{{ printf "%04d" $i }} {{ .Port }}
    {{ end }}{{ end }}"""

    assert (
        rendered(text, {Dependency("service", "web"): web}).text.count("server") == 1000
    )
