"""Tests rules that hold for every request to a real server, above all while there is no leader."""

import json
from contextlib import suppress
from urllib.error import URLError

import pytest

from nodestate.testing import running_cluster
from tests.conformance.agents import Agent
from tests.urls import open_url
from tests.waiting import until


@pytest.mark.slow
def test_without_a_leader_a_stale_read_is_answered_at_once():
    """By a server that was restarted alone, with what it had served before."""
    with running_cluster(3) as cluster:
        node = cluster.add_node()
        first = cluster.processes[0]
        open_url(f"{first.files.url}/v1/nodes?consistent").close()
        for process in cluster.processes:
            process.stop()
        first.start()

        def read(query):
            with (
                suppress(ConnectionError, URLError),
                open_url(f"{first.files.url}/v1/nodes?{query}") as answer,
            ):
                return json.load(answer), answer.headers

        until(lambda: read("stale"))
        for query in ("stale", "stale=", "stale=true"):
            listed, headers = read(query)
            assert [one["ID"] for one in listed] == [node.id]
            assert headers["x-nomad-knownleader"] == "false"
            assert headers["x-nomad-lastcontact"] == "9223372036854"


@pytest.mark.slow
def test_a_server_that_never_had_a_leader_does_not_say_that_the_fleet_is_empty(
    leaderless_server,
):
    answer = leaderless_server.get("/v1/nodes?stale")

    assert (answer.status, answer.headers["retry-after"]) == (503, "1")
    assert "data directory is new" in answer.text


@pytest.mark.slow
@pytest.mark.parametrize("query", ["", "?stale=false", "?consistent"])
def test_without_a_leader_a_read_is_refused(leaderless_server, query):
    """The status is 503, and `Retry-After` says when to ask again."""
    answer = leaderless_server.get(f"/v1/nodes{query}")

    assert (answer.status, answer.text) == (503, "No cluster leader")
    assert int(answer.headers["retry-after"]) >= 1
    assert not any(name.startswith("x-nomad-") for name in answer.headers)
    assert answer.elapsed_s < 5


@pytest.mark.slow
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
