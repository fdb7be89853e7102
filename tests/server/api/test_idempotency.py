"""Tests that a write repeated with its idempotency key gets the first answer and
does nothing more.
"""

import re
from unittest.mock import AsyncMock

import pytest
from hypothesis import given, strategies as st
from multidict import CIMultiDict, CIMultiDictProxy

from nodestate.errors import OutcomeUnknownError, RequestError
from nodestate.fsm.state import EVALUATIONS
from nodestate.model.outcome import KEY_REUSED, RefusalCode, Refused
from nodestate.server.api.request import INVALID_KEY, fingerprint, read_key
from nodestate.server.api.route import WRITES
from nodestate.server.api.routes import ROUTES
from tests.build import job_body, node_body
from tests.rows import assert_rows
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID, SECRET, UNKNOWN_ID
from tests.server.api.guarding import told
from tests.server.api.working import add_node, schedule, submit

KEY = {"Idempotency-Key": "8e03978e-40d5-43dd-bc93-6894a57f9324"}
REPLAYED = "idempotency-replayed"
LINES = [{"Message": "line", "Subsystem": "Driver"}]

# A path and a body for each route whose write goes through the log as a command.
LOGGED = {
    "nodes.register": ("/v1/nodes", {"Node": node_body()}),
    "node.evaluate": (f"{NODE_PATH}/evaluate", None),
    "node.drain": (f"{NODE_PATH}/drain", {"DrainSpec": {"Deadline": 10**12}}),
    "node.purge": (f"{NODE_PATH}/purge", None),
    "node.hold": (f"{NODE_PATH}/hold/oncall", {"Reason": "disks"}),
    "node.set_condition": (f"{NODE_PATH}/condition/disk", {"Healthy": False}),
    "node.eligibility": (f"{NODE_PATH}/eligibility", {"Eligibility": "ineligible"}),
    "node_pool.write": ("/v1/node/pool/gpu", {"Name": "gpu"}),
    "node_rule.write": ("/v1/node-rule/disk", {"Name": "disk", "Condition": "disk"}),
    "node_rules.set_budget": ("/v1/node-rules/budget", {"Percent": 3}),
    "node_pools.write": ("/v1/node/pools", {"Name": "gpu"}),
    "operator.set_scheduler": (
        "/v1/operator/scheduler/configuration",
        {"SchedulerAlgorithm": "spread"},
    ),
    "node.events": (f"{NODE_PATH}/events", {"SecretID": SECRET, "NodeEvents": LINES}),
    "node.services": (
        f"{NODE_PATH}/services",
        {"SecretID": SECRET, "Deregister": ["gone"]},
    ),
}
# And those that need a job, and work of it that runs on the node.
OF_WORK = {
    "jobs.register": ("/v1/jobs", {"Job": job_body(Priority=60)}),
    "job.register": ("/v1/job/web", {"Job": job_body(Priority=60)}),
    "job.evaluate": ("/v1/job/web/evaluate", None),
    "job.revert": ("/v1/job/web/revert", {"JobID": "web", "JobVersion": 0}),
    "job.stable": (
        "/v1/job/web/stable",
        {"JobID": "web", "JobVersion": 0, "Stable": True},
    ),
    "job.scale": ("/v1/job/web/scale", {"Target": {"Group": "grp"}}),
    "deployment.fail": ("/v1/deployment/fail/:id", {}),
    "deployment.pause": ("/v1/deployment/pause/:id", {"Pause": True}),
    "deployment.promote": ("/v1/deployment/promote/:id", {"All": True}),
    "deployment.allocation_health": ("/v1/deployment/allocation-health/:id", {}),
    "allocation.start": ("/v1/allocation/:id/start", None),
    "allocation.stop": ("/v1/allocation/:id/stop", None),
    "node.report_allocations": (f"{NODE_PATH}/allocations", None),
}
BATCH = {"Nodes": [node_body(), node_body(OTHER_ID), node_body("no-id")]}
# They read, ask the leader, change servers, write many entries, or refuse whatever is sent.
NOT_LOGGED = {
    "agent.force_leave",
    "agent.join",
    "agent.set_servers",
    "client.allocation_restart",
    "client.allocation_signal",
    "deployment.unblock",
    "deployment.write",
    "job.plan",
    "node.shutdown",
    "node.task_tokens",
    "node.needed_disks",
    "node.previous_disk",
    "node.service_lookup",
    "job.validate",
    "jobs.parse",
    "jobs.statuses_of",
    "namespace.create",
    "namespace.write",
    "node.heartbeat",
    "nodes.alerts",
    "nodes.give_up",
    "nodes.heartbeat",
    "node_rule.test",
    "nodes.preview",
    "operator.add_peer",
    "operator.set_license",
    "operator.transfer_leadership",
    "search",
    "search.fuzzy",
}
# test_restores.py, test_acl_*.py, and the test file of each other route's module
ELSEWHERE = {
    "acl.bootstrap",
    "acl.one_time_create",
    "acl.one_time_exchange",
    "acl.policy_write",
    "acl.role_create",
    "acl.role_update",
    "acl.token_create",
    "acl.token_update",
    "client.metadata_apply",
    "history.erase",
    "idempotency_key.settle",  # below
    "job.dispatch",
    "job.force_launch",
    "join_tokens.create",
    "keyring.rotate",  # test_root_keys.py
    "node_rule.resume",
    "operator.restore_snapshot",
    "variable.write",
}


