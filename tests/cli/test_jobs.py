"""Tests the basic `job` commands, such as `job run`, `job plan` and `job status`."""

import json
import textwrap

import msgspec
import pytest

from nodestate.cli.job.jobs import diff_lines, updates_text
from nodestate.model.job_diff import (
    DiffType,
    FieldDiff,
    GroupDiff,
    JobDiff,
    ObjectDiff,
    TaskDiff,
)
from tests.build import job_body
from tests.cli.conftest import cells
from tests.scripted_server import Answer
from tests.scripted_work import (
    BLOCKED_ID,
    EVAL_ID,
    METRIC,
    WHY,
    add_evaluation,
    allocation,
    evaluation,
    job,
    job_stub,
)

# `job run` and `job eval`: what is sent, and what is said before the monitor.

JOB = {
    "ID": "web",
    "Datacenters": ["dc1"],
    "TaskGroups": [
        {
            "Name": "cache",
            "Tasks": [
                {"Name": "redis", "Driver": "exec", "Config": {"command": "redis"}}
            ],
        }
    ],
}
REGISTERED = {
    "EvalID": EVAL_ID,
    "EvalCreateIndex": 40,
    "JobModifyIndex": 40,
    "Warnings": "",
    "Index": 40,
}
FOLLOWED = [
    '==> Monitoring evaluation "e1b2c3d4"',
    '    Evaluation triggered by job "web"',
    '==> Evaluation "e1b2c3d4" finished with status "complete"',
]


@pytest.fixture
def served(scripted):
    scripted.on("/v1/jobs", Answer(REGISTERED))
    scripted.on("/v1/job/web/evaluate", Answer(REGISTERED))
    add_evaluation(scripted, evaluation())
    return scripted


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "web.json"
    path.write_bytes(msgspec.json.encode({"Job": JOB}))
    return str(path)


async def test_job_run_registers_the_job_and_monitors_its_evaluation(served, run, path):
    ran = await run("job run", path)

    assert (ran.code, ran.err) == (0, "")
    assert ran.out.splitlines() == FOLLOWED
    assert served.bodies("/v1/jobs") == [{"Job": JOB}]


async def test_a_job_may_be_piped_in(served, run):
    ran = await run("job run -detach -", typed='{"ID": "db"}')

    assert ran.out == f"Job registration successful\nEvaluation ID: {EVAL_ID}\n"
    assert served.bodies("/v1/jobs") == [{"Job": {"ID": "db"}}]


@pytest.mark.parametrize("index", [0, 7])
async def test_check_index_is_sent_as_enforce_index(served, run, path, index):
    await run("job run -detach -check-index", str(index), path)

    assert served.bodies("/v1/jobs") == [
        {"Job": JOB, "EnforceIndex": True, "JobModifyIndex": index}
    ]


async def test_a_check_index_conflict_prints_the_reason_and_job_not_updated(
    served, run, path
):
    text = (
        "Enforcing job modify index 7: job exists with conflicting job modify index: 9"
    )
    served.on("/v1/jobs", Answer(text, 409))

    ran = await run("job run -check-index 7", path)

    assert (ran.code, ran.out) == (1, "")
    assert ran.err == f"{text}\nJob not updated\n"


async def test_job_warnings_are_printed_before_the_evaluation_monitor(
    served, run, path
):
    served.on("/v1/jobs", Answer({**REGISTERED, "Warnings": "beware"}))

    ran = await run("job run", path)

    assert ran.out.splitlines() == ["", "Job Warnings:", "beware", "", *FOLLOWED]


async def test_job_run_with_json_prints_the_servers_response(served, run, path):
    ran = await run("job run -json", path)

    assert msgspec.json.decode(ran.out)["EvalID"] == EVAL_ID


async def test_job_run_without_an_evaluation_only_reports_success(served, run, path):
    served.on("/v1/jobs", Answer({**REGISTERED, "EvalID": ""}))

    ran = await run("job run", path)

    assert (ran.code, ran.out) == (0, "Job registration successful\n")


