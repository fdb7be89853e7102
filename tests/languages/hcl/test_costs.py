"""Tests that HCL's limit on evaluation steps also counts work that is large for the
size of its file.

A step should cost about the same, whatever it does. The tests count work, and do not time it:
in CPython, one recursion can take three times as long when its caller's stack has another depth.
"""

import sys
import unicodedata
from collections import Counter
from functools import cache

import pytest

from nodestate.jobspec import job_file
from nodestate.languages.hcl import values
from nodestate.languages.hcl.evaluator import Evaluator
from nodestate.languages.hcl.syntax import LimitError, Source
from tests.jobspec.reading import evaluated, read, task_with

STEPS = 30_000
TIMES_PLAIN_MAX = 8
"""How many times the function calls of plain expressions any work may make within `STEPS`."""


def looped(expression, **known):
    """Return a file that tries an expression a million times; `known` are its locals."""
    lines = "".join(f"{name} = {value}\n" for name, value in known.items())
    loops = f"[for a in range(999) : [for b in range(999) : can({expression})]]"
    return task_with(f"config {{ x = {loops} }}", f"locals {{\n{lines}}}\n")


def repeated(text, times):
    return f'replace(format("%{times}s", ""), " ", "{text}")'


def nested(before, inner, after, depth=36):
    return before * depth + inner + after * depth


def matching(pattern):
    """The pattern differs each time, so that no cache has it."""
    return looped(f'regex_replace("a", "{pattern}${{b}}", "")')


DEEP = nested("[", "range(9)", "]")
FRACTION = "(1e150 + 1) / (1e150 + 7)"
LONG = 'format("%40000s", "😀")'
COSTLY = {
    "pattern that is too large": matching(r"\\pL{999}"),
    "pattern that is wrong at its end": matching(r"(?i)\\PL" * 9 + "("),
    "classes that are dropped": matching(r"(?i:\\PL){0}" * 9),
    "program that is dropped": matching(r"\\pL{30}[^\\x00-\\x{10ffff}]"),
    "small program that is dropped": matching(r"\\w{700}[^\\x00-\\x{10ffff}]"),
    "ranges that are folded": matching(r"(?i:[B-\\x{1e942}])" * 9),
    "sets in sets": looped(f"convert(local.x, {nested('set(', 'any', ')')})", x=DEEP),
    "lists in lists": looped(f"convert(local.x, {nested('list(', 'any', ')')})", x=DEEP),
    "sets in a conditional": looped(
        "true ? local.x : local.y",
        x=nested("[", "range(99)", "]", 16), y=f"convert({nested('[', '', ']', 17)}, {nested('set(', 'any', ')', 17)})",
    ),
    "range of fractions": looped("range(local.x, 999, local.y)", x=FRACTION, y=f"{FRACTION} * 1"),
    "range that fails late": looped("range(0, 1.797e308, 1.797e305 + 0.5)"),
    "remainders": looped("local.x % local.y % local.x % local.y", x=FRACTION, y="(1e150 + 3) / (3e150 + 11)"),
    "JSON that fails late": looped("jsondecode(local.x)", x=f'"[${{{repeated("1,", 9999)}}}"'),
    "YAML in brackets": looped("yamldecode(local.x)", x=repeated("[", 999)),
    "YAML deep in brackets": looped("yamldecode(local.x)", x=f'"{"[" * 60}${{{repeated("a,", 400)}}}"'),
    "empty YAML": looped('yamldecode("")'),
    "unused arguments": looped(
        'formatlist("%[3000]s", local.x...)', x=f'concat([range(999)], split("", {repeated("a", 2999)}))'
    ),
    "untried arguments": looped("try(" + "1, " * 29_999 + "1)"),
    "long key": looped("local.x[local.y]", x=f'{{ ({LONG}) = 1 }}', y=LONG),
    "long keys in a loop": looped(
        "[for k in local.x : 1]", x='{ "${local.y}a" = 1, "${local.y}😀" = 1 }', y=LONG
    ),
    "marks": looped('"${local.x}${local.y}"', x=repeated("\u0301", 9999), y=repeated("\u0316", 9999)),
    "marks in short runs": looped('replace(local.x, "-", "")', x=repeated("a" + "\u0301" * 49 + "-" + "\u0316" * 49, 99)),
    "hidden marks": looped(repeated("\u0f73", 9999)),
    "title": looped("title(local.x)", x=repeated("é ", 9999)),
    "strlen": looped("strlen(local.x)", x=repeated("é", 9999)),
    "sorting": looped("setunion(local.x)", x="[for i in range(999) : [i * 7919 % 997]]"),
    "searching": looped('regex_replace(local.x, "(.*a.{20}){9}c", "")', x='join("", [for i in range(99) : sha512(i)])'),
    "groups": looped('regex_replace(local.x, "' + "(.*)" * 200 + '", "")', x=repeated("a", 999)),
    "subnets": looped('cidrsubnets("::/0", local.x...)', x="[for i in range(999) : 99]"),
    "yamlencode": looped("yamlencode(1)"),
}  # fmt: skip

