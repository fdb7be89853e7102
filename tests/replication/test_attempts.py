"""Tests how a proposal and each of its attempts to reach the log can end."""

import asyncio

import pytest

from nodestate.errors import RequestError, TooBusyError
from nodestate.fsm.requests import OUTCOMES_MAX
from nodestate.model.outcome import (
    STALE_REQUEST,
    Accepted,
    Origin,
    RefusalCode,
    Refused,
)
from nodestate.raft import entries
from nodestate.raft.core import NO_LEADER
from nodestate.raft.messages import TOO_MUCH_UNCOMMITTED, Proposal, ProposalReply
from nodestate.replication.attempts import (
    DISCONNECTED,
    LEADER_CHANGED,
    PASSED_BY,
    REPLACED,
    Appender,
    Expired,
    NotAppended,
    PendingProposals,
    Resolved,
)
from tests.replication.fakes import HandCluster

GIVE_UP_AT_S = 4.0
RESOLVED = Resolved(7, Accepted(index=7))
STALE = Resolved(7, Refused(RefusalCode.STALE_REQUEST, STALE_REQUEST))


async def opened(proposals, **options):
    """Return an open attempt of a new proposal, sent to B."""
    attempt = proposals.open(proposals.begin(), GIVE_UP_AT_S, **options)
    attempt.peer_id = "B"
    attempt.term = 2
    return attempt


def end(proposals, attempt):
    proposals.close(attempt)
    proposals.finish(attempt.pending)


def is_empty(proposals):
    return not (proposals._by_id or proposals._by_index or proposals._pending)


@pytest.fixture
def proposals():
    return PendingProposals("A", "boot")


@pytest.fixture
async def attempt(proposals):
    return await opened(proposals)


async def test_its_own_entry_resolves_an_attempt(proposals):
    pending = proposals.begin()
    attempt = proposals.open(pending, GIVE_UP_AT_S)
    proposals.place(attempt, 7, 2)

    proposals.resolve(pending.origin, RESOLVED)
    proposals.on_applied(range(7, 8), lambda _: 2)

    assert attempt.ending.result() == RESOLVED
    end(proposals, attempt)
    assert is_empty(proposals)


async def test_a_proposal_is_resolved_without_an_open_attempt(proposals):
    first = await opened(proposals)
    proposals.close(first)

    proposals.resolve(first.pending.origin, RESOLVED)

    assert first.pending.resolved == RESOLVED
    assert not first.ending.done()


async def test_the_first_applied_entry_of_a_proposal_resolves_its_open_attempt(
    proposals,
):
    first = await opened(proposals)
    proposals.place(first, 7, 2)
    proposals.close(first)
    second = proposals.open(first.pending, GIVE_UP_AT_S)
    proposals.place(second, 9, 3)

    proposals.resolve(first.pending.origin, RESOLVED)
    proposals.resolve(first.pending.origin, Resolved(9, Accepted(index=9)))

    assert second.ending.result() == RESOLVED
    assert first.pending.resolved == RESOLVED


async def test_an_entry_of_another_boot_server_or_sequence_resolves_no_attempt(
    proposals, attempt
):
    sequence = attempt.pending.origin.sequence

    proposals.resolve(Origin("A", "earlier", sequence), RESOLVED)
    proposals.resolve(Origin("B", "boot", sequence), RESOLVED)
    proposals.resolve(Origin("A", "boot", sequence + 1), RESOLVED)

    assert not attempt.ending.done()


async def test_an_attempt_is_replaced_when_another_terms_entry_is_applied_at_its_index(
    proposals, attempt
):
    proposals.place(attempt, 7, 2)

    proposals.on_applied(range(6, 7), lambda _: 3)
    assert not attempt.ending.done()
    proposals.on_applied(range(7, 8), lambda _: 3)

    assert attempt.ending.result() == REPLACED
    end(proposals, attempt)
    assert is_empty(proposals)


async def test_the_leaders_reply_gives_an_attempt_its_index_and_term(
    proposals, attempt
):

    proposals.on_reply(
        "B", ProposalReply(attempt.attempt_id, 7, 2, ""), applied_term=None
    )
    proposals.on_applied(range(7, 8), lambda _: 3)

    assert attempt.ending.result() == REPLACED


async def test_a_late_reply_ends_an_attempt_as_replaced_if_another_term_has_its_index(
    proposals,
):
    same, other = await opened(proposals), await opened(proposals)

    proposals.on_reply("B", ProposalReply(same.attempt_id, 7, 2, ""), applied_term=2)
    proposals.on_reply("B", ProposalReply(other.attempt_id, 7, 2, ""), applied_term=3)

    assert not same.ending.done()
    assert other.ending.result() == REPLACED


async def test_a_reply_about_an_entry_no_longer_in_the_log_ends_the_attempt_as_replaced(
    proposals, attempt
):

    proposals.on_reply("B", ProposalReply(attempt.attempt_id, 7, 2, ""), applied_term=0)

    assert attempt.ending.result() == REPLACED


async def test_a_refusal_ends_an_attempt(proposals, attempt):

    proposals.on_reply(
        "B", ProposalReply(attempt.attempt_id, 0, 0, "no"), applied_term=None
    )

    assert attempt.ending.result() == NotAppended("no")


