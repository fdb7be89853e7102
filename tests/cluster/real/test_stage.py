"""A short storm on real processes: faults take effect, and nobody is left behind."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from cluster.checkers.replay import check_work
from cluster.fleet import node_id
from cluster.history import Answer, Verb, read_history
from cluster.probe import open_session, wait_for_leader
from cluster.real.act import Act
from cluster.real.site import Site
from cluster.real.stage import ALONE, DOING, NOBODY, Shown, Stage, is_changing, waiters
from cluster.scenario import Scenario, Step, decode_scenario
from cluster.simulation.operations import Follow, Read, Write
from cluster.verdicts import Result
from tests.cluster.running import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("processes")]

SCENARIO = """
name = "a short storm"
duration_ms = 2000
has_jobs = true
workload = { clients = 6, operations_per_s = 150.0, nodes = 12, watchers = 1 }
steps = [
  { at_ms = 300, fault = "kill", target = "leader", for_ms = 300 },
  { at_ms = 400, fault = "pause", target = "follower", for_ms = 200 },
  { at_ms = 1200, fault = "isolate", target = "leader", until = "leader_changed" },
]
"""


async def test_a_short_storm(tmp_path):
    stage = Stage(decode_scenario(SCENARIO), tmp_path)

    history = read_history(await stage.play())

    assert history.remarks == []
    assert [fault.kind for fault in history.faults if not fault.observed] == []
    assert len(history.faults) == 3
    done = [one for one in history.operations if one.answer is Answer.DONE]
    assert len(done) > 20
    assert {one.result for one in check_work(history)} == {Result.HELD}
    assert history.run.healed_ns > 0
    for pid in stage.pids():
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)


async def test_what_cannot_be_done_is_skipped_or_remarked_and_the_rest_goes_on(
    tmp_path, monkeypatch
):
    @asynccontextmanager
    async def broken(act: Act) -> AsyncIterator[None]:
        raise LookupError(act.name)
        yield

    monkeypatch.setitem(DOING, "rolling_restart", broken)
    steps = (
        Step(at_ms=0, fault="wipe"),
        Step(at_ms=0, fault="rolling_restart"),
        Step(at_ms=1, fault="kill", target="minority", for_ms=100),
        Step(at_ms=2, fault="pause", for_ms=100),
    )
    scenario = Scenario(name="alone", servers=1, duration_ms=500, steps=steps)

    history = read_history(await Stage(scenario, tmp_path).play())

    assert [(one.kind, one.skipped) for one in history.faults] == [
        ("wipe", ALONE),
        ("kill", NOBODY),
        ("pause", ""),
    ]
    assert [one.text for one in history.remarks] == ["LookupError('rolling_restart-1')"]


async def test_a_scenario_is_played_to_the_letter(tmp_path):
    steps = (
        Step(at_ms=100, fault="pause", target="server1"),
        Step(at_ms=200, fault="kill", target="server2"),
        Step(at_ms=300, fault="isolate", target="server3"),
        Step(at_ms=800, fault="start"),
        Step(at_ms=900, fault="heal"),
    )
    operations = (
        Write(at_ms=0, op=1, server="server1", node="n1", verb="register"),
        Follow(at_ms=0, op=2, server="server1", node="n1", wait_ms=500),
        Write(at_ms=50, op=3, server="server1", node="n1", verb="close"),
        Read(at_ms=1600, op=4, server="server2", node="n1"),
    )
    scenario = Scenario(
        name="open", duration_ms=1500, steps=steps, operations=operations
    )

    history = read_history(await Stage(scenario, tmp_path).play())

    assert history.remarks == []
    asked = sorted(history.operations, key=lambda one: one.called_ns)
    assert [(one.client, one.verb, one.server) for one in asked] == [
        ("op1", Verb.REGISTER, "server1"),
        ("op3", Verb.CLOSE, "server1"),
        ("op4", Verb.READ, "server2"),
    ]
    assert {one.node for one in asked} == {node_id(1)}
    assert asked[2].called_ns >= 1_600_000_000
    assert {one.client for one in history.watches} == {"op2"}
    faults = {fault.kind: fault for fault in history.faults}
    assert faults.keys() == {step.fault for step in steps}
    for kind in ("pause", "kill", "isolate"):
        assert faults[kind].ended_ns >= 1_500_000_000
    assert faults["start"].observed == "for server2"
    assert "server3>server1" in faults["heal"].observed
    assert faults["heal"].ended_ns < 1_500_000_000


def test_only_what_is_of_one_index_has_to_be_the_same():
    before, after = Shown(200, "7", b"a"), Shown(200, "8", b"b")

    assert is_changing([before, after, after])
    assert not is_changing([after, after])
    assert not is_changing([after, before, after._replace(body=b"c")])


async def test_a_parked_read_is_counted_until_its_client_has_gone(tmp_path):
    site = Site(tmp_path, count=1, settings={}, seed=1)
    await site.start()
    try:
        async with open_session() as session:
            await wait_for_leader(session, site.files, within_s=30.0)

            async def has_waiters() -> bool:
                return bool(await waiters(session, site.members))

            async def has_none() -> bool:
                return not await has_waiters()

            url = f"{site.members[0].url}/v1/nodes?index=1000000&wait=60s"
            reading = asyncio.create_task(session.get(url))
            await wait_until(has_waiters)
            reading.cancel()
            await wait_until(has_none)
    finally:
        await site.stop()
