"""Tests how the state machine writes the cluster's settings, and how it raises
the state version.
"""

import pytest
from msgspec.structs import replace

from nodestate.fsm import machine
from nodestate.fsm.state import NODE_POOLS, SETTINGS
from nodestate.model.event import NodePoolUpserted, SettingUpdated
from nodestate.model.node import NodePool
from nodestate.model.outcome import NOT_YET, RefusalCode, Refused
from nodestate.model.settings import (
    VERSION,
    AutopilotSettings,
    SchedulerSettings,
    StateVersion,
)
from nodestate.model.versions import LATEST_VERSION
from tests.build import key
from tests.fsm.entries import N1, N2, N3, Log, register, registration
from tests.fsm.pooling import put_pools, raise_version, update_setting
from tests.fsm.work import register_job, stop_job


def test_a_new_state_has_version_0():
    assert Log(version=0).state.version == 0


def test_the_version_is_raised_by_an_entry():
    log = Log(version=0)

    accepted = log.accept(raise_version())

    assert log.state.version == LATEST_VERSION
    assert log.state.settings[VERSION] == StateVersion(
        number=LATEST_VERSION, create_index=accepted.index, modify_index=accepted.index
    )
    assert log.state.indexes[SETTINGS] == accepted.index


def test_raising_to_the_current_version_writes_nothing():
    log = Log()

    assert log.accept(raise_version()).index == 0


def test_raising_the_version_creates_the_pools_of_existing_nodes():
    log = Log(
        register(
            registration(N1, node_pool="gpu"),
            registration(N2, node_pool="arm"),
            registration(N3, node_pool="gpu"),
            registration(key(4)),
        ),
        version=0,
    )

    events = log.apply(raise_version()).events

    assert isinstance(events[0], SettingUpdated)
    assert [event.pool for event in events if isinstance(event, NodePoolUpserted)] == [
        NodePool(name=name, create_index=log.index, modify_index=log.index)
        for name in ("arm", "gpu")
    ]
    assert log.state.indexes[NODE_POOLS] == log.index


@pytest.mark.parametrize(
    "command", [update_setting(AutopilotSettings()), put_pools("gpu")]
)
def test_a_command_newer_than_the_state_version_is_refused(command):
    """A server of an older release stops when it is to apply what it does not know."""
    old, new = Log(version=0), Log()

    refused = machine.check(old.state, command)

    assert isinstance(refused, Refused)
    assert refused.reason == NOT_YET
    assert old.refuse(command) == refused
    assert machine.check(new.state, command) is None


@pytest.mark.parametrize(
    "command",
    [
        register_job(keeps_counts=True),
        register_job(eval_priority=7),
        replace(stop_job(), eval_priority=7),
    ],
)
def test_job_options_that_the_first_release_misreads_are_refused_at_version_3(command):
    """That release ignores the fields that it does not know."""
    refused = machine.check(Log(version=3).state, command)

    assert refused == Refused(RefusalCode.CONFLICT, NOT_YET)
    assert machine.check(Log().state, command) is None
    assert machine.check(Log(version=3).state, register_job()) is None


def test_unset_autopilot_and_scheduler_settings_have_their_defaults():
    state = Log().state

    assert state.autopilot == AutopilotSettings(create_index=1, modify_index=1)
    assert state.scheduler == SchedulerSettings(create_index=1, modify_index=1)


@pytest.mark.parametrize(
    "setting",
    [
        AutopilotSettings(cleanup_dead_servers=True, last_contact_threshold=5),
        SchedulerSettings(pause_eval_broker=True),
    ],
)
def test_a_setting_is_written_whole(setting):
    log = Log()
    log.accept(update_setting(type(setting)()))

    index = log.accept(update_setting(setting)).index

    written = replace(setting, create_index=1, modify_index=index)
    assert log.state.settings[setting.kind] == written
    assert written in (log.state.autopilot, log.state.scheduler)
    assert log.state.indexes[SETTINGS] == index


def test_a_setting_write_with_a_stale_index_changes_nothing():
    log = Log()
    first = update_setting(
        SchedulerSettings(scheduler_algorithm="spread"),
        is_index_enforced=True,
        enforced_index=log.state.scheduler.modify_index,
    )

    assert log.accept(first).index == log.index
    assert log.accept(replace(first, setting=SchedulerSettings())).index == 0
    assert log.state.scheduler.scheduler_algorithm == "spread"
