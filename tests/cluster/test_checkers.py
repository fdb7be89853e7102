"""Tests that the lab checks every part that a history has, and its checks of leaders,
states and faults.
"""

import pytest
from msgspec.structs import replace

from cluster.checkers.everything import check_history
from cluster.checkers.linearizability import SOME_ORDER
from cluster.checkers.log import PROMISES
from cluster.checkers.registers import check_registers
from cluster.checkers.servers import (
    ALIKE,
    EFFECT,
    ELECTION,
    MEMORY,
    PROGRESS,
    SETTLE_NS,
    check_faults,
    check_progress,
    check_replicas,
)
from cluster.checkers.verdicts import Result, overall
from cluster.checkers.watches import WOKEN, check_watches
from cluster.history import (
    LAB_WORKS,
    NEVER,
    Answer,
    Entry,
    Fault,
    History,
    Operation,
    Remark,
    Run,
    ServerState,
    Verb,
    Watch,
)
from cluster.imagined import Drawn, draw_history
from tests.cluster.told import told

DRAWN = Drawn(200)


def test_promises_that_need_the_log_are_inconclusive_without_a_log():
    history = draw_history(1, DRAWN)

    verdicts = check_history(history)

    assert {one.promise for one in verdicts} == {*PROMISES, SOME_ORDER}
    assert overall(verdicts) is Result.HELD
    history.entries.clear()
    assert {one.promise: one.result for one in check_history(history)} == {
        **dict.fromkeys(PROMISES, Result.INCONCLUSIVE),
        SOME_ORDER: Result.HELD,
    }


def test_remarks_recorded_in_the_history_count_as_violations():
    history = draw_history(1, DRAWN)
    history.remarks += [
        Remark(at_ns=n, promise="servers go on", text="a") for n in (1, 2)
    ]

    *_, last = check_history(history)

    assert (last.promise, last.wrong_count) == ("servers go on", 2)


def test_a_run_whose_only_fault_showed_no_effect_is_inconclusive():
    history = draw_history(1, DRAWN)
    history.faults.append(Fault(kind="kill", began_ns=1))

    verdicts = {one.promise: one.result for one in check_history(history)}

    assert verdicts[EFFECT] is Result.INCONCLUSIVE


@pytest.mark.parametrize(
    ("count", "result"),
    [(0, Result.INCONCLUSIVE), (9, Result.INCONCLUSIVE), (10, Result.HELD)],
)
def test_a_storm_holds_only_with_ten_kinds_of_faults_that_took_effect(count, result):
    history = draw_history(1, DRAWN)
    history.run = Run(engine="real", healed_ns=1, fault_kinds_min=10)
    kinds = [f"kind{number}" for number in range(count)] * 2 + ["start"]
    history.faults += [Fault(kind=kind, began_ns=1, observed="yes") for kind in kinds]
    history.faults.append(Fault(kind="unseen", began_ns=1))

    assert overall(check_history(history)) is result


def test_a_failure_of_the_lab_is_not_blamed_on_the_servers():
    history = draw_history(1, DRAWN)
    history.remarks.append(Remark(at_ns=1, promise=LAB_WORKS, text="OSError()"))

    assert overall(check_history(history)) is Result.INCONCLUSIVE


@pytest.mark.parametrize(
    ("starved_s", "result"), [(1, Result.VIOLATED), (2, Result.INCONCLUSIVE)]
)
def test_no_progress_is_demanded_of_servers_that_get_no_processor(starved_s, result):
    second = 10**9
    lost = Operation(
        op="1",
        client="c",
        verb=Verb.OPEN,
        node="n",
        called_ns=10 * second,
        returned_ns=12 * second,
    )
    look = ServerState(
        server="a", at_ns=11 * second, role="leader", starved_ns=starved_s * second
    )
    history = History(
        run=Run(engine="real", healed_ns=1), operations=[lost], servers=[look]
    )

    assert check_progress(history).result is result


