"""Tests that a handler refuses a known part that it cannot obey, or that contradicts another."""

import asyncio

from nodestate.model.node import REVISION
from tests.build import external_body, job_body, node_body
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID, SECRET
from tests.server.api.everything import (
    BOOTSTRAP,
    MANAGER,
    QuietAgents,
    fill,
    warnings_of,
)
from tests.server.api.working import register_services, submit

ITEMS = {"Items": {"a": "new"}}
VARIABLE = "/v1/var/app/config"
GENTLE = {"DrainSpec": {"Deadline": 3_600_000_000_000}}
FORCED_AND_FIRST = {"Deadline": -1, "StartFirst": True}
GIVE_UP = "/v1/nodes/give-up"
OF_AGENT = f"/v1/client/metadata?node_id={OTHER_ID}"
META = {"Meta": {"a": "b"}}
TOKEN = "/v1/acl/token"
AS_MANAGER = {"X-Nomad-Token": MANAGER}


def refusals(allocation, deployment):
    """Return requests, each with a word that its refusal must have."""
    promote, of_deployment = (
        f"/v1/deployment/promote/{deployment}",
        {"DeploymentID": deployment},
    )
    both = {
        "HealthyAllocationIDs": [allocation],
        "UnhealthyAllocationIDs": [allocation],
    }
    scaled = {"Count": 0, "Target": {"Group": "grp", "Namespce": "staging"}}
    beat = {"NodeID": OTHER_ID, "SecretID": SECRET, "Status": "down"}
    events = {"NodeID": OTHER_ID, "SecretID": SECRET, "NodeEvents": [{"Message": "x"}]}
    return [
        ("PUT", f"{VARIABLE}?cas=", ITEMS, "cas"),
        ("DELETE", f"{VARIABLE}?cas=", None, "cas"),
        ("PUT", f"{NODE_PATH}/eligibility?cas=", {"Eligibility": "ineligible"}, "cas"),
        ("PUT", f"{VARIABLE}?force=true", ITEMS, "force"),
        ("PUT", f"{VARIABLE}?lock-acquire=no", ITEMS, "lock-acquire"),
        ("PUT", VARIABLE, ITEMS | {"Lock": {"TTL": "15s"}}, "lock-acquire"),
        ("PUT", f"{VARIABLE}?lock-revoke", ITEMS, "Items"),
        ("PUT", f"{VARIABLE}?lock-revoke", {"Lock": {"ID": "x"}}, "Lock.ID"),
        ("DELETE", VARIABLE, {"Lock": "x"}, "Lock"),
        ("PUT", VARIABLE, ITEMS | {"Path": "app/config/db"}, "Path"),
        ("DELETE", VARIABLE, {"Path": "app/config/db"}, "Path"),
        ("PUT", "/v1/operator/autopilot/configuration", {"CleanupDeadServers": True, "MinQuorum": 4}, "MinQuorum"),
        ("PUT", "/v1/jobs", {"Job": job_body(), "Region": "mars"}, "No path to region"),
        ("PUT", "/v1/search", {"Prefix": "w", "Context": "jobs", "Filter": "a == b"}, "Filter"),
        ("PUT", f"{NODE_PATH}/drain?enable=true", {"DrainSpec": {"Deadline": "1h"}}, "Deadline"),
        ("PUT", f"{NODE_PATH}/drain?enable=true", {"DrainSpec": None}, "enable"),
        ("PUT", f"{NODE_PATH}/drain?enable=true", "{", "body"),
        ("PUT", f"{NODE_PATH}/drain?enable=true", GENTLE | {"NodeID": OTHER_ID}, "NodeID"),
        ("PUT", f"{NODE_PATH}/drain?enable=false", GENTLE, "enable"),
        ("PUT", f"{NODE_PATH}/drain?enable=false", {"MarkEligible": False}, "enable"),
        ("PUT", f"{NODE_PATH}/drain", {"DrainSpec": FORCED_AND_FIRST}, "StartFirst"),
        ("PUT", f"{NODE_PATH}/hold/me", {"Drain": FORCED_AND_FIRST}, "StartFirst"),
        ("PUT", "/v1/nodes/preview", {"NodeIDs": [NODE_ID], "DrainSpec": FORCED_AND_FIRST}, "StartFirst"),
        ("PUT", f"{NODE_PATH}/purge", "garbage", "body"),
        ("PUT", f"{NODE_PATH}/heartbeat", beat, "NodeID"),
        ("PUT", f"{NODE_PATH}/events", events, "NodeID"),
        ("PUT", GIVE_UP, {"NodeIDs": None}, "NodeIDs"),
        ("PUT", f"{GIVE_UP}?prefix=ab", None, "prefix"),
        ("PUT", f"{GIVE_UP}?node_id={NODE_ID}", {"NodeIDs": [OTHER_ID]}, "node_id"),
        ("PUT", f"{OF_AGENT}&cas=1", META, "cas"),
        ("PUT", OF_AGENT, META | {"Reason": "why"}, "Reason"),
        ("PUT", OF_AGENT, META | {"NodeID": NODE_ID}, "NodeID"),
        ("PUT", "/v1/nodes?cas=0", {"Node": node_body()}, "cas"),
        ("PUT", "/v1/nodes?cas=0", {"Nodes": [external_body(), node_body()]}, "cas"),
        ("PUT", "/v1/nodes", {"Node": external_body(), "JoinSecret": SECRET}, "JoinSecret"),
        ("PUT", "/v1/nodes", {"Node": node_body() | {"External": True}}, "SecretID"),
        ("PUT", "/v1/jobs", {"Job": job_body(), "JobModifyIndex": 3}, "EnforceIndex"),
        ("PUT", "/v1/job/web/revert", {"JobID": "web"}, "JobVersion"),
        ("PUT", "/v1/job/web/stable", {"JobID": "web", "Stable": True}, "JobVersion"),
        ("PUT", "/v1/job/web/scale", scaled, "Namespce"),
        ("PUT", "/v1/job/print/dispatch", {"Priority": 101}, "Priority"),
        ("PUT", "/v1/job/print/dispatch", {"Priority": -1}, "Priority"),
        ("PUT", "/v1/job/print/dispatch?idempotency_token=a", {"IdempotencyToken": "b"}, "IdempotencyToken"),
        ("PUT", promote, of_deployment, "Groups"),
        ("PUT", promote, of_deployment | {"All": True, "Groups": ["grp"]}, "Groups"),
        ("PUT", promote, of_deployment | {"Groups": ["grp", "gpr"]}, "gpr"),
        ("PUT", f"/v1/deployment/allocation-health/{deployment}", of_deployment | both, "both"),
        ("PUT", f"/v1/client/allocation/{allocation}/restart", {"TaskName": "t", "AllTasks": True}, "AllTasks"),
        ("DELETE", f"/v1/service/other/_nomad-task-{allocation}-web", None, "another service"),
        ("GET", "/v1/service/web?healthy=yes", None, "healthy"),
        ("GET", "/v1/job/web/versions?diff_version=9", None, "diff_version"),
        ("GET", "/v1/metrics?format=xml", None, "format"),
        ("GET", "/v1/nodes?stale&consistent", None, "consistent"),
        ("GET", "/v1/nodes?fields=Name&os=true", None, "os"),
        ("GET", "/v1/nodes?fields=Name&resources=true", None, "resources"),
        ("GET", "/v1/allocations?fields=Name&resources=true", None, "resources"),
        ("GET", "/v1/allocations?fields=TaskStates&task_states=false", None, "task_states"),
        ("GET", f"{NODE_PATH}/drain?room=true&index=1", None, "room"),
        ("GET", "/v1/history?kind=job&id=web&name=other", None, "name"),
        ("GET", "/v1/history?kind=job&id=web&prefix=o", None, "prefix"),
        ("GET", f"/v1/client/fs/cat/{allocation}?path=a&offset=5", None, "offset"),
        ("GET", f"/v1/client/fs/stream/{allocation}?path=a&limit=5", None, "limit"),
        ("GET", f"/v1/client/allocation/{allocation}/checks?task=t", None, "task"),
    ]  # fmt: skip


