"""Tests the RPC port for agents: its limits, TLS, and that bad bytes end only
their own connection.
"""

import asyncio
import random
import socket
import ssl
from contextlib import AsyncExitStack, ExitStack, suppress

import pytest
import uvloop

from nodestate.config.settings import ServerConfig, split_address
from nodestate.config.sources import load_config, warning_about_agents
from nodestate.errors import ConfigError, RpcError
from nodestate.rpc import connection, yamux
from nodestate.rpc.client import RpcClient
from nodestate.rpc.codec import (
    CALLS,
    MESSAGE_BYTES_MAX,
    STREAMING,
    TLS,
    YAMUX,
    decode,
    encode,
)
from nodestate.server.calls.handshakes import HANDSHAKES_PER_ITERATION_MAX
from nodestate.server.rpc.endpoints import ENDPOINTS
from tests.authorities import make_authority
from tests.fakes import settle
from tests.handshakes import answers_per_iteration, client_hello
from tests.scripted_server import raw_server
from tests.server.api.conftest import (
    NODE_ID,
    OTHER_ID,
    SECRET,
    node_body,
    reset_at_close,
)
from tests.server.api.guarding import OTHER_SECRET
from tests.server.rpc.conftest import start_serving, start_with_tls


async def until_closed(reader):
    with suppress(ConnectionError):
        async with asyncio.timeout(20):
            await reader.read()


@pytest.mark.parametrize(
    ("sent", "reason"),
    [
        (b"", "rpc_handshake_s_max"),
        (b"\x02", "no client agent"),
        (b"\x04", "TLS"),
        (YAMUX, "ping"),
        (STREAMING, "ping"),
        (STREAMING + encode({"Method": 1}), "names no method"),
        (STREAMING + encode(["Method"]), "names no method"),
        pytest.param(STREAMING + b"\xc1" * 1000, "names no method", id="long header"),
    ],
)
async def test_a_silent_or_malformed_connection_is_closed_with_a_logged_reason(
    serve, monkeypatch, sent, reason
):
    if reason == "ping":
        monkeypatch.setattr(connection, "KEEP_ALIVE_S", 0.01)
    served = await serve(rpc_handshake_s_max=30 if sent else 0.01)
    async with served.raw() as (reader, writer):
        writer.write(sent)
        await until_closed(reader)

    await served.api.until(served.dropped_for)
    assert reason in served.dropped_for()[0]


@pytest.mark.parametrize("has_tls", [False, True])
async def test_a_streaming_call_is_refused_with_a_hint_to_use_http(
    serve, with_tls, has_tls
):
    served = await (with_tls() if has_tls else serve())
    async with served.raw() as (reader, writer):
        if has_tls:
            writer.write(TLS)
            name = "server.global.nomad"
            await writer.start_tls(served.context(), server_hostname=name)
        for byte in STREAMING + encode({"Method": "Event.Stream"}):
            writer.write(bytes([byte]))
            await asyncio.sleep(0)
        answer, _ = decode(await reader.read())

    assert '"Event.Stream"' in answer["Error"]
    assert "a server's HTTP address" in answer["Error"]
    await served.api.until(lambda: not served.api.gauge("nodestate_rpc_connections"))
    assert served.dropped_for() == []


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
async def test_listening_on_all_interfaces_accepts_ipv4_and_ipv6(
    serve, monkeypatch, host
):
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("needs IPv6")
    monkeypatch.setattr(
        "nodestate.server.rpc.listener.listen_address", lambda *_: ("", 0)
    )
    served = await serve()

    _, writer = await asyncio.open_connection(host, served.address.split(":")[1])
    writer.close()


def cancel_when_made(monkeypatch, task):
    """Return the list of connections that are made, each of which cancels the task."""
    made, connection_made = [], connection.Connection.connection_made

    def cancel(self, transport):
        connection_made(self, transport)
        made.append(self)
        task().cancel()

    monkeypatch.setattr(connection.Connection, "connection_made", cancel)
    return made


def has_ended(made):
    return made.closed.is_set() and made._timer.cancelled()


def test_a_connect_that_is_cancelled_as_it_succeeds_ends_its_connection(monkeypatch):
    async def connect(address):
        connecting = asyncio.create_task(RpcClient.connect(address))
        made = cancel_when_made(monkeypatch, lambda: connecting)
        with pytest.raises(asyncio.CancelledError):
            await connecting
        assert [has_ended(one) for one in made] == [True]

    with socket.create_server(("127.0.0.1", 0)) as port:
        uvloop.run(connect(f"127.0.0.1:{port.getsockname()[1]}"))