async def test_job_run_prints_validation_errors_without_the_http_status(
    served, run, path
):
    served.on("/v1/jobs", Answer("1 error occurred:\n\t* Missing tasks\n\n", 400))

    ran = await run("job run", path)

    assert ran.code == 1
    assert ran.err == "Error submitting job: 1 error occurred:\n\t* Missing tasks\n"


@pytest.mark.parametrize(
    ("words", "forced"), [([], False), (["-force-reschedule"], True)]
)
async def test_a_job_is_evaluated(served, run, words, forced):
    served.on("/v1/jobs", Answer([job_stub()]))

    assert (await run("job eval", *words, "web")).out.splitlines() == FOLLOWED
    assert served.bodies("/v1/job/web/evaluate") == [
        {"JobID": "web", "EvalOptions": {"ForceReschedule": forced}}
    ]


async def test_job_eval_with_detach_or_json_does_not_monitor(served, run):
    served.on("/v1/jobs", Answer([job_stub()]))

    detached = await run("job eval -detach web")
    in_json = await run("job eval -json web")

    assert detached.out == f'Created eval ID: "{EVAL_ID}"\n'
    assert msgspec.json.decode(in_json.out)["Index"] == 40


# `job plan` and `job validate`: what is said, and the exit codes that scripts read.

NOTHING = {"Ignore": 3, "Place": 0, "Stop": 0}


def plan(index=7, **fields):
    updates = fields.pop("updates", NOTHING)
    return Answer(
        {
            "Annotations": {"DesiredTGUpdates": {"cache": updates}},
            "FailedTGAllocs": None,
            "JobModifyIndex": index,
            "Warnings": "",
            **fields,
        }
    )


async def test_job_plan_exits_with_0_without_changes(scripted, run, path):
    scripted.on("/v1/job/web/plan", plan())

    ran = await run("job plan", path)

    assert (ran.code, ran.err) == (0, "")
    assert ran.out.splitlines()[:8] == [
        'Job: "web"',
        'Task Group: "cache" (3 ignore)',
        "",
        "Scheduler dry-run:",
        "- All tasks successfully allocated.",
        "",
        "Job Modify Index: 7",
        "To submit the job with version verification run:",
    ]
    assert f"nodestate job run -check-index 7 {path}" in ran.out.splitlines()
    assert scripted.bodies("/v1/job/web/plan") == [{"Job": JOB, "Diff": True}]


@pytest.mark.parametrize(
    "kind", ["Place", "Stop", "Migrate", "DestructiveUpdate", "Canary"]
)
async def test_job_plan_exits_with_1_if_allocations_would_be_created_or_stopped(
    scripted, run, path, kind
):
    scripted.on("/v1/job/web/plan", plan(updates={kind: 1}))

    assert (await run("job plan", path)).code == 1


async def test_job_plan_exits_with_0_for_an_in_place_update(scripted, run, path):
    scripted.on("/v1/job/web/plan", plan(updates={"InPlaceUpdate": 1}))

    ran = await run("job plan", path)

    assert ran.code == 0
    assert 'Task Group: "cache" (1 in-place update)' in ran.out


async def test_job_plan_shows_a_new_jobs_placement_failures_and_warnings(
    scripted, run, path
):
    failed = {"cache": METRIC}
    scripted.on(
        "/v1/job/web/plan",
        plan(
            0,
            updates={"Place": 2},
            FailedTGAllocs=failed,
            Warnings="beware",
            Diff={
                "Type": "Added",
                "ID": "web",
                "TaskGroups": [
                    {"Type": "Added", "Name": "cache", "Updates": {"create": 2}}
                ],
            },
        ),
    )

    ran = await run("job plan", path)

    assert ran.out.splitlines()[:14] == [
        '+ Job: "web"',
        '+ Task Group: "cache" (2 create)',
        "",
        "Scheduler dry-run:",
        "- WARNING: Failed to place all allocations.",
        '  Task Group "cache" (failed to place 2 allocations):',
        *(f"    {line}" for line in WHY),
        "",
        "Job Warnings:",
        "beware",
    ]


