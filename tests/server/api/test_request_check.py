"""Tests that a request is obeyed whole or refused, and which of its parts may be dropped."""

import asyncio
import json
from typing import NamedTuple

import pytest

from nodestate.client import ONCE, Client
from nodestate.model.decoding import UNKNOWN_KEYS_MAX
from nodestate.server.api import droppable
from nodestate.server.api.route import BOOLEAN, FILE, NEVER, READS
from nodestate.server.api.warnings import SCHEDULED_ROUTES, WARNINGS_MAX
from tests.build import job_body, node_body
from tests.fakes import settle
from tests.server.api.conftest import NODE_ID, NODE_PATH, SECRET, read_answer
from tests.server.api.everything import (
    BOOTSTRAP,
    MANAGER,
    POLICY,
    ROUTE,
    TOKEN,
    Asked,
    QuietAgents,
    acl_requests,
    assert_each_route_is_asked,
    fill,
    requests,
    warnings_of,
)
from tests.server.api.restoring import snapshot_of
from tests.server.api.working import add_node, submit


class Parts(NamedTuple):
    """Parameters, in lower case, and fields of the body, by what becomes of them."""

    work: str = ""
    warned: str = ""
    refused: str = ""


PAGES = "prefix filter per_page next_token reverse"
REGISTER = Parts(
    "namespace Job EnforceIndex JobModifyIndex PreserveCounts PreserveResources EvalPriority Submission",
    "PolicyOverride",
)
POOL = Parts(
    "Name Description Meta", "NodeIdentityTTL", refused="SchedulerConfiguration"
)
NAMESPACE = Parts(
    "Name Description Meta Capabilities",
    "VaultConfiguration ConsulConfiguration RequiredExtraClaims OptionalExtraClaims",
    refused="Quota NodePoolConfiguration",
)
OF_TOKEN = Parts(
    "AccessorID SecretID Name Type Policies Roles Global ExpirationTime ExpirationTTL"
)
ROLE = Parts("ID Name Description Policies")
IN_NAMESPACE = Parts("namespace")

