"""Tests that the lab's checker finds what is wrong in histories of variables and of
replaced members.
"""

from functools import partial

import pytest
from msgspec.structs import replace

from cluster.checkers.servers import check_replacements
from cluster.checkers.variables import KEY_CHANGES, READ_BACK_MIN, check_variables
from cluster.checkers.verdicts import Result
from cluster.history import (
    Answer,
    History,
    Part,
    Replacement,
    Run,
    VariableCall,
    VariableVerb,
)
from cluster.workload.variables import LAST_RETRIES, VariableClients
from nodestate.testing.simulated.loop import run


def call(verb: VariableVerb, **fields) -> VariableCall:
    usual = {"op": "", "path": "p", "answer": Answer.DONE}
    return VariableCall(verb=verb, called_ns=0, returned_ns=0, **usual | fields)


def put(index: int, **fields) -> VariableCall:
    return call(VariableVerb.PUT, **{"value": f"v{index}", "index": index} | fields)


def read(index: int, **fields) -> VariableCall:
    shown = {"value": f"v{index}", "index": index, "is_last": True}
    return call(VariableVerb.READ, **shown | fields)


DELETE = call(VariableVerb.DELETE)
ABSENT = read(0, value="", answer=Answer.ABSENT)
NO_KEY = read(0, value="", answer=Answer.FAILED, error="no such key")
RESTORE = call(VariableVerb.RESTORE, path="", kept={"p": 1})
UNKNOWN = {"answer": Answer.UNKNOWN}


def result(*calls: VariableCall, parts: tuple[Part, ...] = ()) -> Result:
    """Judge calls that came one after the other."""
    timed = [
        replace(one, op=f"op{at}", called_ns=2 * at, returned_ns=2 * at + 1)
        for at, one in enumerate(calls)
    ]
    run = Run(engine="real", parts=parts)
    (verdict,) = check_variables(History(run=run, variables=timed))
    return verdict.result


@pytest.mark.parametrize(
    "calls",
    [
        (put(1), put(2), read(2)),
        (put(1), read(1), DELETE, replace(ABSENT, is_last=False)),
        (put(1), replace(NO_KEY, is_last=False), read(1)),
        (put(1), NO_KEY, read(1)),
        (put(1), replace(put(2, **UNKNOWN), index=0), read(1), put(3), read(2)),
        (put(1), put(2), DELETE, RESTORE, read(1)),
        (put(1), put(2), replace(RESTORE, **UNKNOWN), read(2), read(1)),
    ],
)
def test_a_correct_servers_variable_history_holds(calls):
    assert result(*calls) is Result.HELD


@pytest.mark.parametrize(
    "calls",
    [
        (put(1), NO_KEY),
        (put(1), read(1, server="a"), replace(NO_KEY, server="b")),
        (put(1), NO_KEY, RESTORE, read(1)),
        (put(1), ABSENT),
        (put(1), DELETE, put(2), ABSENT),
        (put(1), put(2), read(1)),
        (put(1), DELETE, read(1)),
        (put(1), read(1, value="other")),
        (put(1), replace(read(1), index=2)),
        (put(1), put(2, path="other"), read(2)),
        (put(1), put(2, answer=Answer.FAILED), read(2)),
        (read(1), put(1)),
        (put(1), DELETE, RESTORE, ABSENT),
        (put(1), put(2), RESTORE, read(2)),
        (put(1), replace(RESTORE, kept={}), read(1)),
    ],
)
def test_a_lost_stale_or_unreadable_variable_is_found(calls):
    assert result(*calls) is Result.VIOLATED


def test_a_storm_that_read_or_restored_too_little_is_inconclusive():
    paths = [f"p{number}" for number in range(READ_BACK_MIN)]
    calls = [make(1, path=path) for path in paths for make in (put, read)]

    assert result(*calls, parts=(Part.VARIABLES,)) is Result.HELD
    assert result(*calls[:-1], parts=(Part.VARIABLES,)) is Result.INCONCLUSIVE
    assert result(parts=(Part.VARIABLES,)) is Result.INCONCLUSIVE
    assert result(*calls, parts=(Part.RESTORE,)) is Result.INCONCLUSIVE


@pytest.mark.parametrize("verb", sorted(KEY_CHANGES))
def test_a_rotation_storm_is_inconclusive_unless_each_kind_of_key_change_succeeded(
    verb,
):
    judged = partial(result, put(1), parts=(Part.ROTATIONS,))
    others = [call(one) for one in KEY_CHANGES - {verb}]

    assert judged(*others, call(verb), read(1)) is Result.HELD
    assert judged(*others, call(verb, **UNKNOWN), read(1)) is Result.INCONCLUSIVE
    assert judged(*others, NO_KEY) is Result.VIOLATED


@pytest.mark.parametrize(
    ("failures", "expected"),
    [
        (["", ""], Result.HELD),
        ([""], Result.INCONCLUSIVE),
        ([], Result.INCONCLUSIVE),
        (["", "got no vote"], Result.VIOLATED),
    ],
)
def test_replaced_members_are_counted(failures, expected):
    done = [Replacement(server="server1", at_ns=1, failure=one) for one in failures]
    history = History(run=Run(engine="real", replacements_min=2), replacements=done)

    assert [one.result for one in check_replacements(history)] == [expected]


def test_the_last_reads_give_up_on_a_server_that_hangs():
    calls = []

    async def send(*_):
        return Answer.UNKNOWN, 0, b""

    clients = VariableClients(send, note=calls.append, now=int)
    clients.paths = dict.fromkeys("abc")
    run(clients.read_all(["server1"]))

    assert [one.path for one in calls] == ["a"] * (LAST_RETRIES + 1)
