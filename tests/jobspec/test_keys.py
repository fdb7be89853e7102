"""Tests the faults and warnings for keys of a job that have no effect."""

import pytest

from nodestate.errors import RequestError
from nodestate.formats.texts import decode_json
from nodestate.jobspec.blocks import blocks_of
from nodestate.jobspec.defaults import complete_job
from nodestate.jobspec.keys import WARNINGS_MAX, read_keys
from nodestate.jobspec.submission import read_submission, strict_faults
from nodestate.model.encoding import encode_json

ROLLING = {"MaxParallel": 1}
POLICY = {"Attempts": 2, "Mode": "fail"}


def warnings(**fields):
    """Return the job's warnings, and then each fault of this module behind `refused: `."""
    job, text, faults = read_submission({"ID": "web", **fields})
    lines = text.split("\n* ")[1:]
    return lines + [f"refused: {one}" for one in (*faults, *strict_faults(job))]


def in_group(**fields):
    return warnings(TaskGroups=[{"Name": "g", **fields}])


def in_task(**fields):
    return in_group(Tasks=[{"Name": "t", **fields}])


@pytest.mark.parametrize(
    ("found", "expected"),
    [
        (
            warnings(Prioritty=3),
            "refused: Job.Prioritty is unknown: did you mean Priority?",
        ),
        (warnings(Colour="red"), "refused: Job.Colour is unknown"),
        (
            warnings(Constraint=[{"LTarget": "${meta.a}", "Operand": "is_set"}]),
            "refused: Job.Constraint is unknown: did you mean Constraints?",
        ),
        (warnings(Tomorrow=False), "Job.Tomorrow has no effect here"),
        (
            in_group(Cuont=0),
            "refused: Job.TaskGroups[0].Cuont is unknown: did you mean Count?",
        ),
        (
            in_group(Volumes={"data": {"Sorce": "d"}}),
            "refused: Job.TaskGroups[0].Volumes[data].Sorce is unknown: did you mean Source?",
        ),
        (
            in_group(Services=[{"PortLable": "http"}]),
            "refused: Job.TaskGroups[0].Services[0].PortLable is unknown: did you mean PortLabel?",
        ),
        (
            in_task(Consul={"Cluster": "other"}),
            "Job.TaskGroups[0].Tasks[0].Consul has no effect here",
        ),
        (
            in_task(Resources={"MemoryMaxMB": 900}),
            'Memory oversubscription is not enabled; Task "g.t" memory_max value will be ignored. '
            "Update the Scheduler Configuration to allow oversubscription.",
        ),
    ],
)
def test_an_unknown_key_is_refused_and_a_harmless_one_is_warned_of(found, expected):
    assert found == [expected]


@pytest.mark.parametrize(
    "found",
    [
        warnings(priority=3, Tomorrow=None, UI={"Links": []}, NomadTokenID="a"),
        warnings(Update={"MaxParallel": 0}, Multiregion=None),
        in_group(Consul={"Namespace": ""}, Scaling=None, Update=None),
        in_group(RestartPolicy=POLICY, Tasks=[{"RestartPolicy": POLICY}]),
        in_task(RestartPolicy=POLICY, Lifecycle={"Hook": "prestart"}),
        warnings(Update=ROLLING),
        in_task(Config={"anything": 1}, Env={"Cuont": "1"}, Meta={"Cuont": "1"}),
        in_task(Resources={"cores": 2}, LogConfig={"Disabled": False}),
    ],
)
def test_an_empty_or_effective_key_gets_no_warning(found):
    assert found == []


def test_a_job_that_is_read_back_has_no_unknown_keys():
    job = complete_job({"ID": "web", "Type": "batch", "TaskGroups": [{"Tasks": [{}]}]})

    assert read_keys(decode_json(encode_json(job).decode(), "job"))[1] == []


@pytest.mark.parametrize(
    ("found", "key"),
    [
        (warnings(Name="a", name="b"), "Job.Name"),
        (warnings(meta={"a": "1"}, Meta=None), "Job.Meta"),
        (in_group(count=3, Count=1), "Job.TaskGroups[0].Count"),
        (
            in_group(Services=[{"name": "a", "Name": "b"}]),
            "Job.TaskGroups[0].Services[0].Name",
        ),
    ],
)
def test_a_key_with_two_values_in_two_spellings_is_refused(found, key):
    assert found == [f"refused: {key} is given in two spellings, with different values"]


def test_two_spellings_that_agree_pass():
    assert warnings(Name="a", name="a", Meta=None, meta={"a": "1"}) == []


