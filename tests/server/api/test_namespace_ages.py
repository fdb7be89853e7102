"""Tests that only management tokens may read records that are older than their namespace."""

import json

import pytest

from nodestate.acl.namespace_ages import NamespaceAges
from nodestate.fsm.state import State
from nodestate.model.allocation import Allocation
from nodestate.model.namespace import Namespace
from tests.build import job as built_job, job_body, new_state, node_body
from tests.fsm.entries import Log
from tests.fsm.pooling import raise_version
from tests.fsm.work import register_job
from tests.server.api.conftest import NODE_ID, OTHER_ID
from tests.server.api.guarding import IN_TEAM, KINDS, NEW_NODE
from tests.server.api.histories import write_down
from tests.server.api.restoring import snapshot_of
from tests.server.api.streaming import streaming
from tests.server.api.working import add_namespaces, schedule

MANAGER = KINDS["management"]
OWNER = IN_TEAM + '\nnode { policy = "read" }'


async def write(guarded, method, path, body=None):
    answer = await guarded.ask(method, f"/v1/{path}", MANAGER, body)
    assert answer.status == 200, answer.text
    return guarded.api.replica.applied_index()


async def submit(guarded, id_, password):
    job = job_body(id_, Namespace="team", Meta={"password": password})
    index = await write(guarded, "PUT", "jobs?namespace=team", {"Job": job})
    schedule(guarded.api)
    return index


async def streamed(guarded, secret, namespace):
    """Return all the events that are kept, up to one that is made for the purpose."""
    meta = {"round": str(guarded.api.replica.applied_index())}
    node = node_body(NEW_NODE, Meta=meta, Status="initializing")
    last = await write(guarded, "PUT", "nodes", {"Node": node})
    topics = "topic=Job&topic=Allocation&topic=Evaluation&topic=Deployment&topic=Node"
    query, lines = f"index=0&{topics}&namespace={namespace}", [{}]
    async with streaming(guarded.api, query, {"X-Nomad-Token": secret}) as stream:
        while lines[-1].get("Index") != last:
            lines.append(await stream.line())
    return json.dumps(lines)


async def all_told(guarded, secret, then, allocation_id):
    """Return the answers of all that can tell of the past, by what was asked."""
    now = guarded.api.replica.applied_index()
    paths = [
        "history?per_page=200",
        "history?per_page=200&value=old-secret",
        "history?per_page=200&text=team-web",
        "job/team-web/history?",
        f"allocation/{allocation_id}/history?",
        f"history/diff?from_index={then}",
        f"history/diff?from_index=9&to_index={then}",
    ]
    paths += [
        f"{one}?at_index={index}"
        for index in range(then, now + 1)
        for one in (
            *("jobs", "allocations", "evaluations", "deployments", "job/team-web"),
            *(
                f"job/team-web/{part}"
                for part in ("versions", "summary", "allocations")
            ),
            *(f"node/{node}/allocations" for node in (NODE_ID, OTHER_ID)),
            f"allocation/{allocation_id}",
        )
    ]
    told = {}
    for namespace in ("team", "*"):
        told["stream", namespace] = await streamed(guarded, secret, namespace)
        asked = {f"/v1/{path}&namespace={namespace}": path for path in paths}
        answers = await guarded.api.get_all(asked, {"X-Nomad-Token": secret})
        for target, answer in answers.items():
            assert answer.status < 500, answer.text
            told[asked[target], namespace] = answer.text
    return told


def asked_with(told, *texts):
    return [asked for asked, answer in told.items() if any(t in answer for t in texts)]


@pytest.fixture
async def leaked(guarded):
    """The job of `team` has had a secret; returns an index of then, and an allocation."""
    await write(
        guarded, "PUT", "namespace/team", {"Name": "team", "Description": "old-secret"}
    )
    await submit(guarded, "team-web", "old-secret")
    await submit(guarded, "team-web", "old-secret-too")
    return guarded.api.replica.applied_index(), guarded.allocation_of("team-web")


@pytest.mark.slow
@pytest.mark.parametrize("is_created_again", [True, False])
async def test_the_next_owner_of_a_namespace_name_cannot_read_its_earlier_history(
    guarded, leaked, is_created_again
):
    secret = guarded.may(team=OWNER)
    assert asked_with(await all_told(guarded, secret, *leaked), "old-secret")
    await write(guarded, "DELETE", "job/team-web?namespace=team&purge=true")
    schedule(guarded.api)
    await write(guarded, "DELETE", "namespace/team")
    await write_down(guarded.api)
    if is_created_again:
        add_namespaces(guarded.api, "team")
        await submit(guarded, "fresh", "new-secret")

    told = await all_told(guarded, secret, *leaked)

    assert asked_with(told, "old-secret", "team-web") == []
    assert (("stream", "team") in asked_with(told, "new-secret")) == is_created_again
    assert (
        ("history?per_page=200", "*") in asked_with(told, "fresh")
    ) == is_created_again
    seen = asked_with(await all_told(guarded, MANAGER, *leaked), "old-secret")
    assert {("stream", "*"), (f"job/team-web?at_index={leaked[0]}", "team")} <= {*seen}


