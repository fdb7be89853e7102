"""ACLs over HTTP: who is asked, when, and what becomes of it."""

import asyncio

import aiohttp
import pytest

from nodestate.model.command import ANONYMOUS
from nodestate.tls import http_context
from tests.api.conftest import (
    NODE_ID,
    NODE_PATH,
    OTHER_ID,
    SECRET,
    UNKNOWN_ID,
    read_answer,
    request_bytes,
)
from tests.api.guarding import (
    DENIED,
    DRAIN,
    IN_TEAM,
    KINDS,
    NODE_WRITER,
    NOT_FOUND,
    READER,
    READS_ALL,
    WRITER,
    guard,
    registration,
    told,
)
from tests.api.test_listener import config, trusting
from tests.api.test_restores import snapshot_of
from tests.authorities import make_authority, server_pair, write_authority, write_pair
from tests.fsm.acls import change_token, delete_tokens, put_policies, uuid


@pytest.fixture
async def guarded(make_api):
    return await guard(await make_api(acl_enabled=True))


# Who asks


async def test_without_acls_no_token_is_looked_at(api):
    await api.register()

    assert (await api.get("/v1/nodes", {"X-Nomad-Token": "nonsense"})).status == 200
    assert (await api.get(NODE_PATH, {"X-Nomad-Token": SECRET})).status == 200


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
async def test_a_refusal_says_no_more_than_nomads(guarded, kind, expected):
    answer = await guarded.get("/v1/nodes", KINDS[kind])

    assert told(answer) == expected
    assert answer.nomad_headers() == set()
    assert answer.headers["content-type"] == "text/plain; charset=utf-8"


async def test_who_shows_no_token_may_what_the_anonymous_policy_says(guarded):
    guarded.apply(put_policies(anonymous='node { policy = "read" }'))

    assert (await guarded.get("/v1/nodes", "")).status == 200
    assert told(await guarded.put(f"{NODE_PATH}/drain", "", DRAIN)) == DENIED
    # It is nobody else's.
    assert told(await guarded.get("/v1/nodes", KINDS["deny"])) == DENIED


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


async def test_a_token_in_the_query_is_none(guarded):
    assert told(await guarded.get(f"/v1/nodes?token={READER}", "")) == DENIED


# When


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
async def test_who_may_not_ask_learns_nothing_of_what_is_wrong(
    guarded, method, path, body
):
    answer = await guarded.ask(method, path, KINDS["deny"], body)

    assert told(answer) == DENIED
    if method == "PUT":
        assert answer.outcome == "none"


async def test_a_body_that_never_comes_is_not_waited_for(guarded):
    async with guarded.api.connected() as (reader, writer):
        head = f"PUT {NODE_PATH}/drain HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n"
        writer.write(f"{head}\r\n".encode())

        assert b" 403 " in await reader.readline()


@pytest.mark.parametrize(
    "path", ["/v1/status/leader", "/v1/status/peers", "/v1/agent/health", "/v1/metrics"]
)
async def test_what_is_open_is_so_to_a_bad_token(guarded, path):
    assert (await guarded.get(path, "nonsense")).status == 200


async def test_who_waits_is_asked_again_before_the_answer(guarded):
    index = (await guarded.get("/v1/nodes", READER)).index
    reading = asyncio.create_task(
        guarded.get(f"/v1/nodes?index={index}&wait=60s", READER)
    )
    await guarded.api.until_waiting()
    guarded.apply(delete_tokens(uuid(4)))
    await guarded.put(f"{NODE_PATH}/drain", WRITER, DRAIN)

    assert told(await reading) == NOT_FOUND


async def test_a_changed_policy_counts_at_once(guarded):
    assert (await guarded.put(f"{NODE_PATH}/drain", WRITER, DRAIN)).status == 200

    guarded.apply(put_policies(writing=READS_ALL))

    assert told(await guarded.put(f"{NODE_PATH}/drain", WRITER, DRAIN)) == DENIED
    assert (await guarded.get("/v1/nodes", WRITER)).status == 200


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
async def test_a_connection_may_no_more_than_its_next_request(
    guarded, path, change, expected
):
    read = request_bytes("GET", path, None, {"X-Nomad-Token": READER})
    async with guarded.api.connected() as (reader, writer):
        writer.write(read * 2)
        assert [(await read_answer(reader)).status for _ in range(2)] == [200, 200]

        guarded.apply(change)
        writer.write(read)

        assert (await read_answer(reader)).status == expected


async def test_a_connection_lends_its_token_to_no_other_request(guarded):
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


@pytest.mark.parametrize(
    ("secret", "asked_by", "accessor"),
    [
        (WRITER, uuid(5), f"token:{uuid(5)}"),
        (KINDS["management"], uuid(6), f"token:{uuid(6)}"),
        (SECRET, f"client:{NODE_ID}", f"client:{NODE_ID}"),
        ("", ANONYMOUS, "token:anonymous"),
    ],
)
async def test_a_change_says_who_asked_for_it(guarded, secret, asked_by, accessor):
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


async def test_the_leader_is_told_who_has_garbage_collected(guarded):
    await guarded.put("/v1/system/gc", KINDS["management"])

    assert guarded.api.questions[-1].asked_by == uuid(6)


async def test_a_key_is_its_callers_alone(guarded):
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


async def test_the_life_of_a_token_is_within_what_is_set(make_api):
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


async def test_a_certificate_does_for_a_node_that_is_new(guarded, tmp_path):
    authority = make_authority()
    trusted = write_authority(tmp_path, authority)
    accepting = http_context(config(tmp_path, authority, http_tls_client_ca=trusted))
    pair = server_pair(authority, is_server=False, dns_names=("client.global",))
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
        assert await register(shown) == 200
        # It proves a machine of the cluster's, and is no token.
        assert guarded.api.proposer.commands[-1].asked_by == ANONYMOUS
    finally:
        listener.close()


async def test_all_steps_of_a_restore_say_who_asked(guarded):
    content = snapshot_of(guarded.api.replica.state())
    secret = KINDS["management"]
    before = len(guarded.api.proposer.commands)

    answer = await guarded.put("/v1/operator/snapshot", secret, content)

    assert answer.status == 200
    steps = guarded.api.proposer.commands[before:]
    assert {step.asked_by for step in steps} == {uuid(6)}
    # What is restored has the token too, with which it goes on.
    assert (await guarded.get("/v1/nodes", secret)).status == 200


# On a connection that is kept, where what was permitted last is remembered


@pytest.mark.slow
async def test_what_was_asked_before_permits_nothing(guarded):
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
