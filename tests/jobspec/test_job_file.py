"""Tests how a job file in HCL is converted to the job's JSON."""

import json
from pathlib import Path

import pytest

from nodestate.jobspec.canonical import canonicalize
from nodestate.jobspec.submission import read_submission
from nodestate.languages.hcl.syntax import HclError
from tests.jobspec.reading import FILES, case, read, task_of, task_with

NAMES = sorted(path.stem for path in FILES.glob("*.json"))
ACCEPTED = [name for name in NAMES if case(name)[1]["Status"] == 200]


def without_faults_of_nomad(name, job):
    if name == "04-run-time":
        task_of(job)["Env"]["I"] = "{${node.class}}"  # Nomad adds a brace
    if name == "22-dynamic":  # Nomad does not expand a block in `config`
        task_of(job)["Config"] = {"mount": [{"target": "/a0"}, {"target": "/b1"}]}
    return job


@pytest.mark.slow
@pytest.mark.parametrize("name", ACCEPTED)
@pytest.mark.parametrize(("mark", "line_end"), [("", "\n"), ("\ufeff", "\r\n")])
def test_a_file_gives_the_job_that_nomad_makes_of_it(name, mark, line_end):
    text, nomad = case(name)
    variables = nomad.get("Variables", "")

    job = read(*(mark + one.replace("\n", line_end) for one in (text, variables)))

    assert job == without_faults_of_nomad(name, nomad["Answer"])


@pytest.mark.parametrize("name", [n for n in NAMES if "Canonicalized" in case(n)[1]])
def test_defaults_are_filled_in_as_by_nomads_client(name):
    text, nomad = case(name)
    job = read(text)

    canonicalize(job)

    assert job == nomad["Canonicalized"]


def test_a_file_with_every_block_gives_what_nomads_command_line_sent():
    here = Path(__file__).parent
    recorded = json.loads((here / "recorded_agent_job.json").read_text())["sent"]

    job = read((here / "everything.nomad.hcl").read_text())

    assert job == recorded.get("Job", recorded)


def fault(text, variables="", **inputs):
    with pytest.raises(HclError) as raised:
        read(text, variables, **inputs)
    return str(raised.value)


@pytest.mark.parametrize("name", ["24-bad-argument", "27-bad-shell", "28-bad-quoted-key", "29-bad-twice"])  # fmt: skip
def test_a_parse_error_has_nomads_wording(name):
    text, nomad = case(name)

    assert f"Failed to parse job: {fault(text)}".startswith(nomad["Answer"])


@pytest.mark.parametrize(
    ("name", "said"),
    [
        ("23-file", 'input.hcl:10,16-20: Error in function call; Call to function "file" failed: filesystem function disabled.'),
        ("25-bad-unset", 'input.hcl:1,1-13: Unset variable "n"; A used variable must be set or have a default value.'),
        ("26-bad-duration", 'input.hcl:8,22-26: Unsuitable value type; Unsuitable duration value: time: unknown unit "d" in duration "1d".'),
    ],
)  # fmt: skip
def test_a_fault_points_at_its_cause(name, said):
    assert fault(case(name)[0]) == said


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("body", "said"),
    [
        ("resorces {}", '3,1-9: Unsupported block type; Blocks of type "resorces" are not expected here. Did you mean "resources"?'),
        ("resources = {}", 'Did you mean to define a block of type "resources"?'),
        ("driver {}", 'Did you mean to define argument "driver"?'),
        ('identity {}\nidentity { name = "default" }', "Duplicate identity block"),
        ('logs "x" {}', "Extraneous label for logs"),
        ("resources {\ndevice {}\n}", "4,1-7: Missing name for device"),
        ("resources { cpu = 0.5 }", "3,19-22: Unsuitable value type; A whole number is required."),
        ("affinity { weight = 128 }", "from -128 to 127"),
        ("env = {}\nenv {}", "Duplicate env block"),
        ("env {\na {}\n}", "4,1-2: Unsupported block type"),
        ("user = 1\nuser = 2", 'The argument "user" was already set at input.hcl:3,1-5.'),
        ("user = 1 kind = 2", '3,10-14: Invalid syntax; Expected a new line, but found "kind".'),
        ("env { a.b = 1 }", "For a name with dots, write a map"),
        ("user = 'a'", "plain double quotes"),
        ('user = "a', "3,8-9: Unterminated template string"),
        ("user = <<E\na", "No line has the marker"),
        ("/* a", "3,1-3: Unterminated comment"),
        ("env {", '1,9-10: Unclosed block or bracket; The file ends before the "}"'),
        ('scaling "disk" {}', 'named "cpu" or "mem"'),
        ('scaling "cpu" {}\nscaling "CPU" {}', "Duplicate scaling block"),
        ('dynamic "logs" {}', 'has the argument "for_each" and one "content" block'),
        ('dynamic "logs" {\nfor_each = [1, 2]\ncontent {}\n}', "Duplicate logs block"),
        ('dynamic "logs" {\nfor_each = 1\ncontent {}\n}', "Iteration over non-iterable value"),
    ],
)  # fmt: skip
def test_an_error_in_a_task_block_is_explained(body, said):
    assert said in fault(task_with(body))


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "Missing job block"),
        ('job "a" {}\njob "b" {}', "Duplicate job block"),
        ("a = <<EOT \nb\nEOT\n", "1,5-6: Invalid heredoc; A heredoc opens with"),
        ("a = [<<-EOT # note\nb\nEOT\n]", "Nothing may follow the word on its line"),
        ('job "\udcff" {}', "1,6-7: Invalid encoding"),
        ('job "a" {\ngroup "g" {\nscaling {}\n}\n}', 'The argument "max" is required'),
        ('locals {\na = local.b\nb = local.a\n}\njob "a" {}', "Cycle in locals"),
        ('variables { a = 1 }\nvariable "a" {}', "Duplicate variable"),
        ('variable "a" { type = "string" }', "Invalid type specification"),
        ('variable "a" { default = upper("a") }', "Function calls not allowed"),
        ('variable "a" { default = "${b}" }', "Variables not allowed"),
        ('variables { image = 1 }\njob "a" { type = var.imge }', 'Did you mean "image"?'),
    ],
)  # fmt: skip
def test_an_error_in_the_structure_of_a_file_is_explained(text, said):
    assert said in fault(text)