def headers_of(*pairs):
    return CIMultiDictProxy(CIMultiDict(pairs))


# Keys


@pytest.mark.parametrize("key", ["k", "!" * 255, '"a-b_c.d~"', "1:2;3=4,5"])
def test_an_idempotency_key_of_visible_ascii_is_accepted(key):
    assert read_key(headers_of(("idempotency-key", key))) == key


def test_a_request_without_the_header_has_an_empty_key():
    assert read_key(headers_of(("X-Request-Id", "k"))) == ""


@pytest.mark.parametrize("key", ["", "k" * 256, "a b", "a\tb", "schlüssel", "a\x7f"])
def test_an_invalid_key_is_refused(key):
    with pytest.raises(RequestError) as refused:
        read_key(headers_of(("Idempotency-Key", key)))

    assert str(refused.value) == INVALID_KEY


def test_two_key_headers_are_refused():
    with pytest.raises(RequestError):
        read_key(headers_of(("Idempotency-Key", "a"), ("Idempotency-Key", "b")))


# Fingerprints


def printed(path="/v1/nodes", query=None, token="", content=b"{}"):
    return fingerprint(path, query or {}, token=token, content=content)


def test_the_fingerprint_ignores_presentation_parameters_and_their_order():
    query = {"enable": "true", "namespace": "a"}
    shown = {"pretty": "", "region": "global", "wait": "1s", "index": "7"}

    assert printed("//v1/nodes/", {**shown, **query}) == printed("/v1/nodes", query)
    assert printed(query=dict(reversed(query.items()))) == printed(query=query)
    assert len(printed()) == 32


def test_the_fingerprint_depends_on_path_query_token_and_body():
    prints = [
        printed(),
        printed("/v1/node"),
        printed(query={"enable": "true"}),
        printed(query={"enable": "false"}),
        printed(token=SECRET),
        printed(content=b"{} "),
        printed(content=b""),
    ]

    assert len(set(prints)) == len(prints)


texts = st.text(max_size=3)
parts = st.tuples(
    texts, st.dictionaries(texts, texts, max_size=2), texts, st.binary(max_size=3)
)


@pytest.mark.slow
@given(parts, parts)
def test_different_requests_never_share_a_fingerprint(one, other):
    """What belongs to one part is never taken for the next one's."""
    prints = [
        printed(path, query, token, content)
        for path, query, token, content in (one, other)
    ]

    one, other = (
        (re.sub("//+", "/", path).removesuffix("/"), *rest)
        for path, *rest in (one, other)
    )
    assert (prints[0] == prints[1]) == (one == other)


def test_a_path_with_invalid_utf8_has_a_fingerprint():
    assert printed("/v1/node/\udcff", {"enable": "\udcff"}) != printed("/v1/node/")


# Over HTTP


def test_every_write_route_is_listed_in_the_idempotency_tests_or_as_exempt():
    names = {route.name for route in ROUTES if route.methods is WRITES}

    assert_rows(
        "LOGGED (or OF_WORK, NOT_LOGGED, ELSEWHERE) in tests/server/api/test_idempotency.py",
        LOGGED.keys() | OF_WORK.keys() | NOT_LOGGED | ELSEWHERE,
        "ROUTES in nodestate/server/api/endpoints/",
        names,
    )


