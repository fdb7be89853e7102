"""Tests whose disk the servers let a node read, and what they answer if they cannot reach it."""

import pytest

from nodestate.planning.garbage import ANY_AGE, plan_garbage
from tests.build import group_body
from tests.server.api.conftest import NODE_ID, OTHER_ID, SECRET
from tests.server.api.working import add_node, schedule, submit
from tests.steps import finish

THIRD_ID = "3" * 8 + NODE_ID[8:]
COPYING = {"kernel.name": "linux", "nodestate.features": "disk_migration,sticky_disk"}
STARTED = {"web": {"State": "running", "StartedAt": "2026-01-01T00:00:00Z"}}


def allocation_on(api, node_id):
    found = api.replica.state().allocations.values()
    return next(one for one in found if one.node_id == node_id)


async def report(api, node_id, status, states=None):
    one = {
        "ID": allocation_on(api, node_id).id,
        "ClientStatus": status,
        "TaskStates": states,
    }
    body = {"SecretID": SECRET, "Alloc": [one]}
    assert (await api.put(f"/v1/node/{node_id}/allocations", body)).status == 200


async def move(api, old_id, new_id, states=None):
    await api.put(f"/v1/node/{old_id}/eligibility", {"Eligibility": "ineligible"})
    await add_node(api, new_id, Attributes=COPYING)
    await api.put(f"/v1/allocation/{allocation_on(api, old_id).id}/stop")
    schedule(api)
    await report(api, old_id, "complete", states)


async def run_and_move(api, *, attributes=COPYING, migrates=True):
    await add_node(api, Attributes=attributes)
    disk = {"Sticky": True, "Migrate": migrates}
    await submit(api, TaskGroups=[group_body(Count=1, EphemeralDisk=disk)])
    schedule(api)
    await report(api, NODE_ID, "running", STARTED)
    await move(api, NODE_ID, OTHER_ID, STARTED)


async def ask(api, node_id, for_node_id=""):
    body = {
        "SecretID": SECRET,
        "AllocID": allocation_on(api, for_node_id or node_id).id,
    }
    return await api.put(f"/v1/node/{node_id}/previous-disk", body)


class Agents:
    """Stands in for the router: answers with `reply`, or raises `error`."""

    def __init__(self, error=None):
        self.error = error
        self.reply = {"Page": "AAAA"}
        self.asked = []

    async def call(self, key, method, body):
        self.asked.append((key, body["AllocIDs"]))
        if self.error:
            raise self.error
        return self.reply


@pytest.fixture
def agents(api, monkeypatch):
    monkeypatch.setattr(api.services, "agents", Agents())
    return api.services.agents


async def test_the_disk_is_that_of_the_last_predecessor_that_ran_even_after_a_gc(
    api, agents
):
    await run_and_move(api)
    await move(api, OTHER_ID, THIRD_ID)
    garbage = finish(plan_garbage(api.replica.state(), api.clock.now_ns(), ANY_AGE))
    if garbage:
        api.replica.apply(garbage)

    answer = await ask(api, THIRD_ID)

    first = allocation_on(api, NODE_ID)
    assert answer.json == {"Page": "AAAA", "Fault": "", "MayPass": False}
    assert agents.asked == [(first.node_key, [first.id])]
    await report(api, THIRD_ID, "running", STARTED)
    garbage = finish(plan_garbage(api.replica.state(), api.clock.now_ns(), ANY_AGE))
    assert len(garbage.allocation_ids) == 2


@pytest.mark.sweep
@pytest.mark.parametrize("case", ["another node's", "sticky only", "started", "ended"])
async def test_only_a_nodes_own_waiting_allocation_gets_a_disk(api, agents, case):
    await run_and_move(api, migrates=case != "sticky only")
    if case == "started":
        await report(api, OTHER_ID, "running", STARTED)
    if case == "ended":
        await report(api, OTHER_ID, "failed")

    answer = await ask(api, NODE_ID if case == "another node's" else OTHER_ID, OTHER_ID)

    assert agents.asked == []
    if case == "another node's":
        assert answer.status == 404
    else:
        assert answer.json["Fault"] == "the allocation waits for no disk"


async def test_an_agent_that_cannot_send_a_disk_is_not_waited_for(api, agents):
    await run_and_move(api, attributes={**COPYING, "nodestate.features": "sticky_disk"})

    answer = (await ask(api, OTHER_ID)).json

    assert answer["Fault"].endswith("is Nomad's, or older than 0.13.0")
    assert (answer["MayPass"], agents.asked) == (False, [])


@pytest.mark.parametrize("is_lost", [False, True])
async def test_a_silent_node_is_waited_for_unless_the_work_was_lost(
    api, agents, is_lost
):
    agents.error = ConnectionResetError()
    if is_lost:
        await add_node(api, Attributes=COPYING)
        await submit(
            api, TaskGroups=[group_body(Count=1, EphemeralDisk={"Migrate": True})]
        )
        schedule(api)
        await report(api, NODE_ID, "running", STARTED)
        await add_node(api, OTHER_ID, Attributes=COPYING)
    else:
        await run_and_move(api)
    await add_node(api, Attributes=COPYING, Status="down")
    schedule(api)

    answer = (await ask(api, OTHER_ID)).json

    assert answer["Fault"].endswith("the node does not answer")
    assert answer["MayPass"] is not is_lost


async def test_an_unknown_allocation_gets_no_disk(api, agents):
    await run_and_move(api)

    body = {"SecretID": SECRET, "AllocID": THIRD_ID}
    answer = await api.put(f"/v1/node/{OTHER_ID}/previous-disk", body)

    assert (answer.status, agents.asked) == (404, [])


async def test_a_first_allocation_and_a_purged_node_are_not_waited_for(api, agents):
    await add_node(api, Attributes=COPYING)
    group = group_body(Count=1, EphemeralDisk={"Migrate": True})
    await submit(api, TaskGroups=[group])
    schedule(api)
    first = (await ask(api, NODE_ID)).json
    await move(api, NODE_ID, OTHER_ID, STARTED)
    await api.put(f"/v1/node/{NODE_ID}/purge")

    second = (await ask(api, OTHER_ID)).json

    assert first["Fault"] == "no earlier allocation is known to have run"
    assert second["Fault"].endswith("the node is gone")
    assert (first["MayPass"], second["MayPass"], agents.asked) == (False, False, [])


async def test_the_old_agents_fault_names_its_allocation(api, agents):
    agents.reply = {"Fault": "it has not stopped", "MayPass": True}
    await run_and_move(api)

    answer = (await ask(api, OTHER_ID)).json

    assert allocation_on(api, NODE_ID).id[:8] in answer["Fault"]
    assert answer["MayPass"]
