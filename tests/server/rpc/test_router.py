"""Tests how an HTTP request reaches an agent: over the agent's connection, on whichever
server holds it.
"""

import asyncio
import json
from contextlib import closing

import aiohttp
import pytest

from nodestate.model.text import Timestamp
from nodestate.rpc.codec import MESSAGE_BYTES_MAX
from nodestate.server.api.endpoints.agent_proxy import agent_exec
from nodestate.server.api.endpoints.agent_proxy.merged_logs import (
    WAITING_LINES_MAX,
    MergedLogs,
)
from nodestate.server.rpc import tunnels
from nodestate.wire.agent_proxy import HEARTBEAT_S
from tests import build
from tests.fsm.acls import delete_tokens, put_policies
from tests.server.api.conftest import NODE_ID, NODE_PATH, request_bytes
from tests.server.api.guarding import OTHER_SECRET, guard
from tests.server.api.test_web import OTHER, add_server
from tests.server.api.working import DRIVERS, submit

STATS = f"/v1/client/stats?node_id={NODE_ID}"
LOGS = "/v1/client/fs/logs/{}?task=app&type=stdout&follow=true&plain=true"
MERGED = "/v1/client/fs/merged-logs/{}?task=app&type=stderr&origin=end&offset=7"
EXEC = '/v1/client/allocation/{}/exec?task=app&command=["sh"]&tty=true'
BROWSERS_EXEC = EXEC + "&ws_handshake=true"
UPGRADE = {"Connection": "Upgrade", "Upgrade": "websocket"}
UPGRADE |= {"Sec-WebSocket-Version": "13", "Sec-WebSocket-Key": "A" * 22 + "=="}


async def http_session(served, token=""):
    session = aiohttp.ClientSession(
        f"http://127.0.0.1:{served.api.port}", headers={"X-Nomad-Token": token}
    )
    return await served.stack.enter_async_context(session)


@pytest.fixture(params=["direct", "through a peer"])
async def site(served, request):
    served.agent = await served.join(
        Attributes={"os.signals": "SIGHUP,SIGINT", "nomad.revision": "abc"}
    )
    served.allocation = await served.place()
    served.http = await http_session(served)
    if request.param != "direct":
        served.api.services.agents = served.router_of_peer
    return served


async def test_a_reply_is_shown_as_json_and_an_error_has_its_status(site):
    site.agent.replies = {
        "FileSystem.List": {"Files": [{"ModTime": Timestamp(10**9)}]},
        "FileSystem.Stat": "stat x: no such file or directory",
    }
    site.agent.streams["FileSystem.Stream"] = [
        {"Error": {"Code": 400, "Message": "escapes"}},
        None,
    ]

    ls, stat, cat = [
        await site.api.get(f"/v1/client/fs/{what}/{site.allocation}?path=x")
        for what in ("ls", "stat", "cat")
    ]

    assert ls.json == [{"ModTime": "1970-01-01T00:00:01Z"}]
    assert (stat.status, cat.status, cat.text) == (404, 400, "escapes")


@pytest.mark.parametrize(
    ("what", "query", "dropped"),
    [
        ("logs", "path=x&task=app&type=stdout&origin=end&offset=7", "path"),
        ("cat", "path=x&task=app&type=stdout&origin=start&offset=0&follow=true", "task"),
        ("stat", "path=x&offset=7&limit=9", "limit"),
    ],
)  # fmt: skip
async def test_parameters_that_go_keeps_from_an_earlier_read_of_files_are_dropped(
    site, what, query, dropped
):
    site.agent.replies["FileSystem.Stat"] = {"Info": {}}
    site.agent.streams["FileSystem.Logs"] = [{"Payload": b"a"}, None]
    site.agent.streams["FileSystem.Stream"] = [{"Payload": b"a"}, None]

    path = f"/v1/client/fs/{what}/{site.allocation}?{query}"
    async with site.http.get(path) as answer:
        assert answer.status == 200
        assert dropped in " ".join(answer.headers.getall("X-Nodestate-Warning"))