NOMAD = {
    "nodes.list": Parts(f"{PAGES} resources os"),
    "node.drain": Parts("NodeID DrainSpec MarkEligible Meta"),
    "node.eligibility": Parts("NodeID Eligibility"),
    "node_pools.list": Parts(PAGES),
    "node_pools.write": POOL,
    "node_pool.write": POOL,
    "node_pool.nodes": Parts(f"{PAGES} resources os"),
    "node_pool.jobs": Parts(f"{PAGES} namespace meta"),
    "allocations.list": Parts(f"{PAGES} namespace resources task_states"),
    "allocation.stop": Parts("no_shutdown_delay", "reschedule"),
    "evaluations.list": Parts(f"{PAGES} namespace job status"),
    "evaluation.read": Parts("related"),
    "evaluations.count": Parts("prefix filter namespace"),
    "evaluations.delete": Parts("namespace EvalIDs Filter"),
    "jobs.failures": Parts("namespace deployments"),
    "jobs.list": Parts(f"{PAGES} namespace meta"),
    "jobs.register": REGISTER,
    "job.register": REGISTER,
    "jobs.parse": Parts("namespace JobHCL Variables Canonicalize", "HCLv1"),
    "job.validate": Parts("namespace Job"),
    "job.plan": Parts("namespace Job Diff", "PolicyOverride"),
    "job.deregister": Parts("namespace purge eval_priority no_shutdown_delay", "global"),
    "job.read": IN_NAMESPACE,
    "job.summary": IN_NAMESPACE,
    "job.evaluations": IN_NAMESPACE,
    "job.deployment": IN_NAMESPACE,
    "job.scale_status": IN_NAMESPACE,
    "job.allocations": Parts("namespace all"),
    "job.deployments": Parts("namespace", "all"),
    "job.submission": Parts("namespace version"),
    "job.versions": Parts("namespace diffs diff_version fallback"),
    "job.actions": IN_NAMESPACE,
    "job.action": Parts("namespace action allocID task group tty ws_handshake"),
    "job.evaluate": Parts("namespace JobID EvalOptions"),
    "job.revert": Parts("namespace JobID JobVersion EnforcePriorVersion", "ConsulToken VaultToken"),
    "job.dispatch": Parts("namespace idempotency_token JobID Payload Meta IdPrefixTemplate Priority"),
    "job.next_launch": IN_NAMESPACE,
    "job.force_launch": Parts("namespace"),
    "job.stable": Parts("namespace JobID JobVersion Stable"),
    "job.scale": Parts("namespace Count Target Message Error Meta", "PolicyOverride"),
    "deployments.list": Parts(f"{PAGES} namespace"),
    "deployment.promote": Parts("DeploymentID All Groups"),
    "deployment.pause": Parts("DeploymentID Pause"),
    "deployment.allocation_health": Parts("DeploymentID HealthyAllocationIDs UnhealthyAllocationIDs"),
    "deployment.unblock": Parts("DeploymentID"),
    "scaling_policies.list": Parts(f"{PAGES} namespace job type"),
    "services.list": Parts("namespace", "filter"),
    "services.failing": IN_NAMESPACE,
    "service.read": Parts("namespace filter per_page next_token choose"),
    "service.delete": IN_NAMESPACE,
    "job.services": IN_NAMESPACE,
    "namespaces.list": Parts(PAGES),
    "namespace.create": NAMESPACE,
    "namespace.write": NAMESPACE,
    "events": Parts("index namespace topic"),
    "search": Parts("namespace Prefix Context", "AllowStale PerPage"),
    "search.fuzzy": Parts("namespace Text Context", "WaitIndex Prefix Reverse"),
    "acl.bootstrap": Parts("BootstrapSecret"),
    "acl.one_time_exchange": Parts("OneTimeSecretID"),
    "acl.policies": Parts(PAGES),
    "acl.policy_write": Parts("Name Description Rules JobACL"),
    "acl.tokens": Parts(f"{PAGES} global"),
    "acl.token_create": OF_TOKEN,
    "acl.token_update": OF_TOKEN,
    "acl.roles": Parts(PAGES),
    "acl.role_create": ROLE,
    "acl.role_update": ROLE,
    "operator.set_autopilot": Parts(
        "cas CleanupDeadServers LastContactThreshold MaxTrailingLogs ServerStabilizationTime MinQuorum",
        refused="EnableRedundancyZones DisableUpgradeMigration EnableCustomUpgrades",
    ),
    "operator.set_scheduler": Parts(
        "cas SchedulerAlgorithm RejectJobRegistration PauseEvalBroker "
        "MemoryOversubscriptionEnabled PreemptionConfig",
        "NodeLimitForFeasibilityChecks",
    ),
    "keyring.rotate": Parts("full algo", "publish_time"),
    "keyring.remove": Parts(warned="force"),
    "deployment.fail": Parts("DeploymentID"),
    "client.allocation_restart": Parts("TaskName AllTasks"),
    "client.allocation_signal": Parts("Task Signal"),
    "operator.raft_configuration": Parts("stale"),
    "operator.remove_peer": Parts("id address"),
    "operator.save_snapshot": Parts("stale"),
    "agent.monitor": Parts("log_level log_json plain node_id server_id", "log_include_location"),
    "agent.join": Parts("address"),
    "agent.force_leave": Parts("node", "prune"),
    "agent.health": Parts("type"),
    "metrics": Parts("format pretty"),
    "client.stats": Parts("node_id"),
    "client.gc": Parts("node_id"),
    "client.metadata": Parts("node_id"),
    "client.metadata_apply": Parts("node_id NodeID Meta"),
    "client.allocation_read": Parts("task"),
    "client.allocation_exec": Parts("task command tty ws_handshake"),
    "client.fs": Parts("path task type origin offset limit follow plain"),
}  # fmt: skip
"""What Nomad's documentation, handlers and Go package have for each route.

That a handler reads each parameter that its route
declares is tested in `test_openapi`.
"""

ANY_WRITE = {"idempotency_token": "once"}
ANY_READ = {"prefix": "ab", "per_page": "5", "next_token": "ab", "reverse": "true"}
"""Parameters that Nomad's Go package can add to any write, and to any read."""
SENT_AS_READS = {"allocation.stop", "node.purge", "search", "search.fuzzy"} | {
    f"client.{word}"
    for word in ("allocation_restart", "allocation_signal", "metadata_apply")
}
ANY_BODY = ("SecretID", "AuthToken")
"""Fields that Nomad takes from any body."""

REFUSED_VALUES = {
    "SchedulerConfiguration": {"SchedulerAlgorithm": "spread"},
    "NodePoolConfiguration": {"Default": "gpu"},
    "Quota": "small",
}


async def every_request(make_api):
    """Yield a request to each route, with its server, method and headers."""
    api, guarded = await make_api(), await make_api(acl_enabled=True)
    api.services.agents = QuietAgents()
    await fill(api)
    usual = requests(api)
    for asked in usual:
        if asked.name in SCHEDULED_ROUTES:  # an earlier request may have paused it
            await api.put(
                "/v1/operator/scheduler/configuration", {"PauseEvalBroker": False}
            )
        if asked.name == "operator.restore_snapshot":  # or it would undo a rotation
            now = snapshot_of(api.services.view.state())
            yield api, "PUT", Asked(asked.name, body=now), {}
        else:
            yield api, ROUTE[asked.name].methods[0], asked, {}
    yield guarded, "PUT", Asked("acl.bootstrap", body=BOOTSTRAP), {}
    of_acls = await acl_requests(guarded)
    assert_each_route_is_asked(usual + of_acls)
    for asked in of_acls:
        yield guarded, ROUTE[asked.name].methods[0], asked, {"X-Nomad-Token": MANAGER}


