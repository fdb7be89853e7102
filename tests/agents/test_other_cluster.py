"""Tests what a node does when a different cluster answers at the address of its servers."""

import json
from types import SimpleNamespace

import pytest

from nodestate.agents.host.known_servers import KnownServers
from nodestate.agents.identities import Identity
from nodestate.agents.links import HttpLink
from nodestate.client import ONCE, Client
from nodestate.errors import ResponseError, UnreachableError
from nodestate.model.node import OWN_BUILD
from nodestate.wire.nodes import ClusterListed, NodeWritten
from tests.build import node_body
from tests.server.api.conftest import NODE_ID, SECRET
from tests.server.api.leading import leading_api

BODY = node_body(ID=NODE_ID, Attributes={"nomad.version": OWN_BUILD}, Drivers={})
NODE = Identity(number=0, node_id=NODE_ID, secret_id=SECRET, name="alpha", node=BODY)
CALLS = {
    "register": lambda link: link.register(NODE, "initializing", 0),
    "heartbeat": lambda link: link.heartbeat(NODE, "ready"),
    "pull": lambda link: link.pull(NODE, 0, "", {}),
    "names": lambda link: link.look_up(NODE, {"web": 0}, 0),
}


@pytest.fixture
async def other():
    """Yield another cluster, and how to get a link of a node that has joined "ours"."""

    def link_to():
        link = HttpLink(client)
        known = KnownServers([link], None, None, learns=False)
        known.hear(NodeWritten(cluster=ClusterListed(id="ours")))
        return link

    async with (
        leading_api() as api,
        Client(f"127.0.0.1:{api.port}", retries=ONCE) as client,
    ):
        api.admin.cluster_id = "other"
        yield SimpleNamespace(api=api, link=link_to)


@pytest.mark.parametrize("call", CALLS)
async def test_a_server_of_another_cluster_counts_as_unreachable(other, call):
    with pytest.raises(UnreachableError, match="another cluster"):
        await CALLS[call](other.link())

    assert not other.api.replica.state().nodes


@pytest.mark.parametrize("call", ["register", "heartbeat"])
@pytest.mark.parametrize("secret", [SECRET, NODE_ID])
async def test_an_agent_accepts_another_cluster_only_if_that_cluster_has_the_nodes_secret(
    other, call, secret
):
    await other.api.register(Attributes=BODY["Attributes"], SecretID=secret)

    if secret == SECRET:
        assert (await CALLS[call](other.link())).cluster.id == "other"
    else:
        with pytest.raises(UnreachableError):
            await CALLS[call](other.link())


async def test_a_node_joins_another_cluster_with_that_clusters_join_token_not_the_old_one():
    async with (
        leading_api(acl_enabled=True) as api,
        Client(f"127.0.0.1:{api.port}", retries=ONCE) as client,
    ):
        api.admin.cluster_id = "other"
        admin = await client.acl.bootstrap()
        async with Client(client.addresses, token=admin.secret_id) as manager:
            token, _ = await manager.join_tokens.create()
        client.stay_with("ours")

        with pytest.raises(UnreachableError, match="join token"):
            await CALLS["register"](HttpLink(client, "of-the-old-cluster"))
        written = await CALLS["register"](HttpLink(client, token.secret.reveal()))

    assert written.cluster.id == "other"


@pytest.mark.sweep
@pytest.mark.parametrize("has_acls", [False, True])
@pytest.mark.parametrize("changed", ["", "node", "address"])
async def test_a_restarted_agent_joins_another_open_cluster_only_with_a_new_id_or_address(
    changed, has_acls
):
    async with (
        leading_api(acl_enabled=has_acls) as api,
        Client(f"127.0.0.1:{api.port}", retries=ONCE) as client,
    ):
        api.admin.cluster_id = "other"
        link = HttpLink(client)
        kept = {
            "node_id": "old" if changed == "node" else NODE_ID,
            "given": ["old" if changed == "address" else link.address, "older"],
            "cluster": {},
            "joined_id": "ours",
        }
        store = SimpleNamespace(read=lambda _: json.dumps(kept).encode())
        machine = SimpleNamespace(store=store, node_id=NODE_ID, boot_id="boot")
        await KnownServers([link], None, machine, learns=False).load()

        if changed and not has_acls:
            assert (await CALLS["register"](link)).cluster.id == "other"
        else:
            with pytest.raises(
                ResponseError if changed == "node" else UnreachableError
            ):
                await CALLS["register"](link)
