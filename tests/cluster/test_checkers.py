"""Every part of a history is judged that is there."""

import pytest

from cluster.checkers.everything import check_history
from cluster.checkers.linearizability import SOME_ORDER
from cluster.checkers.log import PROMISES
from cluster.checkers.servers import EFFECT, check_progress
from cluster.checkers.watches import WOKEN, check_watches
from cluster.history import (
    LAB_WORKS,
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
from cluster.verdicts import Result, overall

DRAWN = Drawn(200)


def test_with_a_log_there_are_two_judges_without_one():
    history = draw_history(1, DRAWN)

    verdicts = check_history(history)

    assert {one.promise for one in verdicts} == {*PROMISES, SOME_ORDER}
    assert overall(verdicts) is Result.HELD
    history.entries.clear()
    assert [one.promise for one in check_history(history)] == [SOME_ORDER]


def test_what_the_driver_saw_itself_is_a_violation():
    history = draw_history(1, DRAWN)
    history.remarks += [
        Remark(at_ns=n, promise="servers go on", text="a") for n in (1, 2)
    ]

    *_, last = check_history(history)

    assert (last.promise, last.wrong_count) == ("servers go on", 2)


def test_faults_are_held_to_it_that_they_were_any():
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
def test_watchers_are_timed_only_once_their_server_has_recovered(served_s, is_late):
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
