"""Tests the statuses and texts of refused requests, and the endpoints that have nothing to show."""

import asyncio

import pytest

from nodestate import errors
from nodestate.model.outcome import RefusalCode, Refused
from nodestate.server.calls.problems import (
    INTERNAL,
    REFUSAL_STATUS,
    problem_of,
    refused,
)
from nodestate.wire.problems import Problem, ProblemError
from tests import build
from tests.server.api.conftest import NODE_ID, NODE_PATH, SECRET, UNKNOWN_ID
from tests.server.api.guarding import KINDS, told
from tests.server.api.working import run_job

NO_UUID = "lookup failed: index error: UUID must be 36 characters"
NO_PREFIX = "lookup failed: index error: Input (without hyphens) must be even length"
NO_FILTER = "failed to create result paginator: failed to read filter expression: "
NO_PAGE = "Expect a number for `per_page` query string parameter"
NO_FIELD = "Failed to parse node list fields: "
NO_REGION = "No path to region"
DRAIN = f"GET node/{NODE_ID}/drain"
# A text that ends in "…" is the beginning of the answer.
BAD_REQUESTS = {
    "GET agent/health?type=x": "…",
    "GET agent/self?region=mars": NO_REGION,
    "PUT agent/force-leave": "missing node to force leave",
    "PUT agent/join": "missing address to join",
    "PUT agent/join?address=": "missing address to join",
    "GET allocation/": "missing allocation ID",
    "GET allocation/f747": f"alloc {NO_UUID}",
    "GET allocations?filter=Nope==1": f"{NO_FILTER}…",
    "GET allocations?index=x": "Invalid index",
    "GET allocations?namespace=a_b": "invalid namespace…",
    f"GET allocations?next_token={'0' * 65}": "`next_token` has 65 characters…",
    "GET allocations?per_page=x": NO_PAGE,
    "GET allocations?prefix=123": f"alloc {NO_PREFIX}",
    "GET allocations?prefix=zz": "alloc lookup failed: index error: Invalid UUID…",
    "GET allocations?resources=maybe": 'Failed to parse value of "resources" (maybe) as a bool…',
    "GET allocations?task_states=maybe": 'Failed to parse value of "task_states"…',
    "GET client/allocation/": "missing allocation ID",
    "GET client/fs/": "missing allocation ID",
    "GET client/fs/ls": "missing allocation ID",
    "GET client/fs/ls/": "missing allocation ID",
    "GET evaluation/": "missing evaluation ID",
    "GET evaluation/f747": f"eval {NO_UUID}",
    "GET evaluation/f747/allocations": f"eval {NO_UUID}",
    "GET evaluations?filter=Nope==1": f"{NO_FILTER}…",
    "GET evaluations?namespace=a_b": "invalid namespace…",
    "GET evaluations?next_token=x.y": "`next_token` is not one that was sent from here…",
    "GET evaluations?per_page=x": NO_PAGE,
    "GET evaluations?prefix=123": f"eval {NO_PREFIX}",
    "GET evaluations?reverse=x": "Expect `true` or `false` for `reverse`…",
    "GET event/stream?index=-1": "Unable to parse index: '-1' is no index",
    "GET event/stream?index=abc": "Unable to parse index: 'abc' is no index",
    "GET event/stream?region=mars": NO_REGION,
    "GET event/stream?stale=perhaps": "Expect `true` or `false` for `stale` query string parameter",
    "GET event/stream?topic=a:b:c": "Invalid topic query: error parsing topics: Invalid key value pair for topic, topic: a:b:c",
    "GET job": "missing job ID",
    "GET job/": "missing job ID",
    "GET job//summary": "missing job ID",
    "GET job/%FF": "job ID is not valid Unicode",
    "GET job/web/allocations?all=maybe": 'Failed to parse value of "all" (maybe) as a bool…',
    "DELETE job/web?purge=maybe": 'Failed to parse value of "purge" (maybe) as a bool: …',
    "GET jobs?filter=NodeClass==1": f"{NO_FILTER}no field is called 'NodeClass'…",
    f"GET jobs?next_token={'a' * 1025}": "`next_token` has 1025 characters…",
    "GET jobs?per_page=-1": NO_PAGE,
    "GET jobs?per_page=x": NO_PAGE,
    "GET node//drain": "missing node ID",
    "GET node/f747/drain": f"node {NO_UUID}",
    f"{DRAIN}?deadline=1d": "invalid deadline: expected a duration such as…",
    f"{DRAIN}?deadline=%C2%B2": "invalid deadline…",
    f"{DRAIN}?deadline=--1": "invalid deadline…",
    f"{DRAIN}?deadline={2**63}": "invalid deadline…",
    f"{DRAIN}?deadline={'1' * 1000}": "invalid deadline…",
    f"{DRAIN}?ignore_system_jobs=maybe": "Expect `true` or `false`…",
    "GET nodes?filter=(": f"{NO_FILTER}…",
    "GET nodes?filter=Bogus==x": f"{NO_FILTER}…",
    "GET nodes?os=maybe": f'{NO_FIELD}Failed to parse value of "os" (maybe) as a bool…',
    "GET nodes?resources=maybe": f'{NO_FIELD}Failed to parse value of "resources" (maybe) as a bool…',
    **{f"GET nodes?per_page={size}": NO_PAGE for size in ("x", -1, 1.5, "9" * 11)},
    "GET nodes?consistent=maybe": "Expect `true` or `false` for `consistent`…",
    "GET nodes?pretty=maybe": "Expect `true` or `false` for `pretty`…",
    "GET nodes?stale=maybe": "Expect `true` or `false` for `stale`…",
}
NOT_FOUND = {
    f"PUT allocation/{UNKNOWN_ID}/stop": "alloc not found",
    "GET client/allocation/x": "no such path: /v1/client/allocation/x",
    "GET client/allocation/x/bogus": "no such path: /v1/client/allocation/x/bogus",
    "GET client/fs/bogus/x": "no such path: /v1/client/fs/bogus/x",
    "GET job//a%2F%2Fb": "job not found",
    f"GET node/{UNKNOWN_ID}/drain": "node not found",
    "GET node/pool/nowhere/jobs": "node pool not found",
    "GET node/pool/nowhere/nodes": "node pool not found",
}
UNSUPPORTED = {
    "PUT agent/servers?address=a:1": "Invalid method",
    "POST agent/servers?address=a:1": "Invalid method",
}


