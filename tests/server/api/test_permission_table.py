"""Tests who may do what, by calling every route as every kind of caller.

The expectations are written from what Nomad documents for each endpoint, by method and path. They
are independent of the permissions that our table of routes declares.
"""

import pytest

from nodestate.server.api.route import DELETES, PUTS, READS, WRITES
from nodestate.server.api.routes import ROUTES
from tests.build import node_body
from tests.fsm.acls import uuid
from tests.server.api.conftest import NODE_ID, SECRET
from tests.server.api.guarding import KINDS, guard

READING = frozenset({"read", "write", "management"})
WRITING = frozenset({"write", "management"})
AGENTS = frozenset({"own agent", "other agent"})
NO_TOKENS = frozenset({"malformed", "unknown", "accessor", "expired", "deleted"})
VALID = frozenset(KINDS) - NO_TOKENS - AGENTS

LETS_THROUGH = {
    "open": frozenset(KINDS),
    "the node's secret in the body": frozenset(KINDS),
    "the node's secret": frozenset({"own agent"}),
    "any token": VALID,
    "any token, but not none": VALID - {"none"},
    "node read": READING,
    "node read, or any node's secret": READING | AGENTS,
    "node read, or the node's secret": READING | {"own agent"},
    "node write": WRITING,
    "node write, or the node's secret": WRITING | {"own agent"},
    "list-jobs": READING,
    "read-job": READING,
    "parse-job": READING,
    "submit-job": WRITING,
    "dispatch-job": WRITING,
    "read-job or an agent, else 404": VALID | AGENTS,
    "read-job or an agent, else empty": VALID | AGENTS,
    "write; 404 without read": VALID - {"read"},
    "alloc-lifecycle": WRITING,
    "any write": WRITING,
    "agent read": READING,
    "agent write": WRITING,
    "operator read": READING,
    "operator write": WRITING,
    "snapshot-save": frozenset({"management"}),
    "any of the contexts": READING,
    "anything in the namespace": READING,
    "node pool read": READING,
    "node pool write": WRITING,
    "node pool delete": WRITING,
    "node read, and node pool read": READING,
    "a rule for the variable's path": frozenset({"management"}),
    "its own token": frozenset({"read", "management"}),
    "its own policy": frozenset({"read", "management"}),
    "its own role": frozenset({"management"}),
    "management": frozenset({"management"}),
}
"""Which of `KINDS` may pass, by what an endpoint takes."""

