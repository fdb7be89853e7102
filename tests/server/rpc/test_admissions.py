"""Tests which nodes get the tokens of their tasks, also through the upgrade from
state version 5.
"""

import asyncio
import hmac
from base64 import urlsafe_b64encode

import pytest

from nodestate.errors import RpcError
from nodestate.formats.secret import Secret
from nodestate.fsm.snapshot import encode_pieces
from nodestate.fsm.state import State
from nodestate.model.acl import MANAGEMENT, secret_digest
from nodestate.model.command import AdmitAgents, RaiseVersion
from nodestate.model.settings import VERSION, StateVersion
from nodestate.model.versions import LATEST_VERSION
from nodestate.server.api.call import HttpCall
from nodestate.tls.contexts import Holder
from tests.build import node_body
from tests.fakes import as_old_release
from tests.fsm.acls import new_token, put_tokens
from tests.fsm.test_restores import restoring
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID, SECRET, UNKNOWN_ID
from tests.server.api.guarding import KINDS, NODE_WRITER, OTHER_SECRET, Guarded
from tests.server.api.working import DRIVERS, ROOM
from tests.server.rpc.test_task_tokens import jwt

MANAGER = KINDS["management"]
VARIABLE = "/v1/var/nomad/jobs/web"
OF_NOMAD = {"nomad.revision": "abc"}
AGENT, PERSON, UNNAMED = "client.global.nomad", "cli.global.nomad", "web1.example"


def node(secret=SECRET, **attributes):
    body = node_body(SecretID=secret, NodeResources=ROOM, Drivers=DRIVERS)
    return body | {"Attributes": body["Attributes"] | attributes}


def from_secret(allocation_id, secret=SECRET, form="task1"):
    """Return what a node can compute by itself: the token of state version 5."""
    signed = f"{form}.{allocation_id}.YXBw"
    signature = hmac.digest(secret_digest(secret), signed.encode(), "sha256")
    return f"{signed}.{urlsafe_b64encode(signature).rstrip(b'=').decode()}"


class Site(Guarded):
    """A server with ACLs and no node yet; `writer` is a token with `node:write`."""

    def __init__(self, served, version):
        super().__init__(served.api)
        self.served, self.state = served, served.api.replica.state()
        self.state.settings[VERSION] = StateVersion(number=version)
        self.apply(put_tokens(new_token(6, type=MANAGEMENT, policies=None)))
        self.writer = self.may(nodes=NODE_WRITER)

    async def connect(self, name=None, secret=SECRET):
        tls = name and self.served.context(dns_names=(name,))
        return await self.served.connect(secret=secret, tls=tls)

    async def add_node(self, secret=SECRET, **attributes):
        body = {"Node": node(secret, **attributes)}
        with as_old_release():
            assert (await self.put("/v1/nodes", self.writer, body)).status == 200

    async def place(self):
        with as_old_release():
            await self.put(VARIABLE, MANAGER, {"Items": {"a": "b"}})
            await self.run_job("web")
        return self.allocation_of("web")

    async def status(self, token):
        """Return the status of a read of the job's variable, after any wait."""
        reading = asyncio.create_task(self.get(VARIABLE, token))
        while not reading.done():
            await self.api.clock.step(0.1)
        return (await reading).status

    def upgrade(self):
        self.apply(RaiseVersion(at_ns=1, version=LATEST_VERSION))


@pytest.fixture
def site(serve, with_tls):
    async def start(*, has_tls=True, version=LATEST_VERSION):
        return Site(await (with_tls if has_tls else serve)(acl_enabled=True), version)

    return start


async def tokens(agent, id_, **more):
    found = (await agent.call("Alloc.GetAllocs", AllocIDs=[id_], **more))["Allocs"]
    return [token for one in found for token in one["SignedIdentities"].values()]


@pytest.mark.sweep
@pytest.mark.parametrize("name", [None, PERSON, UNNAMED])
async def test_a_node_registered_with_node_write_gets_no_task_token_and_no_variable(
    site, name
):
    site = await site(has_tls=name is not None)
    await site.add_node(**OF_NOMAD)
    id_, agent = await site.place(), await site.connect(name)

    await agent.call("Node.Register", Node=node(**OF_NOMAD) | {"CreateIndex": 0})
    await agent.call("Node.UpdateStatus", Status="ready")

    assert await tokens(agent, id_) == []
    for token in (SECRET, from_secret(id_), from_secret(id_, form="task2")):
        assert await site.status(token) == 403
        assert (await site.get("/v1/vars", token)).status == 403
        with pytest.raises(RpcError):
            await agent.call("Variables.Read", AuthToken=token, Path="nomad/jobs/web")


@pytest.mark.slow
@pytest.mark.parametrize("name", [PERSON, AGENT])
async def test_a_callers_token_is_forwarded_only_to_a_holder_of_an_agent_certificate(
    site, name
):
    site = await site()
    await site.add_node(**OF_NOMAD)
    agent = await site.connect(name)
    await agent.call("Node.Register", Node=node(**OF_NOMAD))

    await site.get(f"/v1/client/stats?node_id={NODE_ID}", MANAGER)

    ((_, asked),) = agent.asked
    assert (MANAGER in asked.values()) is (name == AGENT)


