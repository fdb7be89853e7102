"""Conditions: what a report writes, and what it does not."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from nodestate.fsm.machine import check
from nodestate.model.command import ExpireConditions
from nodestate.model.node import CONDITIONS_MAX
from nodestate.model.outcome import RefusalCode
from tests.build import SECOND_NS
from tests.fsm.entries import N1, OTHER_SECRET, SECRET, START_NS, Log, register
from tests.fsm.ruling import Ruled, report

TTL = 100 * SECOND_NS


def at(seconds):
    return START_NS + seconds * SECOND_NS


def test_since_and_events_follow_the_status_and_not_the_message():
    log = Ruled(1)
    log.accept(report(healthy=True))
    log.accept(report(message="93 %", source="df", at_ns=at(1)))
    log.accept(report(message="94 %", at_ns=at(2)))

    disk = log.node().condition("disk")
    assert (disk.status, disk.message, disk.since.ns) == ("unhealthy", "94 %", at(1))
    assert log.messages()[1:] == ["Condition disk is unhealthy"]
    assert log.node().events[-1].details == {"message": "93 %", "source": "df"}
    assert list(log.state.unhealthy_keys) == [N1]


def test_a_node_whose_last_condition_is_cleared_has_none():
    log = Ruled(1)
    log.accept(report())

    log.accept(report(healthy=None))

    assert (log.node().conditions, log.state.unhealthy_keys) == (UNSET, {})
    assert log.accept(report(healthy=None)).index == 0


@pytest.mark.parametrize(
    ("ttl", "after_s", "is_written"),
    [(0, 999, False), (TTL, 50, False), (TTL, 51, True), (TTL, -101, True)],
)
def test_a_repeat_is_written_only_to_renew(ttl, after_s, is_written):
    log = Ruled(1)
    log.accept(report(ttl=ttl))

    outcome = log.accept(report(ttl=ttl, at_ns=at(after_s)))

    assert bool(outcome.index) == is_written
    assert log.node().condition("disk").since.ns == START_NS


def test_a_condition_becomes_unknown_once_and_a_report_ends_that():
    log = Ruled(1)
    log.accept(report(ttl=TTL))
    log.accept(report(name="lasting"))

    def expire(seconds):
        return log.accept(ExpireConditions(at_ns=at(seconds), keys=(N1,))).index

    assert (expire(149), expire(150), expire(999)) == (0, log.index - 1, 0)
    statuses = [one.status for one in log.node().conditions.values()]
    assert statuses == ["unknown", "unhealthy"]
    assert log.node().condition("disk").since.ns == at(150)
    log.accept(report(ttl=TTL, at_ns=at(999)))
    assert log.node().condition("disk").since.ns == at(999)


def test_conditions_outlast_a_registration():
    log = Ruled(1)
    log.accept(report())

    log.accept(register())

    assert log.node().is_unhealthy


def test_a_full_node_takes_no_other_condition():
    log = Ruled(1)
    for number in range(CONDITIONS_MAX):
        log.accept(report(name=f"c{number}"))

    assert "CONDITIONS_MAX" in log.refuse(report()).reason
    assert log.accept(report(name="c0", healthy=True)).index


def test_an_agent_reports_only_of_its_own_node():
    log = Ruled(1)

    refused = log.refuse(replace(report(), secret_sha256=OTHER_SECRET))

    assert refused.code is RefusalCode.FORBIDDEN
    assert log.refuse(report(2)).code is RefusalCode.NOT_FOUND
    assert log.accept(replace(report(), secret_sha256=SECRET)).index


def test_a_cluster_with_older_servers_takes_no_condition():
    log = Log(register(), version=5)

    assert check(log.state, report()) is not None


@pytest.mark.parametrize("ttl", [-(2**63), 2**63 - 1])
def test_no_life_time_keeps_a_state_from_being_saved(ttl):
    log = Ruled(1)

    assert log.refuse(report(ttl=ttl)).code is RefusalCode.INVALID
