"""Tests how the command line reads job files in HCL, and their variables."""

import json
import subprocess
import sys

import pytest
from msgspec.structs import replace

from nodestate.jobspec.blocks import blocks_of
from nodestate.jobspec.submission import read_submission
from tests.cli.test_jobs import REGISTERED
from tests.jobspec.reading import FILES, case, task_of, task_with
from tests.scripted_server import Answer

WEB = 'variable "n" { default = 1 }\nvariable "s" {}\njob "web" { priority = var.n }\n'


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


async def output(run, *words, **options):
    ran = await run("job run -output", *words, **options)
    assert ran.err == ""
    return json.loads(ran.out)["Job"]


@pytest.mark.parametrize("name", ["19-precedence", "23-file"])
async def test_hcl_variables_from_flags_environment_and_files_have_nomads_precedence(
    run, tmp_path, name
):
    text, nomad = case(name)
    (tmp_path / "23-file.txt").write_bytes((FILES / "23-file.txt").read_bytes())
    (tmp_path / "vars").write_text(nomad.get("Variables", ""))
    flags = [*nomad.get("Flags", []), "-var-file=vars", "-"]

    job = await output(run, *flags, typed=text, environment=nomad.get("Env"))

    assert job == nomad["CommandLine"]


async def test_several_variable_files_are_stored_as_one_that_gives_the_same_job(
    scripted, run, tmp_path
):
    scripted.on("/v1/jobs", Answer(REGISTERED))
    text = 'variable "n" {}\nvariable "s" {}\nvariable "t" {}\n'
    text += 'job "web" {\npriority = var.n\nmeta = { s = var.s, t = var.t }\n}\n'
    (tmp_path / "web.nomad").write_text(text)
    (tmp_path / "a").write_text('# base\ns = <<END\nold\nEND\nt = ("a") # kept\nn = 2')
    (tmp_path / "b").write_text(json.dumps({"s": "$${x} %{y} ${z}", "other": 1}))
    (tmp_path / "c").write_text("n = 3")
    files = "-var-file a -var-file b -var-file c -hcl2-strict=false"

    await run(f"job run -detach {files} web.nomad", environment={"NOMAD_VAR_n": "1"})

    [sent] = scripted.bodies("/v1/jobs")
    kept = sent["Submission"]
    assert kept["Variables"].startswith('# base\nt = ("a") # kept\n')
    assert not kept["VariableFlags"]
    (tmp_path / "kept").write_text(kept["Variables"])
    again = await output(run, "-var-file=kept", "web.nomad")
    assert (again["Priority"], again["Meta"]) == (3, {"s": "$${x} %{y} ${z}", "t": "a"})


@pytest.mark.parametrize("line_end", ["\r\n", "\r"])
async def test_a_variable_file_keeps_its_values_whatever_its_line_ends(
    scripted, run, tmp_path, line_end
):
    scripted.on("/v1/jobs", Answer(REGISTERED))
    text = 'variable "n" {}\nvariable "s" {}\n'
    text += 'job "web" {\npriority = var.n\nmeta = { s = var.s }\n}\n'
    (tmp_path / "web.nomad").write_text(text)
    lines = ["# shared", "# by all", 's = "base"', "n = 2"]
    (tmp_path / "a").write_bytes(line_end.join(lines).encode())
    (tmp_path / "b").write_text("n = 3")

    await run("job run -detach -var-file a -var-file b web.nomad")

    [sent] = scripted.bodies("/v1/jobs")
    (tmp_path / "kept").write_bytes(sent["Submission"]["Variables"].encode())
    again = await output(run, "-var-file=kept", "web.nomad")
    assert (again["Priority"], again["Meta"]) == (3, {"s": "base"})


async def test_the_source_is_sent_with_the_variables_that_it_declares(
    scripted, run, tmp_path
):
    scripted.on("/v1/jobs", Answer(REGISTERED))
    (tmp_path / "web.nomad").write_text(WEB)
    (tmp_path / "vars").write_text("n = 2")
    environment = {"NOMAD_VAR_s": "mine", "NOMAD_VAR_other": "of another job"}
    environment["NOMAD_VAR_n"] = "1"

    line = "job run -detach -var n=3 -var-file vars web.nomad"
    assert (await run(line, environment=environment)).code == 0

    [sent] = scripted.bodies("/v1/jobs")
    assert sent["Job"]["Priority"] == 3
    assert sent["Submission"] == {
        "Source": WEB,
        "Format": "hcl2",
        "VariableFlags": {"s": "mine", "n": "3"},
        "Variables": "n = 2\n",
    }


