"""Where a proposal's entry goes; the whole way is tried in `test_proposer`."""

import pytest

from nodestate.errors import RequestError, TooBusyError
from nodestate.model.outcome import Origin
from nodestate.raft import entries
from nodestate.raft.core import NO_LEADER
from nodestate.raft.messages import TOO_MUCH_UNCOMMITTED, Proposal, ProposalReply
from nodestate.replication.attempts import Appender, AttemptBook, NotAppended
from tests.replication.fakes import HandCluster

BODY = entries.encode_barrier(Origin("A", "boot", 1))


class Desk:
    """A server's appender, and what it has sent."""

    def __init__(self):
        self.sent = []
        self.is_connected = True
        self.attempts = AttemptBook("A", "boot")
        peers = self
        self.appender = Appender(self.attempts, peers)

    def send(self, peer_id, message):
        self.sent.append((peer_id, message))
        return self.is_connected

    def attach(self, server):
        self.appender.attach(server.engine, server.journal)

    def submit(self, body=BODY):
        attempt = self.attempts.open(self.attempts.begin(), 9.0)
        return attempt, self.appender.submit(attempt, body)


async def test_without_a_cluster_nothing_is_taken_and_whoever_asks_is_told():
    desk = Desk()

    assert not desk.submit()[1]
    desk.appender.on_proposal("B", Proposal(7, BODY))

    assert desk.sent == [("B", ProposalReply(7, 0, 0, NO_LEADER))]


async def test_a_leader_appends_and_others_send_to_it():
    cluster = HandCluster()
    a, desk, other = cluster.elect("A"), Desk(), Desk()
    desk.attach(a)
    other.attach(cluster["B"])

    attempt, is_taken = desk.submit()
    assert is_taken
    assert (attempt.index, attempt.term) == (a.journal.last_index(), a.engine.term())
    attempt, is_taken = other.submit()
    assert is_taken
    assert other.sent == [("A", Proposal(attempt.attempt_id, BODY))]
    with pytest.raises(RequestError, match="too large"):
        other.submit(bytes(entries.BODY_BYTES_MAX + 1))
    other.is_connected = False
    assert not other.submit()[1]


async def test_a_leader_that_can_take_no_more_says_so(monkeypatch):
    monkeypatch.setattr("nodestate.raft.core.UNCOMMITTED_BYTES_MAX", 1)
    cluster, desk = HandCluster(), Desk()
    a = cluster.elect("A")
    desk.attach(a)
    a.propose("first")

    with pytest.raises(TooBusyError, match=TOO_MUCH_UNCOMMITTED):
        desk.submit()
    attempt = desk.attempts.open(desk.attempts.begin(), 9.0)
    with pytest.raises(TooBusyError, match=TOO_MUCH_UNCOMMITTED):
        desk.appender.append_as_leader(attempt, BODY, term=a.engine.term())
    desk.appender.on_proposal("B", Proposal(7, BODY))
    ((_, reply),) = desk.sent

    assert reply.reason == TOO_MUCH_UNCOMMITTED
    attempt.peer_id = "A"
    told = ProposalReply(attempt.attempt_id, 0, 0, reply.reason)
    desk.appender.on_reply("A", told)
    assert await attempt.ending == NotAppended(TOO_MUCH_UNCOMMITTED)