def test_an_accept_that_is_cancelled_as_it_succeeds_ends_its_connection(monkeypatch):
    def serving():
        return next(t for t in asyncio.all_tasks() if t.get_name() == "rpc connection")

    async def accept():
        made = cancel_when_made(monkeypatch, serving)
        async with AsyncExitStack() as stack:
            served = await start_serving(stack)
            async with served.raw() as (reader, writer):
                writer.write(YAMUX)
                await until_closed(reader)
            await served.api.until(lambda: made and has_ended(made[0]))

    uvloop.run(accept())


@pytest.mark.slow
async def test_a_connect_can_be_cancelled_in_its_tls_handshake():
    async def cancel(reader, writer):
        await reader.readexactly(2)  # the byte for TLS, and the first of the handshake
        connecting.cancel()
        await until_closed(reader)

    async with raw_server(cancel) as address:
        connecting = asyncio.create_task(
            RpcClient.connect(address, tls=ssl.create_default_context())
        )
        with pytest.raises(asyncio.CancelledError):
            await connecting


@pytest.mark.parametrize(
    "limit", ["rpc_connections_max", "rpc_connections_per_address_max"]
)
async def test_a_connection_over_the_limit_is_refused_until_another_closes(
    serve, limit
):
    served = await serve(**{limit: 1})
    first = await served.join()

    with pytest.raises(ConnectionError):
        await served.join()
    assert limit in served.dropped_for()[0]
    first.client.close()
    await served.api.until(lambda: not served.api.gauge("nodestate_rpc_connections"))
    await served.join()


@pytest.mark.slow
async def test_a_call_of_any_size_is_answered_in_bounded_memory(serve):
    agent = await (await serve(rpc_buffered_bytes_max=4 << 20)).connect()

    assert await agent.call("Status.Ping", Padding="x" * 4 * MESSAGE_BYTES_MAX) == {}


@pytest.mark.parametrize(
    "hoarded",
    [
        pytest.param(b"\xdd\x7f\xff\xff\xff", id="the start of a huge list"),
        pytest.param(encode({"a": "x" * 200_000})[:-1], id="half a message"),
        pytest.param(
            encode({"ServiceMethod": "ACL.WhoAmI"}) + encode({"a": [{}] * 1000}),
            id="calls that wait",
        ),
    ],
)
async def test_only_the_connection_that_buffers_most_is_dropped_at_the_memory_limit(
    serve, hoarded
):
    served = await serve(rpc_buffered_bytes_max=1 << 20)
    good, greedy = await served.join(), await served.connect()
    served.api.replica.read_gate.clear()

    with suppress(ConnectionError):
        for _ in range(40):
            await greedy.client.connection.open().write(CALLS + hoarded)

    await served.api.until(served.dropped_for)
    assert "rpc_buffered_bytes_max" in served.dropped_for()[0]
    assert await good.call("Status.Ping") == {}
    assert served.api.gauge("nodestate_rpc_buffered_bytes") < 50_000


def damaged(chance, data):
    data = bytearray(data)
    for _ in range(chance.randint(1, 4)):
        at = chance.randrange(len(data))
        data[at : at + chance.randint(0, 2)] = chance.randbytes(chance.randint(1, 3))
    return bytes(data)


def defects(served):
    return [line for line in served.api.logs if line["level"] == "error"]


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("layer", ["connection", "frames", "messages"])
async def test_arbitrary_bytes_cost_their_connection_only(served, layer):
    good, chance = await served.join(), random.Random(layer)
    call = (
        CALLS
        + encode({"Seq": 1, "ServiceMethod": "Node.Register"})
        + encode({"Node": node_body(OTHER_ID)})
    )

    for _ in range(150):
        body = damaged(chance, call) if layer == "messages" else call
        head = yamux.HEADER.pack(0, yamux.DATA, yamux.SYN, 1, len(body))
        sent = YAMUX + (damaged(chance, head) if layer == "frames" else head) + body
        async with served.raw() as (reader, writer):
            writer.write(chance.randbytes(40) if layer == "connection" else sent)
            writer.write_eof()
            await until_closed(reader)

    await served.api.until(lambda: served.api.gauge("nodestate_rpc_connections") == 1)
    assert (await good.call("Node.UpdateStatus", Status="ready"))["HeartbeatTTL"]
    assert served.api.gauge("nodestate_rpc_buffered_bytes") < 50_000
    assert defects(served) == []
    assert SECRET not in str(served.api.logs)