READ, WRITE, DELETE = "read", "write", "delete"
EXPECTED = {
    (READ, "/v1/nodes"): "node read",
    (WRITE, "/v1/nodes"): "the node's secret in the body",
    (READ, "/v1/node/:id"): "node read, or any node's secret",
    (READ, "/v1/node/:id/allocations"): "node read, or the node's secret",
    (WRITE, "/v1/node/:id/allocations"): "the node's secret in the body",
    (WRITE, "/v1/node/:id/evaluate"): "node write",
    (READ, "/v1/nodes/outages"): "node read",
    (READ, "/v1/nodes/outages/summary"): "node read",
    (READ, "/v1/nodes/prometheus"): "node read",
    (WRITE, "/v1/nodes/preview"): "node read",
    (WRITE, "/v1/nodes/alertmanager"): "node write",
    (WRITE, "/v1/idempotency-key/settle"): "any write",
    (WRITE, "/v1/nodes/give-up"): "node write",
    (WRITE, "/v1/nodes/heartbeat"): "node write",
    (READ, "/v1/node/:id/drain"): "node read, or the node's secret",
    (WRITE, "/v1/node/:id/drain"): "node write, or the node's secret",
    (WRITE, "/v1/node/:id/purge"): "node write",
    (WRITE, "/v1/node/:id/eligibility"): "node write",
    (WRITE, "/v1/node/:id/hold/:owner"): "node write",
    (DELETE, "/v1/node/:id/hold/:owner"): "node write",
    (READ, "/v1/node/:id/conditions"): "node read, or the node's secret",
    (WRITE, "/v1/node/:id/condition/:name"): "node write, or the node's secret",
    (DELETE, "/v1/node/:id/condition/:name"): "node write, or the node's secret",
    (WRITE, "/v1/node/:id/heartbeat"): "the node's secret in the body",
    (READ, "/v1/node/:id/connect"): "the node's secret",
    (WRITE, "/v1/node/:id/service-lookup"): "the node's secret",
    (WRITE, "/v1/node/:id/shutdown"): "the node's secret in the body",
    (WRITE, "/v1/node/:id/needed-disks"): "the node's secret in the body",
    (WRITE, "/v1/node/:id/previous-disk"): "the node's secret in the body",
    (WRITE, "/v1/node/:id/task-tokens"): "the node's secret in the body",
    (WRITE, "/v1/node/:id/services"): "the node's secret in the body",
    (WRITE, "/v1/node/:id/events"): "the node's secret in the body",
    (READ, "/v1/history"): "any token",
    (READ, "/v1/history/diff"): "any token",
    (READ, "/v1/history/erasures"): "management",
    (WRITE, "/v1/history/erasures"): "management",
    (READ, "/v1/node/:id/history"): "node read",
    (READ, "/v1/job/*id/history"): "read-job",
    (READ, "/v1/allocation/:id/history"): "read-job",
    (READ, "/v1/evaluation/:id/history"): "read-job",
    (READ, "/v1/deployment/:id/history"): "read-job",
    (READ, "/v1/jobs"): "list-jobs",
    (READ, "/v1/jobs/failures"): "read-job",
    (WRITE, "/v1/jobs"): "submit-job",
    (WRITE, "/v1/jobs/parse"): "parse-job",
    (WRITE, "/v1/validate/job"): "read-job",
    (READ, "/v1/job/*id"): "read-job",
    (WRITE, "/v1/job/*id"): "submit-job",
    (DELETE, "/v1/job/*id"): "submit-job",
    (READ, "/v1/job/*id/allocations"): "read-job",
    (READ, "/v1/job/*id/evaluations"): "read-job",
    (READ, "/v1/job/*id/summary"): "read-job",
    (READ, "/v1/job/*id/versions"): "read-job",
    (READ, "/v1/job/*id/submission"): "read-job",
    (READ, "/v1/job/*id/deployments"): "read-job",
    (READ, "/v1/job/*id/deployment"): "read-job",
    (WRITE, "/v1/job/*id/evaluate"): "submit-job",
    (WRITE, "/v1/job/*id/plan"): "submit-job",
    (READ, "/v1/job/*id/services"): "read-job",
    (READ, "/v1/allocation/:id/services"): "read-job or an agent, else empty",
    (READ, "/v1/allocations"): "read-job",
    (READ, "/v1/allocation/:id"): "read-job or an agent, else 404",
    (WRITE, "/v1/allocation/:id/start"): "alloc-lifecycle",
    (WRITE, "/v1/allocation/:id/stop"): "alloc-lifecycle",
    (READ, "/v1/evaluations"): "read-job",
    (DELETE, "/v1/evaluations"): "management",
    (READ, "/v1/evaluations/count"): "read-job",
    (READ, "/v1/evaluation/:id"): "read-job",
    (READ, "/v1/evaluation/:id/allocations"): "read-job",
    (WRITE, "/v1/search"): "any of the contexts",
    (WRITE, "/v1/search/fuzzy"): "any of the contexts",
    (READ, "/v1/namespaces"): "any token",
    (WRITE, "/v1/namespace"): "management",
    (READ, "/v1/namespace/:id"): "anything in the namespace",
    (WRITE, "/v1/namespace/:id"): "management",
    (DELETE, "/v1/namespace/:id"): "management",
    (READ, "/v1/node/join-tokens"): "management",
    (WRITE, "/v1/node/join-tokens"): "management",
    (DELETE, "/v1/node/join-token/:id"): "management",
    (READ, "/v1/status/ca"): "open",
    (READ, "/v1/node-rules"): "node read",
    (READ, "/v1/node-rules/budget"): "node read",
    (WRITE, "/v1/node-rules/budget"): "node write",
    (READ, "/v1/node-rule/:id"): "node read",
    (WRITE, "/v1/node-rule/:id"): "node write",
    (DELETE, "/v1/node-rule/:id"): "node write",
    (READ, "/v1/node-rule/:id/status"): "node read",
    (WRITE, "/v1/node-rule/:id/test"): "node read",
    (WRITE, "/v1/node-rule/:id/resume"): "node write",
    (READ, "/v1/node/pools"): "any token",
    (WRITE, "/v1/node/pools"): "node pool write",
    (READ, "/v1/node/pool/:id"): "node pool read",
    (WRITE, "/v1/node/pool/:id"): "node pool write",
    (DELETE, "/v1/node/pool/:id"): "node pool delete",
    (READ, "/v1/node/pool/:id/nodes"): "node read, and node pool read",
    (READ, "/v1/node/pool/:id/jobs"): "read-job",
    (READ, "/v1/deployments"): "read-job",
    (READ, "/v1/deployment/:id"): "read-job",
    (READ, "/v1/deployment/allocations/:id"): "read-job",
    (READ, "/v1/deployment/progress/:id"): "read-job",
    (READ, "/v1/job/*id/scale"): "read-job",
    (READ, "/v1/scaling/policy/:id"): "read-job",
    (WRITE, "/v1/deployment/:id"): "submit-job",
    (WRITE, "/v1/deployment/promote/:id"): "submit-job",
    (WRITE, "/v1/deployment/fail/:id"): "submit-job",
    (WRITE, "/v1/deployment/pause/:id"): "submit-job",
    (WRITE, "/v1/deployment/allocation-health/:id"): "submit-job",
    (WRITE, "/v1/deployment/unblock/:id"): "submit-job",
    (WRITE, "/v1/job/*id/scale"): "submit-job",
    (WRITE, "/v1/job/*id/revert"): "submit-job",
    (WRITE, "/v1/job/*id/stable"): "submit-job",
    (WRITE, "/v1/job/*id/dispatch"): "dispatch-job",
    (WRITE, "/v1/job/*id/periodic/force"): "dispatch-job",
    (READ, "/v1/launch/*id"): "read-job",
    (READ, "/v1/volumes"): "read-job",
    (READ, "/v1/plugins"): "any token",
    (READ, "/v1/acl/auth-methods"): "open",
    (READ, "/v1/acl/binding-rules"): "management",
    (READ, "/v1/services"): "read-job",
    (READ, "/v1/services/failing"): "read-job",
    (READ, "/v1/service/*id"): "read-job",
    (DELETE, "/v1/service/*id"): "submit-job",
    (READ, "/v1/vars"): "any token",
    (READ, "/v1/var/*id"): "a rule for the variable's path",
    (WRITE, "/v1/var/*id"): "a rule for the variable's path",
    (DELETE, "/v1/var/*id"): "a rule for the variable's path",
    (READ, "/v1/operator/keyring/keys"): "any token",
    (WRITE, "/v1/operator/keyring/rotate"): "management",
    (DELETE, "/v1/operator/keyring/key/:id"): "management",
    (READ, "/v1/scaling/policies"): "read-job",
    (READ, "/v1/client/stats"): "node read",
    (READ, "/v1/client/gc"): "node write",
    (READ, "/v1/client/metadata"): "node read",
    (READ, "/v1/allocation/:id/checks"): "read-job or an agent, else 404",
    (READ, "/v1/client/allocation/*id"): "read-job or an agent, else 404",
    (WRITE, "/v1/client/allocation/*id/restart"): "write; 404 without read",
    (WRITE, "/v1/client/allocation/*id/signal"): "write; 404 without read",
    (READ, "/v1/client/fs/*id"): "write; 404 without read",
    (READ, "/v1/client/allocation/*id/gc"): "write; 404 without read",
    (READ, "/v1/client/allocation/*id/exec"): "write; 404 without read",
    (READ, "/v1/job/*id/action"): "write; 404 without read",
    (READ, "/v1/job/*id/actions"): "read-job",
    (READ, "/v1/jobs/statuses"): "open",
    (WRITE, "/v1/jobs/statuses"): "open",
    (READ, "/v1/operator/license"): "open",
    (WRITE, "/v1/operator/license"): "open",
    (WRITE, "/v1/client/metadata"): "node write",
    (READ, "/v1/event/stream"): "management",
    (READ, "/v1/status/leader"): "open",
    (READ, "/v1/status/peers"): "open",
    (READ, "/v1/regions"): "open",
    (READ, "/v1/metrics/servers"): "open",
    (READ, "/v1/status/doctor"): "open",
    (READ, "/v1/status/server"): "open",
    (READ, "/v1/metrics"): "open",
    (READ, "/v1/openapi.json"): "open",
    (READ, "/v1/agent/health"): "open",
    (READ, "/v1/agent/members"): "node read",
    (READ, "/v1/agent/self"): "agent read",
    (READ, "/v1/agent/servers"): "agent read",
    (READ, "/v1/agent/monitor"): "agent read",
    (WRITE, "/v1/agent/servers"): "agent write",
    (WRITE, "/v1/agent/join"): "open",
    (WRITE, "/v1/agent/force-leave"): "agent write",
    (READ, "/v1/operator/raft/configuration"): "management",
    (DELETE, "/v1/operator/raft/peer"): "management",
    (WRITE, "/v1/operator/raft/peer"): "management",
    (WRITE, "/v1/operator/raft/transfer-leadership"): "management",
    (READ, "/v1/operator/autopilot/configuration"): "operator read",
    (WRITE, "/v1/operator/autopilot/configuration"): "operator write",
    (READ, "/v1/operator/autopilot/health"): "operator read",
    (READ, "/v1/operator/scheduler/configuration"): "operator read",
    (WRITE, "/v1/operator/scheduler/configuration"): "operator write",
    (READ, "/v1/operator/snapshot"): "snapshot-save",
    (READ, "/v1/operator/snapshot/keyring"): "management",
    (WRITE, "/v1/operator/snapshot"): "management",
    (WRITE, "/v1/system/gc"): "management",
    (WRITE, "/v1/system/reconcile/summaries"): "management",
    (WRITE, "/v1/acl/bootstrap"): "open",
    (READ, "/v1/acl/policies"): "any token",
    (READ, "/v1/acl/policy/:id"): "its own policy",
    (WRITE, "/v1/acl/policy/:id"): "management",
    (DELETE, "/v1/acl/policy/:id"): "management",
    (READ, "/v1/acl/tokens"): "management",
    (WRITE, "/v1/acl/token"): "management",
    (WRITE, "/v1/acl/token/onetime"): "any token, but not none",
    (WRITE, "/v1/acl/token/onetime/exchange"): "open",
    (READ, "/v1/acl/permissions"): "any token",
    (READ, "/v1/acl/token/self"): "any token",
    (READ, "/v1/acl/token/:id"): "its own token",
    (WRITE, "/v1/acl/token/:id"): "management",
    (DELETE, "/v1/acl/token/:id"): "management",
    (READ, "/v1/acl/roles"): "any token",
    (WRITE, "/v1/acl/role"): "management",
    (READ, "/v1/acl/role/name/:id"): "its own role",
    (READ, "/v1/acl/role/:id"): "its own role",
    (WRITE, "/v1/acl/role/:id"): "management",
    (DELETE, "/v1/acl/role/:id"): "management",
}
"""What each endpoint takes. A path that is not served yet may be here already."""

