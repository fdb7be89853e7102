"""What servers say of themselves is compared."""

from msgspec.structs import replace

from cluster.checkers.servers import (
    ALIKE,
    ELECTION,
    MEMORY,
    SETTLE_NS,
    check_faults,
    check_progress,
    check_replicas,
)
from cluster.history import NEVER, Answer, Fault, History, Run, ServerState, Verb
from cluster.verdicts import Result
from tests.cluster.told import told

LEADER = ServerState(
    server="a", at_ns=1, role="leader", term=2, digest_index=100, digest="x"
)
FOLLOWER = replace(LEADER, server="b", role="follower")


def violated(*servers: ServerState) -> set[str]:
    verdicts = check_replicas(History(servers=list(servers)))
    return {one.promise for one in verdicts if one.result is Result.VIOLATED}


def test_one_leader_and_its_likes_are_fine():
    assert violated(LEADER, FOLLOWER, replace(LEADER, server="b", term=3)) == set()


def test_two_leaders_of_a_term_are_found():
    assert violated(LEADER, replace(LEADER, server="b")) == {ELECTION}


def test_another_state_at_the_same_index_is_found():
    assert violated(LEADER, replace(FOLLOWER, digest="y")) == {ALIKE}
    later = replace(FOLLOWER, digest="y", digest_index=200)
    assert violated(LEADER, later) == set()


def test_states_that_nobody_compared_say_nothing():
    verdicts = check_replicas(History(servers=[LEADER] * 20))

    assert [one.result for one in verdicts] == [
        Result.INCONCLUSIVE,
        Result.HELD,
        Result.HELD,
    ]


def test_a_leader_that_forgets_its_term_is_found_unless_the_disk_is_another():
    back = replace(FOLLOWER, server="a", term=1)

    assert violated(LEADER, back) == {MEMORY}
    assert violated(LEADER, replace(back, life=2)) == set()
    assert violated(LEADER, replace(back, role="down", term=0)) == set()
    assert violated(replace(LEADER, role="candidate"), back) == set()


HEALED = Run(engine="real", healed_ns=10)
WRITE = told(Verb.EVENT, 11, 12, index=5)


def progress(*operations) -> Result:
    return check_progress(History(run=HEALED, operations=list(operations))).result


def test_after_healing_somebody_must_have_written():
    assert progress(WRITE) is Result.HELD
    assert progress(replace(WRITE, called_ns=9)) is Result.INCONCLUSIVE
    assert check_progress(History(operations=[WRITE])).result is Result.INCONCLUSIVE


def test_once_it_has_settled_nobody_is_turned_away():
    failed = replace(WRITE, answer=Answer.UNKNOWN, index=0, returned_ns=NEVER)

    assert progress(WRITE, failed) is Result.HELD
    late = replace(failed, called_ns=11 + SETTLE_NS)
    assert progress(WRITE, late) is Result.VIOLATED


def test_a_fault_that_nothing_showed_is_none():
    seen = Fault(kind="kill", began_ns=1, observed="exit code -9")
    unseen = replace(seen, kind="slow", observed="")

    verdict = check_faults([seen, unseen])

    assert (verdict.result, verdict.checked_count) == (Result.HELD, 1)
    assert "slow" in verdict.reason
    assert check_faults([unseen]).result is Result.INCONCLUSIVE
    skipped = replace(unseen, skipped="no strace")
    assert check_faults([seen, skipped]).reason == ""
