"""Tests that a job runs as written or not at all, and that an older version goes on as before."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from nodestate.jobspec.defaults import complete_job
from nodestate.model import text
from nodestate.model.command import RegisterJob
from nodestate.model.job import Disconnect
from nodestate.model.versions import STRICT_JOBS_VERSION, without_newer_fields
from tests.build import group_body, job_body
from tests.server.api.working import add_namespaces, add_node, placed, schedule, submit

OWN = {
    "nomad.version": "1.6.3+nodestate",
    "nodestate.features": "checks,identity,secrets,templates",
}
VOLUME = {"Type": "host", "Source": "data"}
CHECK = {"Type": "grpc", "Interval": 10**9, "Timeout": 10**9}
SECRET = {"Name": "db", "Provider": "nomad", "Path": "a"}
UNMET = [
    ({"Volumes": {"v": VOLUME | {"PerAlloc": True}}}, "per_alloc"),
    ({"Volumes": {"v": VOLUME | {"Sticky": True}}}, "sticky"),
    ({"Services": [{"Name": "web", "Connect": {"Native": True}}]}, "connect"),
    ({"Services": [{"Name": "web", "PortLabel": "80", "Checks": [CHECK]}]}, "grpc"),
    ({"Services": [{"Checks": [CHECK | {"Interval": "1s"}]}]}, "cannot be read"),
    ({"Services": [{"Name": f"s{n}"} for n in range(1001)]}, "more than 1000"),
]


def groups(task=(), **group):
    tasks = [group_body()["Tasks"][0] | dict(task)]
    return [group_body(Tasks=tasks, **{"Count": 1, **group})]


async def add_agent(api):
    volumes = {"data": {"Name": "data", "Path": "/data"}}
    await add_node(api, Attributes=OWN, HostVolumes=volumes)


def store_old(api, **fields):
    """Store the job `web` as release 0.12.0 did."""
    add_namespaces(api, fields.get("Namespace", "default"))
    job = complete_job(job_body("web", **fields))
    api.replica.apply(RegisterJob(job=job, at_ns=1, seed=api.ids.new_seed()))
    schedule(api)


def stored(api):
    (job,) = api.replica.state().jobs.values()
    return job


def why_blocked(api):
    (blocked,) = api.replica.state().blocked_evaluations()
    (metrics,) = blocked.failed_tg_allocs.values()
    return "".join(metrics.constraint_filtered)


async def named_by_doctor(api):
    found = (await api.get("/v1/status/doctor")).json["Findings"]
    return [
        x["Title"].partition(": ")[2] for x in found if x["Check"] == "jobs-ignored"
    ]


@pytest.mark.parametrize(("group", "part"), UNMET)
async def test_a_part_that_the_agent_cannot_honour_places_nothing(api, group, part):
    await add_agent(api)

    await submit(api, TaskGroups=groups(**group))
    schedule(api)

    assert not placed(api)
    assert part in why_blocked(api)


@pytest.mark.parametrize(("group", "part"), UNMET)
async def test_such_a_part_is_not_added_to_a_running_allocation(api, group, part):
    await add_agent(api)
    await submit(api, TaskGroups=groups(Volumes={"v": VOLUME}))
    schedule(api)

    await submit(api, TaskGroups=groups(**{"Volumes": {"v": VOLUME}, **group}))
    schedule(api)

    (allocation,) = api.replica.state().allocations.values()
    assert (allocation.job_version, allocation.desired_status) == (0, "run")
    assert part in why_blocked(api)


@pytest.mark.parametrize(("group", "part"), UNMET)
async def test_an_old_version_is_placed_sent_again_and_scaled(api, group, part):
    await add_agent(api)
    store_old(api, TaskGroups=groups(**group))

    again = await submit(api, TaskGroups=groups(**group))
    assert (stored(api).version, part in again.json["Warnings"]) == (0, True)
    await submit(api, TaskGroups=groups(**group, Count=2))
    await api.put("/v1/job/web/scale", {"Count": 3, "Target": {"Group": "grp"}})
    schedule(api)

    assert len(placed(api)) == 3
    assert await named_by_doctor(api) == ["web"]


async def test_an_old_version_is_planned_and_reverted_to_with_another_count(api):
    await add_agent(api)
    store_old(api, TaskGroups=groups(**UNMET[0][0]))
    await submit(api, TaskGroups=groups(Count=0))
    schedule(api)
    (group,) = stored(api).task_groups
    body = {"JobVersion": 0, "Counts": {group.name: 2}}

    planned = (await api.put("/v1/job/web/plan", body)).json
    await api.put("/v1/job/web/revert", body | {"JobID": "web"})

    assert planned["Annotations"]["DesiredTGUpdates"][group.name]["Place"] == 2
    assert not planned["FailedTGAllocs"]
    assert (stored(api).strict, stored(api).task_groups[0].count) == (UNSET, 2)


async def test_an_old_version_with_a_fault_can_be_started_but_not_changed(api):
    task = {"Env": {"P": "${secret.db.password}"}, "Services": [{"Colour": "red"}]}
    store_old(api, TaskGroups=groups(task))
    assert await named_by_doctor(api) == ["web"]
    await api.ask("DELETE", "/v1/job/web")
    read = (await api.get("/v1/job/web")).json | {"Stop": False}

    changed = await api.put("/v1/jobs", {"Job": read | {"Priority": 60}})
    misspelt = await api.put("/v1/jobs", {"Job": read | {"Constraint": [{"A": "b"}]}})
    started = await api.put("/v1/jobs", {"Job": read})

    assert (changed.status, misspelt.status, started.status) == (400, 400, 200)
    assert (stored(api).stop, stored(api).strict) == (False, UNSET)


async def test_a_version_with_a_deadline_that_is_refused_today_goes_on(
    api, monkeypatch
):
    short = groups(MaxClientDisconnect=500_000_000)
    with monkeypatch.context() as patch:
        patch.setattr(text, "DEADLINE_NS_MIN", 0)
        await submit(api, TaskGroups=short)
    name = stored(api).task_groups[0].name

    await submit(api, TaskGroups=short)
    assert stored(api).version == 0
    await api.ask("DELETE", "/v1/job/web")
    read = (await api.get("/v1/job/web")).json | {"Stop": False}
    answers = [
        await api.put("/v1/jobs", {"Job": read | {"Priority": 60}}),
        await api.put("/v1/jobs", {"Job": read}),
        await api.put("/v1/job/web/scale", {"Count": 2, "Target": {"Group": name}}),
        await api.put("/v1/job/web/revert", {"JobID": "web", "JobVersion": 0}),
    ]

    assert [one.status for one in answers] == [400, 200, 200, 200]
    assert (stored(api).stop, stored(api).strict) == (False, True)


async def secret_configs(api):
    """Return the `Config` of the secret as the agents of the live allocations get it."""
    live = [x for x in api.replica.state().allocations.values() if not x.is_terminal]
    read = [await api.get(f"/v1/allocation/{x.id}?namespace=staging") for x in live]
    tasks = [one.json["Job"]["TaskGroups"][0]["Tasks"][0] for one in read]
    return [task["Secrets"][0]["Config"] for task in tasks]


@pytest.mark.parametrize(
    ("config", "namespace"), [(None, "staging"), ({"namespace": "default"}, "default")]
)
async def test_a_secret_comes_from_the_namespace_of_its_job(api, config, namespace):
    await add_agent(api)
    task = {"Secrets": [SECRET | {"Config": config}]}

    await submit(api, Namespace="staging", TaskGroups=groups(task))
    schedule(api)

    assert await secret_configs(api) == [{"namespace": namespace}]
    assert stored(api).task_groups[0].tasks[0].secrets[0].config == config
    assert "Strict" not in (await api.get("/v1/job/web?namespace=staging")).json
    assert not await named_by_doctor(api)


async def test_an_old_version_keeps_its_secrets_until_the_job_is_changed(api):
    await add_agent(api)
    fields = {"Namespace": "staging", "TaskGroups": groups({"Secrets": [SECRET]})}
    store_old(api, **fields)
    await submit(api, **fields)
    schedule(api)
    assert await secret_configs(api) == [None]
    assert await named_by_doctor(api) == ["web"]

    await submit(api, **fields, Priority=60)
    schedule(api)

    assert await secret_configs(api) == [{"namespace": "staging"}]
    assert len(placed(api)) == 2, "the task is started again, with the other secret"


async def test_doctor_names_no_old_version_that_runs_as_written(api):
    await add_node(api)  # simulated, so no agent skips the check
    services = [{"Name": "web", "PortLabel": "80", "Checks": [CHECK]}]
    store_old(api, TaskGroups=groups({"Secrets": [SECRET]}, Services=services))

    assert placed(api)
    assert not await named_by_doctor(api)


async def test_a_job_without_secrets_reaches_its_agent_in_any_namespace(api):
    await add_agent(api)
    await submit(api, Namespace="staging")
    schedule(api)

    (id_,) = api.replica.state().allocations

    assert (await api.get(f"/v1/allocation/{id_}?namespace=staging")).status == 200


async def test_an_affinity_that_names_no_attribute_gets_only_a_warning(api):
    (affinity,) = rule("${node.clas}", "!=", "db")

    answer = await submit(api, Affinities=[affinity | {"Weight": 50}])

    assert "no node has it" in answer.json["Warnings"]


async def test_servers_of_the_previous_release_are_sent_no_strict_job(api):
    await submit(api)
    job = stored(api)

    older = without_newer_fields(job, STRICT_JOBS_VERSION - 1)

    assert (job.strict, older) == (True, replace(job, strict=UNSET))


async def test_the_schema_does_not_list_the_hidden_field(api):
    assert '"Strict"' not in (await api.get("/v1/openapi.json")).text


async def test_logs_that_are_not_enabled_are_disabled(api):
    logs = {"Enabled": False, "Disabled": False}

    answer = await submit(api, TaskGroups=groups({"LogConfig": logs}))

    assert stored(api).task_groups[0].tasks[0].log_config.disabled
    assert not answer.json["Warnings"]


@pytest.mark.parametrize(
    "more", [{"MaxClientDisconnect": 10**10}, {"Disconnect": {"LostAfter": 10**10}}]
)
async def test_prevent_reschedule_on_lost_turns_replacements_off(api, more):
    await submit(api, TaskGroups=groups(PreventRescheduleOnLost=True, **more))

    (group,) = stored(api).task_groups
    assert group.on_disconnect == Disconnect(lost_after=10**10, replace=False)


def rule(attribute, operator, value):
    return [{"LTarget": attribute, "Operand": operator, "RTarget": value}]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("task", "group", "fault"),
    [
        ({"Env": {"P": "${secret.db.password}"}}, {}, "needs a secret block"),
        ({}, {"Meta": {"P": "${secret.db.password}"}}, "needs a secret block"),
        ({}, {"Constraint": rule("${meta.a}", "=", "b")}, "did you mean Constraints"),
        ({}, {"Constraints": rule("${meta.a}", "distinct_hosts", "true")}, "own block"),
        ({}, {"Constraints": rule("${node.clas}", "!=", "db")}, "no node has it"),
        ({}, {"Constraints": rule("node.class", "!=", "db")}, "write it as ${"),
        ({}, {"Constraints": rule("$meta.role", "not", "db")}, "write it as ${"),
        ({"Resources": {"Devices": [{"Name": "gpu", "Constraints": rule("${device.modl}", "!=", "a")}]}}, {}, "no device has it"),
        ({}, {"Networks": [{"IP": "127.0.0.1"}]}, "choose with host_network"),
        ({}, {"EphemeralDisk": {"Migrate": True}, "Migrate": {"StartFirst": True}}, "empty disk"),
        ({}, {"count": 2}, "two spellings"),
        ({}, {"PreventRescheduleOnLost": True, "Disconnect": {"Replace": True}}, "contradicts"),
        ({}, {"PreventRescheduleOnLost": "yes"}, "true or false"),
        ({"LogConfig": {"Enabled": True, "Disabled": True}}, {}, "both enabled"),
        ({"LogConfig": {"Enabled": "false"}}, {}, "true or false"),
        ({"Lifecycle": {"Sidecar": True}}, {}, "needs a hook"),
        ({"KillTimeout": 300}, {}, "without a unit"),
        ({}, {"Volumes": {"v": VOLUME | {"AccessMode": "single-node-reader-only"}}}, "read_only"),
        ({}, {"Volumes": {"v": VOLUME | {"MountOptions": {"MountFlags": ["ro"]}}}}, "remove mount_options"),
        ({}, {"Volumes": {"v": VOLUME | {"AccessMode": "single-node-single-writer"}}}, "writers; remove access_mode"),
    ],
)  # fmt: skip
async def test_a_job_that_would_not_run_as_written_is_refused(api, task, group, fault):
    sent = {"Job": job_body("web", TaskGroups=groups(task, **group))}

    refused = await api.put("/v1/jobs", sent)
    validated = await api.put("/v1/validate/job", sent)

    assert (refused.status, fault in refused.text) == (400, True)
    assert fault in validated.json["Error"]
    assert not api.replica.state().jobs


async def test_a_system_job_with_canaries_is_refused(api):
    job = job_body("web", Type="system", TaskGroups=groups(Update={"Canary": 1}))

    assert "remove canary" in (await api.put("/v1/jobs", {"Job": job})).text


@pytest.mark.parametrize("is_on_job", [True, False])
async def test_a_system_job_whose_canaries_promote_themselves_runs_with_a_warning(
    api, is_on_job
):
    update = {"Update": {"Canary": 1, "AutoPromote": True}}
    of_job, of_group = (update, {}) if is_on_job else ({}, update)
    job = job_body("web", Type="system", TaskGroups=groups(**of_group), **of_job)

    answer = await api.put("/v1/jobs", {"Job": job})

    assert "canary is ignored in a system job" in answer.json["Warnings"]


@pytest.mark.parametrize(
    ("path", "own", "status"),
    [
        ("jobs?namespace=staging", "prod", 400),
        ("jobs?namespace=default", "prod", 400),
        ("job/web/plan?namespace=staging", "prod", 400),
        ("jobs?namespace=staging", "default", 200),
        ("jobs?namespace=prod", "prod", 200),
        ("validate/job?namespace=staging", "prod", 200),
    ],
)
async def test_a_job_is_not_put_into_another_namespace_than_it_names(
    api, path, own, status
):
    add_namespaces(api, "prod", "staging")

    answer = await api.put(f"/v1/{path}", {"Job": job_body("web", Namespace=own)})

    assert answer.status == status