@pytest.mark.sweep
@pytest.mark.parametrize("prefix", ["/v1/allocation", "/v1/client/allocation"])
async def test_check_results_are_at_both_of_nomads_paths(site, prefix):
    results = {"a": {"Status": "success"}}
    site.agent.replies["Allocations.Checks"] = {"Results": results}

    assert (await site.api.get(f"{prefix}/{site.allocation}/checks")).json == results


@pytest.mark.slow
async def test_a_directory_of_any_size_is_listed(site):
    files = [{"Name": f"{number:0200}"} for number in range(25_000)]
    site.agent.replies["FileSystem.List"] = {"Files": files, "Index": 0}

    async with site.http.get(f"/v1/client/fs/ls/{site.allocation}") as answer:
        assert await answer.json() == files


@pytest.mark.slow
async def test_an_answer_that_is_too_large_names_the_limit(site):
    site.agent.replies["ClientStats.Stats"] = {"HostStats": "x" * MESSAGE_BYTES_MAX}

    answer = await site.api.get(STATS)

    assert (answer.status, "MESSAGE_BYTES_MAX" in answer.text) == (502, True)


async def test_new_metadata_is_refused_if_the_merged_metadata_is_too_large(site):
    earlier, more = ({f"{name}{n}": "" for n in range(510)} for name in "ab")
    site.agent.replies["NodeMeta.Read"] = {"Meta": earlier}
    path = f"/v1/client/metadata?node_id={NODE_ID}"

    refused = await site.api.put(path, {"Meta": more})
    assert (refused.status, "ENTRIES_MAX" in refused.text) == (400, True)
    assert "NodeMeta.Apply" not in dict(site.agent.asked)
    swapped = await site.api.put(path, {"Meta": more | dict.fromkeys(earlier)})
    assert swapped.status == 200


async def test_a_large_file_arrives_byte_for_byte(site):
    # The last piece looks like a time.
    pieces = [bytes(range(256)) * 256] * 20 + [b"\x01" * 15]
    site.agent.streams["FileSystem.Stream"] = [
        *({"Payload": one} for one in pieces),
        None,
    ]

    async with site.http.get(f"/v1/client/fs/cat/{site.allocation}?path=x") as answer:
        assert await answer.read() == b"".join(pieces)


async def test_a_followed_log_ends_with_its_reader(site):
    site.agent.streams["FileSystem.Logs"] = [{}]
    async with site.http.get(LOGS.format(site.allocation)) as answer:
        stream = await site.agent.open_streams.get()
        await stream.send({"Payload": b"later\n"})
        assert await answer.content.readline() == b"later\n"

    assert await stream.receive() is None


async def next_record(answer):
    while not (record := json.loads(await answer.content.readline())):
        pass  # a heartbeat
    return record


async def test_merged_logs_survive_one_failed_log_and_end_with_their_reader(site):
    spellings = [site.allocation, site.allocation.replace("-", "")]
    site.agent.streams["FileSystem.Logs"] = []
    path = MERGED.format(",".join(["gone", *spellings, "gone"])) + "&follow=true"
    async with site.http.get(path) as answer:
        unknown = {"AllocID": "gone", "Error": 'Unknown allocation "gone"'}
        assert await next_record(answer) == unknown
        one, other = [await site.agent.open_streams.get() for _ in spellings]
        await one.send({"Error": {"Code": 404, "Message": "not started"}})
        failed = await next_record(answer)
        await other.send({"Payload": b""}, {"Payload": b"\xffaa"})
        written = await next_record(answer)

    assert (failed["Error"], written["Data"]) == ("not started", "/2Fh")
    assert {failed["AllocID"], written["AllocID"]} == set(spellings)
    assert await asyncio.wait_for(other.receive(), 30) is None
    wanted = {"LogType": "stderr", "Origin": "end", "Offset": 7, "Follow": True}
    assert (wanted | {"PlainText": True}).items() <= site.agent.asked[0][1].items()