async def test_a_part_that_cannot_be_obeyed_is_named_in_a_400_that_changes_nothing(api):
    api.services.agents = QuietAgents()
    await fill(api)
    await submit(api, "print", Type="batch", ParameterizedJob={})
    await api.register(OTHER_ID, Attributes={REVISION: "abc"})
    state = api.replica.state()
    allocation = min(state.allocations.values(), key=lambda one: one.is_terminal)
    id_ = f"_nomad-task-{allocation.id}-web"
    instance = {"ID": id_, "ServiceName": "web", "AllocID": allocation.id}
    assert (await register_services(api, instance)).status == 200
    index = api.services.view.applied_index()

    wrong = []
    for method, path, body, word in refusals(allocation.id, min(state.deployments)):
        answer = await api.ask(method, path, body)
        if answer.status != 400 or word not in answer.text:
            wrong.append((path, body, answer.status, answer.text))

    assert wrong == []
    assert api.services.view.applied_index() == index


async def test_a_request_for_a_file_warns_only_of_other_such_requests_parameters(api):
    api.services.agents = QuietAgents()
    await fill(api)
    allocation = min(api.replica.state().allocations)
    path = f"/v1/client/fs/stat/{allocation}?path=a&task=web&namespace=default"

    _, warnings = await warnings_of(api, "GET", path)

    assert warnings == ['parameter "task" has no effect here']


