"""Tests the checks that precede every route: size and rate limits, origins, and the audit log."""

import json
import math
from types import SimpleNamespace

import pytest
from hypothesis import given, strategies as st
from multidict import CIMultiDict, CIMultiDictProxy

from nodestate.config.settings import ServerConfig, ServerEntry
from nodestate.server.api import origins, rates as api_rates
from nodestate.server.api.middleware import PARAMETERS_MAX
from nodestate.server.api.origins import OriginCheck
from nodestate.server.api.rates import BURST_S, RequestRates
from nodestate.server.calls.caller import WaiterCounts
from nodestate.wire.problems import ProblemError
from tests.build import node_body
from tests.fakes import FakeClock, settle
from tests.server.api.aclworld import UNKNOWN_SECRET, bootstrapped
from tests.server.api.conftest import (
    NODE_ID,
    NODE_PATH,
    SECRET,
    read_answer,
    request_bytes,
)

INELIGIBLE = {"Eligibility": "ineligible"}
KEY = "one-key-of-mine"


async def written(api, path, count):
    """Return the lines of an audit log once there are so many."""

    await api.until(lambda: len(lines_in(path)) >= count)
    lines = lines_in(path)
    assert len(lines) == count
    return lines


def lines_in(path):
    return [json.loads(line) for line in path.read_bytes().splitlines()]


@pytest.mark.parametrize(
    ("count", "status"), [(PARAMETERS_MAX, 200), (PARAMETERS_MAX + 1, 400), (5000, 400)]
)
async def test_parameters_have_a_limit(api, count, status):
    query = "&".join(["a"] * count)

    answer = await api.get(f"/v1/nodes?{query}")

    assert answer.status == status
    if status == 400:
        assert answer.text == f"more than {PARAMETERS_MAX} query parameters"


@pytest.mark.sweep
@pytest.mark.parametrize(
    "path",
    [
        *("/v1/../v1/nodes", "/v1/./nodes", "/../v1/nodes", "/v1/nodes/.."),
        *("/v1/%2e%2e/nodes", "/v1/nodes%00", "/%2e/v1/nodes"),
        *("/v1/node/%2e%2e", "/v1/node/..%2fnodes", f"/v1/node/x%00{NODE_ID}"),
        *(f"{NODE_PATH}/../../nodes", f"{NODE_PATH}%2f..", f"{NODE_PATH}\\\\..\\\\drain"),
        *(f"{NODE_PATH}/%64rain/..", "/v1/" + "../" * 3000 + "nodes", "/" + "a" * 15_000),
        *("/v1/node/" + "a" * 15_000, "/v1/nodes;x=y", "//evil.example/v1/nodes"),
    ],
)  # fmt: skip
@pytest.mark.parametrize("method", ["GET", "PUT"])
async def test_an_odd_path_gets_a_short_4xx_and_writes_nothing(api, path, method):
    await api.register()
    before = len(api.proposer.commands)

    answer = await api.ask(method, path, "{}" if method == "PUT" else None)

    assert answer.status in {400, 404, 405}
    assert len(answer.body) < 1000
    assert len(api.proposer.commands) == before


@pytest.mark.sweep
@pytest.mark.parametrize(
    "query",
    [
        *("prefix=" + "f" * 15_000, "filter=" + "(" * 15_000, "filter=" + "a" * 15_000),
        "filter=Name+matches+`" + "(" * 1000 + "`",
        "filter=Name+matches+`(a{1,1000}){1,1000}`",
        "filter=" + "+or+".join(["Name+matches+`(x%2Bx%2B)%2By`"] * 9),
        *(
            "next_token=" + "a" * 15_000,
            "index=" + "9" * 15_000,
            "wait=" + "9" * 15_000,
        ),
        *("per_page=" + "9" * 15_000, "namespace=" + "a" * 15_000),
    ],
)
@pytest.mark.parametrize("path", ["/v1/nodes", "/v1/jobs", "/v1/allocations"])
async def test_an_excessive_parameter_gets_a_short_400_or_an_empty_list(
    api, path, query
):
    answer = await api.get(f"{path}?{query}")

    # An expression may be shown, and has a length.
    assert len(answer.body) < 3000
    if answer.status != 400:
        assert (answer.status, answer.json) == (200, [])


