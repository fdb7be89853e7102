"""Tests which reports of a node's conditions the state machine writes, and which it does not."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from nodestate.fsm.conditions import PROTECTED
from nodestate.fsm.machine import check
from nodestate.model.command import ExpireConditions
from nodestate.model.conditions import (
    ALERTS_MAX,
    SERVERS_SOURCE,
    TTL_NS_MAX,
    UNREACHABLE,
)
from nodestate.model.node import CONDITIONS_MAX, Condition, NodeEvent
from nodestate.model.outcome import RefusalCode
from nodestate.model.text import Timestamp
from nodestate.model.versions import LATEST_VERSION
from tests.build import SECOND_NS
from tests.fsm.entries import N1, N2, OTHER_SECRET, SECRET, START_NS, Log, register
from tests.fsm.ruling import Ruled, report

TTL = 100 * SECOND_NS


def at(seconds):
    return START_NS + seconds * SECOND_NS


def test_only_a_status_change_moves_a_conditions_since_and_adds_a_node_event():
    log = Ruled(1)
    log.accept(report(healthy=True))
    log.accept(report(message="93 %", source="df", at_ns=at(1)))
    log.accept(report(message="94 %", at_ns=at(2)))

    disk = log.node().condition("disk")
    assert (disk.status, disk.message, disk.since.ns) == ("unhealthy", "94 %", at(1))
    assert log.node().events[1:] == (
        NodeEvent(
            message="Condition disk is unhealthy",
            subsystem="Condition",
            details={"message": "93 %", "source": "df"},
            timestamp=Timestamp(at(1)),
            create_index=log.index - 1,
        ),
    )
    assert log.node().modify_index == log.index
    assert list(log.state.unhealthy_keys) == [N1]


def test_a_node_whose_last_condition_is_cleared_has_none():
    log = Ruled(1)
    log.accept(report())

    log.accept(report(healthy=None))

    assert (log.node().conditions, log.state.unhealthy_keys) == (UNSET, {})
    assert [(one.message, one.details) for one in log.node().events[1:]] == [
        ("Condition disk is unhealthy", None),
        ("Condition disk is cleared", None),
    ]
    assert log.accept(report(healthy=None)).index == 0


@pytest.mark.parametrize(
    ("ttl", "after_s", "is_written"),
    [
        (0, 999, False),
        (TTL, 50, False),
        (TTL, 51, True),
        (TTL, -100, False),
        (TTL, -101, True),
    ],
)
def test_a_repeated_report_is_written_only_to_renew_the_ttl(ttl, after_s, is_written):
    log = Ruled(1)
    log.accept(report(ttl=ttl))

    outcome = log.accept(report(ttl=ttl, at_ns=at(after_s)))

    assert bool(outcome.index) == is_written
    assert log.node().condition("disk").since.ns == START_NS


def test_an_expired_condition_is_unknown_until_the_next_report():
    log = Ruled(1)
    log.accept(report(ttl=TTL))
    log.accept(report(name="lasting"))

    def expire(seconds):
        return log.accept(ExpireConditions(at_ns=at(seconds), keys=(N1,))).index

    assert (expire(149), expire(150), expire(999)) == (0, log.index - 1, 0)
    statuses = [one.status for one in log.node().conditions.values()]
    assert statuses == ["unknown", "unhealthy"]
    assert log.node().condition("disk") == Condition(
        name="disk", status="unknown", since=Timestamp(at(150)), ttl=TTL
    )
    assert log.node().events[-1].timestamp.ns == at(150)
    assert log.state.condition_ends == []
    log.accept(report(ttl=TTL, at_ns=at(999)))
    assert log.node().condition("disk").since.ns == at(999)


def test_conditions_outlast_a_registration():
    log = Ruled(1)
    log.accept(report())

    log.accept(register())

    assert log.node().is_unhealthy


def test_a_node_at_the_condition_limit_refuses_a_new_condition():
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


@pytest.mark.parametrize("ttl", [-(2**63), -1, TTL_NS_MAX + 1, 2**63 - 1])
def test_a_condition_ttl_out_of_range_is_refused(ttl):
    log = Ruled(1)

    assert log.refuse(report(ttl=ttl)).code is RefusalCode.INVALID
    log.accept(report(ttl=TTL_NS_MAX))


def test_nodes_are_indexed_by_their_earliest_condition_expiry():
    log = Ruled(2)
    log.accept(report(name="lasting"))
    log.accept(report(name="slow", ttl=2 * TTL))
    log.accept(report(ttl=TTL))
    log.accept(report(2, ttl=TTL, at_ns=at(-1)))
    assert log.state.condition_ends == [(at(149), N2), (at(150), N1)]

    log.accept(report(healthy=None))

    assert log.state.condition_ends == [(at(149), N2), (at(300), N1)]


@pytest.mark.parametrize(
    ("fields", "version", "is_protected"),
    [
        ({"source": "df"}, LATEST_VERSION, False),
        ({"is_by_token": True}, LATEST_VERSION, True),
        ({"source": SERVERS_SOURCE}, LATEST_VERSION, True),
        ({"alerts": {"a": "full"}}, 7, True),
        ({"alerts": {"a": "full"}}, 6, False),
    ],
)
def test_a_node_secret_may_change_only_conditions_that_the_node_wrote(
    fields, version, is_protected
):
    log = Ruled(1, version)
    log.accept(report(**fields))

    outcome = log.apply(replace(report(healthy=True), secret_sha256=SECRET)).outcome

    assert (outcome == PROTECTED) is is_protected
    log.accept(report(healthy=True))
    assert not log.node().is_unhealthy


def test_a_tokens_condition_named_unreachable_is_protected_like_any_other():
    log = Ruled(1)
    log.accept(report(name=UNREACHABLE, source="ping", is_by_token=True))
    own = replace(report(name=UNREACHABLE, healthy=True), secret_sha256=SECRET)

    assert log.apply(own).outcome == PROTECTED


@pytest.mark.parametrize(("source", "is_healthy"), [("df", True), ("other", False)])
def test_a_report_can_spare_the_condition_of_another_source(source, is_healthy):
    log = Ruled(1)
    log.accept(report(source="df"))

    log.accept(replace(report(healthy=True, source=source), spares_other_sources=True))

    assert log.node().condition("disk").healthy is is_healthy


def test_a_condition_is_unhealthy_while_any_of_its_alerts_fires():
    log = Ruled(1)

    def alert(group, **alerts):
        log.accept(report(alerts=alerts, alert_group=group, at_ns=at(log.index)))
        disk = log.node().condition("disk")
        return disk and (disk.status, disk.message, disk.alerts, disk.alert_groups)

    one, two = {"b": "full"}, {"a": "slow", "b": "full"}
    assert alert("g", b=None) is None
    assert alert("g", b="full") == ("unhealthy", "full", one, {"b": "g"})
    since = log.node().condition("disk").since
    assert since.ns == at(log.index - 1)
    assert alert("h", b="full") == ("unhealthy", "full", one, {"b": "h"})
    assert alert("", a="slow") == ("unhealthy", "full (and 1 more)", two, {"b": "h"})
    assert log.node().condition("disk").since == since
    assert alert("h", b=None) == ("unhealthy", "slow", {"a": "slow"}, UNSET)
    assert alert("", a=None) == ("healthy", "", {}, UNSET)


def test_at_the_alert_limit_the_earliest_alerts_are_kept():
    log = Ruled(1)
    keys = [f"a{number:02}" for number in range(ALERTS_MAX)]
    log.accept(report(alerts={"z": "first"}))

    log.accept(report(alerts=dict.fromkeys(reversed(keys), "later")))

    assert list(log.node().condition("disk").alerts) == [*keys[:-1], "z"]


def test_the_condition_limit_evicts_the_oldest_resolved_alert_except_for_an_agents_report():
    log = Ruled(1)
    for name, seconds in ("a", 2), ("b", 1):
        for text in "fires", None:
            log.accept(report(name=name, alerts={"x": text}, at_ns=at(seconds)))
    for number in range(CONDITIONS_MAX - 2):
        log.accept(report(name=f"c{number}", healthy=True))

    log.refuse(replace(report(), secret_sha256=SECRET))
    log.accept(report())

    assert {"a", "b", "disk"} & log.node().conditions.keys() == {"a", "disk"}
