"""Tests the flag `-self` on a machine that runs nodestate's agent."""

import asyncio
import json
import os
import sys
from argparse import Namespace
from contextlib import AsyncExitStack
from uuid import uuid4

import pytest

from nodestate.cli.node import own_node
from nodestate.cli.session import Session
from tests.cli.conftest import CountingIds, run_at
from tests.scripted_server import Answer
from tests.server.api.conftest import NODE_ID, OTHER_ID, SECRET, running_api
from tests.server.api.guarding import NODE_WRITER, READER, guard

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="abstract sockets")
CLOSE = "node eligibility -self -disable"
DRAIN = "node drain -self -enable -detach"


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


@pytest.mark.slow
@pytest.mark.parametrize("names_server", [False, True])
async def test_the_self_flag_is_subject_to_the_callers_acl_token(start, names_server):
    async with running_api(acl_enabled=True) as api:
        token = (await guard(api)).may(nodes=NODE_WRITER)
        address = url_of(api) if names_server else ""
        await start(api)

        for line in (CLOSE, "node status -self", "node drain -self -enable -detach"):
            assert "Permission denied" in (await typed(line, address)).err
            assert NODE_ID in (await typed(f"{line} -token {token}", address)).out


def keep_secret(folder, node_id=NODE_ID, secret=SECRET):
    (folder / "node.json").write_text(json.dumps({"ID": node_id, "SecretID": secret}))


@pytest.fixture
async def guarded(start, tmp_path, monkeypatch):
    """A server with ACLs, and an agent whose data directory is not the usual one."""
    monkeypatch.setattr(own_node, "DATA", tmp_path / "usual")
    async with running_api(acl_enabled=True) as api:
        guarded = await guard(api)
        guarded.node_id, secret = guarded.busy_node()
        keep_secret(tmp_path, guarded.node_id, secret)
        await start(api, guarded.node_id)
        yield guarded


async def test_without_a_token_self_status_and_drain_use_the_nodes_secret(guarded):
    assert "grp" in (await typed("node status -self")).out

    for address in ("", url_of(guarded.api)):
        ran = await typed(DRAIN, address)

        assert (ran.code, "have room is not known" in ran.err) == (0, True)
        drain = guarded.api.proposer.commands[-1]
        assert drain.accessor_id == f"client:{guarded.node_id}"


async def test_a_drain_monitor_with_the_nodes_secret_sees_what_the_drain_waits_for(
    guarded,
):
    api, nodes = guarded.api, guarded.api.replica.state().nodes
    following = asyncio.create_task(typed("node drain -self -enable"))
    await api.until_waiting(3)
    assert any(one.is_draining for one in nodes.values())

    await typed(f"node drain -self -disable -token {guarded.may(nodes=NODE_WRITER)}")

    ran = await following
    assert (ran.code, "was cancelled" in ran.err) == (1, True)
    assert 'In job "team-web@team"' in ran.out
    assert "have stopped" not in ran.out


async def test_a_command_beyond_the_node_secrets_rights_gets_a_hint(guarded):
    for line in (
        "node eligibility -self -enable",
        "node drain -self -disable",
        "node drain -self -plan",
        "node status -self -at 1h",
        "node status -self -at-index 1",
    ):
        assert "may only" in (await typed(line)).hint, line


async def test_a_given_token_wins_over_the_nodes_secret(guarded):
    for ran in (
        await typed(f"{DRAIN} -token {READER}"),
        await run_at("", DRAIN, environment={"NOMAD_ADDR": "", "NOMAD_TOKEN": READER}),
    ):
        assert ("Permission denied" in ran.err, "secret" in ran.hint) == (True, False)


async def test_the_nodes_secret_goes_to_no_other_server(guarded):
    async with running_api(acl_enabled=True) as other:
        await guard(other)  # it would accept the secret

        for address in (url_of(other), f"{url_of(other)},{url_of(guarded.api)}"):
            ran = await run_at("", DRAIN, environment={"NOMAD_ADDR": address})

            assert (ran.code, f"only to {url_of(guarded.api)}" in ran.hint) == (1, True)


async def test_a_secret_that_cannot_be_used_is_named_in_the_hint(guarded, tmp_path):
    keep_secret(tmp_path, str(uuid4()), guarded.busy_node()[1])
    assert "is of another node" in (await typed(DRAIN)).hint

    keep_secret(tmp_path, guarded.node_id, str(uuid4()))
    assert "the token was this node's secret" in (await typed(DRAIN)).hint

    (tmp_path / "node.json").write_text("{")
    assert "node.json is damaged" in (await typed(DRAIN)).hint

    (tmp_path / "node.json").unlink()
    assert "as root" in (await typed(DRAIN)).hint


async def test_an_older_agents_card_without_data_dir_still_finds_the_node_secret(
    guarded, agents, tmp_path
):
    await agents.aclose()
    (tmp_path / "node.toml").touch()
    card = json.loads((tmp_path / own_node.FILE).read_text())
    del card["data_dir"]
    own_node.DATA.mkdir()
    (tmp_path / "node.json").rename(own_node.DATA / "node.json")
    (own_node.DATA / own_node.FILE).write_text(json.dumps(card))
    assert (await typed(DRAIN)).code == 0

    moved = own_node.DATA.rename(tmp_path / "moved")
    assert (await typed(f"{DRAIN} -data-dir {moved}")).code == 0


