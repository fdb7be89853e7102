"""Runs clusters of real replicas on simulated disks and links, in virtual time."""

import asyncio
import functools
import inspect
from contextlib import asynccontextmanager

from msgspec.structs import replace

from cluster.simulation.sender import registration
from cluster.simulation.servers import SimulatedCluster
from cluster.simulation.storm import SETTINGS
from nodestate.model.command import RaiseVersion
from nodestate.model.node import NodeKey
from nodestate.model.versions import LATEST_VERSION
from nodestate.testing.simulated import loop

KEY = NodeKey("n1")


def in_virtual_time(test):
    """Run an async test on the simulation's event loop."""
    return functools.wraps(test)(lambda **given: loop.run(test(**given)))


def with_cluster(count=3, *, version=LATEST_VERSION, **settings):
    """Run an async test on a cluster in virtual time, once all servers know their leader.

    Besides fixtures, the test may take the arguments `cluster`, `leader` and `follower`.
    """

    def decorate(test):
        asked = inspect.signature(test).parameters

        @in_virtual_time
        @functools.wraps(test)
        async def run(**given):
            async with running(count, version=version, **settings) as cluster:
                await until(lambda: all_know_the_leader(cluster))
                leader = cluster.leader()
                follower = next((s for s in servers(cluster) if s is not leader), None)
                given |= {"cluster": cluster, "leader": leader, "follower": follower}
                await test(**{name: given[name] for name in asked})

        ours = {"cluster", "leader", "follower"}
        run.__signature__ = inspect.Signature(
            [asked[n] for n in asked if n not in ours]
        )
        return run

    return decorate


@asynccontextmanager
async def running(count=3, *, founders=None, version=LATEST_VERSION, **settings):
    """Start the first `founders` servers, by default all, and raise the state version.

    With version 0 nothing is proposed, and the servers have yet to form the cluster.
    """
    cluster = SimulatedCluster(1, count, {**SETTINGS, **settings})
    for name, config in list(cluster.configs.items())[:founders]:
        cluster.configs[name] = replace(config, servers=config.servers[:founders])
        await cluster.start(name)
    try:
        if version:
            leader = await leader_of(cluster)
            raising = RaiseVersion(at_ns=leader.clock.now_ns(), version=version)
            await leader.proposer.propose(raising, deadline_s=3.0)
            await until(
                lambda: all(one.replica.state().version for one in servers(cluster))
            )
        yield cluster
    finally:
        await cluster.stop()


async def until(condition, timeout_s=20.0):
    waited_s = 0.0
    while not condition():
        assert waited_s < timeout_s, "it never came true"
        await asyncio.sleep(0.01)
        waited_s += 0.01


def servers(cluster):
    return list(cluster.servers.values())


async def leader_of(cluster):
    await until(lambda: cluster.leader() is not None)
    return cluster.leader()


def all_know_the_leader(cluster):
    leader = cluster.leader()
    return leader is not None and all(
        server.replica.status().leader_id == leader.server_id
        for server in cluster.servers.values()
    )


def on_leader(cluster):
    return cluster.leader().administration


def register(server, key=KEY, deadline_s=3.0):
    return server.proposer.propose(registration(NodeKey(key)), deadline_s=deadline_s)


def isolate(cluster, server, *, can_hear=False):
    for other in cluster.configs:
        if other != server.server_id:
            cluster.network.cut(server.server_id, other)
            if not can_hear:
                cluster.network.cut(other, server.server_id)