async def test_a_write_gets_an_audit_line(make_api, tmp_path):
    path = tmp_path / "audit.jsonl"
    api = await make_api(audit_file=str(path))
    headers = {"Idempotency-Key": KEY, "X-Request-Id": "r1"}

    await api.register()
    await api.get("/v1/nodes")
    closed = await api.ask(
        "PUT", f"{NODE_PATH}/eligibility?namespace=a", INELIGIBLE, headers
    )
    await api.put(f"{NODE_PATH}/heartbeat", {"SecretID": SECRET})
    refused = await api.ask(
        "PUT", f"{NODE_PATH}/drain", {}, {"Origin": "https://evil.example"}
    )
    lines = await written(api, path, 3)

    assert (closed.status, refused.status) == (200, 403)
    assert [line["route"] for line in lines] == [
        "nodes.register",
        "node.eligibility",
        "node.drain",
    ]
    assert lines[1] == {
        "time": lines[1]["time"],
        "server": "server1",
        "who": "anonymous",
        "source": "127.0.0.1",
        "method": "PUT",
        "route": "node.eligibility",
        "id": NODE_ID,
        "namespace": "a",
        "status": 200,
        "allowed": True,
        "index": closed.index,
        "idempotency_key": lines[1]["idempotency_key"],
        "request_id": "r1",
    }
    assert lines[1]["time"].startswith("2023-11-14T22:13:20.")
    assert len(lines[1]["idempotency_key"]) == 64
    assert (lines[2]["status"], lines[2]["allowed"]) == (403, False)
    assert SECRET not in path.read_text()
    assert KEY not in path.read_text()


async def test_audit_requests_all_logs_reads_and_heartbeats_too(make_api, tmp_path):
    path = tmp_path / "audit.jsonl"
    api = await make_api(audit_file=str(path), audit_requests="all")

    await api.register()
    await api.get("/v1/nodes")
    await api.put(f"{NODE_PATH}/heartbeat", {"SecretID": SECRET})
    await api.get("/v1/bogus")
    lines = await written(api, path, 4)

    assert [(line["route"], line["status"]) for line in lines] == [
        ("nodes.register", 200),
        ("nodes.list", 200),
        ("node.heartbeat", 200),
        ("none", 404),
    ]
    # Who proved to be a node's agent is called so.
    assert lines[2]["who"] == f"client:{NODE_ID}"


async def test_with_acls_an_audit_line_names_the_caller(make_api, tmp_path):
    path = tmp_path / "audit.jsonl"
    api = await make_api(acl_enabled=True, audit_file=str(path), audit_requests="all")
    acls = await bootstrapped(api)
    await acls.policy("reader")
    token = await acls.token("reader")
    await acls.put("/v1/nodes", {"Node": node_body()})

    answers = [
        await acls.get("/v1/nodes", token["SecretID"]),
        await acls.put(f"{NODE_PATH}/eligibility", INELIGIBLE, token["SecretID"]),
        await acls.get("/v1/nodes", UNKNOWN_SECRET),
        await acls.get("/v1/nodes", ""),
        await acls.get(NODE_PATH, SECRET),
        await acls.put(f"{NODE_PATH}/purge"),
        await acls.delete(f"/v1/acl/token/{acls.accessor}"),
    ]
    lines = (await written(api, path, 11))[4:]

    assert [line["status"] for line in lines] == [one.status for one in answers]
    assert [(line["who"], line["allowed"]) for line in lines] == [
        (token["AccessorID"], True),
        (token["AccessorID"], False),
        ("unknown", False),
        ("anonymous", False),
        (f"client:{NODE_ID}", True),
        (acls.accessor, True),
        # It was the token's own last deed.
        (acls.accessor, True),
    ]
    text = path.read_text()
    for secret in (acls.secret, token["SecretID"], SECRET, UNKNOWN_SECRET):
        assert secret not in text


async def test_reads_that_show_secrets_get_an_audit_line(make_api, tmp_path):
    path = tmp_path / "audit.jsonl"
    api = await make_api(acl_enabled=True, audit_file=str(path))
    acls = await bootstrapped(api)

    await acls.get(f"/v1/acl/token/{acls.accessor}")
    await acls.get("/v1/operator/snapshot")
    lines = await written(api, path, 3)

    assert [line["route"] for line in lines[1:]] == [
        "acl.token_read",
        "operator.save_snapshot",
    ]


