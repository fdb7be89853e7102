"""Tests whose disk the servers let a node read, and what they answer if they cannot reach it."""

import pytest
from msgspec.structs import replace

from nodestate.errors import RpcError
from nodestate.fsm.state import State
from nodestate.model.allocation import STARTS_EMPTY, DesiredTransition
from nodestate.model.command import SERVER, MissHeartbeats
from nodestate.model.node_id import node_key
from nodestate.planning.garbage import ANY_AGE, plan_garbage
from nodestate.wire.disk_faults import DiskFault
from tests.build import OWN_AGENT, group_body
from tests.server.api.conftest import NODE_ID, OTHER_ID, SECRET
from tests.server.api.working import add_node, schedule, submit
from tests.steps import finish

THIRD_ID = "3" * 8 + NODE_ID[8:]
COPYING = {"kernel.name": "linux", "nodestate.features": "disk_migration,sticky_disk"}
STARTED = {"web": {"State": "running", "StartedAt": "2026-01-01T00:00:00Z"}}


def allocation_on(api, node_id):
    """Return the latest allocation on a node."""
    found = (
        x for x in api.replica.state().allocations.values() if x.node_id == node_id
    )
    return max(found, key=lambda one: one.create_index)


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


async def ask(api, node_id, for_node_id="", **more):
    body = {
        **more,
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
        self.body = body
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
    assert (answer.json["Page"], answer.json["Fault"]) == ("AAAA", "")
    assert agents.asked == [(first.node_key, [first.id])]
    heirs = [allocation_on(api, one) for one in (THIRD_ID, OTHER_ID)]
    assert agents.body["HeirIDs"] == [one.id for one in heirs]
    assert agents.body["HeirNode"] == heirs[0].node_name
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
        assert answer.json[
            "MayPass"
        ]  # or an agent would start before it hears of a stop


async def test_an_agent_that_cannot_send_a_disk_is_not_waited_for(api, agents):
    await run_and_move(api, attributes={**COPYING, "nodestate.features": "sticky_disk"})

    answer = (await ask(api, OTHER_ID)).json

    assert answer["Fault"].endswith("is Nomad's, or older than 0.13.0")
    assert (answer["MayPass"], agents.asked) == (False, [])


async def run_and_lose(api):
    await add_node(api, Attributes=COPYING)
    disk = {"Migrate": True}
    await submit(api, TaskGroups=[group_body(Count=1, EphemeralDisk=disk)])
    schedule(api)
    await report(api, NODE_ID, "running", STARTED)
    await add_node(api, OTHER_ID, Attributes=COPYING)
    keys, now_ns = (node_key(NODE_ID),), api.clock.now_ns()
    api.replica.apply(
        MissHeartbeats(
            keys=keys, at_ns=now_ns, asked_by=SERVER, seed=api.ids.new_seed()
        )
    )
    schedule(api)


async def verdict(api):
    answer = (await ask(api, OTHER_ID)).json
    text = answer["Fault"].partition(": ")[2]
    assert DiskFault(answer["Code"]).text in (text, "")
    return text, answer["MayPass"]


@pytest.mark.parametrize("status", ["complete", "lost", "unknown"])
async def test_a_silent_node_is_waited_for_until_it_has_been_silent_for_two_minutes(
    api, agents, status
):
    agents.error = ConnectionResetError()
    if status == "complete":
        await run_and_move(api)
        await add_node(api, Attributes=COPYING, Status="down")
    else:
        await run_and_lose(api)
    if status == "unknown":
        one = replace(
            allocation_on(api, NODE_ID), desired_status="run", client_status=status
        )
        api.replica.state().put(State.allocations, one)
    assert allocation_on(api, NODE_ID).client_status == status

    api.clock.pause(118)
    assert await verdict(api) == ("the node does not answer", True)
    api.clock.pause(3)
    assert await verdict(api) == ("the node has been silent for two minutes", False)


async def test_a_server_that_has_just_started_waits_for_a_node_that_is_long_down(
    api, agents
):
    agents.error = ConnectionResetError()
    await run_and_lose(api)
    api.clock.pause(3600)
    api.services.started_s = api.clock.monotonic_s() - 100

    assert await verdict(api) == ("the node does not answer", True)


async def test_a_node_that_is_alive_is_not_silent_however_late_its_page_is(api, agents):
    agents.error = TimeoutError()
    await run_and_move(api)
    api.clock.pause(3600)

    assert await verdict(api) == (DiskFault.LATE.text, True)


@pytest.mark.parametrize("is_outgoing", [False, True])
async def test_a_predecessor_that_runs_is_waited_for_unless_it_waits_for_its_replacement(
    api, agents, is_outgoing
):
    await run_and_move(api)
    running = replace(
        allocation_on(api, NODE_ID),
        desired_status="run",
        client_status="running",
        desired_transition=DesiredTransition(migrate=True, start_first=is_outgoing),
    )
    api.replica.state().put(State.allocations, running)

    assert await verdict(api) == ("it has not stopped", not is_outgoing)


@pytest.mark.parametrize("code", ["", "removed"])
async def test_the_old_agents_verdict_is_passed_on_whatever_its_text(api, agents, code):
    agents.reply = {"Fault": "reworded", "Code": code}
    await run_and_move(api)

    answer = (await ask(api, OTHER_ID)).json

    assert (answer["Code"], answer["MayPass"]) == (code, False)


async def test_an_error_of_the_old_agent_may_pass(api, agents):
    agents.error = RpcError("out of order")
    await run_and_move(api)

    assert await verdict(api) == ("out of order", True)


async def test_a_slice_is_asked_for_and_passed_on(api, agents):
    agents.reply = {"Page": "AAAA", "Size": 9, "Checksum": 7}
    await run_and_move(api)

    answer = await ask(api, OTHER_ID, Page=2, Offset=6, Limit=3, OfALaterAgent=1)

    assert agents.body.items() >= {"Page": 2, "Offset": 6, "Limit": 3}.items()
    rest = {"Fault": "", "Code": "", "MayPass": False, "LocalAllocID": ""}
    rest |= {"TakerID": "", "EarlierIDs": [], "UnheardID": ""}
    assert answer.json == agents.reply | rest


async def test_a_replacement_is_told_if_the_disk_is_on_its_own_node(api, agents):
    await run_and_move(api)
    holder = allocation_on(api, NODE_ID)
    await api.put(f"/v1/node/{NODE_ID}/eligibility", {"Eligibility": "eligible"})
    await move(api, OTHER_ID, NODE_ID)

    assert (await ask(api, NODE_ID)).json["LocalAllocID"] == holder.id


async def test_a_replacement_is_told_of_a_predecessor_that_may_have_run_unheard(
    api, agents
):
    await run_and_move(api)
    assert (await ask(api, OTHER_ID)).json["UnheardID"] == ""
    lost = allocation_on(api, OTHER_ID)

    await add_node(api, THIRD_ID, Attributes=COPYING)
    await api.put(f"/v1/node/{OTHER_ID}/purge")
    schedule(api)

    assert (await ask(api, THIRD_ID)).json["UnheardID"] == lost.id


async def is_needed(api):
    answer = await api.put(f"/v1/node/{NODE_ID}/needed-disks", {"SecretID": SECRET})
    assert set(answer.json["AllocIDs"]) <= {allocation_on(api, NODE_ID).id}
    return bool(answer.json["AllocIDs"])


async def test_a_disk_is_needed_until_a_successor_has_run(api):
    await run_and_move(api)
    assert await is_needed(api)
    await move(api, OTHER_ID, THIRD_ID)
    assert await is_needed(api)
    await report(api, THIRD_ID, "running", STARTED)
    assert not await is_needed(api)


async def test_a_disk_is_kept_if_its_replacement_has_started_empty(api):
    await run_and_move(api, attributes=OWN_AGENT)
    event = {"Type": "Disk Migration", "DisplayMessage": f"{STARTS_EMPTY}silence"}

    await report(
        api, OTHER_ID, "running", {"web": STARTED["web"] | {"Events": [event]}}
    )

    assert await is_needed(api)


async def test_a_disk_is_needed_after_a_failed_copy_until_the_job_is_stopped(api):
    await run_and_move(api)
    await report(api, OTHER_ID, "failed")
    assert await is_needed(api)
    await api.ask("DELETE", f"/v1/job/{allocation_on(api, NODE_ID).job_id}")
    assert not await is_needed(api)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("kind", "status", "migrates", "is_kept"),
    [
        ("service", "failed", True, True),
        ("service", "failed", False, False),
        ("service", "running", True, True),
        ("batch", "failed", True, True),
        ("batch", "complete", True, False),
    ],
)
async def test_a_disk_without_a_successor_is_needed_if_a_copy_may_come(
    api, kind, status, migrates, is_kept
):
    await add_node(api, Attributes=COPYING)
    group = group_body(Count=1, EphemeralDisk={"Sticky": True, "Migrate": migrates})
    await submit(api, Type=kind, TaskGroups=[group])
    schedule(api)
    state = "running" if status == "running" else "dead"
    await report(api, NODE_ID, status, {"web": {**STARTED["web"], "State": state}})

    assert await is_needed(api) is is_kept


async def test_the_disk_of_an_instance_that_was_scaled_away_is_not_needed(api):
    await add_node(api, Attributes=COPYING)
    for count in (1, 0):
        group = group_body(Count=count, EphemeralDisk={"Migrate": True})
        await submit(api, TaskGroups=[group])
        schedule(api)

    assert not await is_needed(api)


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