ODD = (
    None,
    -1,
    2**64 - 1,
    1.5,
    float("nan"),
    True,
    "",
    "x",
    b"\xff",
    b"\x01" + b"\x7f" * 14,
    [],
    [None],
    {},
    {"": []},
)


def with_odd_values(chance, value):
    if chance.random() < 0.1:
        return chance.choice(ODD)
    if isinstance(value, dict):
        return {key: with_odd_values(chance, one) for key, one in value.items()}
    return (
        [with_odd_values(chance, one) for one in value]
        if isinstance(value, list)
        else value
    )


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("method", ENDPOINTS)
async def test_arbitrary_arguments_are_answered(served, method):
    agent, chance = await served.join(), random.Random(method)
    id_ = await served.place()
    states = {"app": {"StartedAt": None, "Events": [{"Time": 1}]}}
    body = {
        **dict.fromkeys(("Region", "MinQueryIndex", "MaxQueryTime", "Meta", "Names")),
        "NodeID": NODE_ID,
        "AuthToken": SECRET,
        "Status": "ready",
        "Node": node_body(),
        "AllocID": id_,
        "AllocIDs": [id_],
        "DrainStrategy": {"Deadline": 1},
        "Eligibility": "eligible",
        "Alloc": [{"ID": id_, "ClientStatus": "running", "TaskStates": states}],
        "NodeEvents": {NODE_ID: [{"Message": "m", "Timestamp": None}]},
    }
    if method.startswith("Variables.") or method.endswith((".GetService", ".List")):
        allocation = (await agent.call("Alloc.GetAllocs", **body))["Allocs"][0]
        (token,) = allocation["SignedIdentities"].values()
        body |= {"AuthToken": token, "Path": "a", "Prefix": "", "ServiceName": "web"}
    if method == "Node.Deregister":
        # Without its own node, the agent's next call would wait for a registration.
        await served.join(OTHER_ID, OTHER_SECRET)
        body["NodeID"] = OTHER_ID
    await agent.call_for_value(method, **body)

    for _ in range(60):
        with suppress(RpcError):
            await agent.call_for_value(
                method,
                **{key: with_odd_values(chance, one) for key, one in body.items()},
            )

    assert defects(served) == []


async def test_with_tls_only_a_certificate_signed_by_the_ca_is_accepted(with_tls):
    served = await with_tls(acl_enabled=True)

    for tls in (None, served.context(None), served.context(make_authority())):
        with pytest.raises(ConnectionError):
            await served.join(tls=tls)
    assert not served.api.replica.state().nodes
    await served.join(tls=served.context())
    assert served.api.replica.state().nodes


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("acl_enabled", [False, True])
async def test_only_an_agents_certificate_joins_as_a_node(with_tls, acl_enabled):
    served = await with_tls(acl_enabled=acl_enabled)

    for name in ("cli.global.nomad", "client.mars.nomad", "web1.example"):
        with pytest.raises(RpcError, match=r"denied.*client\.global\.nomad"):
            await served.join(tls=served.context(dns_names=(name,)))
    assert not served.api.replica.state().nodes
    await served.join(tls=served.context(dns_names=("client.global.nomad",)))
    await served.join(
        OTHER_ID, tls=served.context(name="server.global.nomad", dns_names=())
    )
    assert len(served.api.replica.state().nodes) == 2


async def test_a_registered_node_goes_on_with_its_certificate_and_is_warned_of(
    with_tls,
):
    served = await with_tls()
    await served.api.register()
    agent = await served.connect(tls=served.context(dns_names=("web1.example",)))

    await agent.call("Node.Register", Node=node_body())

    assert "no agent's certificate" in str(served.api.logs)


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"rpc": "0.0.0.0:4647"}, "also the port of peer"),
        ({"rpc": "4648"}, "host:port"),
        ({"rpc_advertise": "a:1"}, "of no use without rpc"),
        (
            {"rpc": "a:1", "rpc_advertise": "0.0.0.0:1"},
            "no address that agents can dial",
        ),
        ({"rpc": "a:1", "rpc_tls_cert": "a", "rpc_tls_key": "b"}, "without rpc_tls_ca"),
    ],
)
def test_settings_that_would_lose_agents_are_refused(settings, said):
    with pytest.raises(ConfigError, match=said):
        load_config(None, {}, settings)