async def test_a_secret_in_the_path_is_hidden_in_the_audit_log(make_api, tmp_path):
    path = tmp_path / "audit.jsonl"
    api = await make_api(acl_enabled=True, audit_file=str(path), audit_requests="all")
    acls = await bootstrapped(api)
    await acls.put("/v1/nodes", {"Node": node_body()})

    for secret in (acls.secret, acls.secret.upper(), UNKNOWN_SECRET):
        await acls.get(f"/v1/acl/token/{secret}")
        await acls.delete(f"/v1/acl/token/{secret}")
    await acls.get(f"/v1/node/{SECRET}")
    await acls.get(f"/v1/node/{acls.secret}/allocations")
    lines = await written(api, path, 10)

    assert [line["id"] for line in lines[2:]] == ["hidden"] * 8
    for secret in (acls.secret, SECRET, UNKNOWN_SECRET):
        assert secret not in path.read_text().lower()


async def test_a_path_with_invalid_utf8_gets_an_audit_line(make_api, tmp_path):
    path = tmp_path / "audit.jsonl"
    api = await make_api(audit_file=str(path))

    await api.put("/v1/node/%ff%0a%22x/evaluate?namespace=%ff")
    (line,) = await written(api, path, 1)

    assert line["id"] == '?\n"x'
    assert line["status"] == 400


async def test_unknown_tokens_are_rate_limited_by_address(make_api):
    api = await make_api(acl_enabled=True, requests_per_second_max=2)
    acls = await bootstrapped(api)

    guesses = [
        await acls.get("/v1/nodes", f"{number:08d}-2222-3333-4444-555555555555")
        for number in range(5)
    ]

    assert [guess.status for guess in guesses] == [403, 403, 403, 429, 429]
    # Who has a token is not kept out by who has none.
    assert (await acls.get("/v1/nodes")).status == 200


async def test_with_audit_enforced_an_answer_waits_for_its_audit_line(
    make_api, tmp_path
):
    path = tmp_path / "audit.jsonl"
    api = await make_api(audit_file=str(path), audit_enforced=True)

    for count in range(1, 4):
        await api.register()
        assert len(lines_in(path)) == count


async def test_shutdown_writes_the_audit_line_of_every_answered_request(
    make_api, tmp_path
):
    path = tmp_path / "audit.jsonl"
    api = await make_api(audit_file=str(path))

    async with api.connected() as (reader, writer):
        body = {"Node": node_body()}
        writer.write(request_bytes("PUT", "/v1/nodes", body) * 50)
        for _ in range(50):
            await read_answer(reader)
    await api.server.shutdown(timeout=1)
    await settle()

    assert len(lines_in(path)) == 50


# How much one client may ask for: at the rate always, faster for a moment.


def limited(clock, rate):
    return RequestRates(ServerConfig(requests_per_second_max=rate), clock)


def accepted(limit, client="a"):
    return limit.judge_client(client) is None


def test_without_a_rate_limit_every_request_is_accepted():
    limit = RequestRates(ServerConfig(), FakeClock())

    assert not limit.are_limited
    assert all(accepted(limit) for _ in range(10_000))


@pytest.mark.parametrize("rate", [0.1, 0.5, 1.0, 3.0, 50.0])
def test_the_rate_limit_allows_a_burst_and_then_the_steady_rate(rate):
    clock = FakeClock()
    limit = limited(clock, rate)

    burst = sum(accepted(limit) for _ in range(1000))
    later = 0
    for _ in range(20):
        clock.pause(1 / rate)
        later += sum(accepted(limit) for _ in range(10))

    assert burst == max(1, int(rate * BURST_S))
    assert later == 20


@pytest.mark.slow
@given(
    rate=st.sampled_from([0.5, 1.0, 7.0, 100.0]),
    gaps_ms=st.lists(st.integers(0, 3000), min_size=1, max_size=200),
)
def test_accepted_requests_never_exceed_the_burst_plus_the_rate(rate, gaps_ms):
    clock = FakeClock()
    limit = limited(clock, rate)
    count, elapsed_s = 0, 0.0

    for gap_ms in gaps_ms:
        clock.pause(gap_ms / 1000)
        elapsed_s += gap_ms / 1000
        count += accepted(limit)
        assert count <= max(1, rate * BURST_S) + rate * elapsed_s + 1e-6

    if all(gap_ms / 1000 >= 1 / rate for gap_ms in gaps_ms):
        assert count == len(gaps_ms)


