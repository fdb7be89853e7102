"""Variables as the state machine keeps them: bytes under an index."""

import pytest
from msgspec.structs import replace

from nodestate.fsm.variables import newest_root_key
from nodestate.model.command import (
    DeleteVariable,
    RekeyVariables,
    RemoveRootKey,
    RotateRootKey,
)
from nodestate.model.outcome import CAS_CONFLICT, KEY_NOT_ACTIVE, RefusalCode
from tests.fsm.entries import START_NS, Log
from tests.fsm.pooling import put_variable, raise_version
from tests.fsm.saving import restoring

KEY = ("default", "db")


@pytest.fixture
def log():
    return Log(put_variable("db"))


def test_an_update_keeps_when_the_variable_was_created(log):
    created = log.state.variables[KEY]

    log.accept(replace(put_variable("db"), at_ns=START_NS + 1))

    assert log.state.variables[KEY] == replace(
        created, modify_index=log.index, modify_time=START_NS + 1
    )
    assert log.state.root_keys["k"].create_index == created.create_index


def test_a_write_under_another_index_is_refused(log):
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


def test_a_deleted_variable_leaves_the_record_of_its_key(log):
    delete = DeleteVariable(at_ns=START_NS, key=KEY)

    log.accept(delete)

    assert (log.state.variables, list(log.state.root_keys)) == ({}, ["k"])
    assert log.apply(delete).events == ()


def test_the_newest_key_stays_so_when_a_restore_makes_the_indexes_equal():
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


def test_a_retired_key_takes_no_variable(log):
    log.accept(RotateRootKey(at_ns=START_NS, key_id="new"))

    for command in (
        put_variable("other"),
        RekeyVariables(at_ns=START_NS, key_id="k", variables=()),
        RotateRootKey(at_ns=START_NS, key_id="k"),
    ):
        assert log.refuse(command).reason == KEY_NOT_ACTIVE


def test_a_removed_key_takes_no_variable(log):
    log.accept(DeleteVariable(at_ns=START_NS, key=KEY))
    log.accept(RotateRootKey(at_ns=START_NS, key_id="new"))
    log.accept(RemoveRootKey(at_ns=START_NS, key_id="k"))

    assert log.refuse(put_variable("db")).reason == KEY_NOT_ACTIVE


def test_a_plain_rotation_ends_no_full_one_and_notes_when_an_unused_key_retired(log):
    log.accept(RotateRootKey(at_ns=START_NS + 1, key_id="unused", is_full=True))
    log.accept(RotateRootKey(at_ns=START_NS + 2, key_id="new"))

    keys = log.state.root_keys
    assert (keys["k"].is_rekeying, keys["unused"].used_until_time) == (
        True,
        START_NS + 2,
    )


def test_version_5_writes_under_any_key_and_changes_no_record_of_a_key():
    log, newer = Log(put_variable("db"), version=5), put_variable("other")
    log.accept(replace(newer, variable=replace(newer.variable, key_id="new")))
    keys = dict(log.state.root_keys)

    log.accept(put_variable("db"))
    log.accept(DeleteVariable(at_ns=START_NS, key=KEY))

    assert log.state.root_keys == keys
