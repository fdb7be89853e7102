"""Tests the table of routes, and which route each path matches."""

import pytest

from nodestate.server.api.route import NOTHING, READS, WRITES, Operation, Route
from nodestate.server.api.routes import ROUTES, RouteTable
from nodestate.server.calls.permissions import (
    MANAGEMENT,
    OPEN,
    OPERATOR_READ,
    OPERATOR_SNAPSHOT_SAVE,
    OPERATOR_WRITE,
    Need,
)

TABLE = RouteTable()


def leads_to(path, method="GET"):
    place = TABLE.find(path)
    route = None if place.resource is None else place.resource.by_method.get(method)
    return (None if route is None else route.name), place.id_text


@pytest.mark.parametrize(
    ("path", "name", "id_text"),
    [
        ("/v1/nodes", "nodes.list", ""),
        ("/v1/nodes/", "nodes.list", ""),
        ("/v1/node/abc", "node.read", "abc"),
        ("/v1/node/abc/", "node.read", "abc"),
        ("/v1/node/allocations", "node.read", "allocations"),
        ("/v1/node/abc/allocations", "node.allocations", "abc"),
        ("/v1/node/abc/allocations/", "node.allocations", "abc"),
        ("/v1/node//allocations", "node.allocations", ""),
        ("/v1/node/abc/drain", "node.read_drain", "abc"),
        ("/v1/allocations", "allocations.list", ""),
        ("/v1/allocation/abc", "allocation.read", "abc"),
        ("/v1/evaluations", "evaluations.list", ""),
        ("/v1/evaluation/abc", "evaluation.read", "abc"),
        ("/v1/evaluation/abc/allocations", "evaluation.allocations", "abc"),
        ("/v1/status/leader/", "status.leader", ""),
        ("/v1/node/pools", "node_pools.list", ""),
        ("/v1/node/pool/gpu", "node_pool.read", "gpu"),
        ("/v1/node/pool/gpu/nodes", "node_pool.nodes", "gpu"),
        ("/v1/deployment/allocations/abc", "deployment.allocations", "abc"),
        ("/v1/client/fs/ls/abc", "client.fs", "ls/abc"),
        ("/v1/client/allocation/abc/stats", "client.allocation_read", "abc/stats"),
    ],
)
def test_paths_lead_to_their_routes(path, name, id_text):
    assert leads_to(path) == (name, id_text)


@pytest.mark.parametrize(
    "path",
    [
        "",
        "/",
        "//",
        "/v1",
        "/v1/",
        "/v1/nodes//",
        "/v1/nodesx",
        "/v1/node/a/b",
        "/v1/node/a/drain/b",
        "/v1/node/a//",
        "/v1/node/a//drain",
        "/v1/node///",
        "v1/nodes",
    ],
)
def test_unknown_paths_match_no_route(path):
    place = TABLE.find(path)

    assert (place.resource, place.missing) == (None, "")


async def answer(call):
    raise AssertionError("only the way to it is looked at")


NO_MATTER = Operation(summary="", answer=NOTHING)
LONG = RouteTable(
    (
        Route(READS, "/v1/job/*id", "read", answer, OPEN, NO_MATTER),
        Route(WRITES, "/v1/job/*id", "write", answer, OPEN, NO_MATTER),
        Route(READS, "/v1/job/*id/summary", "summary", answer, OPEN, NO_MATTER),
        Route(READS, "/v1/acl/token/:id", "token", answer, OPEN, NO_MATTER),
        Route(READS, "/v1/acl/token/self", "self", answer, OPEN, NO_MATTER),
    )
)


@pytest.mark.parametrize(
    ("path", "name", "id_text"),
    [
        ("/v1/job/web", "read", "web"),
        ("/v1/job/web/", "read", "web"),
        ("/v1/job/team/web", "read", "team/web"),
        ("/v1/job/team//web", "read", "team//web"),
        ("/v1/job/summary", "read", "summary"),
        ("/v1/job/web/other", "read", "web/other"),
        ("/v1/job/web/summary", "summary", "web"),
        ("/v1/job/web/summary/", "summary", "web"),
        ("/v1/job/team/web/summary", "summary", "team/web"),
        ("/v1/job/web/summary/summary", "summary", "web/summary"),
        ("/v1/acl/token/self", "self", ""),
        ("/v1/acl/token/self/", "self", ""),
        ("/v1/acl/token/selfish", "token", "selfish"),
    ],
)
def test_an_id_with_slashes_ends_where_a_known_suffix_begins(path, name, id_text):
    place = LONG.find(path)

    assert place.resource.by_method["GET"].name == name
    assert place.id_text == id_text


@pytest.mark.parametrize(
    ("path", "missing"),
    [
        ("/v1/node", "node ID"),
        ("/v1/node/pool", "node pool not found"),
        ("/v1/allocation", "allocation ID"),
        ("/v1/evaluation", "evaluation ID"),
        ("/v1/namespace", "Namespace Name"),
        ("/v1/deployment", "deployment ID"),
        ("/v1/service", "service name"),
        ("/v1/client/allocation", "allocation ID"),
        ("/v1/client/fs", "allocation ID"),
        ("/v1/acl/policy", "Policy Name"),
        ("/v1/acl/token", "Token Accessor"),
        ("/v1/acl/role", "ACL role ID"),
        ("/v1/acl/role/name", "ACL role name"),
    ],
)
def test_a_path_without_its_id_names_the_missing_id(path, missing):
    place = TABLE.find(f"{path}/")

    assert place.resource is None
    assert place.missing.removeprefix("missing ").removeprefix("Missing ") == missing


@pytest.mark.parametrize(
    ("path", "cleaned"),
    [
        ("//v1/nodes", "/v1/nodes"),
        ("/v1//job///team//web/", "/v1/job/team/web/"),
        ("/v1/job//a%2F%2Fb", "/v1/job/a%2F%2Fb"),
        ("/v1/node//pools", "/v1/node/pools"),
        ("/v1//node/drain", "/v1/node/drain"),
        ("//v1//node///drain//", "/v1/node//drain"),
        ("/v1/job//web//plan", "/v1/job/web/plan"),
    ],
)
def test_doubled_slashes_stay_only_where_an_id_is_missing(path, cleaned):
    assert TABLE.clean(path) == cleaned


def test_every_route_has_a_unique_name_and_is_found_by_its_path():
    assert len({route.name for route in ROUTES}) == len(ROUTES)
    for route in ROUTES:
        for method in route.methods:
            assert (
                leads_to(route.path.replace(":id", "x").replace("*id", "x/y"), method)[
                    0
                ]
                == route.name
            )


def test_every_route_declares_its_need_and_operator_routes_need_operator_rights():
    of_operators = {MANAGEMENT, OPERATOR_READ, OPERATOR_SNAPSHOT_SAVE, OPERATOR_WRITE}
    for route in ROUTES:
        assert isinstance(route.need, Need), route.name
        assert route.is_write is (route.methods is not READS), route.name
        # As in Nomad, any token may list the ids of root keys, and the licence needs none.
        is_exempt = route.name == "keyring.list" or route.path.endswith("/license")
        if route.path.startswith("/v1/operator/") and not is_exempt:
            assert route.need in of_operators, route.name


@pytest.mark.parametrize("tail", ["", "/", "//", "//summary"])
def test_a_job_path_without_its_id_is_missing_job_id(tail):
    place = LONG.find(f"/v1/job{tail}")

    assert (place.resource, place.missing) == (None, "missing job ID")