def test_a_client_that_waits_for_retry_after_is_accepted():
    clock = FakeClock()
    limit = limited(clock, 0.3)
    assert accepted(limit)

    problem = limit.judge_client("a")
    seconds = int(problem.headers.removeprefix(b"Retry-After: "))
    assert 1 <= seconds <= math.ceil(1 / 0.3)
    clock.pause(seconds)

    assert accepted(limit)


def test_each_client_has_its_own_rate_limit():
    limit = limited(FakeClock(), 1)

    assert [accepted(limit, "a") for _ in range(3)] == [True, True, False]
    assert accepted(limit, "b")


def test_the_rate_limiter_remembers_a_bounded_number_of_clients(monkeypatch):
    monkeypatch.setattr(api_rates, "CLIENTS_MAX", 10)
    clock = FakeClock()
    limit = limited(clock, 1)

    for number in range(100):
        assert accepted(limit, str(number))
        assert len(limit._next_s) <= 10
    assert list(limit._next_s) == [str(number) for number in range(90, 100)]
    for _ in range(2):
        clock.pause(10 * BURST_S)
        assert accepted(limit, "new")
        assert list(limit._next_s) == ["new"]
        assert all(accepted(limit, str(number)) for number in range(10))


def test_an_ended_blocking_query_frees_its_clients_slot():
    counts = WaiterCounts(ServerConfig(watchers_per_client_max=2))
    for _ in range(3):
        counts.begin("a")
        counts.begin("a")
        with pytest.raises(ProblemError, match="watchers_per_client_max"):
            counts.begin("a")
        counts.end("a")  # frees one place, not both
        counts.begin("a")
        with pytest.raises(ProblemError, match="watchers_per_client_max"):
            counts.begin("a")
        counts.begin("b")
        for client in ("a", "a", "b"):
            counts.end(client)

    assert not counts._counts


async def test_a_429_names_requests_per_second_max(make_api):
    api = await make_api(
        requests_per_second_max=1, http_response_headers={"foo": "bar"}
    )

    answers = [await api.get("/v1/nodes") for _ in range(3)]

    assert [answer.status for answer in answers] == [200, 200, 429]
    assert answers[2].text == (
        "too many requests of one client: at most 1 a second (requests_per_second_max)"
    )
    assert answers[2].headers["retry-after"] == "1"
    assert answers[2].headers["foo"] == "bar"
    await api.clock.step(1)
    assert (await api.get("/v1/nodes")).status == 200


async def test_health_checks_neither_use_up_a_clients_rate_nor_fail_by_it(make_api):
    api = await make_api(requests_per_second_max=0.1)
    paths = ["/v1/agent/health", "/v1/nodes"] * 2

    statuses = [(await api.get(path)).status for path in paths]

    assert statuses == [200, 200, 200, 429]


async def test_a_rate_limited_write_is_not_proposed(make_api):
    api = await make_api(requests_per_second_max=0.1)
    await api.get("/v1/nodes")

    answer = await api.put(f"{NODE_PATH}/evaluate")

    assert (answer.status, answer.outcome) == (429, "none")
    assert api.proposer.commands == []


async def test_a_connection_has_its_own_rate_limit(make_api):
    api = await make_api(connection_requests_per_second_max=1)

    async with api.connected() as (reader, writer):
        writer.write(request_bytes("GET", "/v1/nodes") * 3)
        answers = [await read_answer(reader) for _ in range(3)]

    assert [answer.status for answer in answers] == [200, 200, 429]
    assert "(connection_requests_per_second_max)" in answers[2].text
    assert (await api.get("/v1/nodes")).status == 200


async def test_one_client_cannot_take_all_blocking_queries(make_api):
    api = await make_api(watchers_per_client_max=1)
    await api.register()
    index = (await api.get("/v1/nodes")).index
    path = f"/v1/nodes?index={index}"

    async with api.connected() as (reader, writer):
        writer.write(request_bytes("GET", path))
        await api.until_waiting()
        refused = await api.get(path)
        assert (refused.status, refused.headers["retry-after"]) == (429, "1")
        assert "(watchers_per_client_max)" in refused.text
        await api.register(Name="beta")
        assert (await read_answer(reader)).status == 200
    await api.until_waiting(0)

    again = f"/v1/nodes?index={(await api.get('/v1/nodes')).index}"
    answer = await api.read_during(again, lambda: api.register(Name="gamma"))
    assert answer.status == 200


