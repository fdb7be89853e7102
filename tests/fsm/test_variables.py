"""Tests how the state machine stores variables, as encrypted bytes with an index, and
their root keys.
"""

from hashlib import sha256

import pytest
from msgspec.structs import replace

from nodestate.fsm.variables import (
    AMID_RESTORE,
    KEY_IS_ACTIVE,
    KEY_NOT_FOUND,
    needs_rotation,
    newest_root_key,
)
from nodestate.model.command import (
    DeleteVariable,
    MarkOpenKeys,
    Rekeyed,
    RekeyVariables,
    RemoveRootKey,
    RotateRootKey,
)
from nodestate.model.outcome import CAS_CONFLICT, KEY_NOT_ACTIVE, RefusalCode, Refused
from nodestate.model.variable import RootKey
from nodestate.model.versions import OPEN_KEYS_VERSION
from tests.fsm.entries import START_NS, Log
from tests.fsm.pooling import put_variable, raise_version
from tests.fsm.saving import restoring

KEY = ("default", "db")


@pytest.fixture
def log():
    return Log(put_variable("db"))


def test_an_update_keeps_a_variables_create_time_and_index(log):
    created = log.state.variables[KEY]

    log.accept(replace(put_variable("db"), at_ns=START_NS + 1))

    assert log.state.variables[KEY] == replace(
        created, modify_index=log.index, modify_time=START_NS + 1
    )
    assert log.state.root_keys["k"].create_index == created.create_index


def test_a_variable_write_with_a_wrong_cas_index_is_refused(log):
    index = log.state.variables[KEY].modify_index

    for command in (
        put_variable("db", cas_index=0),
        put_variable("new", cas_index=index),
        DeleteVariable(at_ns=START_NS, key=KEY, cas_index=index - 1),
    ):
        assert log.refuse(command).reason == CAS_CONFLICT
    log.accept(put_variable("db", cas_index=index))


def test_a_variable_needs_its_namespace(log):
    assert log.refuse(put_variable("db", "nowhere")).code is RefusalCode.NOT_FOUND


def test_deleting_a_variable_keeps_its_root_key(log):
    delete = DeleteVariable(at_ns=START_NS, key=KEY)

    log.accept(delete)

    assert (log.state.variables, list(log.state.root_keys)) == ({}, ["k"])
    assert log.apply(delete).events == ()


def test_the_newest_root_key_stays_newest_when_a_restore_makes_indexes_equal():
    saved, younger = Log(*[raise_version()] * 9), Log()
    for number, key_id in enumerate("za"):
        command = put_variable(key_id)
        variable = replace(command.variable, key_id=key_id)
        saved.accept(replace(command, variable=variable, at_ns=START_NS + number))

    for command in restoring(saved.state):
        younger.accept(command)

    assert newest_root_key(younger.state).key_id == "a"


def test_a_rotated_key_stays_active_after_a_restore_though_the_clock_went_back():
    saved, younger = Log(*[raise_version()] * 9), Log()
    saved.accept(put_variable("db"))
    saved.accept(RotateRootKey(at_ns=START_NS - 5, key_id="a"))

    for command in restoring(saved.state):
        younger.accept(command)

    assert newest_root_key(younger.state).key_id == "a"


def test_a_write_under_a_retired_root_key_is_refused(log):
    log.accept(RotateRootKey(at_ns=START_NS, key_id="new"))

    for command in (
        put_variable("other"),
        RekeyVariables(at_ns=START_NS, key_id="k", variables=()),
        RotateRootKey(at_ns=START_NS, key_id="k"),
    ):
        assert log.refuse(command).reason == KEY_NOT_ACTIVE


def test_a_write_under_a_removed_root_key_is_refused(log):
    log.accept(DeleteVariable(at_ns=START_NS, key=KEY))
    log.accept(RotateRootKey(at_ns=START_NS, key_id="new"))
    log.accept(RemoveRootKey(at_ns=START_NS, key_id="k"))

    assert log.refuse(put_variable("db")).reason == KEY_NOT_ACTIVE


def test_a_plain_rotation_keeps_rekeying_going_and_records_when_a_key_retired(log):
    log.accept(RotateRootKey(at_ns=START_NS + 1, key_id="unused", is_full=True))
    log.accept(RotateRootKey(at_ns=START_NS + 2, key_id="new"))

    keys = log.state.root_keys
    assert (keys["k"].is_rekeying, keys["unused"].used_until_time) == (
        True,
        START_NS + 2,
    )


def under(key_id, path, at_ns):
    command = put_variable(path)
    return replace(
        command, variable=replace(command.variable, key_id=key_id), at_ns=at_ns
    )


def rekey(at_ns, **replaced):
    variables = tuple(
        Rekeyed(("default", path), b"new", sha256(text).digest())
        for path, text in replaced.items()
    )
    return RekeyVariables(at_ns=at_ns, key_id="new", variables=variables)


