"""Tests which requests are permitted, also while their tokens and policies change."""

import asyncio
from types import SimpleNamespace

import aiohttp
import pytest

from nodestate.acl.permissions import Resolver
from nodestate.errors import NoLeaderError
from nodestate.formats.secret import Secret
from nodestate.fsm.state import State
from nodestate.model.acl import CLIENT, MANAGEMENT, ACLToken, secret_digest
from nodestate.model.command import (
    ANONYMOUS,
    PurgeNodes,
    RegisterNodes,
    Registration,
    SetDrain,
)
from nodestate.model.node import Node
from nodestate.model.node_id import node_key
from nodestate.model.text import Timestamp
from nodestate.server.calls.authorization import FRESH_S_MAX
from nodestate.server.calls.caller import caller_of, client_of
from nodestate.server.calls.problems import NOT_CAUGHT_UP
from nodestate.tls.contexts import http_context
from tests.authorities import make_authority, server_pair, write_authority, write_pair
from tests.build import job_body, new_state
from tests.fakes import FakeClock
from tests.fsm.acls import (
    change_token,
    delete_tokens,
    new_token,
    put_policies,
    put_tokens,
    secret_of,
    uuid,
)
from tests.server.api.conftest import (
    NODE_ID,
    NODE_PATH,
    OTHER_ID,
    SECRET,
    UNKNOWN_ID,
    read_answer,
    request_bytes,
)
from tests.server.api.guarding import (
    DENIED,
    DRAIN,
    IN_TEAM,
    KEY,
    KINDS,
    NEW_NODE,
    NODE_WRITER,
    NOT_FOUND,
    READER,
    READS_ALL,
    WRITER,
    guard,
    lagging,
    put_while,
    registration,
    told,
)
from tests.server.api.restoring import snapshot_of
from tests.server.api.test_listener import config, trusting
from tests.server.api.working import schedule
from tests.waiting import DEADLINE_S

# Who asks


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("none", DENIED),
        ("malformed", NOT_FOUND),
        ("unknown", NOT_FOUND),
        ("accessor", NOT_FOUND),
        ("expired", DENIED),
        ("deleted", NOT_FOUND),
        ("deny", DENIED),
        ("own agent", NOT_FOUND),
    ],
)
async def test_an_acl_refusal_has_nomads_text_and_no_nomad_headers(
    guarded, kind, expected
):
    answer = await guarded.get("/v1/nodes", KINDS[kind])

    assert told(answer) == expected
    assert answer.nomad_headers() == set()
    assert answer.headers["content-type"] == "text/plain; charset=utf-8"


async def test_a_request_without_a_token_gets_the_anonymous_policy(guarded):
    guarded.apply(put_policies(anonymous='node { policy = "read" }'))

    assert (await guarded.get("/v1/nodes", "")).status == 200
    assert told(await guarded.put(f"{NODE_PATH}/drain", "", DRAIN)) == DENIED
    # It is nobody else's.
    assert told(await guarded.get("/v1/nodes", KINDS["deny"])) == DENIED


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Authorization": f"Bearer {READER}"}, 200),
        ({"Authorization": f"bearer  {READER} "}, 200),
        # RFC 6750 has no space in a token: what follows one is not of it.
        ({"Authorization": f"Bearer {READER} more"}, 200),
        ({"Authorization": "Bearer  "}, 403),
        ({"Authorization": f"Basic {READER}"}, 403),
        ({"X-Nomad-Token": READER, "Authorization": "Bearer nonsense"}, 200),
        ({"X-Nomad-Token": "nonsense", "Authorization": f"Bearer {READER}"}, 403),
        ({"X-Nomad-Token": READER.upper()}, 200),
        ({"X-Nomad-Token": f" {READER} "}, 200),
    ],
)
async def test_a_token_comes_in_one_of_two_headers(guarded, headers, status):
    assert (await guarded.api.get("/v1/nodes", headers)).status == status