TRIES_MAX = {
    "pattern that is too large": 4, "pattern that is wrong at its end": 130,
    "classes that are dropped": 130, "program that is dropped": 50,
    "small program that is dropped": 1100, "ranges that are folded": 160,
    "range of fractions": 18, "remainders": 1800, "untried arguments": 34,
    "JSON that fails late": 12, "YAML deep in brackets": 10,
    "long keys in a loop": 850,
    "marks": 2, "marks in short runs": 40, "hidden marks": 2, "strlen": 70,
    "searching": 4, "groups": 6,
}  # fmt: skip
"""How often `can` and `try` may try an expression within `STEPS`: up to twice what the steps allow.

These cases do much of their work in C, where a count of function calls does not see it.
"""


@cache
def calls_until_limit(text):
    """Read a file up to the limit of `STEPS`, and return how often each function was called."""
    calls = Counter()

    def count(frame, event, _argument):
        if event == "call":
            calls[frame.f_code.co_qualname] += 1

    evaluated('yamldecode("")')  # builds the grammar, and imports the library
    # Parsing is not counted: it takes no steps, and its cost follows from the file's size.
    body = job_file.parse_body(Source("input.hcl", text))
    earlier = sys.getprofile()
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(job_file, "parse_body", lambda _: body)
        patched.setattr(values, "STEPS_MAX", STEPS)
        sys.setprofile(count)
        try:
            with pytest.raises(LimitError):
                read(text)
        finally:
            sys.setprofile(earlier)
    return calls


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("name", COSTLY)
def test_costly_work_reaches_the_limit_about_as_soon_as_plain_work(name):
    plain = calls_until_limit(looped("a + b"))

    costly = calls_until_limit(COSTLY[name])

    assert costly.total() < TIMES_PLAIN_MAX * plain.total()


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("name", TRIES_MAX)
def test_costly_work_in_c_reaches_the_limit_after_few_tries(name):
    calls = calls_until_limit(COSTLY[name])

    assert 0 < calls[Evaluator._attempt.__qualname__] <= TRIES_MAX[name]


def test_a_literal_with_very_many_unordered_combining_marks_is_over_a_limit():
    marks = "\u0301" * 20_000 + "\u0316" * 20_000

    with pytest.raises(LimitError, match="combining marks in a row"):
        evaluated(f'"a{marks}"')


@pytest.mark.parametrize("marks", ["\u0301\u0316" * 50, "\u0316" * 9999])
def test_few_or_ordered_combining_marks_are_accepted_and_normalized(marks):
    assert evaluated(f'"x{marks}"') == unicodedata.normalize("NFC", f"x{marks}")


def test_a_regular_expression_that_needs_much_memory_is_accepted():
    assert evaluated(r'regex_replace("ébène-7", "\\pL{2,20}", "x")') == "x-7"


SERVICES = '[for i in range(20) : { name = i, ports = [{ tags = ["a", "b"] }] }]'
SERVICES_TYPE = "list(object({ name = string, ports = list(object({ tags = list(string) })) }))"  # fmt: skip


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("expression", "steps"),
    [
        (f"convert(local.services, {SERVICES_TYPE})[i].name", 2_031),
        ("jsondecode(local.numbers)[i]", 2_949),
        (r'regex_replace("Web", "\\pL{8}", "-")', 86_838),
        (r'regex_replace("Web ${i}", "\\p{Zs}+", "-")', 933),
        ("range(0, 10, 0.1)[i]", 1_563),
    ],
)
def test_an_ordinary_file_needs_no_more_steps_than_in_release_0_2(
    expression, steps, monkeypatch
):
    before = f'locals {{\nservices = {SERVICES}\nnumbers = "{[*range(200)]}"\n}}\n'
    monkeypatch.setattr(values, "STEPS_MAX", steps)

    assert len(evaluated(f"[for i in range(9) : {expression}]", before)) == 9
