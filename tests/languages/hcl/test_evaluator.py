"""Tests the HCL evaluator with faulty expressions, at its limits, and with generated expressions.

The values of expressions are checked against Nomad's answers in `tests/jobspec/files`.
"""

import json
import random
import subprocess
import sys

import pytest

from nodestate.languages.hcl.functions import FUNCTIONS
from nodestate.languages.hcl.syntax import HclError
from tests.jobspec.reading import FILES, evaluated, read, task_with
from tests.runner import sweeps


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("expression", "said"),
    [
        ("uper(1)", '4,5-9: Call to unknown function; There is no function named "uper". Did you mean "upper"?'),
        ('bcrypt("a")', 'function "bcrypt" is not supported'),
        ("upper()", "it takes 1 argument, not 0"),
        ("upper([])", "a string is required, but this is a tuple"),
        ("1 / 0", "Division by zero"),
        ('"a" + 1', "4,5-8: Invalid operand; A number is required."),
        ("1e999", "more than 1024 bits"),
        ("1e300 * 1e300", "more than 1024 bits"),
        ("pow(10, 999)", "no finite number"),
        ("range(2000)", "more than 1024 values"),
        ("[1][1]", "none of the 1 elements"),
        ('"a${[]}"', "Invalid template interpolation value"),
        (r'"\d"', "4,6-8: Invalid escape sequence"),
        (r'"\ud800"', "Invalid escape sequence"),
        ('"%{ if true }"', "This if has no endif"),
        ('"%{ endfor }"', "Unexpected endfor directive"),
        ('"%{http_code}"', "write $${ or %%{"),
        ("true ? [1] : { a = 1 }", "Inconsistent conditional result types"),
        ("{ a.b = 1 }", "Ambiguous attribute key"),
        ('{ for x in [1, 2] : "k" => x }', "Duplicate object key"),
        ('format("%s")', "more verbs than arguments"),
        ('regex_replace("a", "(?=a)", "")', "no regular expression of RE2"),
        ('jsondecode("{")', "no JSON at line 1, column 2"),
        ('yamldecode("a: [")', "no YAML at line 1"),
    ],
)  # fmt: skip
def test_a_faulty_expression_is_explained(expression, said):
    with pytest.raises(HclError) as raised:
        evaluated(expression)

    assert said in str(raised.value)


def test_numbers_are_read_in_the_lowest_and_the_highest_base():
    assert evaluated('[parseint("11", 2), parseint("z", 36)]') == [3, 35]


def test_yaml_tags_make_no_objects():
    assert evaluated('yamldecode("!!python/object/apply:builtins.len [[1]]")') == [[1]]


@pytest.mark.parametrize(
    ("written", "value"),
    [
        ("2020-01-01", "2020-01-01T00:00:00Z"),
        ("2020-1-2", "2020-01-02T00:00:00Z"),
        ("2001-12-14t21:59:43.10-05:00", "2001-12-14T21:59:43-05:00"),
        ("2001-12-15T02:59:43+00:00", "2001-12-15T02:59:43Z"),
        ("2001-12-15 2:59:43.10", "2001-12-15T02:59:43Z"),
        ("2001-12-15T02:59:43", "2001-12-15T02:59:43"),
        ("2001-12-15 02:59:43Z", "2001-12-15 02:59:43Z"),
        ("2021-02-29", "2021-02-29"),
        ("'2020-01-01'", "2020-01-01"),
        ("!!str 2020-01-01", "2020-01-01"),
    ],
)
def test_yaml_times_are_spelled_as_by_nomad(written, value):
    assert evaluated(f'yamldecode("d: {written}").d') == value


# Limits


def doubled(first, step, times=60):
    """Return a file whose locals each use the one before twice, as `@`."""
    lines = [f"l{at + 1} = {step.replace('@', f'local.l{at}')}" for at in range(times)]
    before = "locals {\n" + "\n".join([f"l0 = {first}", *lines]) + "\n}\n"
    return task_with(f"config {{ x = local.l{times} }}", before)


def config(expression):
    return task_with(f"config {{ x = {expression} }}")


LONG = 'format("%60000s", "")'
LOOPS = "[for a in range(999) : [for b in range(999) : b]]"
TOO_MUCH = {
    "size": "#" * (2 << 20),
    "tokens": config("[" + "1," * 20_000 + "]"),
    "brackets": config("[" * 5000),
    "blocks": "a {\n" * 5000,
    "strings": config('"${' * 5000),
    "directives": config('"' + "%{if true}" * 2000 + '"'),
    "operators": config("1" + " + 1" * 3000),
    "signs": config("!" * 3000 + "true"),
    "splats": config("1" + "[*]" * 3000),
    "labels": task_with("config {\n" + "a " * 3000 + "{}\n}"),
    "locals": "locals {\n" + "".join(f"l{at} = local.l{at + 1}\n" for at in range(999)) + "}",
    "deep value": doubled("1", "[@]", 200),
    "doubled text": doubled('"a"', '"${@}${@}"'),
    "doubled list": doubled("1", "[@, @]", 40),
    "doubled escapes": doubled('"a"', "jsonencode(@)"),
    "for in for in dynamic": task_with(
        f'dynamic "template" {{\nfor_each = range(999)\ncontent {{ data = length({LOOPS}) }}\n}}'
    ),
    "dynamic in dynamic": task_with(
        'dynamic "service" {\nfor_each = range(999)\ncontent {\n'
        'dynamic "check" {\nfor_each = range(999)\ncontent {}\n}\n}\n}'
    ),
    "try": config('try(format("%999999999s", ""), 1)'),
    "precision": config('format("%.999999999f", 1)'),
    "indent": config('indent(1e12, "\\n")'),
    "replace": config(f'replace({LONG}, " ", {LONG})'),
    "join": config(f'join({LONG}, split("", {LONG}))'),
    "regex": config(f'regex_replace({LONG}, " *x| ", "")'),
    "regex groups": config(f'regex_replace({LONG}, ".+", replace({LONG}, " ", "$0"))'),
    "product": config("setproduct(range(999), range(999), range(999))"),
    "aliases": config(
        'yamldecode("- &a0 [1]\\n'
        + "".join(f"- &a{at + 1} [*a{at}, *a{at}]\\n" for at in range(40)) + '")'
    ),
}  # fmt: skip
CAPPED = """
import json, resource, sys
from nodestate.languages.hcl import scanner, values
from tests.jobspec.reading import read
scanner.TOKENS_MAX //= 5
steps = values.STEPS_MAX
resource.setrlimit(resource.RLIMIT_DATA, (256 << 20, 256 << 20))
resource.setrlimit(resource.RLIMIT_CPU, (30, 30))
for name, text in json.load(sys.stdin).items():
    # These take a second to use up the real budget, and no more memory for it.
    is_slow = name in {"doubled escapes", "for in for in dynamic", "regex", "aliases"}
    values.STEPS_MAX = steps // 10 if is_slow else steps
    try:
        read(text)
    except Exception as error:
        print(name, type(error).__name__, sep=": ", flush=True)
"""