async def test_merged_logs_are_read_no_faster_than_they_are_taken(served):
    pieces = iter(range(1000))

    async def log():
        for _ in pieces:
            yield b"a"

    with closing(MergedLogs(served.api.clock, {"id": log()}, {})) as merged:
        await merged.receive_payload()

    assert next(pieces) <= WAITING_LINES_MAX + 2


async def test_merged_logs_refuse_an_id_that_is_not_utf8(served):
    await served.join()
    path = MERGED.format(f"%ff,{await served.place()}")
    async with served.api.connected() as (reader, writer):
        writer.write(request_bytes("GET", path))

        assert (await reader.readline()).startswith(b"HTTP/1.1 400")


async def test_merged_logs_tell_of_a_lost_agent_and_end(site):
    site.agent.streams["FileSystem.Logs"] = [{"Payload": b"aaa"}]
    async with site.http.get(MERGED.format(site.allocation)) as answer:
        assert (await next_record(answer))["Data"] == "YWFh"
        site.agent.client.close()

        assert "broke" in (await next_record(answer))["Error"]
        assert await answer.read() == b""


@pytest.mark.parametrize(("count", "status"), [(0, 400), (50, 404), (51, 400)])
async def test_merged_logs_are_of_one_to_fifty_allocations(served, count, status):
    answer = await served.api.get(MERGED.format(",".join(map(str, range(count)))))

    assert answer.status == status


async def test_a_lost_agent_aborts_its_stream_and_later_calls_get_no_path_to_node(site):
    site.agent.streams["Agent.Monitor"] = [{"Payload": b"half"}]
    async with site.http.get(f"/v1/agent/monitor?node_id={NODE_ID}") as answer:
        site.agent.client.close()
        with pytest.raises(aiohttp.ClientPayloadError):
            await answer.read()

    assert (await site.api.get(STATS)).text == "No path to node"


async def test_a_purged_nodes_connection_gets_no_calls_for_a_new_node_with_its_id(site):
    await site.api.put(f"{NODE_PATH}/purge")
    await site.api.register(SecretID=OTHER_SECRET)

    assert (await site.api.get(STATS)).text == "No path to node"


async def test_exec_relays_both_ways_and_interrupts_an_abandoned_terminal(site):
    site.agent.streams["Allocations.Exec"] = [{"Payload": b'{"stdout":{}}'}]
    async with site.http.ws_connect(EXEC.format(site.allocation)) as socket:
        stream = await site.agent.open_streams.get()
        assert await socket.receive_json() == {"stdout": {}}
        await socket.send_json({"tty_size": {"height": 4, "width": 9}})
        assert await stream.receive() == {"TtySize": {"Height": 4, "Width": 9}}
        # More than the head of a request may have.
        await socket.send_json({"stdin": {"data": "YWFh" * 100_000}})
        assert (await stream.receive())["Stdin"]["Data"] == "aaa" * 100_000

    assert await stream.receive() == {"Stdin": {"Data": "\x03"}}
    assert await stream.receive() == {"Stdin": {"Close": True}}
    assert await stream.receive() is None


@pytest.mark.slow
async def test_exec_ends_with_a_caller_whose_input_is_not_read(site):
    site.agent.streams["Allocations.Exec"] = []
    path, ended = EXEC.format(site.allocation).replace("true", "false"), asyncio.Event()
    text = b'{"stdin":{"data":"%b"}}' % (b"YWFh" * 16_000)
    frame = b"\x81\xfe" + len(text).to_bytes(2) + bytes(4) + text
    async with site.api.connected() as (reader, writer):
        writer.write(request_bytes("GET", path, headers=UPGRADE))
        await reader.readuntil(b"\r\n\r\n")
        (await site.agent.open_streams.get())._stream.on_end = ended.set
        writer.write(frame * 300)  # fills all buffers, so that its end cannot arrive
        writer.transport.abort()

    async with asyncio.timeout(30):
        while not ended.is_set():
            await site.api.clock.step(HEARTBEAT_S)
            await asyncio.sleep(0.01)