_SORT = {READS: READ, WRITES: WRITE, PUTS: WRITE, DELETES: DELETE}
_PROOF = {
    "SecretID": SECRET,
    "Node": node_body(),
    "NodeEvents": [{"Message": "m"}],
    "Alloc": [{"ID": uuid(1), "ClientStatus": "running"}],
    "DrainSpec": {"Deadline": -1},
}


def what_it_takes(route):
    key = _SORT[route.methods], route.path
    if key not in EXPECTED:
        pytest.fail(
            f"Add {key} to EXPECTED in tests/server/api/test_permission_table.py."
        )
    return EXPECTED[key]


def path_of(guarded, route):
    """Return a path that leads to something, where there is something of the kind."""
    evaluations = guarded.api.replica.state().evaluations.values()
    ids = {
        "/v1/node/": NODE_ID,
        "/v1/job/": "web",
        "/v1/allocation/": guarded.allocation_of("web"),
        "/v1/evaluation/": next(
            one.id for one in evaluations if one.namespace == "default"
        ),
        "/v1/acl/policy/": "reading",
        "/v1/acl/token/": uuid(4),
        "/v1/acl/role/": uuid(1),
        "/v1/acl/role/name/": "nobody",
        "/v1/node/pool/": "default",
        "/v1/namespace/": "default",
        "/v1/service/": "http",
        "/v1/client/allocation/": f"{guarded.allocation_of('web')}/stats",
        "/v1/client/fs/": f"ls/{guarded.allocation_of('web')}",
    }
    if route.name == "job.action":
        return f"/v1/job/web/action?action=a&allocID={guarded.allocation_of('web')}"
    for mark in (":id", "*id"):
        prefix, found, tail = route.path.partition(mark)
        if found:
            id_text = ids.get(prefix, uuid(1)).removesuffix("/stats" if tail else "")
            return f"{prefix}{id_text}{tail}"
    return route.path


