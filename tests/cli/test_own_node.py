"""`-self` on a machine with nodestate's agent."""

import os
import sys
from argparse import Namespace
from contextlib import AsyncExitStack
from uuid import uuid4

import pytest

from nodestate.cli.node import own_node
from nodestate.cli.session import Session
from tests.api.conftest import NODE_ID, OTHER_ID, running_api
from tests.api.guarding import NODE_WRITER, guard
from tests.cli.conftest import CountingIds, run_at
from tests.scripted_server import Answer

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="abstract sockets")
CLOSE = "node eligibility -self -disable"


@pytest.fixture
async def agents():
    async with AsyncExitStack() as stack:
        yield stack


@pytest.fixture
def start(agents, monkeypatch, tmp_path):
    monkeypatch.setattr(own_node, "PREFIX", str(uuid4()))
    monkeypatch.setattr(own_node, "CONFIG", str(tmp_path / "node.toml"))
    monkeypatch.setattr(own_node, "DATA", tmp_path)
    args = Namespace(data_dir=tmp_path)
    session = Session(
        console=None, environment={}, clock=None, ids=CountingIds(), args=args
    )

    def start(api, node_id=NODE_ID):
        links = [Namespace(address=url_of(api))]
        return own_node.announce(session, node_id, links, agents)

    return start


def url_of(api):
    return f"http://127.0.0.1:{api.port}"


def typed(line, address=""):
    return run_at(address, line, environment={"NOMAD_ADDR": ""})


@pytest.mark.parametrize("names_server", [False, True])
async def test_the_callers_token_decides(start, names_server):
    async with running_api(acl_enabled=True) as api:
        token = (await guard(api)).may(nodes=NODE_WRITER)
        address = url_of(api) if names_server else ""
        await start(api)

        for line in (CLOSE, "node status -self", "node drain -self -enable -detach"):
            assert "Permission denied" in (await typed(line, address)).err
            assert NODE_ID in (await typed(f"{line} -token {token}", address)).out


async def test_of_two_agents_the_data_directory_chooses(start, api, tmp_path):
    await api.register()
    await start(api, OTHER_ID)
    await start(api)

    assert "-data-dir" in (await typed(CLOSE)).err
    assert NODE_ID in (await typed(f"{CLOSE} -data-dir {tmp_path}")).out
    assert "No such file" in (await typed(f"{CLOSE} -data-dir {tmp_path}/x")).err


async def test_a_stopped_agent_counts_only_if_installed(start, agents, api, tmp_path):
    await api.register()
    await start(api)
    await agents.aclose()
    assert "client mode" in (await typed(CLOSE, url_of(api))).err

    (tmp_path / "node.toml").touch()

    assert NODE_ID in (await typed(CLOSE)).out


async def test_an_agent_of_nomad_that_is_named_comes_first(start, api, scripted, run):
    await start(api)
    scripted.on("/v1/agent/self", Answer({"stats": {"client": {"node_id": OTHER_ID}}}))
    scripted.on("/v1/nodes", Answer([]))

    assert OTHER_ID in (await run(CLOSE)).err


async def test_another_users_agent_is_ignored(start, api, monkeypatch):
    await api.register()
    await start(api)
    monkeypatch.setattr(own_node, "_trusted_users", lambda: {os.geteuid() + 1})

    assert "client mode" in (await typed(CLOSE, url_of(api))).err


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
@pytest.mark.parametrize("owned", [".", own_node.FILE])
async def test_a_card_that_tasks_can_write_names_no_server(
    start, agents, api, tmp_path, owned
):
    await start(api)
    (tmp_path / "node.env").touch()
    await agents.aclose()
    os.chown(tmp_path / owned, 12, -1)
    args = Namespace(data_dir=None, address=None)
    args.self = True

    own_node.use_own_node(
        Session(console=None, environment={}, clock=None, ids=None, args=args)
    )

    assert (args.own_node_ids, args.address, args.ca_der) == ([NODE_ID], None, None)