async def test_exec_with_ws_handshake_opens_without_acls(site):
    site.agent.streams["Allocations.Exec"] = []

    path = BROWSERS_EXEC.format(site.allocation)
    async with site.api.connected() as (reader, writer):
        writer.write(request_bytes("GET", path, headers=UPGRADE))
        head = await reader.readuntil(b"\r\n\r\n")

    assert head.startswith(b"HTTP/1.1 101")
    assert b"X-Nodestate-Warning" not in head


async def test_a_browser_is_told_on_the_socket_why_nothing_runs(serve, tmp_path):
    served = await serve(audit_file=str(tmp_path / "audit"))
    http = await http_session(served)
    origin = f"http://127.0.0.1:{served.api.port}"
    async with http.ws_connect(BROWSERS_EXEC.format("gone"), origin=origin) as socket:
        last = await socket.receive(timeout=30)

    assert (last.data, last.extra) == (1008, 'Unknown allocation "gone"')
    await served.api.services.audit.wait_until_written()
    audited = json.loads((tmp_path / "audit").read_text().splitlines()[-1])
    assert (audited["route"], audited["status"]) == ("client.allocation_exec", 404)


async def test_exec_tells_why_it_failed(site):
    site.agent.streams["Allocations.Exec"] = [{"Error": {"Message": "ä" * 200}}, None]
    async with site.http.ws_connect(EXEC.format(site.allocation)) as socket:
        last = await socket.receive()

    assert (last.data, last.extra) == (1011, "ä" * 61)


async def test_the_page_of_another_server_may_run_a_command(site):
    add_server(site.api)
    site.agent.streams["Allocations.Exec"] = [{"Payload": b"{}"}]
    path = BROWSERS_EXEC.format(site.allocation)
    async with site.http.ws_connect(path, origin=OTHER) as socket:
        await socket.send_json({"version": 1})

        assert await socket.receive_json() == {}


async def test_a_page_of_another_site_runs_no_command(site):
    for path in (EXEC, BROWSERS_EXEC):
        with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
            await site.http.ws_connect(
                path.format(site.allocation), origin="https://other.example"
            )
    linked = await site.api.get(
        f"/v1/client/gc?node_id={NODE_ID}", {"Sec-Fetch-Site": "cross-site"}
    )
    assert linked.status == 403
    assert site.agent.asked == []


async def test_bad_requests_reach_no_agent(site):
    for method, path, body, said in (
        ("PUT", "allocation/{}/signal", {"Signal": "SIGNOPE"}, "has SIGHUP, SIGINT"),
        ("PUT", "allocation/{}/signal", {"Singal": "SIGHUP"}, "expected Signal"),
        ("GET", "allocation/{}/restart", None, "Invalid method"),
        ("GET", "allocation/{}/exec?task=app&command=ls", None, "a list in JSON"),
        ("GET", "fs/readat/{}?path=x&offset=many", None, "offset"),
        ("GET", "fs/cat/{}?path=%ff", None, "UTF-8"),
        ("GET", "fs/logs/{}?task=app&type=all", None, "log type"),
        ("PUT", "metadata", {"NodeID": NODE_ID, "Meta": {"a": 1}}, "is a string"),
    ):
        answer = await site.api.ask(
            method, f"/v1/client/{path.format(site.allocation)}", body
        )
        assert answer.status in {400, 405}
        assert said in answer.text
    assert site.agent.asked == []


async def test_tunnels_are_limited_and_an_unused_tunnel_expires(served, monkeypatch):
    monkeypatch.setattr(tunnels, "TUNNELS_MAX", 1)
    agent = await served.join()
    agent.streams["Agent.Monitor"] = []
    served.api.services.agents = served.router_of_peer
    await served.router_of_peer.open(NODE_ID.replace("-", ""), "Agent.Monitor", {})

    assert "TUNNELS_MAX" in (await served.api.get(STATS)).text
    await served.api.clock.step(tunnels.UNUSED_S_MAX)
    assert (await served.api.get(STATS)).status == 200


