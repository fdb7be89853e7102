"""Tests that whoever follows the history gets each entry or is told of a gap, whatever a server lacks."""

import asyncio
import json

import pytest
from msgspec.structs import replace

from cluster.simulation.sender import DirectCall, serve_route
from nodestate.history import copying
from nodestate.wire.problems import ProblemError
from tests.build import key
from tests.replication.clusters import leader_of, register, servers, with_cluster

ON = {"history_enabled": True, "snapshot_entries": 10, "snapshot_tail_entries": 1}
PATIENCE_S = 60.0


async def write(cluster, numbers):
    """Register nodes, and return the indexes of those entries, the newest first."""
    leader, indexes = await leader_of(cluster), []
    for number in numbers:
        await register(leader, key(number))
        indexes.insert(0, leader.replica.state().nodes[key(number)].modify_index)
    return indexes


async def first_answer(server, after_index):
    """Ask as often as the server says 503, and return the indexes and gaps of its answer."""
    query = f"kind=node&per_page=200&after_index={after_index}"
    async with asyncio.timeout(PATIENCE_S):
        while True:
            try:
                reply = await serve_route("history.list", DirectCall(server, "", query))
            except ProblemError as error:
                if error.problem.status != 503:
                    raise
                await asyncio.sleep(0.05)
            else:
                page = json.loads(reply.body.plain)
                gaps = [(one["FirstIndex"], one["LastIndex"]) for one in page["Gaps"]]
                return [one["Index"] for one in page["Entries"]], gaps


def delay_copies(monkeypatch, seconds):
    """Let the first requests for copies fail, as they do while the peers are out of reach."""
    copy_from, until_s = copying._copy_from, asyncio.get_running_loop().time() + seconds

    async def copy_later(*arguments):
        if asyncio.get_running_loop().time() >= until_s:
            await copy_from(*arguments)

    monkeypatch.setattr(copying, "_copy_from", copy_later)


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["lag", "wipe", "wipe and restart", "history off"])
@with_cluster(**ON)
async def test_a_follower_gets_the_entries_that_its_server_has_yet_to_copy(
    cluster, follower, monkeypatch, cause
):
    name = follower.server_id
    position, *_ = await write(cluster, range(3))
    cluster.kill(name, has_power_loss=False)
    if cause.startswith("wipe"):
        cluster.wipe(name)
    if cause == "history off":
        cluster.configs[name] = replace(follower.config, history_enabled=False)
        await cluster.start(name)
    written = await write(cluster, range(3, 35))
    delay_copies(monkeypatch, 3.0)
    if cause == "wipe and restart":
        await cluster.start(name)
    if cause in {"wipe and restart", "history off"}:
        await asyncio.sleep(1.0)
        cluster.kill(name, has_power_loss=False)
        cluster.configs[name] = follower.config

    back = await cluster.start(name)

    assert await first_answer(back, position) == (written, [])


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["copies fail", "no peer has them"])
@with_cluster(**ON)
async def test_a_follower_is_told_of_the_entries_that_its_server_cannot_copy(
    cluster, follower, monkeypatch, cause
):
    position, *_ = await write(cluster, range(3))
    cluster.kill(follower.server_id, has_power_loss=False)
    cluster.wipe(follower.server_id)
    written = await write(cluster, range(3, 35))
    if cause == "copies fail":
        delay_copies(monkeypatch, 2 * PATIENCE_S)
    else:
        for history in (one.services.history for one in servers(cluster)):
            await history.save(written[0])
            await history._drop_oldest(len(history.spans))

    back = await cluster.start(follower.server_id)
    told, ((first, last),) = await first_answer(back, position)

    assert first == position + 1
    assert told == [one for one in written if one > last]