@pytest.mark.sweep
@pytest.mark.parametrize("name", LOGGED)
async def test_a_repeated_key_replays_the_first_answer_and_changes_nothing(api, name):
    path, body = LOGGED[name]
    await api.register()

    first = await api.ask("PUT", path, body, KEY)
    before = await api.get("/v1/nodes"), await api.get(NODE_PATH)
    again = await api.ask("POST", f"{path}/?pretty", body, KEY)

    assert first.status == 200
    assert REPLAYED not in first.headers
    assert (again.status, again.index) == (200, first.index)
    assert again.body == first.body or again.json == first.json
    assert again.headers[REPLAYED] == "true"
    assert (await api.get("/v1/nodes")).body == before[0].body
    assert (await api.get(NODE_PATH)).body == before[1].body


@pytest.mark.sweep
@pytest.mark.parametrize("name", LOGGED)
async def test_another_request_under_the_key_is_refused(api, name):
    path, body = LOGGED[name]
    await api.register()
    await api.ask("PUT", path, body, KEY)

    other = await api.ask("PUT", path.replace(NODE_ID, OTHER_ID), _other(body), KEY)

    assert told(other) == (422, KEY_REUSED)
    assert other.outcome == "none"
    assert REPLAYED not in other.headers


@pytest.mark.sweep
@pytest.mark.parametrize("name", OF_WORK)
async def test_a_repeated_job_or_allocation_write_is_applied_once(api, name):
    await add_node(api)
    await submit(api)
    await submit(api, Update={"MaxParallel": 1, "AutoRevert": True})
    schedule(api)
    (id_,) = api.replica.state().allocations
    path, body = OF_WORK[name]
    if name == "deployment.allocation_health":
        body = {"HealthyAllocationIDs": [id_]}
    if name.startswith("deployment."):
        (id_,) = api.replica.state().deployments
        body = {**body, "DeploymentID": id_}
    path = path.replace(":id", id_)
    if name == "node.report_allocations":
        reported = [{"ID": id_, "ClientStatus": "running"}]
        body = {"SecretID": SECRET, "Alloc": reported}

    first = await api.ask("PUT", path, body, KEY)
    index = api.replica.state().table_index(EVALUATIONS)
    again = await api.ask("POST", path, body, KEY)
    other = await api.ask("PUT", f"{path}?namespace=default", body, KEY)

    assert first.status == 200
    assert REPLAYED not in first.headers
    assert (again.status, again.json, again.index) == (200, first.json, first.index)
    assert again.headers[REPLAYED] == "true"
    assert api.replica.state().table_index(EVALUATIONS) == index
    assert told(other) == (422, KEY_REUSED)


def _other(body):
    """Return a body that says something else, of the same kind."""
    if body is not None and "Name" in body:
        return {**body, "Description": "another"}
    if body is not None and "Percent" in body:
        return {"Percent": 4}
    if body is not None and "SchedulerAlgorithm" in body:
        return {"SchedulerAlgorithm": "binpack"}
    if body is None or "Node" not in body:
        return body
    return {"Node": node_body(OTHER_ID)}


async def test_a_replayed_batch_returns_the_same_results(api):
    first = await api.ask("PUT", "/v1/nodes", BATCH, KEY)
    await api.put(f"/v1/node/{OTHER_ID}/purge")
    again = await api.ask("PUT", "/v1/nodes", BATCH, KEY)

    assert first.status == 200
    assert again.json["Results"] == first.json["Results"]
    assert [bool(result["Error"]) for result in again.json["Results"]] == [
        False,
        False,
        True,
    ]
    assert again.headers[REPLAYED] == "true"
    assert (await api.get(f"/v1/node/{OTHER_ID}")).status == 404


async def test_a_refusal_is_replayed_too(api):
    path = f"/v1/node/{UNKNOWN_ID}/evaluate"

    first = await api.ask("PUT", path, None, KEY)
    await api.register(UNKNOWN_ID)
    again = await api.ask("PUT", path, None, KEY)

    assert (first.status, again.status) == (404, 404)
    assert again.text == first.text
    assert again.headers[REPLAYED] == "true"
    assert again.outcome == "none"


def settle(api, key=KEY["Idempotency-Key"]):
    return api.ask("PUT", "/v1/idempotency-key/settle", {"Key": key})


async def test_settling_returns_the_index_of_a_write_that_was_applied(api):
    await api.register()
    applied = await api.ask("PUT", f"{NODE_PATH}/purge", None, KEY)

    assert (await settle(api)).json == {"Index": applied.index} != {"Index": 0}


