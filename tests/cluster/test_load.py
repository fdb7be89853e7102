"""Tests that the lab excuses only lateness on a busy machine, and only if it measured
load at that time.
"""

import pytest
from msgspec.structs import replace

from cluster.checkers import everything
from cluster.checkers.jobs import DRAINS, ONCE, REST
from cluster.checkers.launches import GO_ON
from cluster.checkers.registry import REGISTRY
from cluster.checkers.servers import RENEWED
from cluster.checkers.variables import DECRYPTS
from cluster.checkers.verdicts import Result, Wrong, violated
from cluster.checkers.watches import CUT_OFF, SHOWN, WOKEN
from cluster.history import (
    Answer,
    History,
    Remark,
    Replacement,
    Run,
    ServerState,
    VariableCall,
    VariableVerb,
)
from tests.cluster.watched import ALONE, ENTRIES, FIRST, GONE, PARKED, S

WAITED = (2 * S, 9 * S)
MEANWHILE, LATER = range(10), range(12, 20)
LATE = Remark(at_ns=9 * S, promise="level", text="not whole", waited=WAITED)
UNREAD = VariableCall(
    op="1",
    verb=VariableVerb.READ,
    called_ns=2 * S,
    returned_ns=9 * S,
    answer=Answer.UNKNOWN,
    error=repr(TimeoutError()),
    is_last=True,
)


def verdict_on(promise, records, busy_seconds):
    history = History(entries=ENTRIES)
    for record in records:
        history.add(record)
    for second in range(20):
        starved_ns = S * 8 // 10 if second in busy_seconds else S // 10
        history.add(
            ServerState(
                server="a", at_ns=second * S, role="leader", starved_ns=starved_ns
            )
        )
    (verdict,) = (x for x in everything.check_history(history) if x.promise == promise)
    return verdict


@pytest.mark.parametrize(
    ("promise", "records"),
    [
        (WOKEN, [replace(GONE, asked_index=4, returned_ns=9 * S)]),
        (CUT_OFF, [ALONE, replace(PARKED, returned_ns=6 * S)]),
        (CUT_OFF, [ALONE, replace(PARKED, returned_ns=9 * S)]),
        (RENEWED, [Replacement(server="a", at_ns=9 * S, failure="no", waited=WAITED)]),
        (DECRYPTS, [UNREAD]),
        ("level", [LATE]),
    ],
)
def test_lateness_is_excused_only_by_machine_load_at_the_same_time(promise, records):
    busy = verdict_on(promise, records, MEANWHILE)

    assert busy.result is Result.INCONCLUSIVE
    assert "80% of the time" in busy.reason
    assert verdict_on(promise, records, LATER).result is Result.VIOLATED


@pytest.mark.parametrize(
    ("promise", "records"),
    [
        (SHOWN, [replace(FIRST, seen="down eligible")]),
        (DECRYPTS, [replace(UNREAD, error="no such key")]),
        (DECRYPTS, [UNREAD, replace(UNREAD, path="q", answer=Answer.DONE, value="x")]),
        ("level", [*[LATE] * 10, replace(LATE, waited=None)]),
    ],
)
def test_machine_load_excuses_no_wrong_result(promise, records):
    assert verdict_on(promise, records, MEANWHILE).result is Result.VIOLATED


@pytest.mark.parametrize(
    ("promise", "waited", "result"),
    [
        (REST, WAITED, Result.INCONCLUSIVE),
        (REGISTRY, WAITED, Result.INCONCLUSIVE),
        (GO_ON, None, Result.INCONCLUSIVE),
        (REGISTRY, None, Result.VIOLATED),
        (DRAINS, WAITED, Result.VIOLATED),
        (ONCE, WAITED, Result.VIOLATED),
    ],
)
def test_among_job_promises_machine_load_excuses_only_lateness(
    promise, waited, result, monkeypatch
):
    found = violated(promise, [Wrong(what="wrong")], 1)
    monkeypatch.setattr(everything, "check_work", lambda _: [found])
    run = Run(engine="real", duration_ns=9 * S, waited_for_rest=waited)

    assert verdict_on(promise, [run], MEANWHILE).result is result
    assert verdict_on(promise, [run], LATER).result is Result.VIOLATED