async def test_a_token_in_the_query_is_ignored(guarded):
    assert told(await guarded.get(f"/v1/nodes?token={READER}", "")) == DENIED


# When


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("PUT", f"/v1/node/{UNKNOWN_ID}/drain", DRAIN),
        ("PUT", "/v1/node/nonsense/purge", None),
        ("PUT", f"{NODE_PATH}/eligibility", "no JSON"),
        ("PUT", "/v1/jobs", "no JSON"),
        ("GET", "/v1/jobs?namespace=no,name", None),
        ("GET", "/v1/nodes?index=nonsense", None),
        ("GET", "/v1/nodes?region=elsewhere", None),
        ("GET", "/v1/operator/snapshot", None),
        ("PUT", "/v1/operator/snapshot", "no snapshot"),
    ],
)
async def test_permission_is_denied_before_a_request_is_validated(
    guarded, method, path, body
):
    answer = await guarded.ask(method, path, KINDS["deny"], body)

    assert told(answer) == DENIED
    if method == "PUT":
        assert answer.outcome == "none"


async def test_a_denied_request_is_answered_without_waiting_for_its_body(guarded):
    async with guarded.api.connected() as (reader, writer):
        head = f"PUT {NODE_PATH}/drain HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n"
        writer.write(f"{head}\r\n".encode())

        assert b" 403 " in await reader.readline()


async def test_a_blocking_query_is_authorized_again_before_its_answer(guarded):
    index = (await guarded.get("/v1/nodes", READER)).index
    reading = asyncio.create_task(
        guarded.get(f"/v1/nodes?index={index}&wait=60s", READER)
    )
    await guarded.api.until_waiting()
    guarded.apply(delete_tokens(uuid(4)))
    await guarded.put(f"{NODE_PATH}/drain", WRITER, DRAIN)

    assert told(await reading) == NOT_FOUND


async def test_a_policy_change_applies_to_the_next_request(guarded):
    assert (await guarded.put(f"{NODE_PATH}/drain", WRITER, DRAIN)).status == 200

    guarded.apply(put_policies(writing=READS_ALL))

    assert told(await guarded.put(f"{NODE_PATH}/drain", WRITER, DRAIN)) == DENIED
    assert (await guarded.get("/v1/nodes", WRITER)).status == 200


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (delete_tokens(uuid(4)), 403),
        (change_token(4, policies=("denying",)), 403),
        (change_token(4, policies=("writing",)), 200),
        (put_policies(reading='node { policy = "deny" }'), 403),
        (put_policies(other=READS_ALL), 200),
    ],
)
@pytest.mark.parametrize("path", ["/v1/nodes", "/v1/nodes?stale"])
async def test_each_request_on_a_connection_is_authorized_against_the_current_acls(
    guarded, path, change, expected
):
    read = request_bytes("GET", path, None, {"X-Nomad-Token": READER})
    async with guarded.api.connected() as (reader, writer):
        writer.write(read * 2)
        assert [(await read_answer(reader)).status for _ in range(2)] == [200, 200]

        guarded.apply(change)
        writer.write(read)

        assert (await read_answer(reader)).status == expected


async def test_a_token_applies_only_to_its_own_request_on_a_connection(guarded):
    good = f"Bearer {READER}"
    asked = [
        ("/v1/nodes", {"X-Nomad-Token": READER}, 200),
        ("/v1/nodes", {"X-Nomad-Token": KINDS["deny"]}, 403),
        ("/v1/nodes", {"X-Nomad-Token": READER}, 200),
        ("/v1/nodes", {}, 403),
        ("/v1/acl/tokens", {"X-Nomad-Token": READER}, 403),
        ("/v1/nodes", {"X-Nomad-Token": " ", "Authorization": good}, 200),
        ("/v1/nodes", {"X-Nomad-Token": " ", "Authorization": "Bearer no"}, 403),
        ("/v1/nodes", {"X-Nomad-Token": ""}, 403),
    ]
    async with guarded.api.connected() as (reader, writer):
        for path, headers, expected in asked:
            writer.write(request_bytes("GET", path, None, headers))

            assert (await read_answer(reader)).status == expected, headers