def declared(name):
    operation = ROUTE[name].operation
    fields = getattr(operation.body, "__struct_encode_fields__", ())
    return {*fields, *(one.name for one in operation.parameters)}


@pytest.mark.sweep
@pytest.mark.parametrize("name", NOMAD)
def test_a_route_declares_its_working_parameters_and_not_its_ignored_ones(name):
    assert set(NOMAD[name].work.split()) <= declared(name)
    assert not set(NOMAD[name].warned.split()) & declared(name)


@pytest.mark.slow
async def test_a_usual_request_has_no_warning(make_api):
    async for api, method, asked, headers in every_request(make_api):
        path = asked.path(
            {"namespace": "default", "region": "global", "wait": "1s", "consistent": ""}
        )
        _, warnings = await warnings_of(api, method, path, asked.body, headers)
        assert warnings == [], asked.name


@pytest.mark.slow
async def test_what_nomads_clients_send_is_dropped_with_a_warning(make_api):
    answered = set()
    async for api, method, asked, headers in every_request(make_api):
        warned = NOMAD.get(asked.name, Parts()).warned.split()
        query = {one: "true" for one in warned if one.islower()}
        body, fields = asked.body, []
        if isinstance(body, dict):
            fields = [one for one in warned if not one.islower()]
            fields += [one for one in ANY_BODY if one not in declared(asked.name)]
            body = body | dict.fromkeys(fields, "x")
        is_read = not ROUTE[asked.name].is_write or asked.name in SENT_AS_READS
        added = ANY_READ if is_read else ANY_WRITE
        query |= {name: added[name] for name in added.keys() - declared(asked.name)}
        status, warnings = await warnings_of(
            api, method, asked.path(query), body, headers
        )
        if status in {200, 204}:
            answered.add(asked.name)
            assert asked.name in droppable.UNCHECKED_ROUTES or warnings == [
                *(f'parameter "{name}" has no effect here' for name in query),
                *(f'field "{name}" has no effect here' for name in fields),
            ], asked.name

    assert answered == {
        name for name, route in ROUTE.items() if route.operation.answer is not NEVER
    }


@pytest.mark.slow
async def test_unsupported_request_fields_are_refused(make_api):
    async for api, method, asked, headers in every_request(make_api):
        for name in NOMAD.get(asked.name, Parts()).refused.split():
            body = asked.body | {name: REFUSED_VALUES.get(name, True)}
            answer = await api.ask(method, asked.path({}), body, headers)
            assert answer.status in {400, 501}, (asked.name, name)


@pytest.mark.slow
async def test_a_request_with_an_index_blocks_or_gets_a_warning(make_api):
    silent = set()
    async for api, method, asked, headers in every_request(make_api):
        is_question = ROUTE[asked.name].methods is READS or "index" in declared(
            asked.name
        )
        # With `since`, the cursor says what the reader has, and one without any gets the list.
        if not is_question or asked.name == "events" or "since" in asked.query:
            await api.ask(method, asked.path({}), asked.body, headers)
            continue
        await api.until_waiting(0)
        path = asked.path({"index": str(1 << 40)})
        asking = asyncio.create_task(
            warnings_of(api, method, path, asked.body, headers)
        )
        while not (asking.done() or api.gauge("nodestate_api_waiters")):
            await settle()
        if not asking.done():
            assert ROUTE[asked.name].may_block, asked.name
            asking.cancel()
        elif asking.result() == (200, []):
            silent.add(asked.name)

    assert silent == set()


@pytest.mark.slow
async def test_each_write_refuses_an_unknown_parameter_and_an_unknown_key(make_api):
    walked = set()
    async for api, method, asked, headers in every_request(make_api):
        route = ROUTE[asked.name]
        if route.is_write:
            walked.add(asked.name)
            attempts = {"zebra": (asked.path({"zebra": "1"}), asked.body)}
            kind = route.operation.body
            if kind is not FILE and kind not in droppable.OF_OTHER_PROGRAMS:
                attempts["Zebra"] = asked.path({}), (asked.body or {}) | {"Zebra": 1}
            for name, (path, body) in attempts.items():
                before = api.replica.applied_index()
                answer = await api.ask(method, path, body, headers)
                if route.operation.answer is NEVER:  # it refuses every request
                    assert answer.status in {404, 501}, asked.name
                else:
                    assert answer.status == 400, asked.name
                    assert f'"{name}"' in answer.text, asked.name
                assert answer.outcome == "none", asked.name
                assert api.replica.applied_index() == before, asked.name
        await warnings_of(api, method, asked.path({}), asked.body, headers)

    assert walked == {name for name, route in ROUTE.items() if route.is_write}


