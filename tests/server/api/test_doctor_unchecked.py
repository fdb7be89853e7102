"""`doctor` names each check that it could not make."""

from nodestate.errors import OutcomeUnknownError
from nodestate.model.command import ConditionReport, SetConditions
from nodestate.model.node_id import node_key
from tests.server.api.conftest import NODE_ID
from tests.server.api.guarding import KINDS, guard

NODES = "Nodes and node rules were not checked"
JOBS = "Jobs were not checked in every namespace"
AGENT_READ = 'agent { policy = "read" }'


def report(guarded, name, *, healthy=False):
    reports = (ConditionReport(name, healthy, ""),)
    now_ns = guarded.api.clock.now_ns()
    guarded.apply(SetConditions(at_ns=now_ns, key=node_key(NODE_ID), reports=reports))


async def severities(api, check, secret=""):
    """Return the severities of a check's findings, by title."""
    answer = await api.ask("GET", "/v1/status/doctor", None, {"X-Nomad-Token": secret})
    listed = answer.json["Findings"]
    return {one["Title"]: one["Severity"] for one in listed if one["Check"] == check}


async def test_a_missing_right_is_noted_and_never_hides_a_duplicate_agent(make_api):
    api = await make_api(acl_enabled=True)
    guarded = await guard(api)
    monitor = guarded.may(agent=AGENT_READ)
    team = guarded.may(
        agent=AGENT_READ,
        node='node { policy = "read" }',
        jobs='namespace "team" { policy = "read" }',
    )
    report(guarded, "disk")
    report(guarded, "duplicate-agent", healthy=True)
    assert await severities(api, "token", monitor) == {NODES: "note", JOBS: "note"}
    told_to_anybody = await severities(api, "token")

    report(guarded, "duplicate-agent")

    assert await severities(api, "token", monitor) == {NODES: "unknown", JOBS: "note"}
    assert await severities(api, "token", team) == {JOBS: "note"}
    assert await severities(api, "token", KINDS["management"]) == {}
    assert await severities(api, "token") == told_to_anybody


async def test_several_hidden_namespaces_get_one_note(make_api):
    api = await make_api(acl_enabled=True)
    guarded = await guard(api)
    management = {"X-Nomad-Token": KINDS["management"]}
    made = await api.ask("PUT", "/v1/namespace/b", {"Name": "b"}, management)
    assert made.status == 200
    monitor = {"X-Nomad-Token": guarded.may(agent=AGENT_READ)}

    answer = await api.ask("GET", "/v1/status/doctor", None, monitor)

    assert [one["Title"] for one in answer.json["Findings"]].count(JOBS) == 1


async def test_server_lag_is_reported_as_unchecked_if_the_leader_does_not_answer(
    api, monkeypatch
):
    async def health(deadline_s):
        raise OutcomeUnknownError("no answer")

    title = "Whether servers are behind the leader was not checked"
    assert title not in await severities(api, "unchecked")

    monkeypatch.setattr(api.services.admin, "health", health)

    assert (await severities(api, "unchecked"))[title] == "unknown"