async def test_a_reply_from_another_server_or_for_another_attempt_is_ignored(
    proposals, attempt
):

    proposals.on_reply(
        "C", ProposalReply(attempt.attempt_id, 0, 0, "no"), applied_term=None
    )
    proposals.on_reply("B", ProposalReply(999, 0, 0, "no"), applied_term=None)

    assert not attempt.ending.done()


async def test_an_expired_attempt_is_not_resolved_later(proposals, attempt):

    proposals.expire(GIVE_UP_AT_S)
    attempt.end(RESOLVED)

    assert attempt.ending.result() == Expired()


async def test_only_attempts_past_their_deadline_expire(proposals):
    early, late = (proposals.open(proposals.begin(), at_s) for at_s in (3.0, 5.0))

    assert proposals.expire(2.0) == 3.0
    assert proposals.expire(3.0) == 5.0
    assert early.ending.result() == Expired()
    assert not late.ending.done()
    assert proposals.expire(5.0) is None


async def test_ending_a_cancelled_attempt_leaves_it_cancelled(proposals, attempt):
    attempt.ending.cancel()

    attempt.end(RESOLVED)
    await asyncio.sleep(0)

    assert attempt.ending.cancelled()


async def test_closing_an_attempt_keeps_another_attempt_at_the_same_index(proposals):
    first, second = await opened(proposals), await opened(proposals)
    proposals.place(first, 7, 2)
    proposals.place(second, 7, 3)

    proposals.close(first)
    proposals.on_applied(range(7, 8), lambda _: 4)

    assert not first.ending.done()
    assert second.ending.result() == REPLACED


# What may be in a log


@pytest.mark.parametrize("is_placed", [False, True])
async def test_a_leader_of_a_later_term_ends_a_forwarded_attempt(
    is_placed, proposals, attempt
):
    if is_placed:
        proposals.place(attempt, 7, 2)

    proposals.on_leader_known(2)
    assert not attempt.ending.done()
    proposals.on_leader_known(3)

    assert attempt.ending.result() == LEADER_CHANGED


async def test_a_leaders_own_attempt_ends_once_a_later_term_has_a_leader(proposals):
    attempt = proposals.open(proposals.begin(), GIVE_UP_AT_S)
    proposals.place(attempt, 7, 2)

    proposals.on_leader_known(2)
    assert not attempt.ending.done()
    proposals.on_leader_known(3)

    assert attempt.ending.result() == LEADER_CHANGED


async def test_a_lost_connection_ends_the_attempts_sent_over_it(proposals):
    attempt, placed = await opened(proposals), await opened(proposals)
    proposals.place(placed, 7, 2)

    proposals.on_disconnected("C")
    assert not attempt.ending.done()
    proposals.on_disconnected("B")

    assert attempt.ending.result() == DISCONNECTED
    assert placed.ending.result() == DISCONNECTED


async def test_an_unrepeatable_attempt_outlasts_a_leader_change_and_a_disconnect(
    proposals,
):
    attempt = await opened(proposals, is_only=True)

    proposals.on_leader_known(3)
    proposals.on_disconnected("B")

    assert not attempt.ending.done()


async def test_an_installed_snapshot_resolves_proposals_whose_outcomes_it_has(
    proposals,
):
    found, without_attempt, other = [await opened(proposals) for _ in range(3)]
    proposals.close(without_attempt)
    asked = []

    def find(origin):
        asked.append(origin)
        return None if origin == other.pending.origin else RESOLVED

    proposals.on_installed(20, find)

    assert found.ending.result() == RESOLVED
    assert without_attempt.pending.resolved == RESOLVED
    assert not other.ending.done()
    assert asked == [
        one.pending.origin for one in (found, without_attempt, other)
    ]  # fmt: skip


async def test_an_installed_snapshot_ends_the_attempts_at_or_below_its_index(proposals):
    """Even the only attempt: its entry will not be applied here, whatever it was."""
    below, at, above = [await opened(proposals, is_only=True) for _ in range(3)]
    for attempt, index in ((below, 19), (at, 20), (above, 21)):
        proposals.place(attempt, index, 2)

    proposals.on_installed(20, lambda origin: None)

    assert below.ending.result() == PASSED_BY
    assert at.ending.result() == PASSED_BY
    assert not above.ending.done()


# Floors


def known_book():
    """Return proposals whose boot id the state machine knows."""
    proposals = PendingProposals("A", "boot")
    pending = proposals.begin()
    proposals.resolve(pending.origin, RESOLVED)
    proposals.finish(pending)
    return proposals


def test_the_floor_is_the_lowest_sequence_that_is_waited_for():
    proposals = known_book()

    second, third, fourth = proposals.begin(), proposals.begin(), proposals.begin()
    assert [one.floor for one in (second, third, fourth)] == [2, 2, 2]
    proposals.finish(third)
    assert proposals.begin().floor == 2
    proposals.finish(second)
    assert proposals.begin().floor == 4
    proposals.finish(fourth)
    assert proposals.begin().floor == 5


