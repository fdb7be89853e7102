"""Tests that a request with too long a list is refused before any work is done on
the list's items.
"""

import json
import sys

import pytest

from nodestate.jobspec import rules
from tests.build import job_body
from tests.server.api.aclworld import bootstrapped
from tests.server.api.conftest import NODE_PATH, SECRET

MANY = 12_000
BLOCKS, TEXTS = [{"Name": "a"}] * MANY, ["a"] * MANY


async def asked_with_steps(api, method, path, body):
    """Return the answer, and how many lines of Python ran for it."""
    text, steps = json.dumps(body), 0

    def count(*_):
        nonlocal steps
        steps += 1
        return count

    await api.ask(method, path, "{}")  # builds the converters
    before = sys.gettrace()
    sys.settrace(count)
    try:
        return await api.ask(method, path, text), steps
    finally:
        sys.settrace(before)


def in_group(**fields):
    return {"TaskGroups": [{"Name": "g", **fields}]}


def in_task(**fields):
    return in_group(Tasks=[{"Name": "t", "Driver": "exec", **fields}])


@pytest.mark.parametrize(
    ("path", "status"),
    [("jobs", 400), ("job/web", 400), ("job/web/plan", 400), ("validate/job", 200)],
)
async def test_each_job_route_refuses_too_many_tasks_before_decoding_them(
    api, path, status
):
    body = {"job": job_body(**in_group(Tasks=BLOCKS))}

    answer, steps = await asked_with_steps(api, "PUT", f"/v1/{path}", body)

    fault = f"Job has {MANY} tasks, at most 1000 are allowed"
    assert (answer.status, fault in answer.text) == (status, True)
    assert status == 400 or answer.json["ValidationErrors"] == [fault]
    assert steps < MANY


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("fields", "what"),
    [
        ({"TaskGroups": BLOCKS}, "task groups"),
        ({"Datacenters": TEXTS}, "datacenters"),
        ({"Constraints": BLOCKS}, "constraints"),
        (in_group(tasks=BLOCKS), "tasks"),
        ({"TaskGroups": [{"Tasks": BLOCKS[:1000]}] * 12}, "tasks"),
        (in_group(Spreads=BLOCKS), "constraints"),
        (in_task(Affinities=BLOCKS), "constraints"),
        (in_group(Networks=BLOCKS), "networks"),
        (in_group(Networks=[{"DynamicPorts": BLOCKS}]), "ports"),
        (in_task(Resources={"Networks": BLOCKS}), "networks"),
        (in_task(Resources={"Networks": [{"ReservedPorts": BLOCKS}]}), "ports"),
        (in_group(Name="g" * MANY, Tasks=BLOCKS[:100]), "characters"),
        (in_group(Tasks=[{"Name": "t" * MANY}, *BLOCKS[:50]]), "characters"),
        (
            {"Type": "batch", "Periodic": {"Enabled": True, "Specs": TEXTS}},
            "cron specs",
        ),
    ],
)
async def test_each_oversized_list_of_a_job_is_refused_before_it_is_decoded(
    api, fields, what
):
    body = {"Job": job_body(**fields)}
    await api.put("/v1/validate/job", {"Job": job_body(Periodic={"Spec": "@daily"})})

    answer, steps = await asked_with_steps(api, "PUT", "/v1/jobs", body)

    assert (answer.status, f"{MANY} {what}" in answer.text) == (400, True)
    assert steps < MANY


async def test_a_job_at_every_limit_is_valid(api, monkeypatch):
    for name in ("GROUPS", "TASKS", "DATACENTERS", "CONDITIONS", "PORTS"):
        monkeypatch.setattr(rules, f"{name}_MAX", 2)
    group = {
        "Tasks": [{"Name": "t" * 1024, "Driver": "exec"}],
        "Constraints": [{"Operand": "distinct_hosts"}],
        "Networks": [{"DynamicPorts": [{"Label": label} for label in "ab"]}],
    }
    groups = [{"Name": name * 1024, **group} for name in "ab"]
    job = job_body(TaskGroups=groups, Datacenters=["a", "b"])

    assert (await api.put("/v1/validate/job", {"Job": job})).json["Error"] == ""


@pytest.mark.parametrize("extra", [0, 1, 500])
async def test_an_error_lists_only_the_first_faults_of_a_group(api, extra):
    job = job_body()
    names = map(str, range(rules.FAULTS_MAX + extra))
    job["TaskGroups"][0]["Volumes"] = {name: {"Type": "host"} for name in names}

    answer = await api.put("/v1/jobs", {"Job": job})

    assert answer.text.count("has an empty source") == rules.FAULTS_MAX
    assert (rules.MORE_FAULTS in answer.text) is bool(extra)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("method", "path", "fields", "status"),
    [
        ("PUT", "/v1/nodes", {"Nodes": BLOCKS}, 413),
        ("PUT", "/v1/nodes/preview", {"NodeIDs": TEXTS}, 413),
        ("PUT", f"{NODE_PATH}/events", {"nodeevents": BLOCKS}, 413),
        ("PUT", f"{NODE_PATH}/allocations", {"Alloc": BLOCKS}, 413),
        ("PUT", f"{NODE_PATH}/services", {"Services": BLOCKS}, 413),
        ("PUT", f"{NODE_PATH}/services", {"Deregister": TEXTS}, 413),
        ("PUT", f"{NODE_PATH}/services", {"Replace": TEXTS}, 413),
        ("DELETE", "/v1/evaluations", {"EvalIDs": TEXTS}, 400),
    ],
)
async def test_oversized_lists_outside_jobs_are_counted_before_they_are_decoded(
    api, method, path, fields, status
):
    await api.register()
    body = fields | ({"SecretID": SECRET} if NODE_PATH in path else {})

    answer, steps = await asked_with_steps(api, method, path, body)

    assert answer.status == status
    assert steps < MANY


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("path", "key", "links"),
    [
        ("token", "Policies", TEXTS),
        ("token", "Roles", BLOCKS),
        ("token/a", "Roles", BLOCKS),
        ("role", "Policies", BLOCKS),
        ("role/a", "Policies", BLOCKS),
    ],
)
async def test_too_many_links_of_a_token_or_role_are_refused_before_decoding(
    acl_api, path, key, links
):
    acls = await bootstrapped(acl_api)

    answer, steps = await asked_with_steps(acls, "PUT", f"/v1/acl/{path}", {key: links})

    assert f"{MANY} {key.lower()}, at most 256 are allowed" in answer.text
    assert steps < MANY


@pytest.mark.parametrize(("count", "status"), [(256, 200), (257, 400)])
async def test_a_role_may_link_256_policies_and_no_more(acl_api, count, status):
    acls = await bootstrapped(acl_api)
    policy = {"Name": "a", "Rules": 'node { policy = "read" }'}
    await acls.ask("PUT", "/v1/acl/policy/a", policy)

    role = {"Name": "r", "Policies": BLOCKS[:count]}

    assert (await acls.ask("PUT", "/v1/acl/role", role)).status == status


@pytest.mark.parametrize(("depth", "status"), [(63, 200), (64, 400)])
async def test_an_innermost_list_of_strings_counts_towards_the_json_nesting_limit(
    api, depth, status
):
    nested = json.loads("[" * depth + '"a"' + "]" * depth)

    answer = await api.put("/v1/validate/job", {"Job": job_body(Unknown=nested)})

    assert answer.status == status