async def test_job_plan_with_json_prints_the_servers_response(scripted, run, path):
    scripted.on("/v1/job/web/plan", plan())

    ran = await run("job plan -json", path)

    assert msgspec.json.decode(ran.out)["JobModifyIndex"] == 7


@pytest.mark.parametrize("words", [["none.json"], ["a", "b"], []])
async def test_job_plan_exits_with_255_on_errors(scripted, run, words):
    assert (await run("job plan", *words)).code == 255


async def test_a_job_is_checked_without_a_server(scripted, run, path):
    ran = await run("job validate", path)

    assert (ran.code, ran.out) == (0, "Job validation successful\n")
    assert scripted.asked == []


async def test_a_misspelt_key_is_named_without_a_server(run):
    job = {**JOB, "Prioritty": 3}
    ran = await run("job validate -", typed=msgspec.json.encode(job).decode())

    assert ran.code == 1
    assert "Job.Prioritty is unknown: did you mean Priority?" in ran.err


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('{"ID": "a", "id": "b"}', "Job.ID is given in two spellings"),
        ('{"ID": "a", "Stop": true, "Stop": false}', '"Stop" is given twice'),
        ('{"Job": {"ID": "a"}, "job": {"ID": "b"}}', "Job is given in two spellings"),
    ],
)
async def test_a_json_job_file_with_two_values_for_a_key_is_refused(run, text, said):
    ran = await run("job validate -", typed=text)

    assert (ran.code, said in ran.err) == (1, True)


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        (
            {"Datacenters": [""]},
            "Job validation errors:\n1 error occurred:\n\t* Job datacenter must be "
            "non-empty string\n",
        ),
        ({"Type": "_core"}, "Job validation errors:\njob type cannot be core\n"),
        ({"Type": 7}, "Job validation errors:\nJob.Type: expected a string\n"),
    ],
)
async def test_job_validate_prints_the_validation_errors(run, fields, text):
    ran = await run(
        "job validate -", typed=msgspec.json.encode({**JOB, **fields}).decode()
    )

    assert (ran.code, ran.out, ran.err) == (1, "", text)


# The changes of a job, as lines.

EDITED = DiffType.EDITED
COUNT = FieldDiff(
    type=EDITED, name="Count", old="1", new="2", annotations=("forces create",)
)
KEPT = FieldDiff(name="Driver", old="exec", new="exec")
CONFIG = ObjectDiff(
    type=EDITED,
    name="Config",
    fields=(
        FieldDiff(type=DiffType.ADDED, name="port", new="80"),
        FieldDiff(type=DiffType.DELETED, name="command", old="/bin/a"),
    ),
    objects=(ObjectDiff(name="Same"),),
)
TASK = TaskDiff(
    type=EDITED,
    name="server",
    fields=(KEPT,),
    objects=(CONFIG,),
    annotations=("forces create/destroy update",),
)
DIFF = JobDiff(
    type=EDITED,
    id="web",
    fields=(FieldDiff(type=EDITED, name="Priority", old="50", new="60"),),
    task_groups=(
        GroupDiff(
            type=EDITED,
            name="cache",
            fields=(COUNT,),
            tasks=(TASK,),
            updates={"create": 1, "ignore": 0, "create/destroy update": 2},
        ),
        GroupDiff(type=DiffType.ADDED, name="new", tasks=(TaskDiff(name="t"),)),
    ),
)