# Who is said to have asked


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("secret", "asked_by", "accessor"),
    [
        (WRITER, uuid(5), f"token:{uuid(5)}"),
        (KINDS["management"], uuid(6), f"token:{uuid(6)}"),
        (SECRET, f"client:{NODE_ID}", f"client:{NODE_ID}"),
        ("", ANONYMOUS, "token:anonymous"),
    ],
)
async def test_a_write_records_its_caller_in_the_command_and_last_drain(
    guarded, secret, asked_by, accessor
):
    guarded.apply(put_policies(anonymous=NODE_WRITER))

    await guarded.put(f"{NODE_PATH}/drain", secret, DRAIN)

    command = guarded.api.proposer.commands[-1]
    assert command.asked_by == asked_by
    node = (await guarded.get(NODE_PATH, KINDS["management"])).json
    assert node["LastDrain"]["AccessorID"] == accessor


async def test_without_acls_everybody_is_anonymous(api):
    await api.register()
    await api.put(f"{NODE_PATH}/drain", DRAIN)

    assert api.proposer.commands[-1].asked_by == ANONYMOUS
    assert api.proposer.commands[-1].permit is None
    assert (await api.read())["LastDrain"]["AccessorID"] == "token:acls-disabled"


async def test_a_forced_gc_passes_the_callers_accessor_to_the_leader(guarded):
    await guarded.put("/v1/system/gc", KINDS["management"])

    assert guarded.api.questions[-1].asked_by == uuid(6)


async def test_an_idempotency_key_is_scoped_to_its_caller(guarded):
    first = await guarded.put(
        f"{NODE_PATH}/drain", WRITER, DRAIN, Idempotency_Key="key"
    )
    other = await guarded.put(
        f"{NODE_PATH}/drain", KINDS["management"], DRAIN, Idempotency_Key="key"
    )
    again = await guarded.put(
        f"{NODE_PATH}/drain", WRITER, DRAIN, Idempotency_Key="key"
    )

    assert (first.status, other.status, again.status) == (200, 200, 200)
    assert "idempotency-replayed" not in other.headers
    assert again.headers["idempotency-replayed"] == "true"


# How long tokens live


async def test_a_tokens_ttl_must_be_within_the_configured_bounds(make_api):
    guarded = await guard(
        await make_api(
            acl_enabled=True, acl_token_ttl_s_min=10.0, acl_token_ttl_s_max=20.0
        )
    )

    async def made(ttl):
        body = {"Type": "client", "Policies": ["reading"], "ExpirationTTL": ttl}
        return (await guarded.put("/v1/acl/token", KINDS["management"], body)).status

    assert [await made(ttl) for ttl in ("9s", "10s", "20s", "21s")] == [
        400,
        200,
        200,
        400,
    ]


# Certificates


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "status"),
    [
        ("web1.example", 403),
        ("cli.global.nodestate", 403),
        ("client.global.nodestate", 200),
        ("cli.global.nomad", 403),
        ("client.mars.nomad", 403),
    ],
)
async def test_an_agents_certificate_may_register_a_new_node_and_other_certificates_may_not(
    guarded, tmp_path, name, status
):
    authority = make_authority()
    trusted = write_authority(tmp_path, authority)
    accepting = http_context(config(tmp_path, authority, http_tls_client_ca=trusted))
    pair = server_pair(authority, is_server=False, dns_names=(name,))
    certificate, key = write_pair(tmp_path, "client", pair)
    shown = trusting(tmp_path, authority, client_cert=certificate, client_key=key)
    loop = asyncio.get_running_loop()
    listener = await loop.create_server(
        guarded.api.server, "127.0.0.1", 0, ssl=accepting
    )
    port = listener.sockets[0].getsockname()[1]

    async def register(context):
        connector = aiohttp.TCPConnector(ssl=context, force_close=True)
        async with (
            aiohttp.ClientSession(connector=connector) as session,
            session.put(
                f"https://localhost:{port}/v1/nodes", json=registration()
            ) as answer,
        ):
            return answer.status

    try:
        assert await register(trusting(tmp_path, authority)) == 403
        assert await register(shown) == status
        is_agent = node_key(NEW_NODE) in guarded.api.replica.state().admissions
        assert is_agent is (status == 200)
        # It proves a machine of the cluster's, and is no token.
        assert status == 403 or guarded.api.proposer.commands[-1].asked_by == ANONYMOUS
    finally:
        listener.close()


