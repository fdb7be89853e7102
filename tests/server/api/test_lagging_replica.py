"""No answer and no refusal follows from a replica that lacks an acknowledged write."""

import asyncio

import pytest

from nodestate.errors import NoLeaderError
from nodestate.jobspec.defaults import complete_job
from nodestate.model.command import (
    RegisterJob,
    SetEligibility,
    UpdateSetting,
    UpsertNodePools,
)
from nodestate.model.encoding import MSGPACK
from nodestate.model.node import NodePool
from nodestate.model.outcome import Accepted, HeartbeatAnswer
from nodestate.model.settings import SchedulerSettings
from nodestate.server.api.route import READS
from tests.build import job_body, key, node_body
from tests.fsm.acls import (
    delete_tokens,
    new_token,
    put_policies,
    put_tokens,
    secret_of,
    uuid,
)
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID, SECRET, TTL_NS
from tests.server.api.everything import ROUTE, QuietAgents, fill, requests
from tests.server.api.guarding import FREE_NUMBER, KEY, KINDS, WRITES_ALL, lagging
from tests.server.api.working import submit

LOCAL = {
    # These describe the asked server, and must work without a quorum.
    *("agent.health", "agent.members", "agent.self", "agent.servers", "metrics"),
    *("metrics.servers", "status.doctor", "status.leader", "status.peers", "status.ca"),
    *("agent.force_leave", "agent.join", "agent.set_servers", "status.server"),
    # These read nothing of the state.
    *("agent.monitor", "jobs.parse", "openapi", "regions"),
    # These are always refused.
    *("deployment.write", "jobs.statuses", "jobs.statuses_of"),
    *("operator.license", "operator.set_license"),
    # The leader answers this.
    "operator.autopilot_health",
}
WITHOUT_ROUND = {
    # The state machine or the leader decides these frequent writes, or they catch up only before
    # they decide something themselves.
    *(
        "idempotency_key.settle",
        "nodes.register",
        "node.drain",
        "node.eligibility",
        "node.evaluate",
        "node.purge",
    ),
    *("node.heartbeat", "node.events", "node.report_allocations", "node.services"),
    *(
        "node.set_condition",
        "node.clear_condition",
        "variable.write",
        "variable.delete",
    ),
}
CLOSING = UpdateSetting(
    at_ns=1, setting=SchedulerSettings(reject_job_registration=True)
)


@pytest.mark.slow
async def test_every_route_catches_up_unless_it_is_listed(api):
    api.services.agents = QuietAgents()
    await fill(api)
    rounds = api.replica.linearizable_deadlines_s

    without = set()
    for asked in requests(api):
        rounds.clear()
        methods = ROUTE[asked.name].methods
        method = "GET" if methods is READS else max(methods)
        asking = asyncio.create_task(api.ask(method, asked.path({}), asked.body))
        while not asking.done():
            await api.pass_time(asking, 1)
        if not rounds:
            without.add(asked.name)

    assert without == LOCAL | WITHOUT_ROUND


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/jobs", {"Job": job_body()}),
        ("/v1/job/web/scale", {"Count": 2, "Target": {"Group": "web"}}),
        ("/v1/job/web/revert", {"JobID": "web", "JobVersion": 0}),
        ("/v1/job/web/dispatch", {}),
        ("/v1/node-rule/r", {"Condition": "disk", "Action": "drain", "Dispatch": {"JobID": "web"}}),
    ],
)  # fmt: skip
async def test_no_job_gets_past_a_closing_that_another_server_acknowledged(
    api, path, body
):
    await submit(api)
    lagging(api.replica, CLOSING)

    answer = await api.put(path, body)

    assert answer.status == 403, answer.text


@pytest.mark.parametrize("path", ["/v1/validate/job", "/v1/job/web/plan"])
async def test_a_job_may_name_a_node_pool_that_was_just_made(api, path):
    lagging(api.replica, UpsertNodePools(at_ns=1, pools=(NodePool(name="gpu"),)))

    answer = await api.put(path, {"Job": job_body(NodePool="gpu")})

    assert answer.status == 200, answer.text
    assert not answer.json.get("Error")


async def test_a_job_is_validated_without_a_leader(api):
    api.leadership.lose(None)

    assert (await api.put("/v1/validate/job", {"Job": job_body()})).status == 200


@pytest.mark.parametrize("id_", ["web/", "web/submission", "web/history"])
async def test_a_new_job_is_found_although_its_id_ends_like_a_route(api, id_):
    job = complete_job(job_body(id_))
    lagging(api.replica, RegisterJob(at_ns=1, job=job, seed=b""))

    assert (await api.get(f"/v1/job/{id_}")).json["ID"] == id_


