"""Tests that a filter finds each record by each value that an answer shows of it."""

import json
from urllib.parse import quote

import pytest

from nodestate.model.command import TakeRuleStep
from nodestate.model.node_id import node_key
from nodestate.model.node_rule import NodeRule, Step
from nodestate.server.calls.rule_filters import RuleFilter
from tests.build import external_body
from tests.server.api.conftest import NODE_ID
from tests.server.api.everything import BOOTSTRAP, MANAGER, fill
from tests.server.api.working import register_services, submit

TESTS_PER_FILTER = 12
WORK = {
    "/v1/nodes": "/v1/node/{ID}",
    "/v1/nodes?fields=Capacity,ShowsLife,NodeMaxAllocs,ForeignIndex,TTL": None,
    "/v1/node/pools": "/v1/node/pool/{Name}",
    "/v1/jobs": "/v1/job/{ID}",
    "/v1/allocations": "/v1/allocation/{ID}",
    "/v1/allocations?fields=Allocated": None,
    "/v1/evaluations": "/v1/evaluation/{ID}",
    "/v1/deployments": "/v1/deployment/{ID}",
    "/v1/namespaces": "/v1/namespace/{Name}",
    "/v1/scaling/policies": None,
    "/v1/service/web": None,
    "/v1/vars": None,
}
"""Each list, with the read of one of its records."""
ACLS = {
    "/v1/acl/tokens": "/v1/acl/token/{AccessorID}",
    "/v1/acl/policies": "/v1/acl/policy/{Name}",
    "/v1/acl/roles": "/v1/acl/role/{ID}",
}
LEFT_OUT = {"SecretID", "RulesJSON"}


def expressions(value, pointer=""):
    """Yield an expression for each value in the JSON, which is true of that JSON."""
    if isinstance(value, dict | list) and value:
        parts = value.items() if isinstance(value, dict) else enumerate(value)
        for key, part in parts:
            if key not in LEFT_OUT:
                escaped = str(key).replace("~", "~0").replace("/", "~1")
                yield from expressions(part, f"{pointer}/{escaped}")
    elif value is None or isinstance(value, dict | list):
        yield f'("{pointer}" is nil or "{pointer}" is empty)'
    else:
        yield f'"{pointer}" == {json.dumps(value)}'


async def misses(api, lists, headers=None):
    """Return the expressions that are refused, or that do not find their record."""

    async def finds(path, entry, some):
        text = quote(" and ".join(some))
        answer = await api.get(
            f"{path}{'&' if '?' in path else '?'}filter={text}", headers
        )
        return answer.status == 200 and entry in answer.json

    missed = set()
    for path, single in lists.items():
        entries = (await api.get(path, headers)).json
        assert entries, path
        for entry in entries:
            shown = [entry]
            if single:
                shown.append((await api.get(single.format(**entry), headers)).json)
            for found in (list(expressions(one)) for one in shown):
                for start in range(0, len(found), TESTS_PER_FILTER):
                    some = found[start : start + TESTS_PER_FILTER]
                    if not await finds(path, entry, some):
                        missed |= {
                            (path, one)
                            for one in some
                            if not await finds(path, entry, [one])
                        }
    return sorted(missed)


@pytest.mark.slow
async def test_a_filter_finds_nodes_and_work_by_each_value_that_is_shown(api):
    await fill(api)
    await submit(api, "nightly", Type="batch", Periodic={"Spec": "@daily"})
    await api.put("/v1/nodes", {"Node": external_body(TTL="1m")})
    await api.put("/v1/node/pools", {"Name": "gpu"})
    await api.put("/v1/namespace", {"Name": "staging"})
    live = min(
        api.replica.state().allocations.values(), key=lambda one: one.is_terminal
    )
    id_ = f"_nomad-task-{live.id}-web"
    await register_services(api, {"ID": id_, "ServiceName": "web", "AllocID": live.id})

    assert await misses(api, WORK) == []


@pytest.mark.slow
async def test_a_filter_finds_tokens_policies_and_roles_by_each_value_that_is_shown(
    acl_api,
):
    headers = {"X-Nomad-Token": MANAGER}
    await acl_api.put("/v1/acl/bootstrap", BOOTSTRAP)
    for path, body in (
        ("policy/p", {"Name": "p", "Rules": 'node { policy = "read" }'}),
        ("role", {"Name": "r", "Policies": [{"Name": "p"}]}),
        ("token", {"Type": "client", "Roles": [{"Name": "r"}], "ExpirationTTL": "1h"}),
    ):
        await acl_api.ask("PUT", f"/v1/acl/{path}", body, headers)

    assert await misses(acl_api, ACLS, headers) == []


async def test_a_step_of_a_rule_depends_on_the_source_of_a_computed_field(api):
    wanted = RuleFilter(NodeRule(name="old", filter='Version == "1"'))
    step = TakeRuleStep(
        at_ns=1,
        key=node_key(NODE_ID),
        step=Step.DRAIN,
        rule="old",
        rule_index=1,
        seed=b"",
    )

    readings = set()
    for version in "12":
        await api.register(Attributes={"nomad.version": version})
        readings.add(wanted.with_reading(api.replica.state(), step).reading)

    assert len(readings) == 2