async def test_every_command_of_a_restore_records_the_caller(guarded):
    content = snapshot_of(guarded.api.replica.state())
    secret = KINDS["management"]
    before = len(guarded.api.proposer.commands)

    assert (await guarded.put("/v1/operator/snapshot", secret, content)).status == 200
    steps = guarded.api.proposer.commands[before:]
    assert {step.asked_by for step in steps} == {uuid(6)}
    # What is restored has the token too, with which it goes on.
    assert (await guarded.get("/v1/nodes", secret)).status == 200


# On a connection that is kept, where what was permitted last is remembered


@pytest.mark.slow
async def test_an_earlier_request_on_a_connection_does_not_affect_authorization(
    guarded,
):
    secrets = [
        "",
        READER,
        WRITER,
        KINDS["deny"],
        KINDS["management"],
        SECRET,
        guarded.may(team=IN_TEAM),
    ]
    targets = [
        ("GET", "/v1/jobs"),
        ("GET", "/v1/jobs?namespace=team"),
        ("GET", NODE_PATH),
        ("GET", f"/v1/node/{OTHER_ID}"),
        ("GET", "/v1/acl/policies"),
        ("PUT", f"{NODE_PATH}/evaluate"),
        ("PUT", f"/v1/node/{OTHER_ID}/evaluate"),
    ]
    asked = [
        (request_bytes(method, path, "", {"X-Nomad-Token": secret}), method, path)
        for secret in secrets
        for method, path in targets
    ]
    alone = {}
    for request, _, _ in asked:
        async with guarded.api.connected() as (reader, writer):
            writer.write(request)
            alone[request] = (await read_answer(reader)).status

    async with guarded.api.connected() as (reader, writer):
        for first, method, path in asked:
            for request, *_ in asked:
                writer.write(first + request)
                await read_answer(reader)
                answer = await read_answer(reader)
                assert answer.status == alone[request], (method, path, request)

    assert set(alone.values()) == {200, 403}


# While a change is on its way


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (delete_tokens(uuid(5)), NOT_FOUND),
        (put_policies(writing=READS_ALL), DENIED),
        (change_token(5, policies=("reading",)), DENIED),
    ],
)
async def test_a_permission_revoked_while_a_write_is_pending_refuses_the_write(
    guarded, change, expected
):
    assert told(await put_while(guarded, WRITER, change)) == expected
    node = guarded.api.replica.state().node(KEY)
    assert not node.drain


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("secret", "change"),
    [
        (WRITER, put_policies(other=READS_ALL)),
        (WRITER, change_token(5, policies=("writing", "reading"))),
        (WRITER, delete_tokens(uuid(4))),
        (KINDS["management"], put_policies(writing=READS_ALL)),
        (SECRET, put_policies(writing=READS_ALL)),
    ],
)
async def test_a_pending_write_that_stays_permitted_after_an_acl_change_applies_once(
    guarded, secret, change
):
    answer = await put_while(guarded, secret, change)

    assert answer.status == 200
    drains = [one for one in guarded.api.proposer.commands if isinstance(one, SetDrain)]
    outcomes = guarded.api.replica.state().node(KEY)
    assert outcomes.modify_index == answer.index
    assert len({one.at_ns for one in drains}) == 1


