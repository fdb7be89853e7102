"""Tests how the state machine records that a node is suspected, or that the network is in doubt."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from nodestate.fsm import machine
from nodestate.fsm.disconnects import IN_DOUBT
from nodestate.fsm.rule_cases import is_left_for_dead
from nodestate.fsm.state import State
from nodestate.model.command import (
    ConditionReport,
    EndDoubt,
    SetConditions,
    SuspectNodes,
)
from nodestate.model.conditions import SERVERS_SOURCE, UNREACHABLE
from nodestate.model.encoding import TIME_NS_MAX
from nodestate.model.node import CONDITIONS_MAX, NodeStatus
from nodestate.model.node_rule import NodeRule
from nodestate.model.outcome import Refused
from nodestate.model.versions import (
    LATEST_VERSION,
    LIVENESS_VERSION,
    OWN_VERDICTS_VERSION,
)
from tests.build import SECOND_NS, set_version
from tests.fsm.entries import (
    N1,
    N2,
    N3,
    SECRET,
    SEED,
    START_NS,
    Log,
    emit,
    miss,
    purge,
    register,
    registration,
    status,
)
from tests.fsm.images import encode_state
from tests.fsm.saving import load, pieces_of, restoring
from tests.fsm.versions import around
from tests.planning import doubting

DOUBT_NS = 600 * SECOND_NS


def two_nodes(version=LATEST_VERSION):
    ready = (registration(key, status=NodeStatus.READY) for key in (N1, N2))
    return Log(register(*ready), version=version)


def suspect(*keys, heard=()):
    return SuspectNodes(at_ns=START_NS, keys=keys, heard=heard, seed=SEED)


def cut(*keys, doubt_ns=DOUBT_NS):
    return replace(miss(*keys), doubt_ns=doubt_ns)


def end_doubt(*keys):
    return EndDoubt(at_ns=START_NS, keys=keys, seed=SEED)


def report(*names, source=""):
    reports = tuple(ConditionReport(x, healthy=False, source=source) for x in names)
    return SetConditions(at_ns=START_NS, key=N1, reports=reports)


def marks(state):
    return sorted(state.doubted_keys), sorted(state.returned_keys)


@around(LIVENESS_VERSION)
@pytest.mark.parametrize("command", [suspect(N1), end_doubt(N1)])
def test_liveness_commands_need_their_state_version(command, version, is_new):
    assert (machine.check(two_nodes(version).state, command) is None) == is_new


# Suspicion


def test_a_suspected_node_keeps_its_status_and_is_reached_again_when_heard():
    log = two_nodes()

    log.accept(suspect(N1, N1, N3))
    assert (log.node().is_unreachable, log.node().status) == (True, "ready")
    assert not log.node(N2).is_unreachable

    log.accept(suspect(heard=(N1,)))
    assert log.node().condition(UNREACHABLE).healthy


@pytest.mark.parametrize(
    ("before", "command"),
    [
        ([suspect(N1)], suspect(N1)),
        ([], suspect(heard=(N1,))),
        ([], suspect(N1, heard=(N1,))),
        ([miss(N1)], suspect(N1)),
        ([suspect(N1), miss(N1)], suspect(heard=(N1,))),
        ([report(UNREACHABLE, source="ping")], suspect(heard=(N1,))),
        ([], end_doubt(N1, N3)),
    ],
)
def test_repeated_late_or_inapplicable_liveness_commands_write_nothing(before, command):
    log = two_nodes()
    for one in before:
        log.accept(one)

    assert log.accept(command).index == 0


FOREIGN_REPORTS = [
    ConditionReport(UNREACHABLE, healthy=True, source="ping"),
    ConditionReport(UNREACHABLE, healthy=False, source="ping", ttl=SECOND_NS),
    ConditionReport(UNREACHABLE, alerts={"a": "no ping"}, source="alertmanager"),
]


@around(OWN_VERDICTS_VERSION)
@pytest.mark.parametrize("foreign", FOREIGN_REPORTS)
def test_a_suspicion_replaces_another_sources_unreachable_condition(
    foreign, version, is_new
):
    log = two_nodes(version)
    log.accept(SetConditions(at_ns=START_NS, key=N1, reports=(foreign,)))

    log.accept(suspect(N1, N2))

    assert log.node().is_unreachable == is_new
    if is_new:
        assert log.node().conditions == log.node(N2).conditions


@around(OWN_VERDICTS_VERSION)
@pytest.mark.parametrize("foreign", [*FOREIGN_REPORTS, ConditionReport(UNREACHABLE)])
def test_no_report_ends_a_suspicion(foreign, version, is_new):
    log = two_nodes(version)
    log.accept(suspect(N1))
    other = ConditionReport("disk", healthy=False)

    log.accept(SetConditions(at_ns=START_NS, key=N1, reports=(foreign, other)))

    assert log.node().is_unreachable == is_new
    assert log.node().condition("disk") is not None


def test_a_suspected_nodes_other_conditions_still_follow_their_reports():
    log = two_nodes()
    log.accept(report("disk"))
    log.accept(suspect(N1))
    recovered = ConditionReport("disk", healthy=True)

    log.accept(SetConditions(at_ns=START_NS, key=N1, reports=(recovered,)))

    assert log.node().condition("disk").healthy


@around(OWN_VERDICTS_VERSION)
def test_a_nodes_own_report_is_not_refused_after_a_verdict(version, is_new):
    log = two_nodes(version)
    log.accept(suspect(N1))

    applied = log.apply(replace(report(UNREACHABLE), secret_sha256=SECRET))

    assert isinstance(applied.outcome, Refused) != is_new
    assert log.node().is_unreachable


def test_another_source_can_report_unreachable_once_the_suspicion_has_ended():
    log = two_nodes()
    log.accept(suspect(N1))
    log.accept(suspect(heard=(N1,)))

    log.accept(report(UNREACHABLE, source="ping"))

    assert log.node().condition(UNREACHABLE).source == "ping"
    assert not log.node().is_unreachable


def test_a_node_that_flaps_keeps_its_other_events():
    log = two_nodes()
    log.accept(emit("disk replaced"))

    for _ in range(10):
        log.accept(suspect(N1))
        log.accept(suspect(heard=(N1,)))

    assert [one.message for one in log.node().events[-3:]] == [
        "disk replaced",
        "Condition unreachable is unhealthy",
        "Condition unreachable is healthy",
    ]


def test_only_the_end_of_a_suspicion_makes_evaluations():
    cluster = doubting.running(doubting.job())

    assert not cluster.suspect(1).pending()
    assert cluster.do(SuspectNodes, keys=(), heard=cluster.keys([1])).pending()


@around(LIVENESS_VERSION)
@pytest.mark.parametrize(
    "back", [status(NodeStatus.READY), register(registration(status=NodeStatus.READY))]
)
def test_a_node_that_returns_from_down_is_no_longer_unreachable(back, version, is_new):
    log = two_nodes(version)
    log.accept(report(UNREACHABLE, source=SERVERS_SOURCE))
    log.accept(miss(N1))
    assert log.node().is_unreachable

    log.accept(back)

    assert log.node().is_unreachable != is_new


@around(LIVENESS_VERSION)
@pytest.mark.parametrize("source", [SERVERS_SOURCE, "ping"])
def test_the_servers_unreachable_condition_does_not_count_toward_the_limit(
    source, version, is_new
):
    log = two_nodes(version)
    log.accept(report(UNREACHABLE, source=source))

    outcome = log.apply(report(*(f"c{n}" for n in range(CONDITIONS_MAX)))).outcome

    assert isinstance(outcome, Refused) != (is_new and source == SERVERS_SOURCE)


def test_the_event_of_a_missed_heartbeat_replaces_that_of_the_suspicion():
    log = two_nodes()
    log.accept(suspect(N1))

    log.accept(miss(N1))

    messages = [one.message for one in log.node().events]
    assert messages == ["Node registered", "Node heartbeat missed"]


# Doubt


@around(LIVENESS_VERSION)
def test_nodes_are_marked_in_doubt_only_from_the_liveness_version_on(version, is_new):
    log = two_nodes(version)

    log.accept(cut(N1))

    assert marks(log.state) == ([N1] if is_new else [], [])
    assert log.node().status == "down"


@pytest.mark.parametrize(
    ("doubt_ns", "until_ns"),
    [(0, None), (DOUBT_NS, START_NS + DOUBT_NS), (TIME_NS_MAX, TIME_NS_MAX)],
)
def test_doubted_until_records_the_end_of_a_doubt(doubt_ns, until_ns):
    log = two_nodes()

    log.accept(cut(N1, doubt_ns=doubt_ns))

    until = log.node().doubted_until
    assert (None if until is UNSET else until.ns) == until_ns


def test_a_node_that_is_down_already_is_not_doubted():
    log = two_nodes()
    log.accept(miss(N1))

    log.accept(cut(N1, N2))

    assert marks(log.state) == ([N2], [])


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        ([status(NodeStatus.READY)], ([N1], [N1])),
        ([register()], ([N1], [N1])),
        ([register(), cut(N1)], ([N1], [])),
        ([register(), miss(N1)], ([], [])),
        ([register(), status(NodeStatus.DOWN)], ([], [])),
        ([register(), end_doubt(N1)], ([], [])),
        ([end_doubt(N1, N1)], ([], [])),
        ([purge(N1)], ([], [])),
    ],
)
def test_in_version_8_a_doubt_outlasts_the_nodes_return_until_it_is_ended(
    commands, expected
):
    log = two_nodes(LIVENESS_VERSION)
    log.accept(cut(N1))

    for one in commands:
        log.accept(one)

    assert marks(log.state) == expected


@pytest.mark.parametrize("comeback", [status(NodeStatus.READY), register()])
def test_the_doubt_about_a_node_ends_with_its_return(comeback):
    log = two_nodes()
    log.accept(cut(N1, N2))

    log.accept(comeback)

    assert marks(log.state) == ([N2], [])


def test_an_allocation_in_doubt_has_a_description_and_no_followup_evaluation():
    cluster = doubting.running(doubting.job()).cut(1, 2)

    assert cluster.original.client_description == IN_DOUBT
    assert not cluster.original.followup_eval_id


def test_the_end_of_a_doubt_makes_one_evaluation_for_each_job():
    wanted = doubting.job("system")
    cluster = doubting.running(wanted).register(replace(wanted, id="other")).rest()
    cluster.cut(1, 2, 3).rest().end_doubt(1, 2, 3)

    assert sorted(one.job_id for one in cluster.pending()) == ["job", "other"]
    assert {one.doubted_until for one in cluster.state.nodes.values()} == {UNSET}


def test_version_8_evaluates_when_the_last_returned_node_loses_its_mark():
    cluster = doubting.running(doubting.job())
    set_version(cluster.state, LIVENESS_VERSION)
    cluster.cut(1, 2, 3).back(2).back(3).rest()

    assert not cluster.end_doubt(2).pending()
    assert cluster.end_doubt(3).pending()


@around(LIVENESS_VERSION)
def test_a_disconnected_node_goes_down_once_its_stopped_allocation_is_lost(
    version, is_new
):
    wanted = doubting.job(Disconnect={"Replace": False})
    cluster = doubting.running(wanted).miss(1).rest()
    set_version(cluster.state, version)
    stopped = replace(cluster.original, desired_status="stop")
    cluster.state.put(State.allocations, stopped)

    cluster.register(wanted).lead()

    assert cluster.statuses()[0] == "lost"
    assert cluster.status == ("down" if is_new else "disconnected")


def test_node_rules_skip_a_node_in_doubt():
    cluster = doubting.running(doubting.job()).cut(1, 2)
    rule, key = NodeRule(name="r", condition=UNREACHABLE), cluster.key(1)

    assert is_left_for_dead(rule, cluster.state.nodes[key], None)
    assert not is_left_for_dead(rule, cluster.back(1).state.nodes[key], None)


def test_snapshots_and_restores_keep_marks_and_suspicions():
    log = two_nodes(LIVENESS_VERSION)
    for one in (suspect(N1, N2), cut(N1, N2), status(NodeStatus.READY)):
        log.accept(one)

    loaded = load(pieces_of(log.state))
    restored = Log(*restoring(log.state)).state

    assert encode_state(loaded) == encode_state(log.state)
    for state in (loaded, restored):
        assert marks(state) == ([N1, N2], [N1])
        assert [state.nodes[key].is_unreachable for key in (N1, N2)] == [False, True]


def test_the_headcount_separates_the_allocations_of_a_suspected_node():
    cluster = doubting.running(doubting.job("system"))
    (key,) = cluster.state.jobs

    def counts():
        return sorted(count for _, count in cluster.state.headcount(key))

    assert counts() == [3]
    cluster.suspect(2)
    assert counts() == [1, 2]
    cluster.do(SuspectNodes, keys=(), heard=cluster.keys([2]))
    assert counts() == [3]