def test_the_last_spelling_counts_in_a_block_that_an_old_release_stored():
    template = {"Perms": "0644", "perms": "0600"}
    job = complete_job({"TaskGroups": [{"Tasks": [{"Templates": [template]}]}]})

    (group,) = job.task_groups
    assert blocks_of(job).of(group, *group.tasks).templates[0].perms == "0600"


@pytest.mark.parametrize(
    ("sent", "is_set"),
    [({}, False), ({"Name": "default", "Colour": "red"}, False), ({"Env": None}, True)],
)
def test_an_identity_block_without_an_effective_key_counts_as_absent(sent, is_set):
    job = complete_job({"TaskGroups": [{"Tasks": [{"Identity": sent}]}]})

    assert (job.task_groups[0].tasks[0].identity is not None) is is_set


def test_warnings_and_faults_about_keys_are_limited():
    names = [f"x{number}" for number in range(WARNINGS_MAX + 5)]

    assert len(warnings(**dict.fromkeys(names, 1))) == WARNINGS_MAX
    assert warnings(**dict.fromkeys(names, 0))[WARNINGS_MAX:] == [
        "5 more keys have no effect"
    ]


def test_long_keys_are_cut():
    (found,) = warnings(**{"x" * 5000: 1})

    assert len(found) < 120


def test_null_in_a_map_of_texts_is_the_empty_text():
    note = {"note": None}
    task = {"Name": "t", "Meta": note, "Env": note}
    task["Artifacts"] = [
        {"GetterSource": "s", "GetterOptions": note, "GetterHeaders": note}
    ]
    service = {"Name": "s", "Meta": note, "CanaryMeta": note, "TaggedAddresses": note}
    group = {"Name": "g", "Meta": note, "Tasks": [task], "Services": [service]}

    job, text, _ = read_submission({"ID": "web", "meta": note, "TaskGroups": [group]})

    (group,) = job.task_groups
    (task,) = group.tasks
    (artifact,) = blocks_of(job).of(group, task).artifacts
    (service,) = blocks_of(job).of(group).services
    maps = [job.meta, group.meta, task.meta, task.env]
    maps += [artifact.getter_options, artifact.getter_headers]
    maps += [service.meta, service.canary_meta, service.tagged_addresses]
    assert (maps, text) == ([{"note": ""}] * 9, "")


def test_an_error_in_a_map_of_texts_names_the_key():
    with pytest.raises(RequestError) as refused:
        in_task(Env={"HOST": "a", "PORT": 80})

    assert str(refused.value) == (
        'Job.TaskGroups[0].Tasks[0].Env["PORT"]: found an integer, expected a string'
    )
    (warning,) = in_group(Services=[{"Name": "s", "Meta": {"weight": 1.5}}])
    assert 'Meta["weight"]: found a number, expected a string' in warning


def test_a_kill_timeout_beyond_the_progress_deadline_is_warned_of():
    tasks = [{"Name": "t", "KillTimeout": 2000 * 10**9}]

    assert in_group(Tasks=tasks) == [
        'Task "g.t": KillTimout (33m20s) longer than the group\'s ProgressDeadline (10m0s)'
    ]
    assert in_group(Tasks=tasks, Update={"ProgressDeadline": 0}) == []
    assert in_group(Tasks=tasks, Update={"ProgressDeadline": 2000 * 10**9}) == []
    assert warnings(Type="batch", TaskGroups=[{"Name": "g", "Tasks": tasks}]) == []


def test_an_error_in_a_volume_names_the_volume():
    with pytest.raises(RequestError, match=r'Volumes\["b"\]\.Source: found an integer'):
        in_group(Volumes={"a": {"Source": "a"}, "b": {"Source": 1}})


def test_a_gateway_without_tasks_is_explained_in_any_spelling():
    group = {"Name": "g", "Services": [{"connect": {"Gateway": {}}}]}

    faults = read_submission({"ID": "web", "TaskGroups": [group]}).faults()

    assert "Consul Connect is not supported" in faults.text


LATER_KEYS = [
    ("job", "UI"), ("job", "Multiregion"), ("group", "MaxRunDuration"), ("task", "Actions"),
    ("task", "Secrets"), ("task", "Identities"), ("task", "Schedule"), ("volume", "Sticky"),
    ("volume", "PerAlloc"),
]  # fmt: skip


def with_key(place, key, value):
    parts = {"job": {}, "group": {}, "task": {}, "volume": {}} | {place: {key: value}}
    group = {
        "Tasks": [parts["task"]],
        "Volumes": {"v": parts["volume"]},
        **parts["group"],
    }
    job = {"ID": "web", "Type": "batch", "TaskGroups": [group], **parts["job"]}
    return read_submission(job)