async def test_a_token_deleted_elsewhere_opens_no_event_stream(guarded):
    lagging(guarded.api.replica, delete_tokens(uuid(6)))

    assert (await guarded.get("/v1/event/stream", KINDS["management"])).status == 403


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/validate/job", {"Job": job_body()}),
        ("/v1/node/pool/a", {"Name": "b"}),
    ],
)
async def test_a_token_deleted_elsewhere_gets_no_answer_that_needs_no_entry(
    guarded, path, body
):
    lagging(guarded.api.replica, delete_tokens(uuid(6)))

    assert (await guarded.put(path, KINDS["management"], body)).status == 403


async def test_a_token_that_was_just_made_elsewhere_costs_a_read_one_round(guarded):
    replica = guarded.api.replica
    lagging(replica, put_tokens(new_token(FREE_NUMBER, policies=("reading",))))
    replica.linearizable_deadlines_s.clear()

    assert (await guarded.get("/v1/nodes", secret_of(FREE_NUMBER))).status == 200
    assert len(replica.linearizable_deadlines_s) == 1


async def test_a_right_in_a_namespace_that_was_just_given_elsewhere_counts(guarded):
    secret = guarded.may(other='namespace "team" { policy = "write" }')
    (name,) = (x for x in guarded.api.replica.state().acl_policies if "other" in x)
    lagging(guarded.api.replica, put_policies(**{name: WRITES_ALL}))

    answer = await guarded.put("/v1/job/web/evaluate", secret)

    assert answer.status == 200, answer.text


@pytest.mark.parametrize(("share", "count"), [(0, 1), (1, 0), (2, 1)])
async def test_a_local_lookup_catches_up_for_a_new_name_or_an_index_that_is_ahead(
    api, share, count
):
    index = (await api.register()).index
    path = f"{NODE_PATH}/service-lookup?consistent=false&wait=1ms"
    body = {"Names": {"default.http": share * index}}

    asking = asyncio.create_task(api.put(path, body))
    while not asking.done():
        await api.pass_time(asking, 1)

    assert asking.result().status == 200
    assert len(api.replica.linearizable_deadlines_s) == count


async def test_a_batch_that_was_written_gets_no_503_for_hiding_a_node(guarded):
    # A 503 would say that nothing was written.
    guarded.api.replica.read_errors += [NoLeaderError("too slow")] * 3
    nodes = [
        node_body(NODE_ID, SecretID=SECRET, Name="renamed"),
        node_body(OTHER_ID, SecretID=SECRET),
    ]

    answer = await guarded.put("/v1/nodes", "", {"Nodes": nodes})

    assert guarded.api.replica.state().nodes[KEY].name == "renamed"
    assert answer.status == 200, answer.text


@pytest.mark.parametrize(
    ("query", "count"), [("", 1), ("?stale", 0), ("?consistent=false", 0)]
)
async def test_the_event_stream_and_the_service_lookup_obey_the_mode(api, query, count):
    index = (await api.register()).index
    rounds = api.replica.linearizable_deadlines_s

    assert (await api.ask("HEAD", f"/v1/event/stream{query}")).status == 200
    assert len(rounds) == count
    assert (await api.put(f"{NODE_PATH}/service-lookup{query}", {"Names": {}})).json[
        "Index"
    ] == index
    assert len(rounds) == 2 * count


async def test_a_heartbeat_shows_the_eligibility_that_the_leader_has(api, monkeypatch):
    await api.register()
    closing = SetEligibility(
        at_ns=1, key=key(NODE_ID.replace("-", "")), eligibility="ineligible", seed=b""
    )
    node_index = api.replica.applied_index() + 1

    async def as_leader(_):
        return MSGPACK.encode(
            HeartbeatAnswer(Accepted(), TTL_NS, node_index=node_index)
        )

    async def catch_up(index, *, deadline_s):
        return api.replica.apply(closing).index >= index

    api.leader_calls.answer_with(as_leader)
    monkeypatch.setattr(api.replica, "wait_until_applied", catch_up)

    answer = await api.put(f"{NODE_PATH}/heartbeat", {"SecretID": SECRET})

    assert answer.json["SchedulingEligibility"] == "ineligible"


async def test_the_first_heartbeat_at_another_server_is_read_as_that_of_our_own_agent(
    api, make_api
):
    other = await make_api()
    await other.register(
        Attributes={"nodestate.version": "1", "nomad.version": "1.6.3+nodestate"}
    )
    lagging(api.replica, *other.proposer.commands)

    await api.put(f"{NODE_PATH}/heartbeat", {"SecretID": SECRET, "UnlessDown": True})

    assert api.questions[-1].unless_down
