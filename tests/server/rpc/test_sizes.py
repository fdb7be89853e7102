"""Tests that no oversized value fails an agent's whole call, which the agent would then
repeat for ever.
"""

import asyncio
import random

import msgpack
import pytest

from nodestate.errors import RpcError
from nodestate.rpc import connection, yamux
from nodestate.rpc.values import ValueReader
from nodestate.server.rpc import server
from tests.build import group_body
from tests.server.api.conftest import NODE_ID, SECRET, node_body
from tests.server.api.working import schedule, submit

SMALL = {
    "Resources": {"CPU": 1, "MemoryMB": 10},
    "LogConfig": {"MaxFiles": 1, "MaxFileSizeMB": 1},
}


class Arriving:
    """A stream of the given bytes, in pieces of a given size."""

    def __init__(self, data, piece):
        self.rest, self.piece, self.most_held = memoryview(data), piece, 0

    async def read(self, bytes_max):
        piece, self.rest = self.rest[: self.piece], self.rest[self.piece :]
        return bytes(piece)

    def hold(self, byte_count):
        self.most_held = max(self.most_held, byte_count)


def any_value(chance, depth=3):
    kind = chance.randrange(4 if depth else 2)
    if kind == 0:
        return chance.choice([None, True, -1, -200, 7, 300, 1 << 20, 1 << 40, 1.5])
    if kind == 1:
        return "x" * chance.choice([0, 5, 40, 300, 70_000])
    parts = [any_value(chance, depth - 1) for _ in range(chance.choice([0, 3, 17]))]
    return parts if kind == 2 else {f"k{n}": one for n, one in enumerate(parts)}


@pytest.mark.parametrize("seed", range(20))
async def test_a_cut_value_is_within_its_limit_and_the_next_one_is_untouched(seed):
    chance = random.Random(seed)
    value = {"Before": 1, "Large": any_value(chance), "Behind": 2}
    sent, limit = msgpack.packb(value), chance.choice([4000, 50_000, 1 << 20])
    stream = Arriving(sent + msgpack.packb("next"), chance.choice([997, 65_536]))
    reader = ValueReader(stream)

    encoded = await reader.cut(limit)

    assert len(encoded) <= limit
    assert reader.was_cut is (len(sent) > limit) is (encoded != sent)
    assert msgpack.unpackb(encoded).items() >= {("Before", 1), ("Behind", 2)}
    assert msgpack.unpackb(await reader.whole(10)) == "next"
    assert stream.most_held < 3 * limit + (256 << 10)


async def test_a_long_list_comes_in_parts_and_the_other_fields_with_the_last():
    value = {"Before": 1, "List": [f"{n:01000}" for n in range(3000)], "Behind": 2}
    stream = Arriving(msgpack.packb(value), 65_536)

    parts = [one async for one in ValueReader(stream).parts("List", 1 << 20)]

    decoded = [msgpack.unpackb(one.encoded) for one in parts]
    entries = [entry for one in decoded for entry in one["List"]]
    assert decoded[-1] | {"List": entries} == value
    assert [one.is_last for one in parts] == [False] * (len(parts) - 1) + [True]
    assert stream.most_held < 512 << 10


async def placed(served, count, **task):
    task = {"Name": "app", "Driver": "raw_exec", **SMALL, **task}
    group = group_body(Count=count, Tasks=[task], EphemeralDisk={"SizeMB": 10})
    await submit(served.api, Type="batch", TaskGroups=[group])
    schedule(served.api)
    ids = sorted(served.api.replica.state().allocations)
    assert len(ids) == count
    return ids


def finished(id_, **event):
    states = {"app": {"State": "dead", "Events": [event] * 4}}
    return {"ClientStatus": "complete", "ID": id_, "TaskStates": states}


async def report(agent, allocations):
    """Call as Go does, with sorted fields: the secret comes after the allocations."""
    body = {"Alloc": allocations, "AuthToken": agent.secret}
    return await agent.client.call("Node.UpdateAlloc", body)


def statuses(served):
    return {
        one.client_status for one in served.api.replica.state().allocations.values()
    }


async def cuts(served):
    events = (await served.api.read())["Events"]
    return {one["Message"]: one["Details"] for one in events if "cut" in one["Message"]}


@pytest.mark.slow
async def test_a_report_of_any_length_is_taken_in_bounded_memory(serve):
    served = await serve(rpc_buffered_bytes_max=2 << 20)
    agent = await served.join()
    ids = await placed(served, 100)

    await report(agent, [finished(id_, Message="x" * 16_000) for id_ in ids])

    assert (statuses(served), await cuts(served)) == ({"complete"}, {})


async def test_a_long_report_may_be_the_first_call_of_a_connection(served, monkeypatch):
    await served.join()
    ids = await placed(served, 20)
    long = [finished(id_, Message="x" * 16_000) for id_ in ids]

    await report(await served.connect(), long)
    assert statuses(served) == {"complete"}

    monkeypatch.setattr(server, "MESSAGE_BYTES_MAX", 1000)
    agent, long = (
        await served.connect(),
        [one | {"ClientStatus": "failed"} for one in long],
    )
    with pytest.raises(RpcError, match="send it again"):
        await report(agent, long)
    await report(agent, long)
    assert statuses(served) == {"failed"}