def test_the_floor_of_the_only_pending_proposal_is_its_own_sequence():
    proposals = known_book()

    for sequence in range(2, 5):
        pending = proposals.begin()
        assert (pending.origin.sequence, pending.floor) == (sequence, sequence)
        proposals.finish(pending)


@pytest.mark.parametrize("resolved", [None, Resolved(7, None), STALE])
def test_the_floor_stays_until_the_state_machine_knows_the_boot_id(resolved, proposals):
    """A barrier is not remembered, and a refusal says that nothing is."""
    pending = proposals.begin()
    if resolved is not None:
        proposals.resolve(pending.origin, resolved)
    proposals.finish(pending)

    assert proposals.begin().floor == 1


def test_an_abandoned_proposal_that_is_applied_still_makes_the_boot_id_known(proposals):
    pending = proposals.begin()
    proposals.finish(pending)

    proposals.resolve(pending.origin, RESOLVED)

    assert proposals.begin().floor == 2


async def test_a_renewed_boot_id_has_its_own_floor_and_keeps_pending_proposals():
    proposals = known_book()
    old = await opened(proposals)

    proposals.renew(old.pending.origin, "boot2")
    new = proposals.begin()

    assert new.origin == Origin("A", "boot2", 3)
    assert new.floor == 1
    proposals.resolve(old.pending.origin, RESOLVED)
    assert old.ending.result() == RESOLVED
    assert proposals.begin().floor == 1
    proposals.resolve(new.origin, RESOLVED)
    proposals.finish(old.pending)
    assert proposals.begin().floor == 3


def test_a_boot_id_is_renewed_once():
    proposals = known_book()
    refused = [proposals.begin(), proposals.begin()]

    proposals.renew(refused[0].origin, "boot2")
    proposals.renew(refused[1].origin, "boot3")

    assert proposals.begin().origin.boot_id == "boot2"


@pytest.mark.slow
def test_no_proposal_begins_more_than_outcomes_max_past_the_oldest_pending():
    proposals = known_book()
    first = proposals.begin()
    for _ in range(OUTCOMES_MAX - 1):
        assert proposals.has_room()
        proposals.finish(proposals.begin())

    assert not proposals.has_room()
    proposals.finish(first)
    assert proposals.has_room()


# Where a proposal's entry goes; the whole way is tried in `test_proposer`


BODY = entries.encode_barrier(Origin("A", "boot", 1))


class Desk:
    """A server's appender, and what it has sent."""

    def __init__(self):
        self.sent = []
        self.is_connected = True
        self.hears = True
        self.proposals = PendingProposals("A", "boot")
        peers = self
        self.appender = Appender(self.proposals, peers)

    def send(self, peer_id, message):
        self.sent.append((peer_id, message))
        return self.is_connected

    def is_heard(self, _):
        return self.hears

    def attach(self, server):
        self.appender.attach(server.engine, server.journal)

    def submit(self, body=BODY):
        attempt = self.proposals.open(self.proposals.begin(), 9.0)
        return attempt, self.appender.submit(attempt, body)


async def test_before_the_cluster_forms_own_and_forwarded_proposals_are_refused():
    desk = Desk()

    assert not desk.submit()[1]
    desk.appender.on_proposal("B", Proposal(7, BODY))

    assert desk.sent == [("B", ProposalReply(7, 0, 0, NO_LEADER))]


async def test_a_leader_appends_a_proposal_and_a_follower_forwards_it():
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
    assert attempt.term == a.engine.term()
    with pytest.raises(RequestError, match="too large"):
        other.submit(bytes(entries.BODY_BYTES_MAX + 1))
    other.is_connected = False
    assert not other.submit()[1]


async def test_no_proposal_is_forwarded_to_a_leader_whose_reply_could_not_arrive():
    cluster, desk = HandCluster(), Desk()
    cluster.elect("A")
    desk.attach(cluster["B"])
    desk.hears = False

    assert not desk.submit()[1]
    assert desk.sent == []


async def test_a_leader_with_too_much_uncommitted_refuses_proposals_as_too_busy(
    monkeypatch,
):
    monkeypatch.setattr("nodestate.raft.core.UNCOMMITTED_BYTES_MAX", 1)
    cluster, desk = HandCluster(), Desk()
    a = cluster.elect("A")
    desk.attach(a)
    a.propose("first")

    with pytest.raises(TooBusyError, match=TOO_MUCH_UNCOMMITTED):
        desk.submit()
    attempt = desk.proposals.open(desk.proposals.begin(), 9.0)
    with pytest.raises(TooBusyError, match=TOO_MUCH_UNCOMMITTED):
        desk.appender.append_as_leader(attempt, BODY, term=a.engine.term())
    desk.appender.on_proposal("B", Proposal(7, BODY))
    ((_, reply),) = desk.sent

    assert reply.reason == TOO_MUCH_UNCOMMITTED
    attempt.peer_id = "A"
    told = ProposalReply(attempt.attempt_id, 0, 0, reply.reason)
    desk.appender.on_reply("A", told)
    assert await attempt.ending == NotAppended(TOO_MUCH_UNCOMMITTED)