@pytest.mark.slow
@pytest.mark.sweep
def test_an_excessive_file_ends_with_a_limit_error_within_memory_and_time_caps():
    tried = dict(sweeps.sliced(list(TOO_MUCH.items())))

    said = subprocess.check_output(
        [sys.executable, "-c", CAPPED],
        input=json.dumps(tried),
        text=True,
        cwd=FILES.parents[2],
    )

    assert said.splitlines() == [f"{name}: LimitError" for name in tried]


@pytest.mark.slow
def test_a_job_of_hundreds_of_groups_is_within_the_limits():
    text = """job "j" {
      dynamic "group" {
        for_each = range(300)
        labels   = ["g${group.key}"]
        content {
          task "t" {
            template { data = format("%2000s", group.key) }
            service {
              check {}
            }
          }
        }
      }
    }"""

    assert len(read(text)["TaskGroups"]) == 300


# Generated input: it gives a job or an `HclError`, and nothing else.

LEAVES = [
    *("0", "1", "-1", "2", "2.5", "36", "1e300", "1e-300", "true", "null", "[]", "{}"),
    *('""', '"a"', '"1"', '"é\\n"', '"%s %v"', '"%#8.3g"', '"%05x"', '"(a)|$1"'),
    *('"10.0.0.0/8"', '"[1]"', '"a: [~]"', '"a,b\\n1,2"', '["a", "b"]', "[1, null]"),
    *("var.set", "var.map", "var", "local", "node.class", "k", "v"),
]
FORMS = [
    *(
        f"(@ {sign} @)"
        for sign in ["+", "-", "*", "/", "%", "<", "==", "!=", "&&", "||"]
    ),
    *("(-@)", "(!@)", "(@ ? @ : @)", "[@, @]", "{ a = @, (@) = @ }", "(@)[@]", "(@).a"),
    *(
        "(@)[*].a",
        "(@).*.0",
        '"${@}"',
        '"a${~ @}"',
        "try(@, @)",
        "can(@)",
        "merge(@...)",
    ),
    *("[for k, v in @ : @ if @]", "{ for k, v in @ : @ => @... }"),
    *('"%{ for v in @ }${@}%{ endfor }"', '"%{ if @ }a%{ else }${@}%{ endif }"'),
    *(
        f"convert(@, {kind})"
        for kind in ("set(any)", "map(list(any))", "tuple([bool])")
    ),
]
DECLARED = """
variable "set" {
  type    = set(any)
  default = [[1], ["a", null]]
}
variable "map" {
  type    = map(any)
  default = { a = { a = 1 } }
}
"""


def expression_from(chance, depth):
    if not depth or chance.random() < 0.3:
        return chance.choice(LEAVES)
    form = chance.choice(FORMS)
    if chance.random() < 0.5:
        name = chance.choice(list(FUNCTIONS))
        function = FUNCTIONS[name]
        count = len(function.takes) + (chance.randrange(3) if function.rest else 0)
        form = f"{name}({', '.join('@' * count)})"
    first, *rest = form.split("@")
    return first + "".join(expression_from(chance, depth - 1) + one for one in rest)


def is_read(text):
    try:
        json.dumps(read(text), allow_nan=False, ensure_ascii=False).encode()
    except HclError as error:
        assert str(error).startswith("input.hcl")  # noqa: PT017
        return False
    return True


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(4))
def test_generated_expressions_give_a_value_or_an_error(seed):
    chance = random.Random(seed)

    for _ in range(30):
        attempts = ", ".join(f"try({expression_from(chance, 2)}, 0)" for _ in range(15))
        text = task_with(f"config {{ x = [{attempts}] }}", DECLARED)
        # `try` leaves only what cannot be sent, or is too much.
        assert is_read(text) or "1e300" in text, text


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(4))
def test_damaged_files_give_a_job_or_an_error(seed):
    chance = random.Random(seed)
    texts = [path.read_text() for path in sorted(FILES.glob("[012]*.hcl"))]
    signs = [
        *'"{}[]()\n\\.,=~#*?:',
        "${",
        "%{",
        "<<E\n",
        "/*",
        " for ",
        " if ",
        "...",
        "",
    ]
    outcomes = set()

    for _ in range(60):
        text = chance.choice(texts)
        at = chance.randrange(len(text))
        after = text[at + chance.randrange(4) :]
        outcomes.add(is_read(text[:at] + chance.choice(signs) + after))

    assert outcomes == {True, False}