def test_a_job_diff_nests_changes_under_their_group_and_task():
    assert list(diff_lines(DIFF, verbose=False)) == [
        '+/- Job: "web"',
        '+/- Priority: "50" => "60"',
        '+/- Task Group: "cache" (1 create, 2 create/destroy update)',
        '  +/- Count: "1" => "2" (forces create)',
        '  +/- Task: "server" (forces create/destroy update)',
        "    +/- Config {",
        '      + port: "80"',
        '      - command: "/bin/a"',
        "    }",
        '+ Task Group: "new"',
        '  Task: "t"',
    ]


def test_a_verbose_job_diff_shows_unchanged_fields():
    lines = list(diff_lines(DIFF, verbose=True))

    assert '    Driver: "exec"' in lines
    assert "      Same {" in lines


def test_the_diff_of_a_new_job_lists_its_fields_only_if_verbose():
    fields = (FieldDiff(type=DiffType.ADDED, name="Type", new="batch"),)
    diff = JobDiff(type=DiffType.ADDED, id="web", fields=fields)

    assert list(diff_lines(diff, verbose=False)) == ['+ Job: "web"']
    assert list(diff_lines(diff, verbose=True))[1:] == ['+ Type: "batch"']


def test_the_update_summary_is_empty_without_updates():
    assert updates_text({}) == ""
    assert updates_text({"ignore": 0}) == ""


# Job files: both shapes, and what is said of what is none.


@pytest.mark.parametrize(
    "text",
    ['{"ID": "web"}', '{"Job": {"ID": "web"}}', '{"job": {"ID": "web"}}'],
)
async def test_a_json_job_file_may_be_bare_or_wrapped_in_a_job_key(
    scripted, run, tmp_path, text
):
    path = tmp_path / "job.json"
    path.write_text(text)

    ran = await run("job run -output", str(path))

    assert scripted.asked == []
    assert ran.out == '{\n    "Job": {\n        "ID": "web"\n    }\n}\n'


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("[]", "a job is a JSON object, alone or as the key Job of one"),
        ('{"Job": 1}', "a job is a JSON object, alone or as the key Job of one"),
        ("{}", "the job has no ID"),
        ('{"Job": {"ID": 7}}', "the job has no ID"),
        ("{", "is not valid JSON: input data was truncated"),
        (
            '// the shop\n{"ID": "web"}',
            "is not valid JSON: invalid character near line 1, column 1",
        ),
    ],
)
@pytest.mark.parametrize("is_piped", [True, False])
async def test_a_json_file_that_is_not_a_job_is_refused_with_the_reason(
    run, tmp_path, text, reason, is_piped
):
    path = tmp_path / "job.json"
    path.write_text(text)
    named = "-" if is_piped else str(path)

    ran = await run("job run", named, typed=text)

    assert (ran.code, ran.out) == (1, "")
    assert ran.err == f"Error getting job struct: {named}: {reason}\n"


async def test_a_file_that_is_not_there_is_named(run, tmp_path):
    ran = await run("job run", str(tmp_path / "none.json"))

    assert ran.err.endswith("none.json: cannot be read: No such file or directory\n")


OWN_PLACE = '{"ID": "web", "Namespace": "own", "Region": "r1"}'


@pytest.mark.parametrize(
    ("flags", "text", "query"),
    [
        ("-namespace flag", '{"ID": "web"}', {"namespace": "flag"}),
        ("-namespace flag", '{"ID": "web", "Namespace": ""}', {"namespace": "flag"}),
        ("", '{"ID": "web", "Region": 7}', {"namespace": "shell"}),
        ("", OWN_PLACE, {"namespace": "own", "region": "r1"}),
        ("-namespace own -region r1", OWN_PLACE, {"namespace": "own", "region": "r1"}),
        ("-namespace *", OWN_PLACE, {"namespace": "own", "region": "r1"}),
    ],
)
async def test_the_job_file_or_a_flag_overrides_the_shells_namespace(
    scripted, run, flags, text, query
):
    scripted.on("/v1/jobs", Answer({"EvalID": ""}))

    await run(
        f"job run {flags} -", typed=text, environment={"NOMAD_NAMESPACE": "shell"}
    )

    assert scripted.queries("/v1/jobs") == [query]