async def test_settling_returns_0_for_a_write_that_was_refused(api):
    await api.ask("PUT", f"/v1/node/{UNKNOWN_ID}/evaluate", None, KEY)

    assert (await settle(api)).json == {"Index": 0}


async def test_a_write_that_arrives_after_it_was_settled_is_not_applied(api):
    await api.register()

    assert [(await settle(api)).json for _ in range(2)] == [{"Index": 0}] * 2

    late = await api.ask("PUT", f"{NODE_PATH}/purge", None, KEY)
    assert told(late) == (422, KEY_REUSED)
    assert (await api.get(NODE_PATH)).status == 200


async def test_settling_is_unknown_if_the_key_is_dropped_before_it_is_read(api):
    async def propose_and_drop(*arguments, **options):
        outcome = await propose(*arguments, **options)
        api.replica.state().idempotency_keys.clear()
        return outcome

    propose, api.proposer.propose = api.proposer.propose, propose_and_drop

    answer = await settle(api)

    assert (answer.status, answer.outcome) == (504, "unknown")


async def test_settling_passes_on_a_refusal_of_its_own_command(api):
    api.proposer.propose = AsyncMock(return_value=Refused(RefusalCode.CONFLICT, "no"))

    assert told(await settle(api)) == (409, "no")


@pytest.mark.parametrize(
    "rule",
    [
        'node { policy = "write" }',
        'operator { policy = "write" }',
        'namespace "a" { capabilities = ["scale-job"] }',
        'namespace "a" { variables { path "b" { capabilities = ["destroy"] } } }',
        'node_pool "a" { capabilities = ["delete"] }',
    ],
)
async def test_a_token_for_any_one_kind_of_write_may_settle(guarded, rule):
    secret = guarded.may(one=rule)

    answer = await guarded.put("/v1/idempotency-key/settle", secret, {"Key": "k"})

    assert answer.json == {"Index": 0}


async def test_settling_needs_a_key(api):
    assert told(await settle(api, "")) == (400, INVALID_KEY)


async def test_a_node_secret_in_the_header_is_part_of_the_fingerprint(api):
    await api.register()
    path, body = f"{NODE_PATH}/events", {"NodeEvents": LINES}
    await api.ask("PUT", path, body, {**KEY, "X-Nomad-Token": SECRET})

    other = {**KEY, "X-Nomad-Token": SECRET.replace("1", "2")}

    assert (await api.ask("PUT", path, body, other)).status == 422


async def test_a_request_refused_before_the_log_leaves_its_key_free(api):
    await api.register()
    path = f"{NODE_PATH}/eligibility"

    refused = await api.ask("PUT", path, {"Eligibility": "elsewhere"}, KEY)
    accepted = await api.ask("PUT", path, {"Eligibility": "ineligible"}, KEY)

    assert (refused.status, accepted.status) == (400, 200)
    assert REPLAYED not in accepted.headers


async def test_a_write_with_an_unknown_outcome_can_be_retried_with_its_key(api):
    await api.register()
    path, body = LOGGED["node.drain"]
    api.proposer.errors.append(OutcomeUnknownError("x"))

    unknown = await api.ask("PUT", path, body, KEY)
    again = await api.ask("PUT", path, body, KEY)

    assert (unknown.status, again.status) == (504, 200)
    assert "Idempotency-Key" in unknown.text


@pytest.mark.sweep
@pytest.mark.parametrize("name", [*LOGGED, "node.heartbeat"])
async def test_an_invalid_key_is_400_on_each_write_route(api, name):
    path, body = LOGGED.get(name, (f"{NODE_PATH}/heartbeat", {"SecretID": SECRET}))
    await api.register()

    answer = await api.ask("PUT", path, body, {"Idempotency-Key": "a b"})

    assert told(answer) == (400, INVALID_KEY)


async def test_a_heartbeat_ignores_its_idempotency_key(api):
    await api.register()
    body = {"SecretID": SECRET}

    answers = [
        await api.ask("PUT", f"{NODE_PATH}/heartbeat", sent, KEY)
        for sent in (body, {**body, "Status": "ready"})
    ]

    assert [answer.status for answer in answers] == [200, 200]
    assert all(REPLAYED not in answer.headers for answer in answers)


async def test_a_write_without_a_key_is_applied_each_time(api):
    await api.register()
    path, body = LOGGED["node.events"]

    for _ in range(2):
        assert REPLAYED not in (await api.ask("PUT", path, body)).headers

    assert len((await api.read())["Events"]) == 3
