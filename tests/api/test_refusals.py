"""Requests that are refused for their path, method or query, and change nothing."""

import pytest

from tests.api.conftest import NODE_ID, UNKNOWN_ID
from tests.api.working import run_job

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


@pytest.mark.parametrize("path", ALLOWED)
async def test_any_other_method_is_told_the_allowed_ones(api, path):
    for method in ("DELETE", "GET", "HEAD", "PATCH", "POST", "PUT"):
        if method not in ALLOWED[path]:
            answer = await api.ask(method, f"/v1/{path}")
            assert (answer.status, answer.headers["allow"]) == (405, ALLOWED[path])