@pytest.mark.parametrize("is_manager", [False, True])
async def test_without_tls_only_an_agent_with_a_management_token_gets_task_tokens(
    site, is_manager
):
    site = await site(has_tls=False)
    agent = await site.connect()

    token = MANAGER if is_manager else site.writer
    await agent.call("Node.Register", Node=node(), AuthToken=token)

    assert len(await tokens(agent, await site.place())) == is_manager


async def test_an_agent_is_sent_a_token_that_it_could_not_compute(site):
    site = await site()
    agent = await site.connect(AGENT)
    await agent.call("Node.Register", Node=node())
    id_ = await site.place()

    (token,) = await tokens(agent, id_)

    assert await site.status(token) == 200
    assert await site.status(from_secret(id_)) == 403
    assert await site.status(from_secret(id_, form="task2")) == 403
    index = site.api.replica.applied_index()
    assert await tokens(agent, id_) == [token]
    assert site.api.replica.applied_index() == index


async def test_reusing_a_purged_nodes_id_gives_no_task_tokens(site):
    site = await site(has_tls=False)
    agent = await site.connect()
    await agent.call("Node.Register", Node=node(), AuthToken=MANAGER)
    id_ = await site.place()
    (token,) = await tokens(agent, id_)
    site.state.put_at(State.nomad_task_tokens, id_, {"app": Secret("eyJ.of.nomad")})

    await site.put(f"{NODE_PATH}/purge", site.writer)
    await site.add_node(OTHER_SECRET)

    assert await tokens(await site.connect(secret=OTHER_SECRET), id_) == []
    assert await site.status(token) == 403
    assert await site.status(from_secret(id_, OTHER_SECRET)) == 403


async def test_an_old_task_token_stays_void_when_another_agent_reuses_the_node_id(site):
    site = await site()
    first, second = [await site.connect(AGENT, one) for one in (SECRET, OTHER_SECRET)]
    await first.call("Node.Register", Node=node())
    id_ = await site.place()
    (token,) = await tokens(first, id_)

    await site.put(f"{NODE_PATH}/purge", site.writer)
    await second.call("Node.Register", Node=node(OTHER_SECRET))

    assert await site.status(token) == 403
    assert await site.status(*await tokens(second, id_)) == 200


async def test_a_late_admission_changes_no_key_and_admits_no_other_secret(site):
    site = await site(has_tls=False)
    await site.add_node(OTHER_SECRET)
    shown = dict.fromkeys(site.state.nodes, secret_digest(SECRET))

    for task_key in (b"first", b"second"):
        site.apply(AdmitAgents(at_ns=1, secrets_sha256=shown, task_key=task_key))

    assert ([*site.state.task_keys.values()], site.state.admissions) == ([b"first"], {})


@pytest.mark.parametrize("holder", Holder)
async def test_a_node_registered_over_http_gets_task_tokens_only_with_an_agent_certificate(
    site, monkeypatch, holder
):
    site = await site(has_tls=False)
    monkeypatch.setattr(HttpCall, "certificate_holder", lambda _: holder)
    await site.add_node()

    sent = await tokens(await site.connect(), await site.place())

    assert len(sent) == (holder is Holder.AGENT)


async def test_a_nomad_jwt_works_after_the_upgrade_before_its_agent_connects(site):
    site = await site(has_tls=False, version=5)
    await site.add_node(**OF_NOMAD)
    id_ = await site.place()
    site.state.put_at(State.nomad_task_tokens, id_, {"app": Secret(jwt(id_))})

    site.upgrade()

    assert await site.status(jwt(id_)) == 200


@pytest.mark.slow
async def test_a_wait_that_began_under_a_purged_node_gets_no_tokens(site):
    site = await site()
    await site.add_node(OTHER_SECRET)
    id_, person = await site.place(), await site.connect(PERSON, OTHER_SECRET)
    index = site.api.replica.applied_index()
    waiting = asyncio.create_task(tokens(person, id_, MinQueryIndex=index))
    await site.api.until_waiting()

    await site.put(f"{NODE_PATH}/purge", site.writer)
    agent = await site.connect(AGENT)
    await agent.call("Node.Register", Node=node())
    assert await tokens(agent, id_)
    await agent.call("Node.UpdateAlloc", Alloc=[{"ID": id_, "ClientStatus": "running"}])

    assert await waiting == []


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "attributes"), [(AGENT, {}), (UNNAMED, OF_NOMAD), (None, OF_NOMAD)]
)
async def test_a_token_of_state_5_is_valid_once_the_agent_is_admitted(
    site, name, attributes
):
    site = await site(has_tls=name is not None, version=5)
    await site.add_node(**attributes)
    id_, agent = await site.place(), await site.connect(name)
    assert b"task_keys" not in next(encode_pieces(site.state))

    site.upgrade()

    assert await tokens(agent, id_) == [from_secret(id_)]
    assert await site.status(from_secret(id_)) == 200
    await site.run_job("later")
    later = site.allocation_of("later")
    assert await tokens(agent, later) not in ([], [from_secret(later)])
    assert (await site.get("/v1/vars", from_secret(later))).status == 403


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "attributes"), [(PERSON, OF_NOMAD), (UNNAMED, {}), (None, {})]
)
async def test_the_upgrade_voids_task_tokens_of_a_node_registered_with_node_write(
    site, name, attributes
):
    site = await site(has_tls=name is not None, version=5)
    await site.add_node(**attributes)
    id_, agent = await site.place(), await site.connect(name)
    assert await site.status(from_secret(id_)) == 200

    site.upgrade()
    await agent.call("Node.Register", Node=node(**OF_NOMAD))

    assert await site.status(from_secret(id_)) == 403
    assert await tokens(agent, id_) == []