def test_the_table_names_only_routes_that_exist():
    assert {*droppable.OF_ROUTE, *droppable.UNCHECKED_ROUTES} <= ROUTE.keys()


@pytest.mark.slow
async def test_each_flag_refuses_a_value_that_is_neither_true_nor_false(make_api):
    async for api, method, asked, headers in every_request(make_api):
        for one in asked.operation.parameters:
            if one.schema == BOOLEAN and asked.name not in droppable.UNCHECKED_ROUTES:
                for word in ("yes",) if one.is_true_if_bare else ("yes", ""):
                    path = asked.path({one.name: word})
                    answer = await api.ask(method, path, asked.body, headers)
                    assert answer.status == 400, path


SCALE = {"Target": {"Group": "grp"}, "Count": 0}
ITEMS = {"Items": {"a": "s3cr3t"}}
EXTERNAL = {"External": True, "Name": "one"}
REFUSED = [
    ("DELETE", "/v1/job/web?purge=true&namespce=staging", None, '"namespce": did you mean "namespace"?'),
    ("PUT", "/v1/var/a?CAS=0", ITEMS, 'did you mean "cas"?'),
    ("PUT", "/v1/var/a?check=0", ITEMS, 'unknown parameter "check"'),
    ("PUT", "/v1/var/a?cas=", ITEMS, '"cas" needs a value'),
    ("PUT", "/v1/var/a?lock_acquire", ITEMS, 'did you mean "lock-acquire"?'),
    ("PUT", "/v1/var/a?index=3", ITEMS, 'unknown parameter "index"'),
    ("PUT", "/v1/var/a?token=s3cr3t", ITEMS, 'unknown parameter "token"'),
    ("DELETE", "/v1/job/web?purge", None, '"purge" needs a value'),
    ("DELETE", "/v1/job/web?prge=false", None, 'did you mean "purge"?'),
    ("DELETE", "/v1/job/web?namespace=default&namespace=staging", None, '"namespace" is repeated'),
    ("DELETE", "/v1/job/web?purge=true;namespace=s3cr3t", None, '"purge" has a `;`'),
    ("PUT", f"{NODE_PATH}/eligibility?eligibility=ineligible", {}, 'send "Eligibility" in the body'),
    ("PUT", "/v1/nodes/give-up?prefix=ab", None, 'unknown parameter "prefix"'),
    ("PUT", "/v1/nodes/give-up", {"Filter": "Name == a"}, '"Filter", expected NodeIDs'),
    ("PUT", "/v1/nodes/give-up", {"Nodes": []}, '"Nodes", expected NodeIDs'),
    # Reads
    ("GET", "/v1/nodes?fliter=x", None, 'did you mean "filter"?'),
    ("GET", "/v1/nodes?filter=Name==100%", None, '"filter" has a `;` or a stray `%`'),
    ("GET", "/v1/nodes?prefix=ab&prefix=cd", None, '"prefix" is repeated'),
    ("GET", "/v1/nodes?status=down", None, 'to choose by Status, use "filter"'),
    ("GET", "/v1/nodes?drain=false", None, "to choose by Drain"),
    ("GET", "/v1/nodes?node_pool=gpu", None, "to choose by NodePool"),
    ("GET", "/v1/nodes?meta.rack=r1", None, "to choose by Meta"),
    ("GET", "/v1/allocations?job=web", None, "to choose by JobID"),
    ("GET", "/v1/job/web/allocations?status=running", None, "cannot be narrowed by ClientStatus"),
    ("GET", "/v1/job/web/allocations?filter=a==b", None, 'takes no "filter"'),
    ("GET", "/v1/service/web?tag=blue", None, "to choose by Tags"),
    ("GET", "/v1/job/web/versions?diffs=true&diff_tag=v1", None, 'takes no "diff_tag"'),
    ("GET", "/v1/status/peers?at=&filter=a==b", None, 'takes no "filter"'),
    ("GET", "/v1/nodes?at_index=", None, '"at_index" needs a value'),
    ("GET", "/v1/service/web?healthy=yes", None, "`true` or `false` for `healthy`"),
    # A body on a route that takes none
    ("DELETE", "/v1/job/web", {"Purge": True}, '"Purge", expected no body'),
    ("DELETE", "/v1/job/web", "purge=true", "takes no body"),
    ("DELETE", "/v1/job/web", "[1]", "takes no body"),
    ("GET", "/v1/nodes", {"Filter": "Name == a"}, '"Filter", expected no body'),
    # A namespace is never dropped
    ("PUT", "/v1/job/web/scale", SCALE | {"Namespace": "staging"}, "not the request's namespace"),
    ("PUT", "/v1/jobs?namespace=default", {"Job": job_body(), "Namespace": "staging"}, "different namespaces"),
    ("PUT", "/v1/job/web/scale?namespace=staging", SCALE | {"Namespace": "default"}, "not the request's namespace"),
    ("DELETE", "/v1/job/web", {"Namespace": "staging"}, "takes no Namespace"),
    ("DELETE", "/v1/evaluations?namespace=a", {"Filter": "Priority == 1", "Namespace": "default"}, "different namespaces"),
    # Keys
    ("PUT", "/v1/var/a", "5", "expected an object"),
    ("PUT", "/v1/var/a", ITEMS | {"CAS": 0}, '"CAS", expected the parameter cas'),
    ("PUT", "/v1/nodes", {"Node": EXTERNAL | {"Holds": [{"Owner": "me"}]}}, '"Holds"'),
    ("PUT", "/v1/nodes", {"Node": EXTERNAL | {"Capacity": {"CPU": 500}}}, '"Capacity"'),
    ("PUT", "/v1/job/web/scale", {"Target": {"Group": "grp"}, "Cuont": 0}, '"Cuont", expected Count'),
    ("PUT", f"{NODE_PATH}/drain", {"Spec": None}, '"Spec", expected DrainSpec'),
    ("PUT", f"{NODE_PATH}/drain", {"DrainSpec": {"Force": True}}, 'at DrainSpec: found an unknown field "Force"'),
    ("PUT", f"{NODE_PATH}/drain", {"DrainSpec": {"ForceDeadline": "2030-01-01T00:00:00Z"}}, "expected Deadline"),
    ("PUT", f"{NODE_PATH}/drain", {"DrainSpec": {}, "ModifyIndex": 3}, '"ModifyIndex"'),
    ("PUT", f"{NODE_PATH}/condition/disk", {"Healthy": False, "Until": "2030-01-01T00:00:00Z"}, '"Until"'),
    ("PUT", f"{NODE_PATH}/heartbeat", {"SecretID": SECRET, "Staus": "down"}, '"Staus", expected Status'),
    ("PUT", f"{NODE_PATH}/heartbeat", dict.fromkeys(map(str, range(UNKNOWN_KEYS_MAX + 1))), "UNKNOWN_KEYS_MAX"),
    ("PUT", "/v1/acl/token", {"Type": "management", "TTL": "1h"}, '"TTL", expected ExpirationTTL'),
    ("PUT", "/v1/acl/token", {"Roles": [{}, {"Role": "s3cr3t"}]}, "at Roles[1]: found an unknown field"),
    ("PUT", "/v1/acl/policy/p", POLICY | {"JobACL": {"TaskGroup": "admin"}}, '"TaskGroup", expected Group or Task'),
    ("PUT", f"/v1/client/allocation/{NODE_ID}/signal", {"TaskName": "side"}, '"TaskName", expected Task'),
    ("PUT", "/v1/nodes", {"Node": EXTERNAL | {"NodeResources": {"RAM": 1}}}, "at Node.NodeResources: found an unknown"),
    ("PUT", "/v1/nodes", {"Node": EXTERNAL | {"NodeResources": {"Devices": [{"Attributes": {"a": {"Text": "b"}}}]}}}, "Attributes[0]: found an unknown"),
    ("PUT", "/v1/validate/job", {"Job": job_body(), "EnforceIndex": True}, '"EnforceIndex"'),
    # A body is not repaired or cut
    ("PUT", "/v1/var/a", b'{"Items": {"a": "s3cr3t\xe4"}}', "-8"),
    ("PUT", "/v1/var/a", ITEMS | {"items": {"b": "2"}}, "Items in two spellings"),
    ("PUT", "/v1/nodes", f"{json.dumps({'Node': EXTERNAL})}\n" * 2, 'send several nodes as {"Nodes"'),
]  # fmt: skip


