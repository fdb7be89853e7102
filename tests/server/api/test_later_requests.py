"""Tests the fields, parameters and paths that Nomad added after version 1.6.3."""

import pytest

from tests.build import group_body, job_body
from tests.server.api.everything import warnings_of
from tests.server.api.working import submit

PRINT = {"Type": "batch", "ParameterizedJob": {}, "Priority": 60}
VOLUME = {"Type": "host", "Source": "v"}


def limited(**capabilities):
    return {"Name": "default", "Capabilities": capabilities}


def with_tasks(**resources):
    [task] = group_body()["Tasks"]
    tasks = [task | {"Name": name, "Resources": one} for name, one in resources.items()]
    return [group_body(Tasks=tasks)]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("limits", "groups", "refused"),
    [
        ({"DisabledNetworkModes": ["host"]}, [group_body(Networks=[{"Mode": "host"}])], "host"),
        ({"DisabledNetworkModes": ["host"]}, [group_body(Networks=[{}])], "host"),
        ({"DisabledNetworkModes": ["host"]}, with_tasks(app={"Networks": [{}]}), "host"),
        ({"DisabledNetworkModes": ["host"]}, [group_body(Networks=[{"Mode": "bridge"}])], ""),
        ({"EnabledNetworkModes": ["bridge"]}, [group_body(Networks=[{"Mode": "bridge"}])], ""),
        ({"EnabledNetworkModes": ["bridge"]}, [group_body(Networks=[{"Mode": "cni/a"}])], "cni/a"),
        ({"EnabledNetworkModes": ["bridge"]}, [group_body()], ""),
    ],
)  # fmt: skip
async def test_a_namespace_limits_network_modes(api, limits, groups, refused):
    await api.put("/v1/namespace", limited(**limits))
    text = f'network mode "{refused}" is not allowed in namespace "default"'

    for path in "/v1/validate/job", "/v1/job/web/plan", "/v1/jobs":
        answer = await api.put(path, {"Job": job_body(TaskGroups=groups)})
        assert (
            text in answer.json["Error"] if "validate" in path else text in answer.text
        ) == bool(refused)

    assert answer.status == (400 if refused else 200)
    assert (
        limits.items()
        <= (await api.get("/v1/namespace/default")).json["Capabilities"].items()
    )


async def test_a_job_with_a_newly_forbidden_network_mode_stays_and_scales_but_cannot_be_reverted(
    api,
):
    await submit(api, TaskGroups=[group_body(Networks=[{}])])
    await api.put("/v1/namespace", limited(DisabledNetworkModes=["host"]))

    scaled = await api.put(
        "/v1/job/web/scale", {"Target": {"Group": "grp"}, "Count": 2}
    )
    reverted = await api.put("/v1/job/web/revert", {"JobID": "web", "JobVersion": 0})

    assert (scaled.status, reverted.status) == (200, 400)
    assert api.replica.state().jobs["default", "web"].task_groups[0].count == 2


async def test_preserve_resources_keeps_cpu_and_memory_but_takes_the_new_ports(api):
    await submit(api, TaskGroups=with_tasks(app={"CPU": 111, "MemoryMB": 64}))
    ports = {"Networks": [{"DynamicPorts": [{"Label": "http"}]}]}
    groups = with_tasks(app={"CPU": 222} | ports, new={"CPU": 333})
    groups.append(with_tasks(app={"CPU": 444})[0] | {"Name": "other"})

    await api.put(
        "/v1/jobs", {"Job": job_body(TaskGroups=groups), "PreserveResources": True}
    )

    job = api.replica.state().jobs["default", "web"]
    resources = [task.resources for group in job.task_groups for task in group.tasks]
    assert [one.cpu for one in resources] == [111, 333, 444]
    assert (resources[0].memory_mb, len(resources[0].networks)) == (64, 1)


@pytest.mark.parametrize(("sent", "priority"), [(80, 80), (0, 60)])
async def test_a_dispatch_takes_its_own_priority_or_the_jobs(api, sent, priority):
    await submit(api, "print", **PRINT)

    await api.put("/v1/job/print/dispatch", {"Priority": sent})

    [evaluation] = api.replica.state().evaluations.values()
    child = api.replica.state().jobs["default", evaluation.job_id]
    assert (child.priority, evaluation.priority) == (priority, priority)


async def test_diff_version_compares_each_version_with_the_named_version(api):
    for priority in 10, 20, 30:
        await submit(api, Priority=priority)
    path = "/v1/job/web/versions?diffs=true&diff_version="

    diffs = (await api.get(f"{path}0")).json["Diffs"]

    changes = [
        [(one["Old"], one["New"]) for one in diff["Fields"] or ()] for diff in diffs
    ]
    assert changes == [[("10", "30")], [("10", "20")], []]
    for plain in f"{path}0", "/v1/job/web/versions":
        assert await warnings_of(api, "GET", plain) == (200, [])


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("method", "path", "body", "status"),
    [
        ("PUT", "job/web/versions/good/tag", {"Version": 0}, 501),
        ("DELETE", "job/web/versions/good/tag", None, 501),
        ("DELETE", "job/web%2Fversions%2Fgood%2Ftag", None, 200),
        ("POST", "job/web/dispatch/payload", "no JSON", 501),
        ("POST", "job/web/dispatch/payload", {"job": {"id": "7"}}, 501),
        ("GET", "jobs/statuses", None, 501),
        ("POST", "jobs/statuses", {"Jobs": []}, 501),
        ("GET", "operator/license", None, 204),
        ("PUT", "operator/license", None, 501),
    ],
)
async def test_an_unsupported_endpoint_says_so(api, method, path, body, status):
    await submit(api)

    assert (await api.ask(method, f"/v1/{path}", body)).status == status
    assert not api.replica.state().jobs["default", "web"].stop


@pytest.mark.parametrize(
    "ending", ["versions/good/tag", "dispatch/payload", "actions", "action"]
)
async def test_a_job_whose_id_ends_like_a_newer_endpoint_can_be_registered_read_and_stopped(
    api, ending
):
    await submit(api)
    id_ = f"web/{ending}"
    path = f"/v1/job/{id_}"

    assert (await api.put(path, {"Job": job_body(id_)})).status == 200
    assert (await api.get(path)).json["ID"] == id_
    assert (await api.ask("DELETE", path)).status == 200

    assert [job.id for job in api.replica.state().jobs.values() if job.stop] == [id_]
