"""Tests how the state machine starts, changes, cancels and completes a node's drain."""

import pytest
from msgspec.structs import replace

from nodestate.model.command import (
    CompletedDrain,
)
from nodestate.model.event import NodeDrainUpdated
from nodestate.model.node import (
    Availability,
    DrainStrategy,
    Driver,
    HostVolume,
    LastDrain,
    NodeEvent,
    NodeStatus,
)
from nodestate.model.text import NO_TIME, Timestamp
from nodestate.model.versions import LATE_DECISIONS_VERSION
from nodestate.planning.drains import drain_commands, plan_drains
from tests.build import SECOND_NS
from tests.fsm.entries import (
    FIRST_INDEX,
    N1,
    N2,
    N3,
    SEED,
    START_NS,
    Log,
    complete,
    drain,
    eligibility,
    emit,
    miss,
    purge,
    register,
    registration,
    status,
    stop_drain,
)
from tests.fsm.images import encode_state
from tests.steps import finish

LATER_NS = START_NS + 30 * SECOND_NS
INT64_MAX = 2**63 - 1


def whole_seconds(at_ns):
    return Timestamp(at_ns // SECOND_NS * SECOND_NS)


def ended(log, **fields):
    """What a drainer says that has just looked at the node."""
    return CompletedDrain(N1, log.node().modify_index, **fields)


# Started


def test_a_drain_marks_the_node_ineligible_and_starts_its_deadline():
    log = Log(register())
    log.put_system_job()
    before = log.node()

    applied = log.apply(
        drain(10 * SECOND_NS, at_ns=LATER_NS, is_system_ignored=True, accessor_id="op")
    )

    after = log.node()
    previous = Availability(NodeStatus.READY, "eligible", drain=False)
    assert applied.events == (NodeDrainUpdated(N1, after, previous=previous),)
    assert after == replace(
        before,
        drain=True,
        drain_strategy=DrainStrategy(
            deadline=10 * SECOND_NS,
            ignore_system_jobs=True,
            force_deadline=Timestamp(LATER_NS + 10 * SECOND_NS),
            started_at=Timestamp(LATER_NS),
        ),
        scheduling_eligibility="ineligible",
        last_drain=LastDrain(
            started_at=whole_seconds(LATER_NS),
            updated_at=whole_seconds(LATER_NS),
            status="draining",
            accessor_id="op",
        ),
        status_updated_at=LATER_NS // SECOND_NS,
        events=(
            *before.events,
            NodeEvent(
                message="Node drain strategy set",
                subsystem="Drain",
                timestamp=Timestamp(LATER_NS),
                create_index=log.index,
            ),
        ),
        modify_index=log.index,
    )
    assert log.state.table_index("nodes") == log.index


@pytest.mark.parametrize(
    ("deadline", "force_deadline"),
    [
        (0, NO_TIME),
        (-1, NO_TIME),
        (-SECOND_NS, NO_TIME),
        (-INT64_MAX - 1, NO_TIME),
        (1, Timestamp(START_NS + 1)),
        (INT64_MAX, Timestamp(START_NS + INT64_MAX)),
    ],
)
def test_only_a_positive_deadline_sets_a_force_deadline(deadline, force_deadline):
    log = Log(register(), drain(deadline))

    assert log.node().drain_strategy == DrainStrategy(
        deadline=deadline, force_deadline=force_deadline, started_at=Timestamp(START_NS)
    )
    # Even the latest one can be written down.
    encode_state(log.state)


def test_mark_eligible_is_ignored_when_a_drain_starts():
    log = Log(register(), drain(0, mark_eligible=True))

    assert log.node().is_draining
    assert log.node().scheduling_eligibility == "ineligible"


def test_a_node_that_is_down_can_be_drained():
    log = Log(register(), miss(), drain())

    assert log.node().is_draining
    assert log.node().status is NodeStatus.DOWN


def test_a_drain_ignores_the_timestamps_sent_in_its_strategy():
    claimed = DrainStrategy(
        deadline=5, force_deadline=Timestamp(1), started_at=Timestamp(2)
    )

    log = Log(register(), replace(drain(), strategy=claimed))

    strategy = log.node().drain_strategy
    assert strategy.started_at == Timestamp(START_NS)
    assert strategy.force_deadline == Timestamp(START_NS + 5)


# Changed


@pytest.mark.parametrize("first_s", [10, 3600])
def test_a_drain_update_keeps_the_start_time_and_restarts_the_deadline(first_s):
    log = Log(register(), drain(first_s * SECOND_NS))

    log.accept(drain(20 * SECOND_NS, at_ns=LATER_NS))

    strategy = log.node().drain_strategy
    assert strategy.started_at == Timestamp(START_NS)
    assert strategy.force_deadline == Timestamp(LATER_NS + 20 * SECOND_NS)
    assert strategy.deadline == 20 * SECOND_NS
    assert log.messages()[1:] == [
        "Node drain strategy set",
        "Node drain strategy updated",
    ]
    assert log.node().status_updated_at == LATER_NS // SECOND_NS
    assert log.node().modify_index == log.index


def test_an_identical_drain_update_is_still_written():
    log = Log(register(), drain(), drain())

    assert log.node().modify_index == FIRST_INDEX + 2
    assert len(log.node().events) == 3


@pytest.mark.parametrize(
    ("accessor_id", "meta", "kept"),
    [
        ("second", {"b": "2"}, LastDrain(accessor_id="second", meta={"b": "2"})),
        ("", None, LastDrain(accessor_id="first", meta={"a": "1"})),
        ("", {}, LastDrain(accessor_id="first", meta={"a": "1"})),
    ],
)  # fmt: skip
def test_a_drain_update_replaces_accessor_and_meta_only_if_given(
    accessor_id, meta, kept
):
    log = Log(register(), drain(accessor_id="first", meta={"a": "1"}))

    log.accept(drain(at_ns=LATER_NS, accessor_id=accessor_id, meta=meta))

    assert log.node().last_drain == replace(
        kept,
        started_at=whole_seconds(START_NS),
        updated_at=whole_seconds(LATER_NS),
        status="draining",
    )


def test_a_node_that_registered_draining_gets_a_last_drain_on_update():
    log = Log(register(registration(drain=True, drain_strategy=DrainStrategy())))

    log.accept(drain(at_ns=LATER_NS))

    assert log.node().last_drain == LastDrain(
        started_at=whole_seconds(LATER_NS), updated_at=whole_seconds(LATER_NS)
    )
    assert log.messages()[-1] == "Node drain strategy updated"


def test_a_new_drain_resets_last_drain():
    log = Log(register(), drain(meta={"a": "1"}), stop_drain())

    log.accept(drain(at_ns=LATER_NS))

    assert log.node().last_drain == LastDrain(
        started_at=whole_seconds(LATER_NS), updated_at=whole_seconds(LATER_NS)
    )


# Stopped


def test_a_drain_that_is_stopped_leaves_the_node_closed():
    log = Log(register(), drain(accessor_id="op", meta={"a": "1"}))
    log.put_system_job()

    applied = log.apply(stop_drain(at_ns=LATER_NS))

    after = log.node()
    previous = Availability(NodeStatus.READY, "ineligible", drain=True)
    assert applied.events == (NodeDrainUpdated(N1, after, previous=previous),)
    assert not after.is_draining
    assert not after.drain
    assert after.scheduling_eligibility == "ineligible"
    assert after.events[-1] == NodeEvent(
        message="Node drain disabled",
        subsystem="Drain",
        timestamp=Timestamp(LATER_NS),
        create_index=log.index,
    )
    assert after.last_drain == LastDrain(
        started_at=whole_seconds(START_NS),
        updated_at=whole_seconds(LATER_NS),
        status="canceled",
        accessor_id="op",
        meta={"a": "1"},
    )
    assert after.status_updated_at == LATER_NS // SECOND_NS


def test_last_drain_records_the_accessor_and_meta_of_a_cancellation():
    log = Log(register(), drain(accessor_id="first", meta={"a": "1"}))

    log.accept(stop_drain(accessor_id="second", meta={"b": "2"}))

    last_drain = log.node().last_drain
    assert last_drain.accessor_id == "second"
    assert last_drain.meta == {"b": "2"}


def test_a_node_that_registered_draining_can_have_its_drain_canceled():
    log = Log(register(registration(drain=True, drain_strategy=DrainStrategy())))

    log.accept(stop_drain())

    assert not log.node().is_draining
    assert log.node().last_drain is None
    assert log.messages()[-1] == "Node drain disabled"


def test_canceling_a_drain_can_mark_the_node_eligible():
    log = Log(register(), drain())
    log.put_system_job()

    outcome = log.accept(stop_drain(mark_eligible=True, at_ns=9 * SECOND_NS))

    assert not log.node().is_draining
    assert log.node().scheduling_eligibility == "eligible"
    assert log.node().status_updated_at == 9
    assert log.node().modify_index == 1002
    assert len(log.node().events) == 3
    assert log.evaluated_jobs(outcome.eval_ids) == ["logs"]
    assert outcome.eval_create_index == outcome.index == 1002
    (evaluation,) = log.state.evaluations.values()
    assert (evaluation.node_modify_index, evaluation.create_index) == (1002, 1002)
    assert evaluation.create_time == 9 * SECOND_NS


@pytest.mark.parametrize("mark_eligible", [False, True])
def test_canceling_a_canceled_drain_moves_only_the_modify_index(mark_eligible):
    log = Log(register(), drain(), stop_drain(mark_eligible=True))
    log.put_system_job()
    before = log.node()

    outcome = log.accept(stop_drain(mark_eligible=mark_eligible))

    assert log.node() == replace(before, modify_index=log.index)
    assert outcome.node_modify_index == log.index
    assert outcome.eval_ids == ()


# The reason


TICKET = {"ticket": "7"}


@pytest.mark.parametrize(
    ("earlier", "command", "meta"),
    [
        ([], drain(), {"message": "disk"}),
        ([], drain(meta=TICKET), {"message": "disk", **TICKET}),
        ([drain(meta=TICKET)], drain(), {"message": "disk", **TICKET}),
        ([drain(meta=TICKET)], drain(meta={"a": "1"}), {"a": "1", "message": "disk"}),
        ([drain(meta=TICKET)], stop_drain(), {"cancel_message": "disk", **TICKET}),
        ([drain(meta=TICKET), stop_drain()], drain(), {"message": "disk"}),
        ([purge(), register(registration(drain=True))], drain(), {"message": "disk"}),
    ],
)
def test_a_drain_reason_is_added_to_the_meta_of_last_drain(earlier, command, meta):
    log = Log(register(), *earlier)

    log.accept(replace(command, reason="disk"))

    assert [*log.node().last_drain.meta.items()] == [*meta.items()]
    assert log.node().events[-1].details == {"reason": "disk"}


@pytest.mark.parametrize(
    ("reason", "details"),
    [
        ("", {"start_first": "true"}),
        ("disk", {"reason": "disk", "start_first": "true"}),
    ],
)
def test_the_node_event_says_that_a_drain_starts_first(reason, details):
    command = replace(drain(reason=reason), strategy=DrainStrategy(start_first=True))

    log = Log(register(), command)

    assert log.node().drain_strategy.start_first is True
    assert log.node().events[-1].details == details


# Complete


def test_a_complete_drain_leaves_the_node_closed():
    log = Log(register(), drain(accessor_id="op", meta={"a": "1"}))

    applied = log.apply(complete(ended(log), at_ns=LATER_NS))

    after = log.node()
    previous = Availability(NodeStatus.READY, "ineligible", drain=True)
    assert applied.events == (NodeDrainUpdated(N1, after, previous=previous),)
    assert not after.is_draining
    assert not after.drain
    assert after.scheduling_eligibility == "ineligible"
    assert after.events[2] == NodeEvent(
        message="Node drain complete",
        subsystem="Drain",
        timestamp=Timestamp(LATER_NS),
        create_index=log.index,
    )
    assert after.last_drain == LastDrain(
        started_at=whole_seconds(START_NS),
        updated_at=whole_seconds(LATER_NS),
        status="complete",
        accessor_id="op",
        meta={"a": "1"},
    )
    assert after.modify_index == log.index
    assert after.status_updated_at == LATER_NS // SECOND_NS
    # One drain has one end (V39).
    assert log.accept(complete(ended(log))).index == 0


def test_the_node_event_says_that_a_drain_reached_its_deadline():
    log = Log(register(), drain(deadline=-1))

    log.accept(complete(ended(log, deadline_reached=True)))

    assert log.node().events[-1].details == {"deadline_reached": "true"}


def test_a_node_that_registered_draining_can_complete_its_drain():
    log = Log(register(registration(drain=True, drain_strategy=DrainStrategy())))

    log.accept(complete(ended(log)))

    assert not log.node().is_draining
    assert log.node().last_drain is None


@pytest.mark.parametrize(
    "change",
    [drain(), stop_drain(), emit("x"), register()],
    ids=["changed", "stopped", "lines", "registered"],
)
def test_an_older_state_skips_a_drain_completion_if_the_node_changed_meanwhile(change):
    log = Log(register(), drain(), version=LATE_DECISIONS_VERSION - 1)
    seen = ended(log)
    log.accept(change)
    before = encode_state(log.state)

    assert log.accept(complete(seen)).index == 0
    assert encode_state(log.state) == before


def test_several_drains_complete_in_one_entry():
    log = Log(
        register(registration(N1), registration(N2), registration(N3)),
        drain(),
        drain(node_key=N2),
    )
    drains = [
        CompletedDrain(each, log.node(each).modify_index) for each in (N2, N3, N1, N2)
    ]

    log.accept(complete(*drains))

    assert log.node(N1).modify_index == log.node(N2).modify_index == log.index
    assert log.node(N3).modify_index == FIRST_INDEX
    assert len(log.messages(N2)) == 3
    assert log.messages(N1)[-1] == "Node drain complete"


# What went wrong in systems like ours, by the number of the public report


STUCK = "stuck"
WHY = {"why": "disk"}


def drained_log():
    """A log with a node that drains and has one allocation that does not go away."""
    log = Log(register())
    log.put_allocation(STUCK, client_status="running")
    log.accept(drain(meta=WHY))
    return log


def run_drainer(log):
    """Do as the leader does."""
    plan = finish(plan_drains(log.state, START_NS))
    for command in drain_commands(plan, START_NS, lambda: SEED):
        log.accept(command)


def test_c06_an_agent_restart_keeps_drain_and_eligibility():
    log = drained_log()
    log.accept(register(registration(N2)))
    log.accept(eligibility("ineligible", N2))
    before = log.node()

    log.accept(
        register(
            registration(N1, attributes={"kernel.name": "linux", "new": "1"}),
            registration(N2, scheduling_eligibility="eligible"),
        )
    )

    after = log.node()
    assert after.drain_strategy == before.drain_strategy
    assert after.last_drain == before.last_drain
    assert log.node().last_drain.meta == WHY
    assert after.events == before.events
    assert after.create_index == before.create_index
    assert after.modify_index > before.modify_index
    assert after.attributes == {"kernel.name": "linux", "new": "1"}
    assert after.scheduling_eligibility == "ineligible"
    assert log.node(N2).scheduling_eligibility == "ineligible"


def test_c23_d_marking_eligible_without_a_drain_keeps_last_drain():
    log = Log(register(), drain(meta=WHY), stop_drain())
    log.put_system_job()
    last, lines = log.node().last_drain, log.messages()

    outcome = log.accept(stop_drain(mark_eligible=True, meta={"other": "x"}))

    assert log.evaluated_jobs(outcome.eval_ids) == ["logs"]
    assert log.node().scheduling_eligibility == "eligible"
    assert log.node().last_drain == last
    assert last.status == "canceled"
    assert log.messages() == lines


def test_c35_a_purged_node_comes_back_clean():
    log = drained_log()
    log.accept(purge())

    assert log.refuse(status(NodeStatus.READY)).reason == "node not found"
    log.accept(register())

    node = log.node()
    assert node.create_index == node.modify_index == log.index
    assert node.scheduling_eligibility == "eligible"
    assert (node.drain_strategy, node.last_drain) == (None, None)
    assert log.messages() == ["Node registered"]


def test_c43_a_node_that_goes_down_finishes_its_drain():
    log = drained_log()
    log.accept(miss())
    run_drainer(log)
    assert log.node().is_draining

    log.put_allocation(STUCK, client_status="lost")
    run_drainer(log)
    log.accept(status(NodeStatus.READY))

    assert not log.node().is_draining
    assert log.node().status is NodeStatus.READY
    assert log.node().scheduling_eligibility == "ineligible"
    assert log.node().last_drain.status == "complete"


def test_c93_a_drain_leaves_unrelated_node_fields_unchanged():
    fields = {
        "meta": {"rack": "1"},
        "links": {"consul": "x"},
        "drivers": {"exec": Driver(detected=True)},
        "host_volumes": {"v": HostVolume(name="v")},
        "node_pool": "gpu",
    }
    log = Log(register(registration(**fields)))
    before = log.node()

    log.accept(drain())
    fields["meta"] = {"rack": "1", "new": "2"}
    log.accept(register(registration(**fields)))
    log.accept(stop_drain())

    changed = {
        name
        for name in before.__struct_fields__
        if getattr(before, name) != getattr(log.node(), name)
    }
    assert changed <= {
        "meta",
        "last_drain",
        "scheduling_eligibility",
        "events",
        "status_updated_at",
        "modify_index",
    }
    assert log.node().meta == {"rack": "1", "new": "2"}


@pytest.mark.parametrize("word", ["eligible", "ineligible"])
def test_canceling_without_a_drain_keeps_eligibility_and_node_events(word):
    log = Log(register(registration(scheduling_eligibility=word)))
    lines = log.messages()

    log.accept(stop_drain())

    assert log.node().scheduling_eligibility == word
    assert log.messages() == lines


def test_mark_eligible_is_ignored_when_a_drain_is_updated():
    log = Log(register(), drain(), drain(mark_eligible=True))

    assert log.node().is_draining
    assert log.node().scheduling_eligibility == "ineligible"


def test_a_purged_node_does_not_keep_other_drains_from_completing():
    log = Log(register(registration(N1), registration(N2)), drain())
    log.accept(drain(node_key=N2))
    ends = [CompletedDrain(each, log.node(each).modify_index) for each in (N2, N1)]
    log.accept(purge(N2))

    log.accept(complete(*ends))

    assert not log.node().is_draining
    assert log.messages()[-1] == "Node drain complete"


def test_completing_without_a_drain_changes_nothing():
    assert Log(register()).accept(complete()).index == 0
