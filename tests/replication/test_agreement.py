"""Tests that servers compare state digests, and that a server which differs is named and stopped.

If no digest has a majority, all servers report the dispute and keep running.
"""

from collections import Counter

import pytest
from hypothesis import given, strategies as st

from nodestate.clock import SLICE_STEPS_MAX
from nodestate.raft.messages import DigestVerdict, StateDigest
from nodestate.replication.agreement import (
    KEPT_MAX,
    NO_MAJORITY,
    Agreement,
    Electorate,
    judge,
)
from tests.fakes import FakeClock, FakeMetrics
from tests.replication.fakes import RecordingLogger
from tests.replication.tasks import Tasks

NAMES = ("A", "B", "C")
AGREED = "nodestate_replication_agreed_index"


def digests(nodes="n", jobs="j"):
    return (("nodes", nodes.encode()), ("jobs", jobs.encode()))


class Tables:
    """Stands in for a state; what a digest of it says can change under its feet."""

    def __init__(self, said):
        self.said = said

    def shallow_copy(self):
        return Tables(self.said)


class Member:
    """One server's agreement and its wire."""

    def __init__(self, cluster, name):
        self.cluster = cluster
        self.name = name
        self.tasks, self.clock, self.metrics = Tasks(), FakeClock(), FakeMetrics()
        self.logger = RecordingLogger()
        self.sent = []
        self.errors = []
        self.turns = 0
        self.agreement = Agreement(
            Electorate(
                name,
                lambda: cluster.leader,
                lambda: cluster.voters,
                lambda: cluster.members,
            ),
            digest_steps=self._steps,
            send=self._send,
            disagree=self.errors.append,
            clock=self.clock,
            spawner=self.tasks,
            metrics=self.metrics,
            logger=self.logger,
        )

    def _steps(self, state):
        for _ in range(2 * SLICE_STEPS_MAX + 1):
            self.turns += 1
            yield
        return state.said

    def _send(self, peer_id, message):
        self.sent.append((peer_id, message))
        return True

    def applied(self, index, said):
        self.agreement.on_applied_index(index, Tables(said))

    def is_stopped(self):
        return bool(self.errors)


class Cluster:
    """Members, and messages that are delivered when a test says so."""

    def __init__(self, names=NAMES):
        self.leader = names[0]
        self.voters = names
        self.members = names
        self.servers = {name: Member(self, name) for name in names}

    def __getitem__(self, name):
        return self.servers[name]

    async def apply(self, index, **said):
        """Have some servers at that entry, each with what it makes of it."""
        for name, tables in said.items():
            self.servers[name].applied(index, tables)
            await self.servers[name].tasks.run()

    def deliver(self):
        while any(server.sent for server in self.servers.values()):
            for server in self.servers.values():
                waiting, server.sent = server.sent, []
                for peer_id, message in waiting:
                    self._deliver(server.name, peer_id, message)

    def _deliver(self, sender, receiver, message):
        receiving = self.servers[receiver].agreement
        if isinstance(message, StateDigest):
            receiving.on_digest(sender, message)
        else:
            receiving.on_verdict(message)

    def stopped(self):
        return [name for name in self.servers if self.servers[name].is_stopped()]

    def in_dispute(self):
        return [n for n in self.servers if self.servers[n].agreement.is_in_dispute()]


@pytest.fixture
def cluster():
    return Cluster()


async def test_servers_with_equal_digests_keep_running(cluster):
    await cluster.apply(100, A=digests(), B=digests(), C=digests())
    cluster.deliver()

    assert cluster.stopped() == cluster.in_dispute() == []
    assert [s.metrics.gauges[AGREED]() for s in cluster.servers.values()] == [100] * 3


@pytest.mark.parametrize("different", NAMES)
async def test_a_server_whose_digest_differs_from_the_majority_stops_even_if_leader(
    cluster, different
):
    said = {name: digests() for name in NAMES} | {different: digests(jobs="!")}

    await cluster.apply(100, **said)
    cluster.deliver()

    assert cluster.stopped() == [different]
    error = cluster[different].errors[0]
    assert "entry 100" in str(error)
    assert f"table jobs has digest {b'!'.hex()} here, {b'j'.hex()} there" in str(error)


async def test_the_latest_digest_is_shown_and_tells_states_apart(cluster):
    assert cluster["A"].agreement.latest() == (0, "")

    await cluster.apply(100, A=digests(), B=digests(), C=digests("c"))

    index, digest = cluster["A"].agreement.latest()
    assert index == 100
    assert cluster["B"].agreement.latest() == (100, digest)
    assert cluster["C"].agreement.latest() != (100, digest)