async def test_a_tunnel_that_has_lost_input_takes_no_more(served, monkeypatch):
    agent = await served.join()
    agent.streams["Allocations.Exec"] = []
    key = NODE_ID.replace("-", "")
    stream = await served.router_of_peer.open(key, "Allocations.Exec", {})
    at_agent = await agent.open_streams.get()
    monkeypatch.setattr(tunnels, "POLL_S", 0)

    with pytest.raises(ConnectionError):  # the command reads nothing
        await stream.send({"Stdin": {"Data": bytes(1 << 20)}})
    with pytest.raises(ConnectionError, match="within a message"):
        await asyncio.wait_for(at_agent.receive(), 10)
    with pytest.raises(ConnectionError):
        await stream.receive_payload()


@pytest.fixture
async def secured(serve):
    served = await serve(acl_enabled=True)
    served.guarded = await guard(served.api)
    served.allocation = served.guarded.allocation_of("web")
    served.agent = await served.connect(*served.guarded.busy_node())
    await served.agent.call("Node.UpdateStatus")
    return served


def token_with(secured, *capabilities):
    listed = ", ".join(f'"{one}"' for one in ("read-job", *capabilities))
    return secured.guarded.may(p=f'namespace "default" {{ capabilities = [{listed}] }}')


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("method", "path", "too_little", "more"),
    [
        ("GET", LOGS, "alloc-exec", "read-logs"),
        ("GET", LOGS, "alloc-exec", "read-fs"),
        ("GET", MERGED, "alloc-exec", "read-logs"),
        ("GET", MERGED, "alloc-exec", "read-fs"),
        ("GET", "/v1/client/fs/ls/{}", "read-logs", "read-fs"),
        ("PUT", "/v1/client/allocation/{}/restart", "read-fs", "alloc-lifecycle"),
        ("PUT", "/v1/client/allocation/{}/signal", "read-fs", "alloc-lifecycle"),
        ("GET", "/v1/client/allocation/{}/gc", "alloc-lifecycle", "submit-job"),
        ("GET", EXEC, "alloc-exec", "alloc-node-exec"),
        ("GET", EXEC, "alloc-node-exec", "alloc-exec"),
    ],
)
async def test_each_allocation_endpoint_needs_the_capability_that_nomad_requires(
    secured, method, path, too_little, more
):
    path, ask = path.format(secured.allocation), secured.guarded.ask

    for token in (token_with(secured, too_little), secured.agent.secret):
        assert (await ask(method, path, token)).status == 403
    assert secured.agent.asked == []
    allowed = await ask(method, path, token_with(secured, too_little, more))
    assert allowed.status == 200 or "needs a WebSocket" in allowed.text


async def test_exec_in_a_container_takes_only_alloc_exec(serve, monkeypatch):
    task = {"Name": "app", "Driver": "docker", "Config": {"image": "box:1"}}
    monkeypatch.setattr(build, "group_body", lambda: {"Name": "grp", "Tasks": [task]})
    monkeypatch.setitem(DRIVERS, "docker", DRIVERS["raw_exec"])
    served = await serve(acl_enabled=True)
    guarded = served.guarded = await guard(served.api)
    path = EXEC.format(guarded.allocation_of("web"))

    refused = await guarded.ask("GET", path, token_with(served, "alloc-node-exec"))
    allowed = await guarded.ask("GET", path, token_with(served, "alloc-exec"))

    assert refused.status == 403
    assert "needs a WebSocket" in allowed.text