@pytest.mark.slow
async def test_a_refusal_names_the_part_quotes_no_value_and_changes_nothing(api):
    await add_node(api)
    await submit(api)
    before = api.replica.applied_index()

    for method, path, body, text in REFUSED:
        answer = await api.ask(method, path, body)
        assert (answer.status, text in answer.text) == (400, True), (path, answer.text)
        assert "s3cr3t" not in answer.text

    assert api.replica.applied_index() == before


async def test_a_caller_without_permission_gets_403_for_a_misspelt_request(
    guarded_by_manager,
):
    api, _ = guarded_by_manager

    assert (await api.ask("DELETE", "/v1/job/web?namespce=a")).status == 403
    assert (await api.put(f"{NODE_PATH}/drain", {"Spec": {}})).status == 403


async def test_a_body_in_chunks_is_refused_on_a_route_that_takes_none(api):
    head = (
        b"DELETE /v1/job/web HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked"
    )

    async with api.connected() as (reader, writer):
        writer.write(head + b"\r\n\r\n5\r\npurge\r\n0\r\n\r\n")
        answer = await read_answer(reader)

    assert (answer.status, answer.text) == (400, "this request takes no body")


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("method", "path", "body", "warned"),
    [
        ("GET", "/v1/nodes?_=123", None, 'parameter "_"'),
        ("GET", "/v1/nodes?a%0D%0A%FF", None, r'parameter "a\r\n\udcff"'),
        ("GET", "/v1/metrics?region=mars", None, 'parameter "region"'),
        ("GET", "/v1/job/web/allocations?task_states=true", None, 'parameter "task_states"'),
        ("PUT", f"{NODE_PATH}/heartbeat", {"SecretID": SECRET, "Later": True}, 'field "Later"'),
        ("PUT", f"{NODE_PATH}/drain", {"DrainSpec": {"Duration": "100000000"}}, 'field "DrainSpec.Duration"'),
        ("PUT", "/v1/jobs", {"Job": job_body(VaultToken="s3cr3t")}, 'field "Job.VaultToken"'),
    ],
)  # fmt: skip
async def test_a_warning_says_what_is_dropped(api, method, path, body, warned):
    await add_node(api)
    await submit(api)

    told = await warnings_of(api, method, path, body)

    assert told == (200, [f"{warned} has no effect here"])