def refusal_of(kind):
    """Return what is said to who may not."""
    is_known = kind in VALID or kind == "expired"
    return "Permission denied" if is_known else "ACL token not found"


def verdict(answer):
    return answer.text if answer.status == 403 else "let through"


@pytest.mark.parametrize("route", ROUTES, ids=lambda route: route.name)
async def test_every_route_admits_exactly_the_kinds_of_token_that_it_should(
    guarded, route
):
    allowed = LETS_THROUGH[what_it_takes(route)]
    path = path_of(guarded, route)
    keys = getattr(route.operation.body, "__struct_encode_fields__", ())
    body = {key: _PROOF[key] for key in keys if key in _PROOF} if keys else None
    expected, found = {}, {}

    if refused := [kind for kind in ("deny", "unknown") if kind not in allowed]:
        before = guarded.api.replica.applied_index()
        for method in route.methods:
            bad_body = "no JSON" if keys else None
            answer = await guarded.ask(method, path, KINDS[refused[0]], bad_body)
            assert answer.status == 403, method
        assert guarded.api.replica.applied_index() == before
    # First who may not: who may is about to change what there is.
    for kind in sorted(KINDS, key=lambda kind: (kind in allowed, kind == "management")):
        expected[kind] = "let through" if kind in allowed else refusal_of(kind)
        method = route.methods[0]
        found[kind] = verdict(await guarded.ask(method, path, KINDS[kind], body))

    assert found == expected


async def test_without_acls_no_route_answers_403(make_api):
    """But agents have to prove themselves, and there are no ACLs to ask about."""
    guarded = await guard(await make_api(acl_enabled=False))
    untouched = guarded.api.replica.applied_index()
    for route in ROUTES:
        if guarded.api.replica.applied_index() != untouched:
            guarded = await guard(await make_api(acl_enabled=False))
        path = path_of(guarded, route)
        body = _PROOF if _SORT[route.methods] == WRITE else None

        answer = await guarded.ask(route.methods[0], path, "nonsense", body)

        assert answer.status != 403, route.name


def test_the_expected_needs_and_the_table_of_admitted_tokens_have_the_same_keys():
    assert set(EXPECTED.values()) == set(LETS_THROUGH)