def test_a_task_takes_the_nearest_vault():
    job = read("""job "j" {
      vault { policies = ["job"] }
      group "g" {
        vault { policies = ["group"] }
        task "own" {
          vault { policies = ["task"] }
        }
        task "bare" {}
      }
      group "bare" {
        task "bare" {}
      }
    }""")

    tasks = [task for group in job["TaskGroups"] for task in group["Tasks"]]
    assert [one["Vault"]["Policies"] for one in tasks] == [["task"], ["group"], ["job"]]


def test_iterators_reach_nested_blocks_and_config():
    text = """job "j" {
      dynamic "group" {
        for_each = { a = [1, 2] }
        labels   = [group.key]
        content {
          dynamic "task" {
            for_each = group.value
            labels   = ["t${task.key}"]
            content {
              config { x = "${group.key}${task.value}" }
            }
          }
        }
      }
    }"""

    [group] = read(text)["TaskGroups"]

    tasks = [(one["Name"], one["Config"]) for one in group["Tasks"]]
    assert tasks == [("t0", {"x": "a1"}), ("t1", {"x": "a2"})]


def test_a_tasks_disk_is_ignored_as_by_nomad():
    job = read(task_with('driver = "exec"\nresources { disk = 64 }'))

    submission = read_submission(job)

    assert not submission.faults().text
    assert "Resources.DiskMB has no effect here" in submission.warnings


def test_a_gateway_without_tasks_is_refused_as_unsupported_connect():
    job = read('job "j" {\ngroup "g" {\nservice {\nconnect {\ngateway {}\n}\n}\n}\n}')

    assert "Consul Connect is not supported" in read_submission(job).faults().text


# Variables

COUNT = 'variable "n" { default = 1 }\njob "j" { priority = var.n }'


def test_a_variable_file_may_be_json():
    assert read(COUNT, '{"n": 7}')["Priority"] == 7


def test_a_comment_in_a_variable_file_in_json_is_no_variable():
    text = task_with("config { x = var.a }", 'variable "a" {}\n')

    job = read(text, '{"//": "why", "a": {"//": 1}, "//": "more"}', is_strict=True)

    assert task_of(job)["Config"] == {"x": {"//": 1}}


def test_an_untyped_variable_takes_the_type_of_its_default():
    said = fault(COUNT, flags={"n": "s3cr3t"})

    assert said.endswith('Invalid value for variable "n"; A number is required.')
    assert "s3cr3t" not in said


def test_an_undeclared_variable_is_a_fault_only_when_strict():
    assert read(COUNT, "nn = 2", flags={"m": "3"})["Priority"] == 1
    assert fault(COUNT, "nn = 2", is_strict=True).startswith(
        "vars.hcl:1,1-3: Undefined"
    )
    assert fault(COUNT, flags={"m": "3"}, is_strict=True).startswith("-var: Undefined")


def test_a_validation_refuses_with_its_message():
    said = fault(case("18-variables")[0], "n = 0")

    assert said.endswith('Invalid value for variable "n"; It must be above zero.')


def test_the_innermost_secret_of_a_name_counts():
    def secret(name, path):
        return f'secret "{name}" {{ path = "{path}" }}\n'

    own, outer = secret("a", "task"), secret("a", "job") + secret("b", "job")
    group = f'group "g" {{\n{secret("b", "group")}task "t" {{\n{own}}}\n}}\n'

    job = read(f'job "j" {{\n{outer}{secret("c", "job")}{group}task "u" {{}}\n}}')

    paths = [
        {one["Name"]: one["Path"] for one in group["Tasks"][0]["Secrets"]}
        for group in job["TaskGroups"]
    ]
    assert paths == [
        dict.fromkeys("abc", "job"),
        {"a": "task", "b": "group", "c": "job"},
    ]