@pytest.mark.slow
@pytest.mark.parametrize("version", [5, 6])
async def test_a_token_outlasts_a_restore_into_a_new_cluster(site, version):
    old, new = await site(has_tls=False, version=version), await site(has_tls=False)
    agent = await old.connect()
    with as_old_release():
        await agent.call("Node.Register", Node=node(**OF_NOMAD), AuthToken=MANAGER)
        id_ = await old.place()
        (token,) = await tokens(agent, id_)

    for command in restoring(old.state):
        new.apply(command)
    new.upgrade()

    assert await tokens(await new.connect(), id_) == [token]
    assert (await new.get("/v1/vars", token)).each("Path") == ["nomad/jobs/web"]


async def test_without_acls_an_rpc_caller_with_the_nodes_secret_gets_task_tokens(
    served,
):
    await served.api.register(NodeResources=ROOM, Drivers=DRIVERS)
    id_, agent = await served.place(), await served.connect(NODE_ID)

    (token,) = await tokens(agent, id_)

    assert (await agent.call("Variables.List", AuthToken=token))["Data"] == []
    for other in (SECRET, from_secret(id_)):
        with pytest.raises(RpcError, match="Permission denied"):
            await agent.call("Variables.List", AuthToken=other)


# nodestate's own agent, over HTTP

OF_OURS = {"nodestate.features": "identity,templates"}


async def asks_for_tokens(site, id_, secret=SECRET, path=NODE_PATH):
    body = {"SecretID": secret, "AllocID": id_}
    return await site.api.put(f"{path}/task-tokens", body)


@pytest.mark.parametrize("is_manager", [False, True])
async def test_our_agent_lists_identity_only_if_it_gets_tokens(site, is_manager):
    site = await site(has_tls=False)
    body = {"Node": node(**OF_OURS)}

    await site.put("/v1/nodes", MANAGER if is_manager else site.writer, body)
    await site.api.put("/v1/nodes", body)  # by its own secret, as after a restart
    answer = await asks_for_tokens(site, await site.place())

    listed = (await site.get(NODE_PATH, MANAGER)).json["Attributes"]
    assert listed["nodestate.features"] == "identity," * is_manager + "templates"
    assert answer.status == (200 if is_manager else 403)
    if is_manager:
        assert answer.headers["cache-control"] == "no-store"
        assert await site.status(answer.json["Tokens"]["app"]) == 200


async def test_a_join_secret_gives_no_identity_to_a_node_that_exists(site):
    site = await site(has_tls=False)
    await site.add_node(**OF_OURS)
    body = {"Node": node(**OF_OURS), "JoinSecret": "0" * 32}

    assert (await site.api.put("/v1/nodes", body)).status == 200

    listed = (await site.get(NODE_PATH, MANAGER)).json["Attributes"]
    assert listed["nodestate.features"] == "templates"


async def test_our_agent_gets_no_token_of_another_node(site):
    site = await site(has_tls=False)
    await site.put("/v1/nodes", MANAGER, {"Node": node(**OF_OURS)})
    id_, other = await site.place(), f"/v1/node/{OTHER_ID}"
    body = {"Node": node(OTHER_SECRET, **OF_OURS) | {"ID": OTHER_ID}}
    await site.put("/v1/nodes", MANAGER, body)

    assert (await asks_for_tokens(site, id_, OTHER_SECRET, other)).status == 404
    assert (await asks_for_tokens(site, id_, OTHER_SECRET)).status == 403
    unknown = f"/v1/node/{UNKNOWN_ID}"
    assert (await asks_for_tokens(site, id_, path=unknown)).status == 403


async def test_node_write_gets_no_token_over_http_before_the_upgrade_or_after(site):
    site = await site(has_tls=False, version=5)
    await site.add_node(**OF_OURS)
    id_ = await site.place()

    assert (await site.api.within(60, asks_for_tokens(site, id_))).status == 503
    site.upgrade()
    assert (await asks_for_tokens(site, id_)).status == 403