@pytest.mark.parametrize(
    ("line", "code"), [("job run", 1), ("job run -output", 1), ("job plan", 255)]
)
@pytest.mark.parametrize(
    ("flag", "text"),
    [
        ("-namespace", OWN_PLACE),
        ("-region", OWN_PLACE),
        ("-namespace", '{"job": {"id": "web", "namespace": "default"}}'),
        ("-namespace", 'job "web" {\n  namespace = "prod"\n}\n'),
    ],
)
async def test_a_flag_that_contradicts_the_job_file_is_refused(
    scripted, run, line, code, flag, text
):
    ran = await run(f"{line} {flag} staging -", typed=text)

    assert (ran.code, ran.out, scripted.asked) == (code, "", [])
    assert f'{flag} is "staging", but the file' in ran.err


@pytest.mark.parametrize(
    ("beside", "code"),
    [
        ({"Namespace": "staging"}, 1),
        ({"EnforceIndex": True, "JobModifyIndex": 7}, 1),
        ({"PreserveCounts": True}, 1),
        ({"PreserveCounts": False, "Namespace": "", "Submission": None}, 0),
    ],
)
async def test_no_key_beside_the_job_is_dropped(scripted, run, beside, code):
    scripted.on("/v1/jobs", Answer({"EvalID": ""}))

    ran = await run("job run -", typed=json.dumps({"Job": {"ID": "web"}, **beside}))

    assert (ran.code, bool(scripted.asked)) == (code, code == 0)


async def test_the_command_that_a_plan_offers_goes_where_the_plan_went(api, run):
    await api.put("/v1/namespace/staging", {"Name": "staging"})
    place = f"-address=http://127.0.0.1:{api.port} -region=global -namespace=staging"

    ran = await run(f"job plan {place} -", typed=json.dumps(job_body("web")))

    assert f"nodestate job run -check-index 0 {place} -\n" in ran.out


# An example to begin with, that works as it is.


@pytest.mark.sweep
@pytest.mark.parametrize("kind", ["service", "batch", "system"])
@pytest.mark.parametrize("short", [(), ("-short",)])
async def test_the_example_jobs_of_job_init_pass_validation(run, tmp_path, kind, short):
    path = tmp_path / "job.json"

    ran = await run("job init -type", kind, *short, str(path))

    assert (ran.code, ran.err) == (0, "")
    assert f"nodestate job run {path}\n" in ran.out
    assert json.loads(path.read_text())["Job"]["Type"] == kind
    validated = await run("job validate", str(path))
    assert (validated.code, validated.out) == (0, "Job validation successful\n")


async def test_job_init_quotes_the_file_in_the_commands_that_it_prints(run, tmp_path):
    path = tmp_path / "my job.hcl"

    ran = await run("job init", str(path))

    verbs = ("validate", "plan", "run")
    assert ran.out.splitlines()[-3:] == [f"nodestate job {x} '{path}'" for x in verbs]


async def test_without_a_name_the_file_is_called_example(run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    assert (await run("job init")).code == 0
    assert json.loads((tmp_path / "example.json").read_text())["Job"]["ID"] == "web"


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["{file}"], "{file} is there already, and stays as it is\n"),
        (["{file}/x"], "{file}/x: cannot be written: Not a directory\n"),
        (
            ["-type", "cron"],
            'No job type "cron": choose from service, batch, system, sysbatch\n',
        ),
        (["a", "b"], "This command takes one argument at most: <file>\n"),
    ],
)
async def test_job_init_refuses_bad_arguments_and_overwrites_no_file(
    run, tmp_path, words, text
):
    path = tmp_path / "job.json"
    path.write_text("mine")

    ran = await run("job init", *(word.format(file=path) for word in words))

    assert (ran.code, ran.out) == (1, "")
    assert ran.err.startswith(text.format(file=path))
    assert path.read_text() == "mine"