@pytest.mark.parametrize(
    ("status", "table"), [(400, BAD_REQUESTS), (404, NOT_FOUND), (501, UNSUPPORTED)]
)
async def test_a_refusal_has_its_text_and_changes_nothing(api, status, table):
    await run_job(api)
    indexes = dict(api.replica.state().indexes)

    for request, text in table.items():
        method, path = request.split()
        answer = await api.ask(method, f"/v1/{path}")

        said = f"{answer.text[: len(text) - 1]}…" if "…" in text else answer.text
        assert (answer.status, said) == (status, text), request
        assert method == "GET" or answer.outcome == "none", request
        assert api.replica.state().indexes == indexes, request


ALLOWED = {
    "acl/bootstrap": "POST, PUT",
    f"allocation/{UNKNOWN_ID}/stop": "POST, PUT",
    "event/stream": "GET, HEAD",
    "nodes": "GET, HEAD, POST, PUT",
    "operator/autopilot/configuration": "GET, HEAD, PUT",
    "operator/raft/peer": "DELETE, POST, PUT",
    "search": "POST, PUT",
    "system/gc": "PUT",
    "system/reconcile/summaries": "PUT",
}


@pytest.mark.sweep
@pytest.mark.parametrize("path", ALLOWED)
async def test_any_other_method_is_405_with_an_allow_header(api, path):
    for method in ("DELETE", "GET", "HEAD", "PATCH", "POST", "PUT"):
        if method not in ALLOWED[path]:
            answer = await api.ask(method, f"/v1/{path}")
            assert (answer.status, answer.headers["allow"]) == (405, ALLOWED[path])