# Pages of others: which requests they can have sent, and who notices nothing.

WRITES = ("PUT", "POST", "DELETE", "PATCH", "BREW")


def asked(method="GET", **headers):
    """Return as much of a request as is looked at."""
    lines = {name.replace("_", "-"): text for name, text in headers.items()}
    return SimpleNamespace(method=method, headers=CIMultiDictProxy(CIMultiDict(lines)))


def check(**settings):
    return OriginCheck(ServerConfig(**settings))


@pytest.mark.parametrize(
    "host",
    [
        *("127.0.0.1", "127.0.0.1:4646", "10.1.2.3:80", "[::1]", "[::1]:4646"),
        *("localhost", "LOCALHOST:4646", "localhost.", "app.localhost:80"),
        *("server1", "nodes.example", "NODES.example:4646", "s2", "db.internal:1"),
    ],
)
def test_a_host_header_with_an_address_or_a_known_name_is_accepted(host):
    others = (ServerEntry(name="s2", peer="127.0.0.1:1", http="db.internal:4646"),)
    known = check(http_hosts_allowed=("nodes.example",), servers=others)

    for _ in range(2):
        assert known.problem_with(asked(Host=host)) is None


@pytest.mark.sweep
@pytest.mark.parametrize(
    "host",
    [
        *("evil.example", "evil.example:4646", "localhost.evil.example", "notlocalhost"),
        *("127.0.0.1.evil.example", "1", "", ":4646", "[evil]", "0x7f000001:80"),
        *("127.0.0.1@evil.example", "evil.example#localhost", "é.example"),
        *("[::1]evil.example", "[::1", "localhost:80@evil.example", "127.0.0.1:1.a"),
        *("[fe80::1%evil.example]", "localhost:80:81"),
    ],
)  # fmt: skip
@pytest.mark.parametrize("method", ["GET", "PUT"])
def test_an_unknown_host_header_is_refused(host, method):
    problem = check().problem_with(asked(method, Host=host))

    assert (problem.status, problem.closes) == (403, True)
    assert "http_hosts_allowed" in problem.text


def test_a_refused_host_is_quoted_short_and_in_printable_ascii():
    problem = check().problem_with(asked(Host="é\x1b" + "a" * 10_000))

    assert problem.text.isascii()
    assert problem.text.isprintable()
    assert len(problem.text) < 200


@pytest.mark.parametrize("http", ["0.0.0.0:4646", "10.0.0.1:4646", "nodes.example:80"])
@pytest.mark.parametrize("more", [{}, {"Accept_Language": "*", "User_Agent": "node"}])
def test_a_tool_may_use_any_name_of_a_server_on_a_reachable_address(http, more):
    assert check(http=http).problem_with(asked(Host="whatever.example", **more)) is None


@pytest.mark.parametrize(
    "sign",
    [
        {"Origin": "http://pages.example"},
        {"Referer": "http://pages.example/"},
        {"Accept_Language": "en"},
        {"Accept_Language": ""},
        {"User_Agent": "Mozilla/5.0 AppleWebKit/537.36 (KHTML, like Gecko)"},
        {"Accept_Language": "*", "User_Agent": "node", "Priority": "u=4"},
    ],
)
def test_a_browser_needs_a_known_name_if_nothing_else_guards_the_port(sign):
    def problem(host, **settings):
        told = check(http="0.0.0.0:4646", **settings)
        return told.problem_with(asked(Host=host, **sign))

    assert "http_hosts_allowed" in problem("pages.example", acl_enabled=False).text
    assert problem("pages.example", acl_enabled=True) is None
    assert problem("pages.example", http_tls_cert="server.pem") is None
    for host in "container:4646", "10.0.0.1:4646", "app.localhost":
        assert problem(host, acl_enabled=False) is None


def test_http_hosts_allowed_restricts_a_server_on_a_reachable_address():
    told = check(http="0.0.0.0:4646", http_hosts_allowed=("nodes.example",))

    assert told.problem_with(asked(Host="nodes.example:4646")) is None
    assert told.problem_with(asked(Host="10.0.0.1:4646")) is None
    assert told.problem_with(asked(Host="whatever.example")) is not None