@pytest.mark.slow
async def test_a_dead_job_that_outlived_its_namespace_shows_the_next_owner_no_history(
    guarded,
):
    periodic = {"Enabled": True, "Spec": "@daily", "SpecType": "cron"}
    job = job_body("team-web", Type="batch", Periodic=periodic, Namespace="team")
    await write(guarded, "DELETE", "job/team-web?namespace=team&purge=true")
    await write(guarded, "PUT", "jobs", {"Job": job | {"Meta": {"a": "old-secret"}}})
    await write(guarded, "DELETE", "job/team-web?namespace=team")
    await write(guarded, "DELETE", "namespace/team")
    then = await write(guarded, "PUT", "namespace/team", {"Name": "team"})
    await write(guarded, "DELETE", "job/team-web?namespace=team&purge=true")
    secret = guarded.may(team=OWNER)

    told = await all_told(guarded, secret, then, guarded.allocation_of("team-web"))

    assert asked_with(told, "old-secret") == []


async def test_a_job_registered_again_shows_the_namespaces_next_owner_no_old_value_in_its_history(
    guarded,
):
    periodic = {"Enabled": True, "Spec": "@daily", "SpecType": "cron"}
    job = job_body("team-web", Type="batch", Periodic=periodic, Namespace="team")
    await write(guarded, "DELETE", "job/team-web?namespace=team&purge=true")
    await write(guarded, "PUT", "jobs", {"Job": job | {"Meta": {"a": "old-secret"}}})
    await write(guarded, "DELETE", "job/team-web?namespace=team")
    await write(guarded, "DELETE", "namespace/team")
    add_namespaces(guarded.api, "team")
    await write(guarded, "PUT", "jobs", {"Job": job | {"Meta": {"a": "new"}}})
    path = "/v1/job/team-web/history?namespace=team&per_page=1"

    answer = await guarded.get(path, guarded.may(team=OWNER))

    assert (len(answer.json["Entries"]), "old-secret" in answer.text) == (1, False)
    assert "old-secret" in (await guarded.get(path, MANAGER)).text


def test_a_later_change_does_not_show_an_old_allocation_to_the_namespaces_next_owner():
    state = new_state()
    state.put(State.namespaces, Namespace(name="team", create_index=20))

    assert [
        NamespaceAges(state).hides(
            "team", 30, Allocation(create_index=index, modify_index=30)
        )
        for index in (19, 20)
    ] == [True, False]


async def test_a_restore_does_not_expose_a_namespaces_earlier_history(guarded):
    content = snapshot_of(guarded.api.replica.state())
    await submit(guarded, "team-web", "old-secret")
    await submit(guarded, "team-web", "old-secret-too")
    restored = await write(guarded, "PUT", "operator/snapshot", content)
    secret = guarded.may(team=OWNER)

    pages = await guarded.get("/v1/history?per_page=200", secret)
    job = await guarded.get(
        f"/v1/job/team-web?namespace=team&at_index={restored}", secret
    )

    assert "old-secret" not in pages.text
    assert job.status == 200


async def test_records_restored_from_a_0_1_0_snapshot_stay_visible_in_their_namespace(
    guarded,
):
    saved = Log(register_job(built_job(namespace="team")), version=4).state
    await write(guarded, "PUT", "operator/snapshot", snapshot_of(saved))
    state = guarded.api.replica.state()

    raised = guarded.apply(raise_version()).index

    (restored,) = state.evaluations.values()
    assert not NamespaceAges(state).hides_record(raised + 1, restored)


async def test_a_nodes_past_allocated_total_is_the_same_for_every_token(
    guarded, leaked
):
    await write(guarded, "DELETE", "job/team-web?namespace=team&purge=true")
    await write(guarded, "DELETE", "namespace/team")
    path = f"/v1/nodes?fields=ID,Allocated&at_index={leaked[0]}"

    answer = await guarded.get(path, guarded.may(team=OWNER))

    assert answer.json == (await guarded.get(path, MANAGER)).json