@pytest.mark.slow
async def test_a_source_that_would_make_the_request_too_large_is_left_out(
    scripted, run
):
    scripted.on("/v1/jobs", Answer(REGISTERED))
    text = task_with(f'user = "{"x" * 600_000}"')

    ran = await run("job run -detach -", typed=text)

    assert (ran.code, list(scripted.bodies("/v1/jobs")[0])) == (0, ["Job"])
    assert "too large to be kept" in ran.err


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("expression", "value"),
    [
        ('file("d/a.txt")', "${a}\r\n"),
        ('filebase64("d/e/b.bin")', "/w=="),
        ('[fileexists("d/a.txt"), fileexists("d/none")]', [True, False]),
        ('fileset("d", "*")', ["a.txt"]),
        ('fileset(".", "**/*.{txt,bin}")', ["d/a.txt", "d/e/b.bin"]),
        ('[basename("a/b"), dirname("a/b"), dirname("a")]', ["b", "a", "."]),
        ("uuidv4() == uuidv4()", False),
    ],
)
async def test_hcl_file_and_path_functions_are_evaluated(
    run, tmp_path, expression, value
):
    (tmp_path / "d/e").mkdir(parents=True)
    (tmp_path / "d/a.txt").write_bytes(b"${a}\r\n")
    (tmp_path / "d/e/b.bin").write_bytes(b"\xff")

    job = await output(run, "-", typed=task_with(f"config {{ x = {expression} }}"))

    assert task_of(job)["Config"] == {"x": value}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("content", "flags", "said"),
    [
        (b'job "\xe9" {}', "", "x.hcl: line 1, column 6: is not UTF-8"),
        (b'jbo "a" {}', "", 'x.hcl:1,1-8: Unsupported block type; Blocks of type "jbo"'),
        (b'job "a" { type = file("none") }', "", "/none: No such file or directory"),
        (WEB.encode(), "-var m=1", '-var: Undefined variable; The job file declares no variable "m".'),
        (WEB.encode(), "-var m=1 -hcl2-strict=false", 'Unset variable "s"'),
        (WEB.encode(), "-var-file none", "none: cannot be read"),
        (b'{"ID": "a"}', "-var m=1", "-var and -var-file are for HCL, and this is JSON"),
    ],
)  # fmt: skip
async def test_an_invalid_hcl_job_file_is_refused_with_the_cause(
    run, tmp_path, content, flags, said
):
    (tmp_path / "x.hcl").write_bytes(content)

    ran = await run(f"job validate {flags} x.hcl")

    assert ran.code == 1
    assert said in ran.err


@pytest.mark.sweep
@pytest.mark.parametrize(
    "flags", ["", "-type batch", "-type system", "-type sysbatch", "-short -type batch"]
)
async def test_job_init_writes_the_same_job_in_hcl_and_json(run, tmp_path, flags):
    for name in ("x.nomad.hcl", "x.json"):
        await run(f"job init {flags} {name}")

    jobs = [await output(run, name) for name in ("x.nomad.hcl", "x.json")]

    assert (tmp_path / "x.nomad.hcl").read_text().startswith('job "')
    assert with_defaults(jobs[0]) == with_defaults(jobs[1])


def with_defaults(sent):
    """Read a job, and complete its blocks: they are stored as sent, and HCL sends all keys."""
    submission = read_submission(sent)
    job, view = submission.job, blocks_of(submission.job)
    (group,) = job.task_groups
    tasks = [
        replace(one, templates=view.of(group, one).templates) for one in group.tasks
    ]
    group = replace(group, services=view.of(group).services, tasks=tasks)
    return replace(job, task_groups=[group]), submission.warnings


@pytest.mark.slow
def test_commands_and_servers_load_no_hcl_2_until_they_read_it():
    code = "import sys, nodestate.cli.job.jobs, nodestate.server.server; print(*sys.modules)"

    loaded = subprocess.check_output([sys.executable, "-c", code], text=True).split()

    assert not {"hcl2", "yaml", "nodestate.languages.hcl.grammar"} & set(loaded)