@pytest.mark.parametrize(
    "last",
    [DeleteVariable(at_ns=50, key=KEY), under("new", "db", 50), rekey(50, db=b"\xff")],
)
def test_a_key_is_in_use_until_its_last_variable_leaves_it(last):
    log = Log(under("k", "db", 10), under("k", "other", 11))
    keys, first = log.state.root_keys, log.state.root_keys["k"]
    assert first == RootKey(
        key_id="k", create_time=10, create_index=1000, modify_index=1000
    )

    def removal(key_id):
        return log.refuse(RemoveRootKey(at_ns=1, key_id=key_id))

    in_use = "the root key is in use by 2 of the variables: "
    index = log.accept(RotateRootKey(at_ns=20, key_id="new")).index
    assert keys == {
        "k": replace(first, modify_index=index),
        "new": RootKey(
            key_id="new", create_time=20, create_index=index, modify_index=index
        ),
    }
    assert removal("k") == Refused("conflict", in_use + "rotate with -full")
    index = log.accept(RotateRootKey(at_ns=30, key_id="new", is_full=True)).index
    assert (keys["new"].create_time, keys["new"].modify_index) == (20, index)
    assert removal("k") == Refused("conflict", in_use + "wait until it is inactive")
    assert removal("new") == Refused("conflict", KEY_IS_ACTIVE)
    assert removal("none") == Refused("not_found", KEY_NOT_FOUND)

    other = log.state.variables["default", "other"]
    log.accept(rekey(40, db=b"changed since", gone=b"", other=b"\xff"))
    assert log.state.variables[other.key] == replace(
        other, key_id="new", ciphertext=b"new"
    )
    assert keys["k"] == replace(first, is_rekeying=True, modify_index=index)

    retired = replace(first, used_until_time=50, modify_index=log.accept(last).index)
    assert keys["k"] == retired
    log.accept(RotateRootKey(at_ns=60, key_id="newest"))
    assert keys["k"] == retired

    index = log.accept(RemoveRootKey(at_ns=70, key_id="k")).index
    assert log.state.removed_root_keys == {"k": replace(retired, modify_index=index)}
    assert log.accept(RemoveRootKey(at_ns=80, key_id="k")).index == 0


@pytest.mark.parametrize(("version", "removed"), [(5, []), (6, ["later"])])
def test_a_restore_revives_only_the_removed_root_keys_that_its_snapshot_has(
    version, removed
):
    steps = restoring(Log(put_variable("db"), version=version).state)
    log = Log(*(RotateRootKey(at_ns=1, key_id=one) for one in ("k", "later", "new")))
    for key_id in "k", "later":
        log.accept(RemoveRootKey(at_ns=1, key_id=key_id))

    log.accept(steps[0])
    refused = log.refuse(RemoveRootKey(at_ns=1, key_id="k"))
    for command in steps[1:]:
        log.accept(command)

    assert refused == Refused("conflict", AMID_RESTORE)
    assert list(log.state.removed_root_keys) == removed


def test_version_5_writes_under_any_key_and_changes_no_record_of_a_key():
    log, newer = Log(put_variable("db"), version=5), put_variable("other")
    log.accept(replace(newer, variable=replace(newer.variable, key_id="new")))
    keys = dict(log.state.root_keys)

    log.accept(put_variable("db"))
    log.accept(DeleteVariable(at_ns=START_NS, key=KEY))

    assert log.state.root_keys == keys


MARK = MarkOpenKeys(at_ns=START_NS, key_ids=("k",))


def rotation_for_open_keys(key_id):
    return RotateRootKey(
        at_ns=START_NS, key_id=key_id, is_full=True, is_for_open_keys=True
    )


def test_two_servers_that_find_an_open_key_cause_one_rotation():
    log = Log(put_variable("db"), MARK, rotation_for_open_keys("first"))

    assert log.apply(rotation_for_open_keys("second")).events == ()


def test_a_restored_state_gets_no_mark_that_its_version_lacks():
    restore = restoring(Log(put_variable("db"), version=OPEN_KEYS_VERSION - 1).state)

    log = Log(put_variable("db"), MARK, rotation_for_open_keys("new"), *restore)

    assert [one.is_open for one in log.state.root_keys.values()] == [None, None]


@pytest.mark.parametrize(
    "before", [[], [put_variable("db")]], ids=["no key", "no mark"]
)
def test_a_key_stays_open_after_a_restore_of_an_earlier_snapshot(before):
    restore = restoring(Log(*before).state)

    log = Log(put_variable("db"), MARK, *restore, put_variable("db"))

    assert needs_rotation(log.state)


def test_a_restore_after_the_rotation_asks_for_no_second_one():
    restore = restoring(Log(put_variable("db")).state)

    log = Log(put_variable("db"), MARK, rotation_for_open_keys("new"), *restore)

    assert not needs_rotation(log.state)
    assert {x.key_id: x.is_open for x in log.state.root_keys.values()} == {
        "k": True,
        "new": False,
    }