# Every failure has its status and its text.


@pytest.mark.parametrize(
    ("error", "status", "text", "outcome"),
    [
        (errors.RequestError("why"), 400, "why", b"none"),
        (errors.PermissionDeniedError("x"), 403, "Permission denied", b"none"),
        (errors.NoLeaderError("x"), 503, "No cluster leader", b"none"),
        (errors.TooBusyError("too much"), 503, "too much", b"none"),
        (errors.JournalError("disk"), 500, "internal error", b"unknown"),
        (ProblemError(Problem(418, "tea")), 418, "tea", b"none"),
    ],
)
def test_a_failure_becomes_a_status_and_a_text(error, status, text, outcome):
    problem = problem_of(error)

    assert (problem.status, problem.text, problem.outcome) == (status, text, outcome)


def test_a_permission_denial_names_the_needed_right_in_a_header():
    problem = problem_of(errors.PermissionDeniedError("node:write"))

    assert problem.headers == b"X-Nodestate-Need: node:write\r\n"


@pytest.mark.parametrize("code", RefusalCode)
def test_every_refusal_has_a_status(code):
    problem = refused(Refused(code, "why")).problem

    assert told(problem) == (REFUSAL_STATUS[code], "why")
    assert 400 <= problem.status < 500


def test_an_unclassified_error_becomes_the_internal_problem():
    assert problem_of(errors.NodestateError("x")) is INTERNAL


# What a handler may count on: time, leader, limits.

CLOSED = {"Eligibility": "ineligible"}


async def test_a_write_waits_for_a_leader_that_comes(api):
    await api.register()
    api.leadership.lose(None)
    writing = asyncio.create_task(api.put(f"{NODE_PATH}/eligibility", CLOSED))
    await api.until(lambda: api.clock.timer_count() > 0)

    api.leadership.gain()
    await api.pass_time(writing, 1)

    assert (await writing).status == 200


@pytest.mark.parametrize(("limit", "kind_count"), [(1, 1), (4, 1), (4, 3)])
async def test_a_burst_of_writes_above_proposals_max_is_queued_and_succeeds(
    make_api, limit, kind_count
):
    api = await make_api(proposals_max=limit)
    await api.register()
    kinds = [
        ("/v1/nodes", {"Node": build.node_body(build.id_of(2))}),
        (f"{NODE_PATH}/eligibility", CLOSED),
        (f"{NODE_PATH}/condition/disk", {"Healthy": False}),
    ]
    api.proposer.gate.clear()
    writes = [asyncio.create_task(api.put(*one)) for one in kinds[:kind_count] * 6]

    def have_all_arrived():
        queued_count = api.gauge("nodestate_api_queued_requests")
        unanswered = [one for one in writes if not one.done()]
        return queued_count + api.services.writing_count == len(unanswered)

    await api.until(have_all_arrived)
    api.proposer.gate.set()

    assert {one.status for one in await asyncio.gather(*writes)} == {200}


async def test_a_write_over_proposals_max_gets_429(make_api):
    api = await make_api(proposals_max=1)
    await api.register()
    api.proposer.gate.clear()
    writing = asyncio.create_task(api.put(f"{NODE_PATH}/eligibility", CLOSED))
    await api.until(lambda: len(api.proposer.gate._waiters) == 1)

    # A write of the same kind would wait at its gate.
    refused = await api.put("/v1/nodes", {"Node": build.node_body(build.id_of(2))})

    assert (refused.status, refused.headers["retry-after"]) == (429, "1")
    assert "proposals_max" in refused.text
    assert refused.outcome == "none"
    api.proposer.gate.set()
    assert (await writing).status == 200
    assert (await api.put(f"{NODE_PATH}/evaluate")).status == 200