# Where this server lags behind


NEW = put_tokens(new_token(9, policies=("writing",)))


async def test_a_lagging_server_accepts_a_newly_created_token(guarded):
    lagging(guarded.api.replica, NEW)

    assert (await guarded.put(f"{NODE_PATH}/drain", secret_of(9), DRAIN)).status == 200


async def test_a_lagging_server_checks_node_pool_writes_against_the_newest_policy(
    guarded,
):
    secret = guarded.may(pools='node_pool "a" { policy = "write" }')
    rules = 'node_pool "b" { policy = "write" }'
    lagging(guarded.api.replica, put_policies(**{"pools-21": rules}))

    answer = await guarded.put("/v1/node/pools", secret, {"Name": "b"})
    gone = await guarded.put("/v1/node/pools", secret, {"Name": "a"})

    assert (answer.status, told(gone)) == (200, DENIED)


async def test_a_stale_read_uses_only_locally_known_tokens(guarded):
    lagging(guarded.api.replica, NEW)

    assert told(await guarded.get("/v1/nodes?stale", secret_of(9))) == NOT_FOUND


async def test_a_token_deleted_elsewhere_permits_no_read(guarded):
    lagging(guarded.api.replica, delete_tokens(uuid(4)))

    assert told(await guarded.get("/v1/nodes", READER)) == NOT_FOUND


async def test_a_token_deleted_elsewhere_cannot_transfer_leadership(guarded):
    lagging(guarded.api.replica, delete_tokens(uuid(6)))

    answer = await guarded.put(
        "/v1/operator/raft/transfer-leadership", KINDS["management"]
    )

    assert told(answer) == NOT_FOUND


async def test_the_secret_of_a_node_replaced_elsewhere_cannot_drain_the_new_node(
    guarded,
):
    known = guarded.api.replica.state().node(KEY)
    assert known is not None
    other = Registration(key=KEY, node=known, secret_sha256=b"o" * 32)
    lagging(
        guarded.api.replica,
        PurgeNodes(keys=(KEY,), at_ns=1, seed=b"s" * 16),
        RegisterNodes(registrations=(other,), at_ns=1, seed=b"s" * 16),
    )

    assert told(await guarded.put(f"{NODE_PATH}/drain", SECRET, DRAIN)) == NOT_FOUND
    node = guarded.api.replica.state().node(KEY)
    assert not node.drain


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("GET", "/v1/operator/snapshot"),
        ("GET", "/v1/operator/raft/configuration"),
        ("PUT", "/v1/operator/raft/transfer-leadership"),
    ],
)
async def test_a_token_deleted_elsewhere_is_refused_after_a_retried_read_index(
    guarded, method, path
):
    lagging(guarded.api.replica, delete_tokens(uuid(6)))
    replica = guarded.api.replica
    catch_up, is_lost = replica.wait_until_linearizable, [True]

    async def lose_the_first(*, deadline_s):
        if is_lost:
            is_lost.clear()
            raise NoLeaderError("No cluster leader")
        return await catch_up(deadline_s=deadline_s)

    replica.wait_until_linearizable = lose_the_first
    asking = asyncio.create_task(guarded.ask(method, path, KINDS["management"]))
    await guarded.api.pass_time(asking, 1)

    assert told(await asking) == NOT_FOUND


@pytest.mark.parametrize("query", ["", "?stale"])
async def test_saving_a_snapshot_is_503_if_the_leader_never_answers(guarded, query):
    async def lose(*, deadline_s):
        raise NoLeaderError("No cluster leader")

    guarded.api.replica.wait_until_linearizable = lose
    asking = guarded.get(f"/v1/operator/snapshot{query}", KINDS["management"])

    async with asyncio.timeout(DEADLINE_S):
        assert told(await guarded.api.within(60, asking)) == (503, NOT_CAUGHT_UP)