async def test_a_handshakes_token_authorizes_exec_until_the_token_is_deleted(secured):
    token = token_with(secured, "alloc-exec", "alloc-node-exec")
    http, path = await http_session(secured), BROWSERS_EXEC.format(secured.allocation)
    secured.agent.streams = {"Allocations.Exec": [{"Payload": b"{}"}]}
    for too_little in ("", "ä", OTHER_SECRET, token_with(secured, "alloc-exec")):
        async with http.ws_connect(path) as socket:
            await socket.send_json({"version": 1, "auth_token": too_little})
            assert (await socket.receive(timeout=30)).data == 1008
    assert secured.agent.asked == []

    # With `stale`, a refusal is not checked a second time.
    async with http.ws_connect(f"{path}&stale") as socket:
        await socket.send_json({"version": 1, "auth_token": token})
        assert await socket.receive_json() == {}
        accessor = secured.api.replica.state().acl_token_of(token).accessor_id
        secured.guarded.apply(delete_tokens(accessor))
        await socket.send_json({})

        assert (await socket.receive(timeout=30)).data == 1008


async def test_a_token_in_a_header_waits_for_no_handshake(secured, monkeypatch):
    monkeypatch.setattr(agent_exec, "HANDSHAKE_S_MAX", 600)
    token = token_with(secured, "alloc-exec", "alloc-node-exec")
    http = await http_session(secured, token)
    secured.agent.streams = {"Allocations.Exec": [{"Payload": b"{}"}]}
    async with http.ws_connect(BROWSERS_EXEC.format(secured.allocation)) as socket:
        assert await socket.receive_json(timeout=30) == {}
        await socket.send_json({"version": 1, "auth_token": token})

        assert await (await secured.agent.open_streams.get()).receive() == {}


@pytest.mark.parametrize("is_silent", [False, True])
async def test_without_the_announced_handshake_the_caller_is_anonymous(
    secured, monkeypatch, is_silent
):
    monkeypatch.setattr(agent_exec, "HANDSHAKE_S_MAX", 0 if is_silent else 600)
    http, path = await http_session(secured), BROWSERS_EXEC.format(secured.allocation)
    secured.agent.streams = {"Allocations.Exec": [{"Payload": b"{}"}]}
    typed = {"stdin": {"data": "YWFh"}}
    async with http.ws_connect(path) as socket:
        if not is_silent:
            await socket.send_json(typed)
        assert (await socket.receive(timeout=30)).data == 1008
    assert secured.agent.asked == []

    rules = 'namespace "default" { capabilities = ["alloc-exec", "alloc-node-exec"] }'
    secured.guarded.apply(put_policies(anonymous=rules))
    async with http.ws_connect(path) as socket:
        if not is_silent:
            await socket.send_json(typed)
        assert await socket.receive_json(timeout=30) == {}
        await socket.send_json({"stdin": {"data": "YmJi"}})

        stream = await secured.agent.open_streams.get()
        for text in ["bbb"] if is_silent else ["aaa", "bbb"]:
            assert (await stream.receive())["Stdin"]["Data"] == text


@pytest.mark.sweep
@pytest.mark.parametrize("first", [b"a-secret", b"\xff", b'{"auth_token": "\xff"}'])
async def test_a_first_message_that_is_no_json_runs_nothing(secured, first):
    http = await http_session(secured)
    async with http.ws_connect(BROWSERS_EXEC.format(secured.allocation)) as socket:
        await socket.send_bytes(first)
        last = await socket.receive(timeout=30)

    assert (last.data, last.extra[:18]) == (1008, "ws_handshake: send")
    assert secured.agent.asked == []


async def test_quiet_merged_logs_end_with_their_token(secured):
    token = token_with(secured, "read-logs")
    http = await http_session(secured, token)
    secured.agent.streams = {"FileSystem.Logs": []}
    async with http.get(MERGED.format(secured.allocation)) as answer:
        log = await secured.agent.open_streams.get()
        accessor = secured.api.replica.state().acl_token_of(token).accessor_id
        secured.guarded.apply(delete_tokens(accessor))
        await secured.api.clock.step(HEARTBEAT_S)

        with pytest.raises(aiohttp.ClientPayloadError):
            await asyncio.wait_for(answer.read(), 30)
        assert await log.receive() is None