async def test_with_two_agents_on_a_machine_self_needs_the_data_dir_flag(
    start, api, tmp_path
):
    await api.register()
    await start(api, OTHER_ID)
    await start(api)

    assert "-data-dir" in (await typed(CLOSE)).err
    assert NODE_ID in (await typed(f"{CLOSE} -data-dir {tmp_path}")).out
    assert "No such file" in (await typed(f"{CLOSE} -data-dir {tmp_path}/x")).err


async def test_self_finds_a_stopped_agent_only_if_it_is_installed(
    start, agents, api, tmp_path
):
    await api.register()
    await start(api)
    await agents.aclose()
    assert "client mode" in (await typed(CLOSE, url_of(api))).err

    (tmp_path / "node.toml").touch()

    assert NODE_ID in (await typed(CLOSE)).out


async def test_self_prefers_the_nomad_agent_at_the_given_address(
    start, api, scripted, run
):
    await start(api)
    scripted.on("/v1/agent/self", Answer({"stats": {"client": {"node_id": OTHER_ID}}}))
    scripted.on("/v1/nodes", Answer([]))

    assert OTHER_ID in (await run(CLOSE)).err


@pytest.mark.slow
@pytest.mark.parametrize("line", ["node meta read", "node meta apply rack=r2"])
async def test_node_meta_defaults_to_the_local_node_and_needs_the_callers_token(
    guarded, line
):
    token = guarded.may(nodes=NODE_WRITER)
    refused = await typed(line)
    assert "Permission denied" in refused.err

    for address in ("", url_of(guarded.api)):
        assert (await typed(f"{line} -token {token}", address)).code == 0
    meta = (await guarded.get(f"/v1/node/{guarded.node_id}", token)).json["Meta"] or {}
    assert (meta.get("rack") == "r2") == ("apply" in line)


async def test_node_meta_needs_a_node_id_unless_one_agent_runs_here(start, api):
    assert "required: no agent" in (await typed("node meta read", url_of(api))).err

    await start(api)
    assert "is empty" in (await typed("node meta apply -node-id= a=b", url_of(api))).err
    await start(api, OTHER_ID)

    assert "required: several agents" in (await typed("node meta read")).err
    assert '"web9"' in (await typed("node meta read -node-id web9", url_of(api))).err


async def test_node_meta_asks_for_node_id_if_the_token_lacks_agent_read(start):
    async with running_api(acl_enabled=True) as api:
        token = (await guard(api)).may(nodes=NODE_WRITER)

        ran = await typed(f"node meta read -token {token}", url_of(api))

    assert "-node-id is required" in ran.err


@pytest.mark.parametrize(
    ("answer", "words"),
    [
        (Answer({"stats": {"client": {}}}), "Failed to determine node ID"),
        (Answer({}, status=400), "Error querying agent info"),
    ],
)
async def test_node_meta_reports_other_agent_lookup_errors_as_they_are(
    scripted, run, answer, words
):
    scripted.on("/v1/agent/self", answer)

    assert words in (await run("node meta read")).err


async def test_node_meta_defaults_to_the_node_of_a_nomad_agent(start, scripted, run):
    scripted.on("/v1/agent/self", Answer({"stats": {"client": {"node_id": OTHER_ID}}}))
    scripted.on("/v1/client/metadata", Answer({"Meta": {"rack": "r2"}}))

    assert "r2" in (await run("node meta read")).out


async def test_another_users_agent_is_ignored(start, api, monkeypatch):
    await api.register()
    await start(api)
    monkeypatch.setattr(own_node, "_trusted_users", lambda: {os.geteuid() + 1})

    assert "client mode" in (await typed(CLOSE, url_of(api))).err


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
@pytest.mark.parametrize("owned", [".", own_node.FILE])
async def test_an_agent_card_that_tasks_can_write_supplies_no_address_ca_or_token(
    start, agents, api, tmp_path, owned
):
    await start(api)
    keep_secret(tmp_path)
    (tmp_path / "node.env").touch()
    await agents.aclose()
    os.chown(tmp_path / owned, 12, -1)
    args = Namespace(data_dir=None, address=None)
    args.self = True

    own_node.use_own_node(
        Session(console=None, environment={}, clock=None, ids=None, args=args)
    )

    assert (args.own_node_ids, args.address, args.ca_der) == ([NODE_ID], None, None)
    assert not hasattr(args, "token")


async def test_node_meta_apply_takes_cas_and_a_reason():
    async with running_api() as api:
        index = (await api.register()).index
        line = f"node meta apply -node-id {NODE_ID} -m moved -cas {index}"

        assert (await typed(f"{line} rack=r2", url_of(api))).code == 0
        assert api.proposer.commands[-1].reason == "moved"
        assert "cas conflict" in (await typed(f"{line} rack=r3", url_of(api))).err