def test_a_port_without_tls_is_warned_of_where_it_matters():
    assert not warning_about_agents(ServerConfig(rpc="127.0.0.1:1"))
    assert "everybody" in warning_about_agents(ServerConfig(rpc="0.0.0.0:1"))
    assert "certificate" in warning_about_agents(
        ServerConfig(rpc="127.0.0.1:1", acl_enabled=True)
    )


async def test_the_listen_backlog_is_at_least_4096(serve, monkeypatch):
    backlogs, listen = [], socket.socket.listen

    def note(self, backlog):
        backlogs.append((self.getsockname()[1], backlog))
        listen(self, backlog)

    monkeypatch.setattr(socket.socket, "listen", note)

    served = await serve()

    assert dict(backlogs)[int(served.address.split(":")[1])] >= 4096


async def connect_with_tls(stack, served, count, first_bytes):
    """Connect agents that ask for TLS and send these bytes, and wait until all are accepted."""
    clients = []
    for _ in range(count):
        client = socket.create_connection(split_address(served.address))
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        stack.enter_context(client).sendall(TLS + first_bytes)
        clients.append(client)
    await served.api.until(
        lambda: served.api.gauge("nodestate_rpc_connections") == count
    )
    await settle()
    return clients


@pytest.mark.slow
@pytest.mark.parametrize("early_count", [0, 100], ids=["nothing", "a part"])
def test_a_burst_of_late_tls_hellos_is_answered_a_few_per_loop_iteration(
    tmp_path, early_count
):
    hello = client_hello()

    async def answer():
        async with AsyncExitStack() as stack:
            served = await start_with_tls(stack, tmp_path, rpc_handshake_s_max=3600)
            clients = await connect_with_tls(stack, served, 100, hello[:early_count])
            return await answers_per_iteration(clients, hello[early_count:])

    assert max(uvloop.run(answer())) <= 2 * HANDSHAKES_PER_ITERATION_MAX


@pytest.mark.slow
@pytest.mark.parametrize(
    "sent_count", [0, 100, None], ids=["nothing", "a part", "a hello"]
)
async def test_handshakes_that_stall_keep_no_agent_waiting(with_tls, sent_count):
    served = await with_tls(rpc_handshake_s_max=3600)
    with ExitStack() as stack:
        clients = await connect_with_tls(stack, served, 50, client_hello()[:sent_count])

        async with served.raw() as (_, writer):
            writer.write(TLS)
            name = "server.global.nomad"
            await writer.start_tls(served.context(), server_hostname=name)

            assert served.api.gauge("nodestate_rpc_connections") == len(clients) + 1


async def test_the_wait_for_a_turn_does_not_count_towards_the_handshakes_limit(
    with_tls, monkeypatch
):
    """Otherwise each handshake of a long queue would begin just as its time is up."""
    served = await with_tls(rpc_handshake_s_max=3600)
    loop, hello = asyncio.get_running_loop(), client_hello()
    with ExitStack() as stack:
        clients = await connect_with_tls(stack, served, 40, b"")
        for client in clients:
            client.setblocking(False)
            client.sendall(hello)
        await loop.sock_recv(clients[0], 1)

        real_time = loop.time
        with monkeypatch.context() as patched:
            patched.setattr(loop, "time", lambda: real_time() + 3601)
            assert await loop.sock_recv(clients[-1], 1) == b"\x16"
        assert served.dropped_for()[0].endswith("(rpc_handshake_s_max)")


@pytest.mark.parametrize("sent_count", [0, 100, None])
async def test_a_tls_handshake_that_stalls_is_given_up(with_tls, sent_count):
    served = await with_tls(rpc_handshake_s_max=0.05)
    async with served.raw() as (reader, writer):
        writer.write(TLS + client_hello()[:sent_count])
        await until_closed(reader)

    await served.api.until(served.dropped_for)
    assert "rpc_handshake_s_max" in served.dropped_for()[0]


@pytest.mark.parametrize("sent_count", [0, 100])
def test_a_reset_before_the_whole_hello_ends_the_connection(tmp_path, sent_count):
    async def reset():
        async with AsyncExitStack() as stack:
            served = await start_with_tls(stack, tmp_path, rpc_handshake_s_max=3600)
            start = client_hello()[:sent_count]
            (client,) = await connect_with_tls(stack, served, 1, start)

            reset_at_close(client)
            client.close()

            api = served.api
            await api.until(lambda: not api.gauge("nodestate_rpc_connections"))

    uvloop.run(reset())
