"""Tests a real server for bugs that similar systems have had, with one small scenario for each."""

import uuid
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from urllib.parse import quote

import pytest

from tests.conformance.agents import HOUR_NS, read_during, registered
from tests.real_server import running_server

TOGGLES = 200
HEARTBEATS = 10


def test_a_blocking_reader_gets_bodies_that_match_their_index_and_misses_no_last_write(
    server,
):
    """A reader that misses the last write waits until its request times out."""
    agent = registered(server)
    seen = [server.get(agent.path)]

    def follow():
        while seen[-1].status == 200:
            seen.append(server.get(f"{agent.path}?index={seen[-1].index}"))

    with ThreadPoolExecutor() as pool:
        reader = pool.submit(follow)
        words = ["ineligible", "eligible"] * (TOGGLES // 2)
        written = {agent.set_eligibility(word).index: word for word in words}
        newest = agent.purge().index
        reader.result()

    assert seen[-1].index == newest
    assert all(before.index < after.index for before, after in pairwise(seen))
    for answer in seen[1:-1]:
        assert answer.json["ModifyIndex"] == answer.index
        assert answer.json["SchedulingEligibility"] == written[answer.index]


def test_a_secret_is_in_no_answer_and_no_log_line(server):
    agent = registered(server)
    secret = agent.secret
    answers = [agent.register(), agent.heartbeat(), agent.emit("x")]
    answers += [
        server.get(path)
        for path in (
            "/v1/nodes?resources=true&os=true",
            agent.path,
            f"{agent.path}?pretty",
            f"{agent.path}/allocations",
            "/v1/metrics",
            "/v1/agent/members",
            "/v1/nodes?filter=SecretID",
        )
    ]
    answers.append(agent.heartbeat(Status=secret))
    agent.secret = str(uuid.uuid4())
    answers += [agent.register(), agent.heartbeat(), agent.purge()]

    assert [answer for answer in answers if secret in answer.text] == []
    assert secret not in server.log()


def test_a_filter_cannot_guess_a_secret(server):
    """The record that filters look at does not have the secret."""
    agent = registered(server)

    expression = quote(f'SecretID == "{agent.secret}"')

    answer = server.get(f"/v1/nodes?filter={expression}")

    assert answer.status == 400 or agent.id not in answer.text


@pytest.mark.slow
def test_heartbeats_move_no_index_and_write_no_entry(empty_server):
    server = empty_server
    agents = [registered(server) for _ in range(5)]
    index = server.get("/v1/nodes").index

    answer = read_during(
        server,
        f"/v1/nodes?index={index}&wait=500ms",
        lambda: [agent.heartbeat() for agent in agents for _ in range(HEARTBEATS)],
    )

    assert answer.elapsed_s >= 0.5
    assert answer.index == index
    # The next write has the very next index: nothing went into the log in between.
    assert agents[0].set_eligibility("ineligible").index == index + 1


@pytest.mark.slow
@pytest.mark.parametrize("is_torn", [False, True])
def test_every_acknowledged_write_survives_a_power_cut(tmp_path, is_torn):
    """Also when the log ends in the middle of a record that nobody was told of."""
    with running_server(tmp_path) as server:
        agents = [registered(server) for _ in range(20)]
        for agent in agents[:5]:
            agent.drain({"Deadline": HOUR_NS})
            agent.settled()
        for agent in agents[5:10]:
            agent.set_eligibility("ineligible")
        before = server.get("/v1/nodes")
        bodies = [server.get(agent.path).body for agent in agents]
        server.kill()
    if is_torn:
        append_half_a_record(tmp_path / "data")

    with running_server(tmp_path) as server:
        after = server.get("/v1/nodes")
        assert (after.index, after.body) == (before.index, before.body)
        assert [server.get(agent.path).body for agent in agents] == bodies
        assert ("journal tail cut" in server.log()) is is_torn


def append_half_a_record(directory):
    """Repeat what was written last, behind it, as far as a power cut let it get."""
    newest = max(directory.rglob("journal-*.log"))
    written = newest.read_bytes().rstrip(b"\x00")
    with newest.open("rb+") as file:
        file.seek(len(written) + 1)
        file.write(written[-40:])
