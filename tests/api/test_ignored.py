"""Tests that no part of a request is silently ignored: it works, is refused, or gets a warning."""

import asyncio
import re
from pathlib import Path
from typing import NamedTuple

import pytest

from nodestate.api.ignored import (
    SCHEDULED_ROUTES,
    UNREAD_BODY,
    UNREADABLE,
    WARNINGS_MAX,
    ParameterCheck,
)
from nodestate.api.route import BOOLEAN, NEVER, READS
from nodestate.client import ONCE, Client
from tests.api.conftest import NODE_PATH, request_bytes
from tests.api.everything import (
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
)
from tests.api.restoring import snapshot_of
from tests.api.working import add_node, submit
from tests.build import job_body
from tests.fakes import settle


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
POOL = Parts("Name Description Meta", refused="SchedulerConfiguration")
NAMESPACE = Parts(
    "Name Description Meta Capabilities", refused="Quota NodePoolConfiguration"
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
    "allocation.stop": Parts("no_shutdown_delay"),
    "evaluations.list": Parts(f"{PAGES} namespace job status"),
    "evaluation.read": Parts("related"),
    "evaluations.count": Parts("prefix filter namespace"),
    "evaluations.delete": Parts("EvalIDs Filter"),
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
    "job.versions": Parts("namespace diffs diff_version"),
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
    "services.list": IN_NAMESPACE,
    "services.failing": IN_NAMESPACE,
    "service.read": Parts("namespace filter per_page next_token choose"),
    "service.delete": IN_NAMESPACE,
    "job.services": IN_NAMESPACE,
    "namespaces.list": Parts(PAGES),
    "namespace.create": NAMESPACE,
    "namespace.write": NAMESPACE,
    "events": Parts("index namespace topic"),
    "search": Parts("namespace Prefix Context", "AllowStale WaitIndex Filter PerPage"),
    "search.fuzzy": Parts("namespace Text Context", "AllowStale WaitIndex Filter PerPage"),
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
        "cas CleanupDeadServers LastContactThreshold MaxTrailingLogs ServerStabilizationTime",
        "MinQuorum",
        "EnableRedundancyZones DisableUpgradeMigration EnableCustomUpgrades",
    ),
    "operator.set_scheduler": Parts(
        "cas SchedulerAlgorithm RejectJobRegistration PauseEvalBroker "
        "MemoryOversubscriptionEnabled PreemptionConfig",
    ),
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
"""What Nomad 1.6.3's documentation, handlers and Go package have for each route.

Other routes have only `ANY_REQUEST`. That a handler reads each parameter that its route
declares is tested in `test_openapi`.
"""

ANY_REQUEST = {
    "prefix": "ab",
    "filter": "CreateIndex != 0",
    "per_page": "5",
    "next_token": "ab",
    "reverse": "true",
    "idempotency_token": "once",
}
"""Parameters that Nomad's Go package can add to any request."""
ANY_BODY = ("Region", "Namespace", "SecretID", "AuthToken")
"""Fields that Nomad takes from any body."""

REFUSED_VALUES = {
    "SchedulerConfiguration": {"SchedulerAlgorithm": "spread"},
    "NodePoolConfiguration": {"Default": "gpu"},
    "Quota": "small",
}


async def warnings_of(api, method, path, body=None, headers=None):
    """Return the status of an answer, and its warnings."""
    async with api.connected() as (reader, writer):
        writer.write(request_bytes(method, path, body, headers))
        head = await reader.readuntil(b"\r\n\r\n")
    status, *lines = head.decode("ascii").split("\r\n")
    parts = (line.partition(": ") for line in lines)
    warnings = [text for name, _, text in parts if name == "X-Nodestate-Warning"]
    return int(status.split()[1]), warnings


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
        path = asked.path({"namespace": "default", "region": "global", "wait": "1s"})
        _, warnings = await warnings_of(api, method, path, asked.body, headers)
        assert warnings == [], asked.name


@pytest.mark.slow
async def test_each_part_that_has_no_effect_is_named_in_a_warning(make_api):
    answered = set()
    async for api, method, asked, headers in every_request(make_api):
        warned = NOMAD.get(asked.name, Parts()).warned.split()
        query = {one: "true" for one in warned if one.islower()}
        body, fields = asked.body, []
        if isinstance(body, dict):
            fields = [one for one in warned if not one.islower()]
            fields += [one for one in ANY_BODY if one not in declared(asked.name)]
            body = body | dict.fromkeys(fields, "x")
        if not fields:
            query |= {
                name: value
                for name, value in ANY_REQUEST.items()
                if name not in declared(asked.name)
            }
        status, warnings = await warnings_of(
            api, method, asked.path(query), body, headers
        )
        if status in {200, 204}:
            answered.add(asked.name)
            assert warnings == [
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


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("method", "path", "body", "warning"),
    [
        ("GET", "/v1/nodes?fliter=x", None, 'parameter "fliter" has no effect here'),
        ("GET", "/v1/nodes?a%0D%0A%FF", None, r'parameter "a\r\n\udcff" has no effect here'),
        ("GET", "/v1/nodes?filter=Name==a;b", None, UNREADABLE),
        ("GET", "/v1/nodes?prefix=ab&prefix=cd", None, 'parameter "prefix" has no effect here when it is repeated'),
        ("GET", "/v1/metrics?region=mars", None, 'parameter "region" has no effect here'),
        ("DELETE", "/v1/job/web?purge", None, 'parameter "purge" has no effect here without a value'),
        ("DELETE", "/v1/job/web", {"Purge": True}, UNREAD_BODY),
        ("PUT", f"{NODE_PATH}/drain", {"DrainSpec": {"Force": True}}, 'field "DrainSpec.Force" has no effect here'),
        ("PUT", "/v1/jobs", {"Job": job_body(VaultToken="s3cr3t")}, 'field "Job.VaultToken" has no effect here'),
        ("PUT", "/v1/validate/job", {"Job": job_body(), "EnforceIndex": True}, 'field "EnforceIndex" has no effect here'),
    ],
)  # fmt: skip
async def test_a_warning_says_what_is_ignored(api, method, path, body, warning):
    await add_node(api)

    assert await warnings_of(api, method, path, body) == (200, [warning])