async def test_a_request_that_must_catch_up_asks_for_no_read_index_without_a_leader(
    guarded,
):
    api = guarded.api
    api.leadership.lose(None)
    api.replica.linearizable_deadlines_s.clear()

    await api.within(10, guarded.get("/v1/operator/snapshot", KINDS["management"]))

    assert not api.replica.linearizable_deadlines_s


async def test_without_a_leader_an_unknown_token_gets_503_at_once(guarded):
    guarded.api.leadership.leader_id = None

    answer = await guarded.get("/v1/nodes", KINDS["unknown"])

    assert told(answer) == (503, "No cluster leader")
    assert told(await guarded.get("/v1/nodes?stale", KINDS["unknown"])) == NOT_FOUND
    assert (await guarded.get("/v1/nodes?stale", READER)).status == 200


async def test_an_unknown_token_is_checked_with_the_leader_once_with_a_short_deadline(
    guarded,
):
    replica = guarded.api.replica
    replica.linearizable_deadlines_s.clear()
    replica.read_errors.append(NoLeaderError("No cluster leader"))

    assert told(await guarded.get("/v1/nodes", KINDS["unknown"])) == (
        503,
        NOT_CAUGHT_UP,
    )
    assert replica.linearizable_deadlines_s == [FRESH_S_MAX]


async def test_a_malformed_or_known_token_needs_no_read_index(guarded):
    guarded.api.replica.linearizable_deadlines_s.clear()

    await guarded.get("/v1/nodes", KINDS["malformed"])
    await guarded.get("/v1/nodes?consistent=false", READER)

    assert guarded.api.replica.linearizable_deadlines_s == []


# Where the answer is from a later state than the one that permitted it


async def after_a_wait(guarded, path, secret, change):
    """Ask a server that was cut off, and have the change come with its recovery."""
    api = guarded.api
    api.replica.read_gate.clear()
    count = len(api.replica.linearizable_deadlines_s)
    asking = asyncio.create_task(guarded.get(path, secret))
    await api.until(lambda: len(api.replica.linearizable_deadlines_s) > count)
    guarded.apply(change)
    api.replica.read_gate.set()
    return await asking


@pytest.mark.sweep
@pytest.mark.parametrize(
    "path",
    ["/v1/nodes", "/v1/job/web", "/v1/acl/token/self", "/v1/event/stream?topic=Node"],
)
async def test_a_server_that_was_cut_off_refuses_a_token_deleted_meanwhile(
    guarded, path
):
    answer = await after_a_wait(guarded, path, READER, delete_tokens(uuid(4)))

    assert told(answer) == NOT_FOUND


async def test_a_stream_that_waits_for_an_index_is_authorized_after_catching_up(
    guarded,
):
    lagging(guarded.api.replica, delete_tokens(uuid(4)))

    answer = await guarded.get("/v1/event/stream?topic=Node&index=999", READER)

    assert told(answer) == NOT_FOUND


@pytest.mark.parametrize("parameters", ["", "?stale"])
async def test_a_management_token_deleted_elsewhere_cannot_read_a_tokens_secret(
    guarded, parameters
):
    lagging(guarded.api.replica, delete_tokens(uuid(6)))

    path = f"/v1/acl/token/{uuid(5)}{parameters}"

    assert told(await guarded.get(path, KINDS["management"])) == NOT_FOUND


@pytest.mark.sweep
@pytest.mark.parametrize("parameters", ["", "?stale", "?stale=true", "?stale=false"])
async def test_a_management_token_deleted_elsewhere_cannot_save_a_snapshot(
    guarded, parameters
):
    lagging(guarded.api.replica, delete_tokens(uuid(6)))

    answer = await guarded.get(
        f"/v1/operator/snapshot{parameters}", KINDS["management"]
    )

    assert told(answer) == NOT_FOUND


