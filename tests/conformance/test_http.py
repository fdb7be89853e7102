"""Section 12.1: what holds for every request."""

import gzip

import pytest

from tests.conformance.agents import HOUR_NS, Agent, registered
from tests.conformance.rows import rows


@pytest.fixture(scope="module")
def agent(server):
    return registered(server)


@rows("H5", "H38")
def test_without_a_leader_a_stale_read_is_answered_at_once(leaderless_server):
    for query in ("stale", "stale=", "stale=true"):
        answer = leaderless_server.get(f"/v1/nodes?{query}")
        assert answer.status == 200
        assert answer.json == []
        assert answer.headers["x-nomad-knownleader"] == "false"
        assert answer.headers["x-nomad-lastcontact"] == "9223372036854"


@rows("H37")
@pytest.mark.parametrize("query", ["", "?stale=false", "?consistent"])
def test_without_a_leader_a_read_is_refused(leaderless_server, query):
    """V5, V27: 503, and when to come again."""
    answer = leaderless_server.get(f"/v1/nodes{query}")

    assert (answer.status, answer.text) == (503, "No cluster leader")
    assert int(answer.headers["retry-after"]) >= 1
    assert not any(name.startswith("x-nomad-") for name in answer.headers)
    assert answer.elapsed_s < 5


@rows("H39")
def test_without_a_leader_a_write_is_refused_and_not_done(leaderless_server):
    agent = Agent(leaderless_server)

    answers = [
        agent.register(),
        agent.heartbeat(),
        agent.emit("x"),
        agent.set_eligibility("ineligible"),
        agent.drain(None),
        agent.purge(),
        leaderless_server.put(f"{agent.path}/evaluate"),
    ]

    for answer in answers:
        assert (answer.status, answer.text) == (503, "No cluster leader")
        assert answer.headers["x-nodestate-outcome"] == "none"
        assert int(answer.headers["retry-after"]) >= 1
        assert answer.elapsed_s < 5


@rows("H10")
@pytest.mark.parametrize("path", ["/v1/nodes", "/v1/node/short", "/v1/nodes?wait=x"])
def test_a_configured_header_is_on_answers_and_errors(server, path):
    assert server.get(path).headers["foo"] == "bar"


@rows("H17")
def test_head_is_the_get_without_its_body(server, agent):
    """V19."""
    for path in ("/v1/nodes", agent.path, "/v1/node/short"):
        head, get = server.ask("HEAD", path), server.get(path)
        assert (head.status, head.body) == (get.status, b"")
        for headers in (head.headers, get.headers):
            headers.pop("date")
        assert head.headers == get.headers


@rows("H19")
@pytest.mark.parametrize("method", ["PUT", "POST"])
def test_put_and_post_do_the_same(server, method):
    agent = Agent(server)
    requests = [
        ("/v1/nodes", agent.body()),
        (f"{agent.path}/heartbeat", {"SecretID": agent.secret}),
        (f"{agent.path}/eligibility", {"Eligibility": "ineligible"}),
        (f"{agent.path}/drain", {"DrainSpec": None, "MarkEligible": True}),
        (f"{agent.path}/evaluate", None),
        (f"{agent.path}/purge", None),
    ]

    answers = [server.ask(method, path, body) for path, body in requests]

    assert [answer.status for answer in answers] == [200] * 6


@rows("H24")
@pytest.mark.parametrize("path", ["/v1/nodes", "/v1/node/short"])
def test_gzip_is_used_when_asked_for(server, agent, path):
    answer = server.get(path, {"Accept-Encoding": "gzip"})
    plain = server.get(path)

    assert answer.headers["content-encoding"] == "gzip"
    assert answer.headers["vary"] == "Accept-Encoding"
    assert gzip.decompress(answer.body) == plain.body
    assert answer.status == plain.status


@rows("H47")
def test_keys_of_a_drain_may_be_in_any_case(server):
    agent = registered(server)

    server.put(f"{agent.path}/drain", {"drainspec": {"deadline": HOUR_NS}})

    assert agent.settled()["LastDrain"] is not None


@rows("H13")
def test_the_root_leads_to_the_web_page(server):
    answer = server.get("/")

    assert (answer.status, answer.headers["location"]) == (307, "/ui/")