async def test_warnings_for_a_repeated_url_depend_on_the_method(api):
    path = "/v1/node/pools?per_page=1"
    warned = (200, ['parameter "per_page" has no effect here'])

    for _ in range(2):
        assert await warnings_of(api, "GET", path, None) == (200, [])
        assert await warnings_of(api, "PUT", path, {"Name": "gpu"}) == warned
        assert (await warnings_of(api, "GET", "/v1/nodes?unknown=1", None))[1]


async def test_a_record_that_is_written_back_has_no_warning(guarded_by_manager):
    api, headers = guarded_by_manager
    await api.ask("PUT", "/v1/acl/policy/p", POLICY, headers)
    await api.ask("PUT", "/v1/node/pool/gpu", {"Name": "gpu"}, headers)
    token = (await api.ask("PUT", "/v1/acl/token", TOKEN | {"Roles": []}, headers)).json
    for path in (
        "/v1/acl/policy/p",
        f"/v1/acl/token/{token['AccessorID']}",
        "/v1/node/pool/gpu",
        "/v1/namespace/default",
        "/v1/operator/autopilot/configuration",
    ):
        record = (await api.get(path, headers)).json
        assert await warnings_of(api, "PUT", path, record, headers) == (200, []), path


@pytest.fixture
async def guarded_by_manager(acl_api):
    await acl_api.put("/v1/acl/bootstrap", BOOTSTRAP)
    return acl_api, {"X-Nomad-Token": MANAGER}


async def test_ignored_fields_with_empty_values_get_no_warning(api):
    body = {"Job": job_body(), "PolicyOverride": False, "Region": "", "Other": None}
    path = "/v1/jobs?global=false&region=&"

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
async def test_ignored_fields_also_appear_in_an_answers_warnings_field(api, path, body):
    await submit(api)
    await submit(api, Priority=60)

    answer = await api.put(f"/v1/{path}", body | {"PolicyOverride": True})

    assert answer.json["Warnings"] == (
        '1 warning:\n\n* field "PolicyOverride" has no effect here'
    )


async def test_the_client_logs_each_warning_once(api, caplog):
    async with Client(f"127.0.0.1:{api.port}", retries=ONCE) as client:
        await client.allocations.list(meta=True)
        await client.allocations.list(meta=True)

    assert caplog.record_tuples == [
        ("nodestate.client", 30, 'parameter "meta" has no effect here')
    ]


@pytest.mark.parametrize(
    ("path", "body", "name"),
    [
        (f"{NODE_PATH}/eligibility", {"SchedulingEligibility": "ineligible"}, "SchedulingEligibility"),
        (f"{NODE_PATH}/eligibility?eligibility=ineligible", {}, "eligibility"),
        ("/v1/nodes", {"Name": "x"}, "Name"),
        ("/v1/nodes", {"Node": {"ID": "x", "Datacentre": "a"}}, "Node.Datacentre"),
    ],
)  # fmt: skip
async def test_a_400_keeps_its_warnings(api, path, body, name):
    await api.register()

    status, warnings = await warnings_of(api, "PUT", path, body)

    assert status == 400
    assert [one.split('"')[1] for one in warnings] == [name]


def flags_that_are_true_if_bare():
    folder = Path(__file__).parents[2] / "nodestate/api"
    sources = (one.read_text("utf-8") for one in folder.rglob("*.py"))
    read = re.findall(r'read_flag\([\w.]+, "(\w+)"\)', "".join(sources))
    return {*read, "healthy", "same_cluster", "all_keys"}


def test_only_a_flag_that_needs_a_value_gets_a_warning_when_bare():
    bare = flags_that_are_true_if_bare()
    warned, unwarned = set(), set()

    for route in ROUTE.values():
        check = ParameterCheck(route, "global")
        for one in route.operation.parameters:
            if one.schema == BOOLEAN:
                is_warned = any(check.warnings({one.name: ""}, one.name))
                (warned if is_warned else unwarned).add(one.name)

    assert warned & bare == set()
    assert unwarned <= bare