@pytest.mark.parametrize("path", ["/v1/operator/snapshot", f"/v1/acl/token/{uuid(5)}"])
async def test_a_server_that_was_removed_shows_no_secrets(guarded, path):
    guarded.api.leadership.lose(None)
    answer = await guarded.api.within(
        10, guarded.get(f"{path}?stale", KINDS["management"])
    )

    status, text = told(answer)
    assert status == 503
    assert "was removed" in text


@pytest.mark.parametrize(
    "path", ["/v1/allocations?namespace=*", "/v1/evaluations?namespace=*&per_page=9"]
)
async def test_a_blocking_list_shows_less_when_its_token_is_demoted_meanwhile(
    guarded, path
):
    manager = KINDS["management"]
    index = (await guarded.get(path, manager)).index
    reading = asyncio.create_task(guarded.get(f"{path}&index={index}", manager))
    await guarded.api.until_waiting()

    guarded.apply(put_policies(team=IN_TEAM))
    guarded.apply(change_token(6, type=CLIENT, policies=("team",)))
    body = {"Job": job_body("more")}
    assert (await guarded.put("/v1/jobs", WRITER, body)).status == 200
    schedule(guarded.api)

    assert {one["Namespace"] for one in (await reading).json} == {"team"}


async def test_a_token_that_expires_during_a_blocking_read_is_refused(guarded):
    clock = guarded.api.clock
    end = Timestamp(clock.now_ns() + 5 * 10**9)
    guarded.apply(put_tokens(new_token(9, policies=("reading",), expiration_time=end)))
    index = (await guarded.get(NODE_PATH, secret_of(9))).index
    path = f"{NODE_PATH}?index={index}&wait=10s"
    reading = asyncio.create_task(guarded.get(path, secret_of(9)))
    await guarded.api.until_waiting()

    await clock.step(20)

    ended = await guarded.get(NODE_PATH, KINDS["expired"])
    assert told(await reading) == told(ended)
    assert ended.status == 403


# Who sent a request, known whether it is permitted or not.

ADDRESS = "10.0.0.1"
TOKEN = "11111111-2222-3333-4444-555555555555"
ACCESSOR = "22222222-2222-3333-4444-555555555555"
NO_TOKEN = "99999999-2222-3333-4444-555555555555"


def sent_with(secret, *, acl_enabled=True):
    """Return as much of a call as is looked at, where there are a token and a node."""
    state = new_state()
    state.acl_tokens[ACCESSOR] = ACLToken(accessor_id=ACCESSOR, type=MANAGEMENT)
    state.put_at(State.acl_secrets, ACCESSOR, Secret(TOKEN))
    key = node_key(NODE_ID)
    state.put_at(State.nodes, key, Node(id=NODE_ID))
    state.put_at(State.node_secrets, key, secret_digest(SECRET))
    backend = SimpleNamespace(
        has_acls=acl_enabled,
        view=SimpleNamespace(state=lambda: state),
        resolver=Resolver(),
        clock=FakeClock(),
    )
    return SimpleNamespace(
        backend=backend, token=lambda: secret, address=lambda: ADDRESS
    )


@pytest.mark.parametrize(
    ("secret", "caller", "client"),
    [
        ("", "anonymous", ADDRESS),
        (TOKEN, ACCESSOR, ACCESSOR),
        (SECRET, f"client:{NODE_ID}", f"client:{NODE_ID}"),
        (NO_TOKEN, "unknown", ADDRESS),
        ("nonsense", "unknown", ADDRESS),
    ],
)
def test_caller_and_client_are_derived_from_the_secret(secret, caller, client):
    call = sent_with(secret)

    assert (caller_of(call), client_of(call)) == (caller, client)


@pytest.mark.parametrize("secret", ["", TOKEN, SECRET, NO_TOKEN])
def test_without_acls_the_caller_is_anonymous_and_the_client_is_its_address(secret):
    call = sent_with(secret, acl_enabled=False)

    assert (caller_of(call), client_of(call)) == ("anonymous", ADDRESS)