async def test_an_empty_text_stands_for_the_default(api):
    assert await warnings_of(api, "GET", "/v1/nodes?at=&filter=&prefix=") == (200, [])
    assert await warnings_of(api, "GET", "/v1/status/peers?at=&filter=") == (200, [])


async def test_a_list_that_is_always_empty_takes_any_parameter(api):
    assert (await api.get("/v1/volumes?type=csi&filter=a==b&node_id=a")).json == []


async def test_a_namespace_in_a_body_may_repeat_the_requests(api):
    await submit(api)

    answer = await api.put("/v1/job/web/scale", SCALE | {"Namespace": "default"})

    assert answer.status == 200


async def test_gos_empty_write_request_is_dropped_on_a_route_without_a_namespace(api):
    body = {"Name": "gpu", "Region": "", "Namespace": "", "SecretID": ""}

    assert await warnings_of(api, "PUT", "/v1/node/pools", body) == (200, [])


async def test_the_records_in_an_agents_body_may_have_unknown_keys(api):
    await api.register()
    body = {"SecretID": SECRET, "NodeEvents": [{"Message": "x", "Mesage": "later"}]}

    assert await warnings_of(api, "PUT", f"{NODE_PATH}/events", body) == (200, [])


def whole(record):
    return record


@pytest.mark.slow
async def test_each_kind_of_record_that_was_read_can_be_sent_back(guarded_by_manager):
    api, headers = guarded_by_manager

    async def put(path, body):
        answer = await api.ask("PUT", path, body, headers)
        assert answer.status == 200, (path, answer.text)
        return answer

    await put(
        "/v1/acl/policy/p",
        POLICY | {"JobACL": {"Namespace": "default", "JobID": "web"}},
    )
    role = (await put("/v1/acl/role", {"Name": "r", "Policies": [{"Name": "p"}]})).json
    token = (await put("/v1/acl/token", TOKEN)).json
    await put("/v1/node/pool/gpu", {"Name": "gpu", "Meta": {"a": "b"}})
    limits = {"EnabledTaskDrivers": ["exec"], "DisabledNetworkModes": ["host"]}
    await put("/v1/namespace", {"Name": "team", "Capabilities": limits})
    await put("/v1/var/a", ITEMS)
    await put("/v1/node-rule/hot", {"Condition": "hot", "Budget": {"Nodes": 1}})
    await put("/v1/node-rules/budget", {"Nodes": 3})
    source = {"Source": "job", "Format": "hcl2", "VariableFlags": {"a": "b"}}
    await put("/v1/jobs", {"Job": job_body(), "Submission": source})
    job = (await api.get("/v1/job/web", headers)).json
    resources = {"Cpu": {"CpuShares": 100}, "Memory": {"MemoryMB": 64}}
    external = EXTERNAL | {"TTL": "5m", "Meta": {"a": "b"}, "NodeResources": resources}
    id_ = (await put("/v1/nodes", {"Node": external})).json["ID"]
    node = f"/v1/node/{id_}"
    drain = {"Deadline": 10**12}
    await put(f"{node}/condition/disk", {"Healthy": False, "TTL": 10**12})
    await put(f"{node}/hold/me", {"Reason": "disks", "Drain": drain})
    await put(f"/v1/client/metadata?node_id={id_}", {"Meta": {"rack": "r1"}})
    await put("/v1/nodes", {"Node": node_body()})
    await put(f"{NODE_PATH}/drain", {"DrainSpec": drain})

    for read_path, write_path, body_of in (
        ("/v1/acl/policy/p", None, whole),
        (f"/v1/acl/role/{role['ID']}", None, whole),
        (f"/v1/acl/token/{token['AccessorID']}", None, whole),
        ("/v1/node/pool/gpu", None, whole),
        ("/v1/namespace/team", None, whole),
        ("/v1/var/a", None, whole),
        ("/v1/node-rule/hot", None, whole),
        ("/v1/node-rules/budget", None, whole),
        ("/v1/operator/autopilot/configuration", None, whole),
        ("/v1/operator/scheduler/configuration", None, lambda read: read["SchedulerConfig"]),
        (f"/v1/client/metadata?node_id={id_}", None, whole),
        ("/v1/job/web", None, lambda read: {"Job": read}),
        ("/v1/job/web/submission?version=0", "/v1/jobs", lambda read: {"Job": job, "Submission": read}),
        (node, "/v1/nodes", lambda read: {"Node": read}),
        (node, f"{node}/hold/me", lambda read: read["Holds"][0]),
        (node, f"{node}/condition/disk", lambda read: read["Conditions"]["disk"]),
        (f"/v1/nodes?prefix={id_[:8]}&filter=External==true", "/v1/nodes", lambda read: {"Nodes": read}),
        ("/v1/nodes?fields=Name,External,Capacity,Holds&filter=External==true", "/v1/nodes", lambda read: {"Node": read[0]}),
        (NODE_PATH, f"{NODE_PATH}/drain", lambda read: {"DrainSpec": read["DrainStrategy"]}),
        (NODE_PATH, "/v1/nodes", lambda read: {"Node": read | {"SecretID": SECRET}}),
    ):  # fmt: skip
        read = (await api.get(read_path, headers)).json
        answer = await put(write_path or read_path, body_of(read))
        assert "no effect" not in answer.headers.get("x-nodestate-warning", ""), (
            read_path
        )
        assert '"Error":"request' not in answer.text


