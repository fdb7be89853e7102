"""Tests that a leader's and a follower's answers have every field that Nomad's
command line reads.
"""

import asyncio
import json
from hashlib import sha256

import pytest
from msgspec.structs import replace

from nodestate.interfaces import ServerAddress
from nodestate.model.command import ReportAllocations
from tests.planning.clusters import Cluster
from tests.server.api.commands import READ_NEW, READ_OLD, TOOLS, drain
from tests.server.api.conftest import NODE_ID, OTHER_ID, SECRET
from tests.server.api.working import add_node, schedule, submit
from tests.waiting import DEADLINE_S

OTHER_SERVER = ServerAddress("server2", "127.0.0.1:5647", "127.0.0.1:5646")
DIGEST = sha256(SECRET.encode()).digest()
REQUESTS_MAX = 20
"""Of a loop that waits: one that does not wait makes thousands."""

TYPES = {"str": str, "int": int, "bool": bool, "map": dict, "list": list, "time": str}


class Moving(Cluster):
    """The leader and the agents behind an API: entries wake whoever waits."""

    def __init__(self, api):
        super().__init__(state=api.replica.state(), now_ns=api.clock.now_ns())
        self._replica = api.replica

    def apply(self, command):
        if isinstance(command, ReportAllocations):
            own = [replace(one, secret_sha256=DIGEST) for one in command.reports]
            command = replace(command, reports=tuple(own))
        self.entries.append(command)
        outcome = self._replica.apply(command)
        self.index = self._replica.applied_index()
        return outcome


@pytest.fixture(params=["leader", "follower"])
async def busy(api, request):
    """A node without resources beside one that runs a job, asked of either server."""
    await add_node(api)
    await api.register("0a1b2c3d-0000-4000-8000-000000000000", Name="bare")
    await submit(api)
    schedule(api)
    Moving(api).obey()
    api.leadership.addresses = (*api.leadership.addresses, OTHER_SERVER)
    if request.param == "follower":
        api.leadership.lose("server2")
    return api


def places(api):
    """Return what the words in braces stand for."""
    (allocation,) = api.replica.state().allocations.values()
    return {
        "node": NODE_ID,
        "prefix": NODE_ID[:8],
        "alloc": allocation.id,
        "eval": allocation.eval_id,
    }


def filled(value, words):
    """Put what there is in the place of each word, in texts however deep."""
    text = json.dumps(value)
    for word, meant in words.items():
        text = text.replace(f"{{{word}}}", meant)
    return json.loads(text)


def found(value, path):
    """Yield what stands at a path; nothing where something on the way is null."""
    if not path or path == [""]:
        yield value
    elif value is not None:
        head, *rest = path
        if head != "*":
            yield from found(value.get(head), rest)
        else:
            inner = value.values() if isinstance(value, dict) else value
            for each in inner:
                yield from found(each, rest)


def misfits(shown, reads):
    """Yield each field that the command could not read."""
    for field in reads.split():
        path, _, named = field.rpartition(":")
        kind = TYPES[named.rstrip("!")]
        values = list(found(shown, path.split(".")))
        if named.endswith("!") and not values and "*" not in path:
            yield f"{path} is not there"
        for value in values:
            is_missing = value is None and not named.endswith("!")
            is_other = isinstance(value, bool) and kind is int
            if not is_missing and (is_other or not isinstance(value, kind)):
                yield f"{path} is {value!r}"


async def play(api, step):
    words = places(api)
    path, body = filled(step.path, words), filled(step.body, words)
    answer = await api.ask(step.method, path, body)
    said = f"{step.method} {path}: {answer.status} {answer.text[:200]}"
    assert answer.status == step.status, said
    if step.text is not None:
        assert answer.text == step.text, said
    elif step.status == 200:
        assert list(misfits(answer.json, step.reads)) == [], said
    return answer


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("command", TOOLS)
async def test_each_cli_command_finds_the_fields_that_it_reads(busy, command):
    for step in TOOLS[command]:
        await play(busy, step)


async def test_a_node_without_resources_crashes_no_command(busy):
    node = await busy.read("0a1b2c3d-0000-4000-8000-000000000000")

    for step in (READ_OLD, READ_NEW):
        assert list(misfits(node, step.reads)) == []


async def test_the_leader_is_one_of_the_members(busy):
    """`server members` marks the row whose address and port are the leader's."""
    leader = (await busy.get("/v1/status/leader")).json
    members = (await busy.get("/v1/agent/members")).json["Members"]

    rows = [f"{member['Addr']}:{member['Tags']['port']}" for member in members]
    assert rows.count(leader) == 1


# Monitors


async def follow_node(api, index):
    """Wait as the monitor does until the drain is over; return whether it was, each time."""
    is_draining = []
    while len(is_draining) < REQUESTS_MAX:
        answer = await api.get(f"/v1/node/{NODE_ID}?index={index}&stale=")
        index = answer.index
        strategy = answer.json["DrainStrategy"]
        is_draining.append(strategy is not None)
        if strategy is None:
            return is_draining
        assert strategy["ForceDeadline"].endswith("Z")
    raise AssertionError("it asks without waiting")


async def follow_allocations(api):
    """Wait as the monitor does until nothing runs; return how often it asked."""
    query = "stale="
    for count in range(1, REQUESTS_MAX):
        answer = await api.get(f"/v1/node/{NODE_ID}/allocations?{query}")
        query = f"index={answer.index}&stale="
        if not any(
            one["ClientStatus"] in {"pending", "running"}
            for one in answer.json
            if one["Job"]["Type"]
        ):
            return count
    raise AssertionError("it asks without waiting")


@pytest.mark.sweep
@pytest.mark.parametrize("is_late", [False, True], ids=["-enable", "-monitor"])
async def test_a_drain_monitor_ends_with_the_drain(busy, is_late):
    """Both of its loops do; `-monitor` begins at the index of a read, not of the write."""
    await add_node(busy, OTHER_ID)
    begun = await play(busy, drain({"Deadline": 3_600_000_000_000}))
    assert begun.index == begun.json["NodeModifyIndex"]
    index = (await busy.get(f"/v1/node/{NODE_ID}")).index if is_late else begun.index

    async with asyncio.timeout(DEADLINE_S), asyncio.TaskGroup() as loops:
        node = loops.create_task(follow_node(busy, index))
        allocations = loops.create_task(follow_allocations(busy))
        await busy.until_waiting(2)
        Moving(busy).rest()

    assert node.result()[-1] is False
    assert allocations.result() > 1


async def test_a_drain_monitor_ends_when_there_is_nothing_to_drain(busy):
    """The drain may be over before the monitor first asks."""
    await busy.ask("DELETE", "/v1/job/web?purge=true")
    Moving(busy).rest()
    begun = await play_drain_of_idle_node(busy)
    Moving(busy).rest()

    async with asyncio.timeout(DEADLINE_S):
        assert await follow_node(busy, begun.index) == [False]
        assert await follow_allocations(busy) == 1


async def play_drain_of_idle_node(api):
    body = {"DrainSpec": {"Deadline": 3_600_000_000_000}}
    return await api.put(f"/v1/node/{NODE_ID}/drain", body)
