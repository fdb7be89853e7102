"""Every part of a history is judged that is there."""

from cluster.checkers.everything import check_history
from cluster.checkers.linearizability import SOME_ORDER
from cluster.checkers.log import PROMISES
from cluster.checkers.servers import EFFECT
from cluster.history import Fault, Remark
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