@pytest.fixture
async def guarded_by_manager(acl_api):
    await acl_api.put("/v1/acl/bootstrap", BOOTSTRAP)
    return acl_api, {"X-Nomad-Token": MANAGER}


async def test_unknown_parts_with_empty_values_are_dropped_without_a_warning(api):
    body = {"Job": job_body(), "PolicyOverride": False, "Region": "", "Other": None}
    path = "/v1/jobs?later=false&region=&"

    assert await warnings_of(api, "PUT", path, body) == (200, [])


async def test_warnings_are_limited(api):
    path = "/v1/nodes?" + "&".join(f"p{number}" for number in range(50))

    _, warnings = await warnings_of(api, "GET", path)

    assert warnings[WARNINGS_MAX:] == ["40 more warnings"]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("jobs", {"Job": job_body()}),
        ("validate/job", {"Job": job_body()}),
        ("job/web/plan", {"Job": job_body()}),
        ("job/web/evaluate", {"JobID": "web"}),
        ("job/web/revert", {"JobID": "web", "JobVersion": 0}),
        ("job/web/scale", {"Target": {"Group": "grp"}}),
    ],
)
async def test_dropped_fields_also_appear_in_an_answers_warnings_field(api, path, body):
    await submit(api)
    await submit(api, Priority=60)

    answer = await api.put(f"/v1/{path}", body | {"AuthToken": "s3cr3t"})

    assert answer.json["Warnings"] == (
        '1 warning:\n\n* field "AuthToken" has no effect here'
    )


async def test_the_client_logs_each_warning_once(api, caplog):
    async with Client(f"127.0.0.1:{api.port}", retries=ONCE) as client:
        await client.allocations.list(meta=True)
        await client.allocations.list(meta=True)

    assert caplog.record_tuples == [
        ("nodestate.client", 30, 'parameter "meta" has no effect here')
    ]


async def test_a_400_keeps_its_warnings(api):
    body = {"Node": {"ID": "x", "Datacentre": "a"}}

    status, (warning,) = await warnings_of(api, "PUT", "/v1/nodes", body)

    assert (status, "Node.Datacentre" in warning) == (400, True)