async def test_without_acls_any_token_is_accepted(api):
    await api.register()

    for token in ("bogus", "", SECRET, "11111111-2222-3333-4444-555555555555"):
        headers = {"X-Nomad-Token": token}
        assert (await api.get(NODE_PATH, headers)).status == 200
        answer = await api.ask("PUT", f"{NODE_PATH}/evaluate", headers=headers)
        assert answer.status == 200


# What there is none of: empty lists, and nothing found.

LISTS = [
    "/v1/plugins",
    "/v1/volumes",
]


@pytest.mark.parametrize("path", LISTS)
async def test_plugin_and_volume_lists_are_empty_at_index_1(api, path):
    answer = await api.get(f"{path}?prefix=ab&namespace=default")

    assert (answer.status, answer.body) == (200, b"[]")
    assert answer.index == 1
    assert len(answer.nomad_headers()) == 3


@pytest.mark.parametrize("path", LISTS)
async def test_a_blocking_plugin_or_volume_list_waits_until_its_timeout(api, path):
    timers_before = api.clock.timer_count()
    reading = asyncio.create_task(api.get(f"{path}?index=1&wait=2s"))
    await api.until(lambda: api.clock.timer_count() > timers_before)
    await api.register()
    assert not reading.done()

    await api.pass_time(reading, 3)

    assert (await reading).body == b"[]"


# What only a node's agent could answer is a clean error that tools go on after.

NO_PATH = (404, "No path to node")


@pytest.fixture
async def working(api):
    await run_job(api)
    return api


@pytest.mark.sweep
@pytest.mark.parametrize("what", ["stats", "gc", "metadata"])
@pytest.mark.parametrize(
    ("query", "expected"),
    [
        (f"?node_id={NODE_ID}", NO_PATH),
        (f"?node_id={NODE_ID.upper()}", NO_PATH),
        (f"?node_id={UNKNOWN_ID}", (404, f'Unknown node "{UNKNOWN_ID}"')),
        ("?node_id=f7", (404, 'Unknown node "f7"')),
        ("", (400, "No local Node and node_id not provided")),
    ],
)
async def test_a_node_without_an_agent_is_a_clean_error(working, what, query, expected):
    answer = await working.get(f"/v1/client/{what}{query}")

    if (what, expected) == ("metadata", NO_PATH):  # the servers keep this node's
        assert answer.status == 200
        return
    assert told(answer) == expected
    assert answer.headers["content-type"] == "text/plain; charset=utf-8"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("GET", "allocation/{}/stats"),
        ("GET", "allocation/{}/gc"),
        ("POST", "allocation/{}/restart"),
        ("PUT", "allocation/{}/signal"),
        ("GET", "fs/ls/{}?path=/"),
        ("GET", "fs/logs/{}?task=app&type=stdout"),
    ],
)
async def test_an_allocation_without_an_agent_is_a_clean_error(working, method, path):
    (allocation,) = working.replica.state().allocations

    known = await working.ask(method, f"/v1/client/{path.format(allocation)}")
    unknown = await working.ask(method, f"/v1/client/{path.format(UNKNOWN_ID)}")

    assert told(known) == NO_PATH
    assert told(unknown) == (404, f'Unknown allocation "{UNKNOWN_ID}"')


async def test_a_client_route_reports_an_unreadable_allocation_as_unknown(guarded):
    allocation = guarded.allocation_of("web")
    path = f"/v1/client/allocation/{allocation}/stats"
    elsewhere = guarded.may(team='namespace "team" { policy = "read" }')

    assert (await guarded.get(path, KINDS["read"])).text == "No path to node"
    assert (await guarded.get(path, elsewhere)).text == (
        f'Unknown allocation "{allocation}"'
    )