def test_a_request_without_a_host_header_is_accepted():
    assert check().problem_with(asked()) is None


def test_the_cache_of_accepted_hosts_has_a_limit(monkeypatch):
    monkeypatch.setattr(origins, "HOSTS_KEPT_MAX", 3)
    one = check()

    for number in range(10):
        assert one.problem_with(asked(Host=f"127.0.0.1:{number}")) is None

    assert len(one._hosts_known) <= 3


@pytest.mark.sweep
@pytest.mark.parametrize("method", WRITES)
@pytest.mark.parametrize(
    "headers",
    [
        {"Origin": "https://evil.example"},
        {"Origin": "null"},
        {"Origin": ""},
        {"Origin": "http://127.0.0.1:9999"},
        {"Origin": "http://127.0.0.1:4646.evil.example"},
        {"Origin": "file://127.0.0.1:4646"},
        {"Origin": "https://evil.example", "Sec_Fetch_Site": "same-origin"},
        {"Sec_Fetch_Site": "cross-site"},
        {"Sec_Fetch_Site": "same-site"},
    ],
)
@pytest.mark.parametrize("http", ["127.0.0.1:4646", "0.0.0.0:4646"])
def test_a_page_of_another_origin_may_not_write(http, headers, method):
    request = asked(method, Host="127.0.0.1:4646", **headers)

    problem = check(http=http).problem_with(request)

    assert problem.status == 403
    assert "http_origins_allowed" in problem.text


@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"Sec_Fetch_Site": "none"},
        {"Sec_Fetch_Site": "same-origin"},
        {"Origin": "http://127.0.0.1:4646", "Sec_Fetch_Site": "same-origin"},
        {"Origin": "https://nodes.example", "Sec_Fetch_Site": "cross-site"},
        {"Origin": "HTTPS://Nodes.example"},
    ],
)
@pytest.mark.parametrize("method", WRITES)
def test_programs_and_allowed_origins_may_write(method, headers):
    allowed = check(http_origins_allowed=("https://nodes.example",))

    assert allowed.problem_with(asked(method, Host="127.0.0.1:4646", **headers)) is None


@pytest.mark.parametrize(
    ("origin", "host"),
    [
        ("http://localhost", "localhost:80"),
        ("http://localhost:80", "localhost"),
        ("https://localhost", "localhost"),
        ("http://[::1]:4646", "[::1]:4646"),
        ("http://LocalHost:4646", "localhost:4646"),
    ],
)
def test_a_write_whose_origin_matches_its_host_is_accepted(origin, host):
    assert check().problem_with(asked("PUT", Host=host, Origin=origin)) is None


@pytest.mark.parametrize("method", ["GET", "HEAD", "OPTIONS"])
def test_the_origin_of_a_read_is_not_checked(method):
    request = asked(method, Host="localhost", Origin="https://evil.example")

    assert check().problem_with(request) is None


@pytest.mark.parametrize("acl_enabled", [False, True])
async def test_a_cross_origin_write_is_403_and_changes_nothing(make_api, acl_enabled):
    api = await make_api(acl_enabled=acl_enabled, http_response_headers={"foo": "bar"})
    headers = {"Origin": "https://evil.example", "Content-Type": "text/plain"}

    answer = await api.ask("PUT", f"{NODE_PATH}/eligibility", INELIGIBLE, headers)

    assert answer.status == 403
    assert "'https://evil.example'" in answer.text
    assert answer.outcome == "none"
    assert answer.headers["foo"] == "bar"
    assert api.proposer.commands == []


@pytest.mark.parametrize("acl_enabled", [False, True])
@pytest.mark.parametrize("path", ["/v1/nodes", "/v1/status/leader", "/v1/bogus", "/"])
async def test_a_read_with_a_foreign_host_header_is_403(make_api, path, acl_enabled):
    api = await make_api(acl_enabled=acl_enabled)
    sent = request_bytes("GET", path).replace(b"localhost", b"evil.example:4646")

    async with api.connected() as (reader, writer):
        writer.write(sent)
        received = await reader.read()

    assert received.startswith(b"HTTP/1.1 403 ")
    assert b"http_hosts_allowed" in received
    assert b"X-Nomad" not in received