async def test_the_first_table_that_differs_is_named(cluster):
    await cluster.apply(100, A=digests(), B=digests(), C=digests(nodes="!", jobs="!"))
    cluster.deliver()

    assert "table nodes" in str(cluster["C"].errors[0])


async def test_a_slow_server_checks_its_digest_against_an_earlier_verdict(cluster):
    await cluster.apply(100, A=digests(), B=digests())
    cluster.deliver()
    assert cluster.stopped() == []

    await cluster.apply(100, C=digests(nodes="!"))

    assert cluster.stopped() == ["C"]


async def test_a_lost_verdict_is_sent_again_to_a_server_whose_digest_differs(cluster):
    await cluster.apply(100, A=digests(), B=digests())
    cluster["B"].agreement.on_disconnected("C")
    cluster["A"].sent.clear()
    cluster.deliver()
    for server in cluster.servers.values():
        server.sent = [sent for sent in server.sent if sent[0] != "C"]

    cluster["C"].agreement._verdicts.clear()
    await cluster.apply(100, C=digests(nodes="!"))
    cluster.deliver()

    assert cluster.stopped() == ["C"]


async def test_without_a_majority_digest_all_servers_report_a_dispute_and_keep_running(
    cluster,
):
    await cluster.apply(100, A=digests("a"), B=digests("b"), C=digests("c"))
    cluster.deliver()

    assert cluster.in_dispute() == list(NAMES)
    assert cluster.stopped() == []
    for server in cluster.servers.values():
        assert server.metrics.gauges["nodestate_replication_in_dispute"]() == 1
        assert server.logger.lines == ["no majority has the same state"]


async def test_a_dispute_ends_when_a_majority_agrees_again(cluster):
    await cluster.apply(100, A=digests("a"), B=digests("b"), C=digests("c"))
    cluster.deliver()
    await cluster.apply(200, A=digests(), B=digests(), C=digests("c"))
    cluster.deliver()

    assert cluster.in_dispute() == []
    assert cluster.stopped() == ["C"]
    assert cluster["A"].logger.lines[-1] == "a majority has the same state again"


async def test_two_servers_with_different_digests_wait_for_the_third(cluster):
    await cluster.apply(100, A=digests("a"), B=digests("b"))
    cluster.deliver()

    assert cluster.stopped() == cluster.in_dispute() == []

    await cluster.apply(100, C=digests("b"))
    cluster.deliver()

    assert cluster.stopped() == ["A"]


async def test_learners_do_not_count_and_are_held_to_the_verdict():
    cluster = Cluster(("A", "B", "C", "D", "E"))
    cluster.voters = NAMES

    await cluster.apply(100, D=digests("!"), E=digests("!"), A=digests())
    cluster.deliver()
    assert cluster.stopped() == []

    await cluster.apply(100, B=digests())
    cluster.deliver()

    assert cluster.stopped() == ["D", "E"]


async def test_the_digest_of_a_non_member_is_ignored(cluster):
    leader = cluster["A"].agreement
    leader.on_digest("X", StateDigest(100, digests("!")))
    cluster.voters = (*NAMES, "X")
    await cluster.apply(100, A=digests())

    assert leader._reports.keys() == {"A"}
    assert cluster["A"].sent == []


async def test_a_server_counts_once_for_an_index(cluster):
    leader = cluster["A"].agreement
    for said in (digests("b"), digests()):
        leader.on_digest("B", StateDigest(100, said))

    await cluster.apply(100, A=digests())

    assert cluster["A"].sent == []


async def test_a_reconnected_server_can_report_its_digest_again(cluster):
    leader = cluster["A"].agreement
    leader.on_digest("B", StateDigest(100, digests("b")))
    leader.on_disconnected("B")
    leader.on_digest("B", StateDigest(100, digests()))

    await cluster.apply(100, A=digests())

    assert cluster["A"].sent == [
        ("B", DigestVerdict(100, digests())),
        ("C", DigestVerdict(100, digests())),
    ]


async def test_a_follower_ignores_digest_reports(cluster):
    for name in NAMES:
        cluster["B"].agreement.on_digest(name, StateDigest(100, digests()))

    assert cluster["B"].sent == []
    assert cluster["B"].agreement._reports == {}


async def test_without_a_leader_no_digest_is_sent(cluster):
    cluster.leader = None

    await cluster.apply(100, B=digests())

    assert cluster["B"].sent == []