async def test_a_long_report_without_the_secret_changes_nothing(served):
    await served.join()
    ids = await placed(served, 20)

    with pytest.raises(RpcError, match="denied"):
        await report(
            await served.connect(secret=NODE_ID),
            [finished(id_, Message="x" * 16_000) for id_ in ids],
        )
    assert statuses(served) == {"pending"}


async def test_a_failed_part_fails_the_whole_report_and_leaves_the_stream_usable(
    served,
):
    agent = await served.join()
    ids = await placed(served, 20)
    served.api.services.is_stopping = True

    with pytest.raises(RpcError, match="No cluster leader"):
        await report(agent, [finished(id_, Message="x" * 16_000) for id_ in ids])
    served.api.services.is_stopping = False
    assert await agent.call("Status.Ping") == {}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("event", "reason"),
    [
        ({"DriverError": "x" * 20_000}, "TEXT_CHARACTERS_MAX"),
        ({"DriverError": "x" * (2 << 20)}, "CALL_BYTES_MAX"),
        ({"Details": dict.fromkeys(map(str, range(150_000)), "x")}, "ENTRIES_MAX"),
        ({"ExitCode": 2**64 - 1}, "out of range"),
    ],
    ids=["long", "huge", "entries", "number"],
)
async def test_an_oversized_allocation_is_truncated_and_the_whole_report_is_applied(
    served, event, reason
):
    agent = await served.join()
    first, odd, last = await placed(served, 3)

    await report(agent, [finished(first), finished(odd, **event), finished(last)])

    assert statuses(served) == {"complete"}
    assert reason in (await cuts(served))["Allocation report was cut"]["reason"]


async def test_a_group_of_257_tasks_is_reported_whole(served):
    agent = await served.join()
    (id_,) = await placed(served, 1)
    states = {f"t{number}": {"State": "running"} for number in range(257)}

    await report(agent, [{"ID": id_, "ClientStatus": "running", "TaskStates": states}])

    assert len(served.api.replica.state().allocations[id_].task_states) == 257
    assert await cuts(served) == {}


@pytest.mark.slow
async def test_a_reply_of_any_length_is_sent_in_bounded_memory(serve):
    served = await serve(rpc_buffered_bytes_max=1 << 20)
    agent = await served.join()
    template = {"EmbeddedTmpl": "x" * 200_000, "DestPath": "local/x"}
    ids = await placed(served, 30, Templates=[template])

    body = {"AllocIDs": ids, "AuthToken": SECRET}
    reply = await agent.client.call("Alloc.GetAllocs", body, "Allocs")

    assert [one["ID"] for one in reply["Allocs"]] == ids
    assert reply["Index"] > 0


@pytest.mark.slow
async def test_an_agent_that_asks_for_too_many_ids_gets_all_of_its_allocations(served):
    agent = await served.join()
    first, last = await placed(served, 2)

    reply = await agent.call("Alloc.GetAllocs", AllocIDs=[first] * 30_000 + [last])

    assert [one["ID"] for one in reply["Allocs"]] == [first, last]


@pytest.mark.sweep
@pytest.mark.parametrize(
    "more",
    [
        {"Meta": {f"a{number}": "x" for number in range(1020)}},
        {"Meta": {f"a{number}": "x" * 16_000 for number in range(400)}},
        {"Name": "n" * 300},
        {"NodeResources": {"Networks": [{"Device": "d" * 300}]}},
        {"HostVolumes": {f"v{n}": {"Path": "p" * 1000} for n in range(900)}},
    ],
    ids=["keys", "bytes", "name", "device", "volumes"],
)
async def test_an_oversized_node_is_cut_and_keeps_the_metadata_that_it_had(
    served, more
):
    agent = await served.join(Meta={"zone": "a"})
    fields = more | {"Meta": {"zone": "b"} | more.get("Meta", {})}
    node = dict(sorted(node_body(**fields).items()))

    await agent.call("Node.Register", Node=node)

    assert (await served.api.read())["Meta"]["zone"] == "b"
    assert "_MAX" in (await cuts(served))["Node registration was cut"]["reason"]


async def test_one_node_event_is_cut_or_dropped_and_the_others_are_taken(served):
    agent = await served.join()
    events = [{"Message": "old"}] * 1500
    events += [{"Message": "x" * 20_000}, {"Message": 7}, {"Message": "new"}]

    await agent.call("Node.EmitEvents", NodeEvents={NODE_ID: events})

    messages = [one["Message"] for one in (await served.api.read())["Events"]]
    assert messages[-4:] == ["old", "x" * 16_384, "new", "Node event was cut"]


async def test_long_lived_streams_leave_room_for_heartbeats(served, monkeypatch):
    monkeypatch.setattr(yamux, "STREAMS_MAX", 4)
    monkeypatch.setattr(connection, "RESERVED_STREAMS", 1)
    agent = await served.join()
    id_ = await served.place()
    waits = []
    for count in (1, 2):
        waiting = agent.call("Alloc.GetAlloc", AllocID=id_, MinQueryIndex=1000)
        waits.append(asyncio.create_task(waiting))
        await served.api.until_waiting(count)

    with pytest.raises(RpcError, match="STREAMS_MAX"):
        await agent.call("Alloc.GetAlloc", AllocID=id_, MinQueryIndex=1000)
    assert (await agent.call("Node.UpdateStatus", Status="ready"))["HeartbeatTTL"]
    assert (
        "STREAMS_MAX"
        in (await served.api.get(f"/v1/client/stats?node_id={NODE_ID}")).text
    )
    for wait in waits:
        wait.cancel()
