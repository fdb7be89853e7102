"""Runs a test on both the fakes and a real single server, to show that they behave alike."""

from types import SimpleNamespace

import pytest

from tests.fakes import FakeAdmin, FakeProposer, FakeReplica
from tests.replication.clusters import in_virtual_time, leader_of, register, running

DEADLINE_S = 5.0


def fake_ports():
    view = FakeReplica()
    proposer = FakeProposer(view)
    admin = FakeAdmin(view, proposer.leadership)
    admin.snapshot_bytes = b"whatever"
    return SimpleNamespace(
        admin=admin,
        proposer=proposer,
        view=view,
        leadership=proposer.leadership,
        watch=view.watch,
    )


def real_ports(server):
    return SimpleNamespace(
        admin=server.administration,
        proposer=server.proposer,
        view=server.replica,
        leadership=server.replica,
        watch=server.watch,
    )


def on_both(story):
    """Turn `story` into a test that runs on the fake and the real server, each with one node."""

    @pytest.mark.parametrize("kind", ["fake", "real"])
    @in_virtual_time
    async def test(kind):
        async with running(1) as cluster:
            real = real_ports(await leader_of(cluster))
            server = real if kind == "real" else fake_ports()
            assert (await register(server)).index
            await story(server)

    return test