@pytest.mark.sweep
@pytest.mark.parametrize("value", [None, 0, False, "", [], {}, {"Cron": None}])
@pytest.mark.parametrize(("place", "key"), LATER_KEYS)
def test_an_empty_value_for_a_key_of_newer_nomad_leaves_the_job_unchanged(
    place, key, value
):
    job, text, _ = with_key(place, key, value)

    assert (job, text) == with_key(place, "Unknown", None)[:2]


@pytest.mark.sweep
@pytest.mark.parametrize("value", ["5m", [1], {"Links": 1, "Name": 1}, [{"Name": 1}]])
@pytest.mark.parametrize(("place", "key"), LATER_KEYS)
def test_a_later_key_of_the_wrong_type_is_dropped_only_if_harmless(place, key, value):
    _, text, faults = with_key(place, key, value)

    if key in ("MaxRunDuration", "PerAlloc"):
        assert f"{key} has a value of the wrong type" in faults[0]
    elif key in ("Secrets", "Sticky", "Schedule"):
        assert "No agent can run" in text
    else:
        assert " is ignored: " in text or f"{key} has no effect" in text


@pytest.mark.parametrize(
    ("task", "is_named"),
    [
        ({"Env": {"P": "a${secret.db.password}"}}, True),
        ({"Config": {"args": ["${upper(secret.db.password)}"]}}, True),
        ({"Artifacts": [{"GetterSource": "https://${secret.db.password}@a/b"}]}, True),
        (
            {"Env": {"P": "$${secret.db.password}", "Q": "${cfg.secret.db.password}"}},
            False,
        ),
        (
            {"Templates": [{"EmbeddedTmpl": "${secret.db.password}", "DestPath": "a"}]},
            False,
        ),
    ],
)
def test_a_reference_to_an_undeclared_secret_is_refused(task, is_named):
    found = "".join(in_task(**task))

    assert (
        'refused: Task "g.t": ${secret.db.password} needs a secret block' in found
    ) is is_named


def test_a_secret_in_a_service_is_refused_unless_a_check_sends_it():
    secret = {"Name": "db", "Provider": "nomad", "Path": "a"}
    check = {"Type": "http", "Path": "/", "Header": {"Key": ["${secret.db.key}"]}}
    check |= {"Interval": 10**9, "Timeout": 10**9, "PortLabel": "80"}
    service = {"Name": "s", "Tags": ["${secret.db.tag}"], "Checks": [check]}

    assert in_task(Secrets=[secret], Services=[service]) == [
        'refused: Task "g.t": ${secret.db.tag} is not filled into a service, which is public'
    ]


@pytest.mark.parametrize(("named", "count"), [("t", 0), ("", 1)])
def test_a_secret_in_a_group_check_is_refused_unless_the_check_names_a_task(
    named, count
):
    check = {"Type": "http", "Path": "/", "Header": {"Key": ["${secret.db.key}"]}}
    check |= {"Interval": 10**9, "Timeout": 10**9, "PortLabel": "80", "TaskName": named}
    task = {"Name": "t", "Secrets": [{"Name": "db", "Provider": "nomad", "Path": "a"}]}

    found = in_group(Tasks=[task], Services=[{"Name": "s", "Checks": [check]}])

    assert len(found) == count


def test_max_run_duration_is_for_batch_jobs():
    assert in_group(MaxRunDuration=10**9) == [
        'refused: Group "g": only a batch job can have a max_run_duration'
    ]


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ([{"Config": {"namespace": "a"}}, {"Name": "other", "Config": {}}], ""),
        ([{"Config": {"namespce": "a"}}], "takes only namespace"),
        ([{"Config": [{"namespace": "a"}]}], "takes only namespace"),
        ([{}, {"Path": "b"}], "is defined 2 times"),
    ],
)
def test_a_secret_that_may_read_another_variable_is_refused(changes, said):
    secret = {"Name": "db", "Provider": "nomad", "Path": "a"}

    found = in_task(Secrets=[secret | one for one in changes])

    assert [said in one for one in found] == [True] * bool(said)


@pytest.mark.parametrize(
    "mode",
    ["single-node-reader-only", "multi-node-reader-only", "single-node-single-writer"],
)
@pytest.mark.parametrize("is_read_only", [True, False])
def test_a_limit_on_writers_is_refused_only_for_a_volume_that_may_be_written(
    mode, is_read_only
):
    volume = {"Type": "host", "AccessMode": mode, "ReadOnly": is_read_only}

    [found] = in_group(Volumes={"data": volume})

    assert "Volumes[data].AccessMode" in found
    assert found.startswith("refused: ") != is_read_only