async def test_a_release_refuses_changed_items_and_takes_the_variable_as_it_was_read(
    api,
):
    held = (await api.put(f"{VARIABLE}?lock-acquire", {"Items": {"a": "old"}})).json

    changed = await api.put(f"{VARIABLE}?lock-release", held | ITEMS)
    as_read = await api.put(f"{VARIABLE}?lock-release", held)

    assert (changed.status, as_read.status) == (400, 200)


async def test_a_variable_that_was_read_while_locked_can_be_sent_back(api):
    held = (await api.put(f"{VARIABLE}?lock-acquire", ITEMS)).json
    read = (await api.get(VARIABLE)).json
    await api.put(f"{VARIABLE}?lock-release", held)
    as_go_keeps_it = read | {"Lock": {"ID": "", "TTL": "15s", "LockDelay": "15s"}}

    for body in (ITEMS | {"Lock": read["Lock"]}, as_go_keeps_it):
        assert (await api.put(VARIABLE, body)).status == 200


async def test_a_variable_that_was_read_can_be_copied_to_another_path(api):
    written = await api.put(VARIABLE, ITEMS | {"Path": "/app/config/"})

    copied = await api.put("/v1/var/copy", written.json)

    assert copied.json["Path"] == "copy"


async def test_a_part_that_the_servers_obey_anyway_is_taken_without_a_warning(api):
    for path, body in (
        ("/v1/operator/autopilot/configuration", {"MinQuorum": 3}),
        ("/v1/jobs", {"Job": job_body(), "Region": "global"}),
    ):
        assert await warnings_of(api, "PUT", path, body) == (200, [])


async def test_a_role_link_may_have_an_outdated_name_but_not_another_roles(acl_api):
    async def write(path, body):
        return await acl_api.ask("PUT", f"/v1/acl/{path}", body, AS_MANAGER)

    await acl_api.put("/v1/acl/bootstrap", BOOTSTRAP)
    await write("policy/p", {"Name": "p", "Rules": 'node { policy = "read" }'})
    for name in ("reader", "admin"):
        role = (await write("role", {"Name": name, "Policies": [{"Name": "p"}]})).json

    for name, status in ("admin", 200), ("former", 200), ("reader", 400):
        link = {"ID": role["ID"], "Name": name}
        answer = await write("token", {"Type": "client", "Roles": [link]})
        assert answer.status == status, name


async def test_a_lock_parameter_that_is_false_locks_nothing(api):
    answer = await api.put(f"{VARIABLE}?lock-acquire=false", ITEMS)

    assert (answer.status, "Lock" in answer.json) == (200, False)


async def test_the_deletion_of_a_variable_obeys_the_namespace_in_its_body(api):
    await api.put("/v1/namespace/staging", {"Name": "staging"})
    for namespace in ("default", "staging"):
        await api.put(f"{VARIABLE}?namespace={namespace}", ITEMS)

    await api.ask("DELETE", VARIABLE, {"Namespace": "staging"})

    assert (await api.get("/v1/vars?namespace=*")).each("Namespace") == ["default"]


async def test_a_token_refuses_a_secret_or_an_expiry_that_it_would_not_get(acl_api):
    async def write(body):
        return await acl_api.ask("PUT", TOKEN, body, AS_MANAGER)

    await acl_api.put("/v1/acl/bootstrap", BOOTSTRAP)
    new = {"Type": "client", "Policies": ["p"], "ExpirationTTL": "1h"}
    token = (await write(new)).json
    assert (await write(token)).status == 200

    for body, word in (
        (new | {"SecretID": SECRET}, "AccessorID"),
        (token | {"SecretID": SECRET}, "cannot be changed"),
        (token | {"SecretID": MANAGER}, "cannot be changed"),
        (new | {"ExpirationTime": token["ExpirationTime"]}, "ExpirationTime"),
    ):
        answer = await write(body)
        assert (answer.status, word in answer.text) == (400, True)


async def test_a_blocking_read_of_a_tokens_own_policies_waits_for_a_change(acl_api):
    api, path = acl_api, "/v1/acl/policy/self"
    await api.put("/v1/acl/bootstrap", BOOTSTRAP)
    for name in "pq":
        policy = {"Name": name, "Rules": 'node { policy = "read" }'}
        await api.ask("PUT", f"/v1/acl/policy/{name}", policy, AS_MANAGER)
    new = {"Type": "client", "Policies": ["p"]}
    token = (await api.ask("PUT", TOKEN, new, AS_MANAGER)).json
    own = {"X-Nomad-Token": token["SecretID"]}
    index = (await api.get(path, own)).index
    reading = asyncio.create_task(api.get(f"{path}?index={index}", own))
    await api.until_waiting()

    await api.ask("PUT", TOKEN, token | {"Policies": ["q"]}, AS_MANAGER)

    assert (await reading).each("Name") == ["q"]
