"""Tests that the longest turn of the event loop spent on node liveness does not
grow with the fleet.
"""

import asyncio
import sys
from pathlib import Path

import pytest

from nodestate import planning
from nodestate.config.settings import ServerConfig
from nodestate.model.outcome import SignsOfLife
from nodestate.server import leader
from nodestate.server.leader.heartbeats import HeartbeatMetrics, Heartbeats
from tests.build import key
from tests.server.leader.living import Living
from tests.server.leader.worlds import World

BATCH_MAX = 4
FOLDERS = tuple(str(Path(one.__file__).parent) for one in (leader, planning))


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    """With these a few dozen nodes are a large fleet."""
    for name in (
        "contacts.NODES_PER_PASS_MAX",
        "heartbeats.MISSED_BATCH_MAX",
        "suspicion.NODES_PER_COMMAND_MAX",
        "doubts.NODES_PER_COMMAND_MAX",
    ):
        monkeypatch.setattr(f"nodestate.server.leader.{name}", BATCH_MAX, raising=False)


class Turns:
    """Counts the calls and lines that the services run in each turn of the event loop."""

    def __init__(self):
        self.longest = 0
        self._count = 0

    def trace(self, frame, _event, _argument):
        if not frame.f_code.co_filename.startswith(FOLDERS):
            return None
        if self._count == 0:
            asyncio.get_running_loop().call_soon(self._end_turn)
        self._count += 1
        return self.trace

    def _end_turn(self):
        self.longest = max(self.longest, self._count)
        self._count = 0


class Term:
    """The services of liveness alone. The nodes in `heard` give signs of life."""

    def __init__(self, world, count):
        self.world = world
        self.heard = list(range(1, count + 1))
        self.tasks = []

    async def begin(self):
        self.beats = Heartbeats(self.world.term(), HeartbeatMetrics(self.world.metrics))
        loops = self.beats.watch_timers, self.beats.run, self.beats.suspicion.run, self.beats.doubts.run  # fmt: skip
        self.tasks = [asyncio.create_task(run()) for run in loops]
        await self.run(1)

    async def run(self, seconds):
        for _ in range(seconds):
            tracer = sys.gettrace()
            sys.settrace(None)  # a report's size is its server's affair
            self.beats.count_signs(SignsOfLife("a", tuple(map(key, self.heard))))
            sys.settrace(tracer)
            await self.world.clock.step(1)
            for _ in range(3):  # each lets a bounded number of turns run
                await self.world.clock.step(0)


async def a_new_leader(term):
    await term.begin()
    assert term.beats.timer_count() == len(term.heard)


async def a_pause(term):
    term.heard = []
    term.world.clock.pause(5)
    await term.world.clock.step(0)
    await term.run(6)
    assert term.world.down() == set()


async def one_death(term):
    term.heard.remove(1)
    await term.run(6)
    assert term.world.down() == {1}


async def a_node_comes_and_one_goes(term):
    term.world.register(999)
    term.world.purge(1)
    await term.run(2)
    assert term.beats.timer_count() == len(term.heard)


async def a_cut_of_all_nodes_and_the_end_of_their_doubt(term):
    term.heard = []
    await term.run(6)
    state = term.world.replica.state()
    assert len(state.doubted_keys) == len(state.nodes)
    await term.run(30)
    assert not state.doubted_keys


async def longest_turn(story, count):
    config = ServerConfig(
        heartbeat_ttl_s_min=3.0, heartbeat_grace_s=1.0, network_doubt_s=5.0
    )
    world = World(config=config)
    await Living(world, None).join(*range(1, count + 1), is_announced=False)
    term = Term(world, count)
    if story is not a_new_leader:
        await term.begin()
    turns = Turns()
    earlier = sys.gettrace()
    sys.settrace(turns.trace)
    try:
        await story(term)
    finally:
        sys.settrace(earlier)
        for task in term.tasks:
            task.cancel()
        await asyncio.gather(*term.tasks, return_exceptions=True)
    return turns.longest


@pytest.mark.sweep
@pytest.mark.parametrize(
    "story",
    [
        a_new_leader,
        a_pause,
        one_death,
        a_node_comes_and_one_goes,
        a_cut_of_all_nodes_and_the_end_of_their_doubt,
    ],
)
async def test_the_longest_event_loop_turn_does_not_grow_with_the_fleet(story):
    small = await longest_turn(story, 5 * BATCH_MAX)
    large = await longest_turn(story, 15 * BATCH_MAX)

    assert 0 < large <= 1.2 * small