async def test_servers_of_two_versions_neither_stop_nor_dispute(cluster):
    newer = (*digests(), ("quotas", b"q"))

    await cluster.apply(100, A=newer, B=newer, C=digests("!"))
    await cluster.apply(200, A=newer, B=digests("b"), C=digests("c"))
    cluster.deliver()

    assert cluster.stopped() == cluster.in_dispute() == []


async def test_the_state_may_change_while_it_is_digested(cluster):
    tables = Tables(digests())
    cluster["B"].agreement.on_applied_index(100, tables)
    tables.said = digests("later")
    await cluster["B"].tasks.run()

    assert cluster["B"].sent == [("A", StateDigest(100, digests()))]


async def test_a_digest_is_skipped_while_another_is_being_computed(cluster):
    member = cluster["B"]
    member.applied(100, digests())
    member.applied(200, digests())
    await member.tasks.run()
    member.applied(300, digests())
    await member.tasks.run()

    assert [message.index for _, message in member.sent] == [100, 300]
    assert member.metrics.count("nodestate_replication_digests_skipped_total") == 1


async def test_computing_a_digest_yields_to_the_event_loop(cluster, monkeypatch):
    member = cluster["B"]
    slices = []

    async def sleep(seconds):
        slices.append(member.turns)

    monkeypatch.setattr(member.clock, "sleep", sleep)
    await cluster.apply(100, B=digests())
    assert sorted(set(slices)) == [SLICE_STEPS_MAX, 2 * SLICE_STEPS_MAX]


async def test_a_defect_in_a_digest_stops_the_server(cluster, monkeypatch):
    def broken(_):
        yield
        raise KeyError("nodes")

    monkeypatch.setattr(cluster["B"].agreement, "_digest_steps", broken)

    with pytest.raises(KeyError):
        await cluster.apply(100, B=digests())


async def test_the_number_of_kept_digests_and_verdicts_is_bounded(cluster):
    leader = cluster["A"].agreement
    for index in range(1, 100):
        leader.on_digest("B", StateDigest(index, digests()))
        leader.on_verdict(DigestVerdict(index, digests()))
    for index in range(100, 200):
        await cluster.apply(index, A=digests())

    for kept in (*leader._reports.values(), leader._verdicts, leader._own):
        assert 0 < len(kept) <= KEPT_MAX


async def test_a_verdict_is_compared_with_the_oldest_digests_that_are_kept(cluster):
    for index in range(100, 100 + KEPT_MAX):
        await cluster.apply(index, B=digests())

    cluster["B"].agreement.on_verdict(DigestVerdict(100, digests(nodes="other")))

    assert cluster["B"].is_stopped()


async def test_one_server_cannot_push_out_the_reports_of_another(cluster):
    leader = cluster["A"].agreement
    leader.on_digest("B", StateDigest(100, digests()))
    for index in range(10**6, 10**6 + 100):
        leader.on_digest("C", StateDigest(index, digests()))

    await cluster.apply(100, A=digests())

    assert len(cluster["A"].sent) == 2


async def test_a_leader_alone_agrees_with_itself():
    cluster = Cluster(("A",))

    await cluster.apply(100, A=digests())

    assert cluster["A"].metrics.gauges[AGREED]() == 100
    assert cluster["A"].sent == []


REPORTS = st.dictionaries(
    st.sampled_from("ABCDEFG"), st.sampled_from("xyz").map(digests)
)


@given(REPORTS, st.integers(1, 7))
def test_a_verdict_is_final_and_is_a_majority_of_voters(reports, voter_count):
    voters = "ABCDEFG"[:voter_count]
    verdict = judge(reports, voters)

    counts = Counter(reports[voter] for voter in voters if voter in reports)
    quorum = voter_count // 2 + 1
    if verdict:
        assert counts[verdict] >= quorum
    missing = [voter for voter in voters if voter not in reports]
    for late in "xyz":
        final = judge(reports | dict.fromkeys(missing, digests(late)), voters)
        assert final is not None
        if verdict is not None:
            assert final == verdict


@given(st.randoms(use_true_random=False), st.sampled_from([3, 5]))
def test_the_order_of_reports_does_not_matter(rng, voter_count):
    voters = "ABCDE"[:voter_count]
    reports = {voter: digests(rng.choice("xy")) for voter in voters}
    shuffled = dict(rng.sample(list(reports.items()), voter_count))

    assert judge(reports, voters) == judge(shuffled, voters) != NO_MAJORITY
