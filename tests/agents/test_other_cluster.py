"""A node's calls to its servers' address, when another cluster answers there."""

from types import SimpleNamespace

import pytest

from nodestate.agents.host.known_servers import KnownServers
from nodestate.agents.identities import Identity
from nodestate.agents.links import HttpLink
from nodestate.client import ONCE, Client
from nodestate.errors import UnreachableError
from nodestate.jobspec.agent_support import OWN_BUILD
from nodestate.wire.nodes import ClusterListed, NodeWritten
from tests.agents.cluster import FakeClient
from tests.api.conftest import NODE_ID, SECRET
from tests.api.leading import leading_api
from tests.build import node_body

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
async def test_another_cluster_is_unreachable(other, call):
    with pytest.raises(UnreachableError, match="another cluster"):
        await CALLS[call](other.link())

    assert not other.api.replica.state().nodes


@pytest.mark.parametrize("call", ["register", "heartbeat"])
@pytest.mark.parametrize("secret", [SECRET, NODE_ID])
async def test_another_cluster_is_followed_if_it_knows_the_secret(other, call, secret):
    await other.api.register(Attributes=BODY["Attributes"], SecretID=secret)

    if secret == SECRET:
        assert (await CALLS[call](other.link())).cluster.id == "other"
    else:
        with pytest.raises(UnreachableError):
            await CALLS[call](other.link())


async def test_only_its_own_join_token_takes_a_node_into_another_cluster():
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


@pytest.mark.parametrize(
    ("node_id", "given", "is_bound"),
    [(NODE_ID, "old", True), (NODE_ID, "new", False), ("new", "old", False)],
)
async def test_the_next_agent_of_the_node_stays_with_its_cluster_at_the_old_address(
    node_id, given, is_bound
):
    kept = b'{"node_id": "%s", "given": ["old", "older"], "cluster": {}, "joined_id": "ours"}'
    store = SimpleNamespace(read=lambda _: kept % NODE_ID.encode())
    client = FakeClient(None, given)
    machine = SimpleNamespace(store=store, node_id=node_id)

    await KnownServers([HttpLink(client)], None, machine, learns=False).load()

    assert getattr(client, "joined_id", "") == ("ours" if is_bound else "")