RULES = 'node { policy = "read" }'
LOG_OPTIONS = "follow=false&offset=0&origin=start&task=t&type=stdout"


@pytest.mark.parametrize(
    ("method", "path", "body", "status"),
    [
        ("GET", "/v1/vars?path=nomad/jobs", None, 200),
        ("PUT", "/v1/var/a", {"Path": "a", "ID": "a", **ITEMS}, 200),
        ("PUT", "/v1/var/a", {"ID": "b", **ITEMS}, 400),
        ("PUT", "/v1/var/a", {"Namespce": "a", **ITEMS}, 400),
        ("POST", "/v1/acl/policy/p", {"Name": "p", "ID": "p", "Rules": RULES}, 200),
        ("POST", f"/v1/node/{NODE_ID}/evaluate", {"NodeID": NODE_ID}, 200),
        ("POST", f"/v1/node/{NODE_ID}/evaluate?node_id={NODE_ID}", None, 200),
        ("POST", f"/v1/node/{NODE_ID}/purge", {"NodeID": NODE_ID}, 200),
        ("POST", f"/v1/node/{NODE_ID}/purge", {"NodeID": "other"}, 400),
        ("DELETE", "/v1/var/a?17=17", None, 204),
        ("POST", f"/v1/node/{NODE_ID}/evaluate?_=1799427753", None, 200),
        ("DELETE", "/v1/var/true?dry_run=true", None, 400),
        ("DELETE", "/v1/var/a?namespce=a", None, 400),
        ("GET", f"/v1/jobs?{LOG_OPTIONS}", None, 200),
        ("GET", f"/v1/evaluations?{LOG_OPTIONS}", None, 200),
        ("GET", "/v1/jobs?type=batch", None, 400),
        ("GET", "/v1/nodes?wait_index=1", None, 200),
        ("GET", "/v1/nodes?source=mail", None, 200),
        ("GET", "/v1/nodes?resource=true", None, 400),
        ("GET", "/v1/nodes?fitler=a", None, 400),
        ("GET", "/v1/nodes?filter_by=a", None, 400),
        ("GET", "/v1/nodes?at_idx=1", None, 400),
        ("GET", "/v1/jobs?namesp=a", None, 400),
    ],
)
async def test_only_a_part_that_may_mean_something_else_is_a_reason_to_refuse(
    guarded_by_manager, method, path, body, status
):
    api, headers = guarded_by_manager
    await api.ask("PUT", "/v1/nodes", {"Node": {"ID": NODE_ID, **EXTERNAL}}, headers)

    assert (await api.ask(method, path, body, headers)).status == status


WRITES_WITH_QUERY_OPTIONS = [
    ("PUT", f"/v1/allocation/{NODE_ID}/stop", None),
    ("PUT", f"/v1/client/allocation/{NODE_ID}/restart", {}),
    ("PUT", f"/v1/client/allocation/{NODE_ID}/signal", {"Signal": "SIGHUP"}),
    ("PUT", "/v1/client/metadata", {"NodeID": NODE_ID, "Meta": {"a": "b"}}),
    ("PUT", f"/v1/node/{NODE_ID}/purge", None),
    ("PUT", "/v1/search", {"Prefix": "a", "Context": "jobs"}),
    ("PUT", "/v1/search/fuzzy", {"Text": "ab", "Context": "jobs"}),
    ("GET", f"/v1/client/allocation/{NODE_ID}/gc", None),
    ("GET", "/v1/client/gc", None),
]
LEFT_BY_FILE_READS = [
    "path=%2F",  # List, Stat and Cat
    "limit=9&offset=0&path=a",  # ReadAt
    "offset=0&origin=start&path=a",  # Stream
    LOG_OPTIONS,
]


@pytest.mark.parametrize(("method", "path", "body"), WRITES_WITH_QUERY_OPTIONS)
async def test_options_that_go_has_used_to_read_files_change_no_answer(
    api, method, path, body
):
    plain = await api.ask(method, path, body)

    for left in LEFT_BY_FILE_READS:
        answer = await api.ask(method, f"{path}?{left}", body)
        assert (answer.status, answer.text) == (plain.status, plain.text)


@pytest.mark.parametrize(
    ("path", "refused"),
    [
        (f"/v1/client/allocation/{NODE_ID}/restart?path=a&task=web", "task"),
        (f"/v1/allocation/{NODE_ID}/stop?task=web", "task"),
        ("/v1/nodes/give-up?limit=1&path=a", "limit"),
    ],
)
async def test_a_parameter_of_file_reads_is_refused_where_it_may_narrow_a_write(
    api, path, refused
):
    answer = await api.ask("PUT", path, {})

    assert (answer.status, f'parameter "{refused}"' in answer.text) == (400, True)