async def test_a_quiet_exec_ends_with_its_token(secured):
    token = token_with(secured, "alloc-exec", "alloc-node-exec")
    http, clock = await http_session(secured, token), secured.api.clock
    secured.agent.streams = {"Allocations.Exec": []}
    async with http.ws_connect(EXEC.format(secured.allocation)) as socket:
        accessor = secured.api.replica.state().acl_token_of(token).accessor_id
        secured.guarded.apply(delete_tokens(accessor))
        await clock.step(HEARTBEAT_S)

        assert (await socket.receive(timeout=30)).data == 1008


async def test_streams_end_with_their_token(secured):
    token = token_with(secured, "read-logs", "alloc-exec", "alloc-node-exec")
    http, agent = await http_session(secured, token), secured.agent
    agent.streams = {"FileSystem.Logs": [{}], "Allocations.Exec": []}
    async with (
        http.get(LOGS.format(secured.allocation)) as answer,
        http.ws_connect(EXEC.format(secured.allocation)) as socket,
    ):
        log, command = await agent.open_streams.get(), await agent.open_streams.get()
        accessor = secured.api.replica.state().acl_token_of(token).accessor_id
        secured.guarded.apply(delete_tokens(accessor))
        await log.send({"Payload": b"secret"})
        await socket.send_json({"stdin": {"data": "YWFh"}})

        assert (await socket.receive()).data == 1008
        assert await command.receive() == {"Stdin": {"Data": "\x03"}}
        with pytest.raises(aiohttp.ClientPayloadError):
            await answer.content.readany()


def with_actions(*args):
    group = build.group_body()
    actions = [{"Name": "flush", "Command": "cache", "Args": args}, {"Name": "idle"}]
    group["Tasks"][0]["Actions"] = actions
    return [group]


ACTION = "/v1/job/web/action?action=flush&task=app&group=grp&allocID={}"


async def test_an_action_takes_the_capabilities_of_exec(secured):
    path, ask = ACTION.format(secured.allocation), secured.guarded.ask
    both = "alloc-exec", "alloc-node-exec"

    for one in both:
        assert (await ask("GET", path, token_with(secured, one))).status == 403
    assert "no action" in (await ask("GET", path, token_with(secured, *both))).text


async def test_an_action_runs_as_defined_in_the_allocations_job_version(served):
    agent = await served.join()
    path = ACTION.format(await served.place(TaskGroups=with_actions("old")))
    await submit(served.api, TaskGroups=with_actions("new"))
    agent.streams["Allocations.Exec"] = [{"Payload": b"{}"}]

    async with (await http_session(served)).ws_connect(
        f'{path}&command=["rm"]'
    ) as socket:
        assert await socket.receive_json() == {}

    assert dict(agent.asked)["Allocations.Exec"]["Cmd"] == ["cache", "old"]
    assert (await served.api.get("/v1/job/web/actions")).json[0] == {
        "Name": "flush",
        "Command": "cache",
        "Args": ["new"],
        "TaskGroupName": "grp",
        "TaskName": "app",
    }


async def test_an_action_that_does_not_fit_the_allocation_is_not_run(served):
    agent = await served.join()
    path = ACTION.format(await served.place(TaskGroups=with_actions()))
    await submit(served.api, "other", TaskGroups=with_actions())

    for right, wrong, status, text in (
        ("/web/", "/other/", 400, "another job"),
        ("?", "?namespace=team&", 400, "another job or namespace"),
        ("=grp", "=x", 400, "another group"),
        ("=app", "=x", 400, "unknown task"),
        ("=flush", "=x", 404, 'no action "x"'),
        ("=flush", "=idle", 400, "no command"),
    ):
        answer = await served.api.get(path.replace(right, wrong))
        assert (answer.status, text in answer.text) == (status, True), wrong
    assert agent.asked == []