# `job stop`: who is asked, what is sent, and what is said.

STOPPED = {"EvalID": EVAL_ID, "EvalCreateIndex": 40, "JobModifyIndex": 40, "Index": 40}


@pytest.fixture
def stoppable(scripted):
    scripted.on("/v1/jobs", Answer([job_stub()]))
    scripted.on("/v1/job/web", Answer(STOPPED))
    add_evaluation(scripted, evaluation(TriggeredBy="job-deregister"))
    return scripted


def deletions(stoppable):
    return [each.query for each in stoppable.asked if each.method == "DELETE"]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("words", "query"),
    [
        ([], {}),
        (["-purge"], {"purge": "true"}),
        (["-no-shutdown-delay"], {"no_shutdown_delay": "true"}),
    ],
)
async def test_job_stop_deregisters_the_job_and_monitors_the_evaluation(
    stoppable, run, words, query
):
    ran = await run("job stop", *words, "web")

    assert (ran.code, ran.err) == (0, "")
    assert ran.out.splitlines() == [
        '==> Monitoring evaluation "e1b2c3d4"',
        '    Evaluation triggered by job "web"',
        '==> Evaluation "e1b2c3d4" finished with status "complete"',
    ]
    assert deletions(stoppable) == [query]


async def test_job_stop_does_not_monitor_with_detach_json_or_no_evaluation(
    stoppable, run
):
    detached = await run("job stop -detach web")
    as_json = await run("job stop -json web")
    stoppable.on("/v1/job/web", Answer({"EvalID": "", "JobModifyIndex": 0}))
    gone = await run("job stop web")

    assert detached.out == f"{EVAL_ID}\n"
    assert msgspec.json.decode(as_json.out)["EvalID"] == EVAL_ID
    assert gone.out == 'Job "web" is gone\n'


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("typed", "text", "count"),
    [
        ("y\n", f"{EVAL_ID}\n", 1),
        ("n\n", "Cancelling job stop\n", 0),
        ("\n", "Cancelling job stop\n", 0),
        ("yes\n", "For confirmation, an exact 'y' is required.\n", 0),
    ],
)
async def test_job_stop_by_prefix_asks_for_confirmation(
    stoppable, run, typed, text, count
):
    ran = await run("job stop -detach we", typed=typed)

    assert ran.out == f'Are you sure you want to stop job "web"? [y/N] {text}'
    assert (ran.code, len(deletions(stoppable))) == (0 if count else 1, count)


@pytest.mark.parametrize(("flag", "typed"), [("-yes", "y\n"), ("-detach", "")])
async def test_job_stop_by_prefix_is_refused_with_yes_or_without_an_answer(
    stoppable, run, flag, typed
):
    ran = await run(f"job stop {flag} w", typed=typed)

    assert (ran.code, ran.err, deletions(stoppable)) == (
        1,
        'No job has the id "w"\n',
        [],
    )
    assert '"web"' in ran.hint


# `job status`: the list, and one job with what has become of it.

SUMMARY = {
    "JobID": "web",
    "Summary": {
        "cache": {
            "Queued": 1,
            "Starting": 2,
            "Running": 3,
            "Failed": 4,
            "Complete": 5,
            "Lost": 6,
        }
    },
}


@pytest.fixture
def running(scripted):
    scripted.on("/v1/jobs", Answer([job_stub()]))
    scripted.on("/v1/job/web", Answer(job()))
    scripted.on("/v1/job/web/summary", Answer(SUMMARY))
    scripted.on("/v1/job/web/evaluations", Answer([evaluation()]))
    scripted.on("/v1/job/web/allocations", Answer([allocation()]))
    scripted.on("/v1/job/web/deployment", Answer("null"))
    return scripted


async def test_all_jobs_are_listed(running, run):
    ran = await run("job status")

    assert ran.out == (
        "ID   Type     Priority  Status   Submit Date\n"
        "web  service  50        running  2023-11-14T22:11:50Z\n"
    )