@pytest.mark.parametrize(("served_s", "is_late"), [(2, True), (20, False)])
def test_a_late_watch_answer_is_a_violation_only_once_its_server_has_recovered(
    served_s, is_late
):
    second = 10**9
    at = {"server": "a", "client": "c", "node": "n", "answer": Answer.DONE, "index": 1}
    served_ns = served_s * second
    history = History(
        entries=[Entry(index=1)],
        faults=[Fault(kind="kill", began_ns=0, ended_ns=second)],
        operations=[
            Operation(
                op="1", verb=Verb.READ, called_ns=served_ns, returned_ns=served_ns, **at
            )
        ],
        watches=[
            Watch(
                asked_index=1,
                wait_ms=100,
                called_ns=5 * second,
                returned_ns=8 * second,
                **at,
            )
        ],
    )

    assert (
        WOKEN in {one.promise for one in check_watches(history) if one.first}
    ) is is_late


# What servers say of themselves


LEADER = ServerState(
    server="a", at_ns=1, role="leader", term=2, digest_index=100, digest="x"
)
FOLLOWER = replace(LEADER, server="b", role="follower")


def violated(*servers: ServerState) -> set[str]:
    verdicts = check_replicas(History(servers=list(servers)))
    return {one.promise for one in verdicts if one.result is Result.VIOLATED}


def test_one_leader_per_term_violates_nothing():
    assert violated(LEADER, FOLLOWER, replace(LEADER, server="b", term=3)) == set()


def test_two_leaders_of_a_term_are_found():
    assert violated(LEADER, replace(LEADER, server="b")) == {ELECTION}


def test_two_servers_with_different_states_at_one_index_are_a_violation():
    assert violated(LEADER, replace(FOLLOWER, digest="y")) == {ALIKE}
    later = replace(FOLLOWER, digest="y", digest_index=200)
    assert violated(LEADER, later) == set()


def test_states_of_a_single_server_are_inconclusive():
    verdicts = check_replicas(History(servers=[LEADER] * 20))

    assert [one.result for one in verdicts] == [
        Result.INCONCLUSIVE,
        Result.HELD,
        Result.HELD,
    ]


def test_replica_agreement_is_not_judged_for_real_servers_without_digests():
    history = History(run=Run(engine="real"), servers=[replace(LEADER, digest="")])

    results = {one.promise: one.result for one in check_replicas(history)}

    assert results[ALIKE] is Result.NOT_JUDGED


def test_a_leader_that_forgets_its_term_is_found_unless_its_disk_was_replaced():
    back = replace(FOLLOWER, server="a", term=1)

    assert violated(LEADER, back) == {MEMORY}
    assert violated(LEADER, replace(back, life=2)) == set()
    assert violated(LEADER, replace(back, role="down", term=0)) == set()
    assert violated(replace(LEADER, role="candidate"), back) == set()


HEALED = Run(engine="real", healed_ns=10)
WRITE = told(Verb.EVENT, 11, 12, index=5)


def progress(*operations) -> Result:
    return check_progress(History(run=HEALED, operations=list(operations))).result


def test_progress_is_inconclusive_without_a_write_after_healing():
    assert progress(WRITE) is Result.HELD
    assert progress(replace(WRITE, called_ns=9)) is Result.INCONCLUSIVE
    assert check_progress(History(operations=[WRITE])).result is Result.INCONCLUSIVE


def test_a_failed_write_violates_progress_only_after_the_settling_time():
    failed = replace(WRITE, answer=Answer.UNKNOWN, index=0, returned_ns=NEVER)

    assert progress(WRITE, failed) is Result.HELD
    late = replace(failed, called_ns=11 + SETTLE_NS)
    assert progress(WRITE, late) is Result.VIOLATED


def test_a_fault_without_an_observed_effect_is_not_counted():
    seen = Fault(kind="kill", began_ns=1, observed="exit code -9")
    unseen = replace(seen, kind="slow", observed="")

    verdict = check_faults([seen, unseen])

    assert (verdict.result, verdict.checked_count) == (Result.HELD, 1)
    assert "slow" in verdict.reason
    assert check_faults([unseen]).result is Result.INCONCLUSIVE
    skipped = replace(unseen, skipped="no strace")
    assert check_faults([seen, skipped]).reason == ""
    assert check_faults([skipped]).result is Result.NOT_JUDGED


def test_progress_of_a_foreign_system_is_inconclusive_if_it_was_never_healed():
    results = {one.promise: one.result for one in check_registers(History())}

    assert results[PROGRESS] is Result.INCONCLUSIVE