async def test_one_job_is_shown(running, run):
    ran = await run("job status web")

    assert (ran.code, ran.err) == (0, "")
    assert ran.out == textwrap.dedent(
        """\
        ID            = web
        Name          = web
        Submit Date   = 2023-11-14T22:11:50Z
        Type          = service
        Priority      = 50
        Datacenters   = dc1,dc2
        Namespace     = default
        Status        = running
        Periodic      = false
        Parameterized = false

        Summary
        Task Group  Queued  Starting  Running  Failed  Complete  Lost
        cache       1       2         3        4       5         6

        Allocations
        ID        Node ID   Task Group  Version  Desired  Status   Created    Modified
        a1b2c3d4  f7476465  cache       3        run      pending  1m30s ago  1m30s ago
        """
    )


@pytest.mark.parametrize(
    ("word", "id_"), [("-evals", EVAL_ID[:8]), ("-verbose", EVAL_ID)]
)
async def test_job_status_lists_evaluations_with_evals_or_verbose(
    running, run, word, id_
):
    newer = evaluation(ID=BLOCKED_ID, CreateIndex=50, Status="blocked")
    running.on("/v1/job/web/evaluations", Answer([evaluation(), newer]))

    ran = await run("job status", word, "web")

    lines = ran.out.partition("\nEvaluations\n")[2].splitlines()
    assert cells(lines[0]) == ["ID|Priority|Triggered By|Status|Placement Failures"]
    assert lines[1].split()[3:] == ["blocked", "N/A", "-", "In", "Progress"]
    assert lines[2].split() == [id_, "50", "job-register", "complete", "false"]


async def test_job_status_shows_the_placement_failures_of_a_blocked_evaluation(
    running, run
):
    groups = {f"g{n}": METRIC for n in range(6)}
    running.on(
        "/v1/job/web/evaluations",
        Answer(
            [
                evaluation(CreateIndex=30, FailedTGAllocs={"old": METRIC}),
                evaluation(FailedTGAllocs=groups),
                evaluation(ID=BLOCKED_ID, Status="blocked", CreateIndex=50),
            ]
        ),
    )

    ran = await run("job status web")

    text = ran.out.partition("\nPlacement Failure\n")[2].partition("\n\nAllocations")[0]
    lines = text.splitlines()
    assert lines[:6] == [
        'Task Group "g0" (failed to place 2 allocations):',
        *(f"  {line}" for line in WHY),
    ]
    assert '"g5"' not in text
    assert lines[-2:] == [
        "Placement failures truncated. To see remainder run:",
        f"nodestate eval status {EVAL_ID}",
    ]


@pytest.mark.parametrize(
    "evaluations",
    [[evaluation(FailedTGAllocs={"cache": METRIC})], [evaluation(Status="blocked")]],
    ids=["over", "reasons not known"],
)
async def test_job_status_hides_a_placement_failure_that_is_over_or_has_no_reasons(
    running, run, evaluations
):
    running.on("/v1/job/web/evaluations", Answer(evaluations))

    assert "Placement Failure\n" not in (await run("job status web")).out


async def test_the_all_allocs_flag_sends_the_all_parameter(running, run):
    await run("job status -all-allocs web")
    await run("job status web")

    assert running.queries("/v1/job/web/allocations") == [{"all": "true"}, {}]


async def test_job_status_short_reads_only_the_job(running, run):
    assert (await run("job status -short web")).out.endswith("Parameterized = false\n")
    assert len(running.asked) == 2


@pytest.mark.parametrize(("words", "text"), [([], "[\n    {"), (["web"], "{\n    ")])
async def test_job_status_with_json_prints_the_servers_response(
    running, run, words, text
):
    ran = await run("job status -json", *words)

    assert ran.out.startswith(text)
    assert '"SubmitTime": 16999999' in ran.out
