"""Tests nodes in the state machine: registration, status, node events,
eligibility and evaluation.
"""

import pytest
from msgspec.structs import replace

from nodestate.model.admission import Admission
from nodestate.model.command import CreateJoinToken, SetForeignIndex
from nodestate.model.event import (
    NodeEligibilityUpdated,
    NodeEventsAdded,
    NodeRegisteredEvent,
    NodeStatusUpdated,
)
from nodestate.model.job import JobType
from nodestate.model.join_token import JoinToken, join_token_id
from nodestate.model.node import (
    NODE_EVENTS_MAX,
    Availability,
    CpuResources,
    DeviceResource,
    DrainStrategy,
    Driver,
    HostVolume,
    LastDrain,
    NodeEvent,
    NodeResources,
    NodeStatus,
)
from nodestate.model.outcome import (
    ELIGIBLE_WHILE_DRAINING,
    INVALID_ELIGIBILITY,
    NODE_NOT_FOUND,
    NODE_SECRET_MISMATCH,
    REGISTER_SECRET_MISMATCH,
    RefusalCode,
    Refused,
)
from nodestate.model.text import Timestamp
from tests.build import SECOND_NS, id_of, key, node
from tests.fsm.acls import new_token, put_tokens, uuid
from tests.fsm.entries import (
    FIRST_INDEX,
    N1,
    N2,
    N3,
    OTHER_SECRET,
    SECRET,
    SEED,
    START_NS,
    Log,
    drain,
    eligibility,
    emit,
    evaluate,
    miss,
    purge,
    register,
    registration,
    status,
)
from tests.fsm.ruling import report

INITIALIZING, READY, DOWN = NodeStatus.INITIALIZING, NodeStatus.READY, NodeStatus.DOWN
LATER_NS = START_NS + 100 * SECOND_NS
LATER_S = LATER_NS // SECOND_NS


@pytest.fixture
def log():
    return Log(register())


# Registration


def test_a_new_node_is_stored_as_sent():
    log = Log()
    sent = {
        "status_description": "fresh",
        "scheduling_eligibility": "ineligible",
        "drain": True,
        "drain_strategy": DrainStrategy(deadline=5),
    }

    applied = log.apply(register(registration(**sent)))

    expected = replace(
        node(**sent),
        status_updated_at=START_NS // SECOND_NS,
        events=(
            NodeEvent(
                message="Node registered",
                subsystem="Cluster",
                timestamp=Timestamp(START_NS // SECOND_NS * SECOND_NS),
                create_index=FIRST_INDEX,
            ),
        ),
        create_index=FIRST_INDEX,
        modify_index=FIRST_INDEX,
    )
    assert log.node() == expected
    assert applied.events == (NodeRegisteredEvent(N1, expected, SECRET),)
    assert log.state.node_secrets == {N1: SECRET}
    assert log.state.table_index("nodes") == FIRST_INDEX


def test_registration_ignores_sent_events_indexes_and_last_drain():
    claimed = {
        "events": (NodeEvent(message="I was here"),),
        "create_index": 3,
        "modify_index": 4,
        "status_updated_at": 5,
        "last_drain": LastDrain(accessor_id="me"),
    }

    log = Log(register(registration(**claimed)))

    assert log.messages() == ["Node registered"]
    assert log.node().create_index == log.node().modify_index == FIRST_INDEX
    assert log.node().status_updated_at == START_NS // SECOND_NS
    assert log.node().last_drain is None


def test_registering_again_moves_the_index_and_adds_no_node_event(log):

    log.accept(register(at_ns=LATER_NS))

    assert log.node().create_index == FIRST_INDEX
    assert log.node().modify_index == FIRST_INDEX + 1
    assert log.node().status_updated_at == LATER_S
    assert log.messages() == ["Node registered"]


def test_drain_and_eligibility_survive_a_registration():
    log = Log(register(), drain())
    before = log.node()

    log.accept(
        register(
            registration(
                name="renamed",
                scheduling_eligibility="eligible",
                drain=False,
                events=(NodeEvent(message="mine"),),
                create_index=1,
                modify_index=2,
                last_drain=LastDrain(accessor_id="me"),
            )
        )
    )

    after = log.node()
    assert after.name == "renamed"
    assert after.is_draining
    assert after.drain
    assert after.drain_strategy == before.drain_strategy
    assert after.last_drain == before.last_drain
    assert after.scheduling_eligibility == "ineligible"
    assert after.events == before.events
    assert after.create_index == before.create_index
    assert after.modify_index == log.index


def test_conditions_and_the_mark_of_a_foreign_agent_survive_a_registration():
    foreign = SetForeignIndex(
        at_ns=START_NS, key=N1, secret_sha256=SECRET, foreign_index=9, seed=SEED
    )
    log = Log(register(), report(name="disk"), foreign)

    log.accept(register())

    assert [*log.node().conditions] == ["disk"]
    assert log.node().foreign_index == 9


def test_another_secret_cannot_take_a_node_over(log):

    outcome = log.accept(register(registration(secret=OTHER_SECRET, name="stolen")))

    refused = Refused(RefusalCode.FORBIDDEN, REGISTER_SECRET_MISMATCH)
    assert [result.refused for result in outcome.registrations] == [refused]
    assert outcome.index == 0
    assert log.node().name == "node-1"
    assert log.state.table_index("nodes") == FIRST_INDEX


JOIN = b"j" * 32
JOIN_TOKEN = CreateJoinToken(
    at_ns=START_NS,
    token=JoinToken(
        secret_sha256=JOIN, id=join_token_id(JOIN), expiration_time=Timestamp(LATER_NS)
    ),
)
NEW, KNOWN, STRANGER = (
    registration(N2),
    registration(N1),
    registration(N1, secret=OTHER_SECRET),
)


@pytest.mark.parametrize(
    ("sent", "join_sha256", "at_ns", "reason"),
    [
        (NEW, b"", START_NS, "Permission denied"),
        (NEW, JOIN, LATER_NS, "the join token has expired"),
        (STRANGER, JOIN, START_NS, "a join token is for new nodes, and this node exists"),
        (STRANGER, b"", START_NS, REGISTER_SECRET_MISMATCH),
        (KNOWN, b"", START_NS, None),
        (KNOWN, JOIN, START_NS, None),
        (KNOWN, JOIN, LATER_NS, None),
    ],
)  # fmt: skip
def test_without_permission_a_node_needs_its_own_secret_or_a_valid_join_token(
    sent, join_sha256, at_ns, reason
):
    log = Log(register(), JOIN_TOKEN)
    sent = replace(sent, is_known=True, join_sha256=join_sha256)

    (result,) = log.accept(register(sent, at_ns=at_ns)).registrations

    assert result.refused == (reason and Refused(RefusalCode.FORBIDDEN, reason))
    assert log.state.node_keys == [N1]
    assert [one.used for one in log.state.join_tokens.values()] == [0]


@pytest.mark.parametrize(
    ("shown", "admission"),
    [
        ({}, None),
        ({"is_agent": True}, Admission(is_agent=True)),
        ({"is_agent": True, "is_over_http": True}, Admission(is_agent=True, is_over_http=True)),
        ({"is_known": True, "join_sha256": JOIN}, Admission(is_agent=True, is_over_http=True)),
    ],
)  # fmt: skip
def test_an_agent_is_admitted_in_the_entry_that_registers_its_node(shown, admission):
    log = Log(JOIN_TOKEN)

    log.accept(register(replace(NEW, **shown)))

    assert log.state.node_keys == [N2]
    assert log.state.admissions.get(N2) == admission
    (token,) = log.state.join_tokens.values()
    is_used = "join_sha256" in shown
    assert (token.used, token.modify_index) == (is_used, FIRST_INDEX + is_used)


def test_a_down_node_that_registers_gets_a_re_registered_event():
    log = Log(register(), miss())

    log.accept(register(at_ns=LATER_NS))

    line = log.node().events[-1]
    assert line.message == "Node re-registered"
    assert line.subsystem == "Cluster"
    assert line.timestamp == Timestamp(LATER_S * SECOND_NS)
    assert line.create_index == log.index


def test_a_down_node_that_registers_as_down_gets_no_node_event():
    log = Log(register(registration(status=DOWN)))

    log.accept(register(registration(status=DOWN)))

    assert log.messages() == ["Node registered"]


def test_a_registration_creates_evaluations_if_the_node_is_down_or_becomes_ready():
    log = Log()
    log.put_system_job()

    results = [
        log.accept(register(registration(status=word))).registrations[0]
        for word in (READY, READY, DOWN, DOWN, INITIALIZING, READY)
    ]

    assert [len(result.eval_ids) for result in results] == [1, 0, 1, 1, 0, 1]
    evaluation = log.state.evaluations[results[0].eval_ids[0]]
    assert evaluation.type is JobType.SYSTEM
    assert evaluation.node_modify_index == FIRST_INDEX
    assert [result.is_down for result in results] == [
        False, False, True, True, False, False,
    ]  # fmt: skip


def test_a_new_initializing_node_creates_no_evaluation():
    log = Log()
    log.put_system_job()

    outcome = log.accept(register(registration(status=INITIALIZING)))

    assert outcome.eval_ids == ()


HEALTHY = {"docker": Driver(detected=True, healthy=True)}
UNHEALTHY = {"docker": Driver(detected=True, healthy=False)}


@pytest.mark.parametrize(
    ("changes", "is_woken"),
    [
        ({"name": "renamed"}, True),
        ({"datacenter": "dc2"}, True),
        ({"node_pool": "gpu"}, True),
        ({"node_class": "m"}, True),
        ({"attributes": {"kernel.name": "windows"}}, True),
        ({"meta": {"rack": "r2"}}, True),
        ({"host_volumes": {"v": HostVolume(name="v")}}, True),
        ({"node_resources": NodeResources(devices=[DeviceResource(name="m")])}, True),
        ({"drivers": UNHEALTHY}, True),
        ({"drivers": None}, True),
        ({}, False),
        ({"drivers": {**HEALTHY, "exec": Driver(detected=True)}}, False),
        ({"drivers": {"docker": Driver(detected=True, healthy=True, health_description="x")}}, False),
        ({"node_resources": NodeResources(cpu=CpuResources(cpu_shares=1))}, False),
        ({"node_resources": NodeResources(devices=[])}, False),
        ({"meta": {}, "host_volumes": {}}, False),
        ({"http_addr": "10.0.0.1:4646"}, False),
        ({"links": {"consul": "x"}}, False),
    ],
)  # fmt: skip
def test_a_registration_creates_evaluations_if_scheduling_fields_change(
    changes, is_woken
):
    """Later Nomad does so too: a job may fit now, or no longer."""
    log = Log(register(registration(drivers=HEALTHY)))
    log.put_system_job(datacenters=("dc1", "dc2"))

    outcome = log.accept(register(registration(**{"drivers": HEALTHY, **changes})))

    assert len(outcome.eval_ids) == is_woken


def test_a_renamed_node_creates_evaluations_even_while_initializing():
    """Its status alone calls for nothing, what it has does."""
    log = Log(register(registration(status=INITIALIZING)))
    log.put_system_job()

    outcome = log.accept(register(registration(status=INITIALIZING, name="renamed")))

    assert len(outcome.eval_ids) == 1


def test_a_registration_is_stored_in_canonical_form():
    log = Log(register(registration(drain=True, scheduling_eligibility="", meta={})))

    assert log.node().drain_strategy == DrainStrategy(deadline=-SECOND_NS)
    assert log.node().scheduling_eligibility == "ineligible"
    assert log.node().meta is None
    assert (
        Log(register(registration(scheduling_eligibility=""))).node()
        == Log(register(registration(scheduling_eligibility="eligible"))).node()
    )


# Status


def test_a_status_that_changes_is_written(log):

    outcome = log.accept(status(INITIALIZING, at_ns=LATER_NS))

    assert outcome.index == outcome.node_modify_index == log.index
    assert log.node() == replace(
        log.node(),
        status=INITIALIZING,
        modify_index=log.index,
        status_updated_at=LATER_S,
    )
    assert log.messages() == ["Node registered"]


def test_an_unchanged_status_writes_nothing(log):
    before = log.node()

    applied = log.apply(status(READY, at_ns=LATER_NS))

    assert applied.events == applied.keys == ()
    assert log.node() is before
    assert log.state.table_index("nodes") == FIRST_INDEX


def test_a_down_node_comes_back_by_heartbeat():
    log = Log(register(registration(status=DOWN)))

    applied = log.apply(status(INITIALIZING, at_ns=LATER_NS))

    previous = Availability(NodeStatus.DOWN, "eligible", drain=False)
    assert applied.events == (NodeStatusUpdated(N1, log.node(), previous=previous),)
    assert log.node().events[1:] == (
        NodeEvent(
            message="Node reregistered by heartbeat",
            subsystem="Cluster",
            timestamp=Timestamp(LATER_NS),
            create_index=log.index,
        ),
    )


@pytest.mark.parametrize(
    ("before", "after", "is_woken"),
    [
        pytest.param(INITIALIZING, READY, True),
        pytest.param(READY, INITIALIZING, False, id="6.5:ready-initializing"),
        pytest.param(DOWN, INITIALIZING, False, id="6.5:down-initializing"),
        pytest.param(DOWN, READY, True, id="6.5:down-ready"),
        pytest.param(READY, DOWN, True, id="6.5:ready-down"),
        pytest.param(INITIALIZING, DOWN, True, id="6.5:initializing-down"),
        pytest.param(READY, READY, False, id="6.5:ready-ready"),
        pytest.param(INITIALIZING, INITIALIZING, False, id="6.5:initializing"),
    ],
)
def test_the_status_transition_decides_whether_evaluations_are_created(
    before, after, is_woken
):
    log = Log(register(registration(status=before)))
    log.put_system_job()

    outcome = log.accept(status(after))

    assert len(outcome.eval_ids) == is_woken
    assert outcome.eval_create_index == (log.index if is_woken else 0)
    for eval_id in outcome.eval_ids:
        assert log.state.evaluations[eval_id].node_modify_index == log.index


def test_a_repeated_down_status_creates_evaluations_and_writes_no_node():
    log = Log(register(registration(status=DOWN)))
    log.put_system_job()
    before = log.node()

    outcome = log.accept(status(DOWN))

    assert log.node() is before
    assert outcome.node_modify_index == 0
    assert outcome.index == outcome.eval_create_index == log.index
    (evaluation,) = log.state.evaluations.values()
    assert evaluation.node_modify_index == 0
    assert log.state.table_index("nodes") == FIRST_INDEX


def test_a_repeated_down_status_writes_nothing_without_jobs():
    log = Log(register(registration(status=DOWN)))

    assert log.accept(status(DOWN)).index == 0


@pytest.mark.parametrize("command", [status(READY, N2), emit("x", node_key=N2)])
def test_agent_commands_for_an_unknown_node_are_refused(command, log):

    assert log.refuse(command) == Refused(RefusalCode.NOT_FOUND, NODE_NOT_FOUND)


@pytest.mark.parametrize(
    "command", [status(DOWN, secret=OTHER_SECRET), emit("x", secret=OTHER_SECRET)]
)
def test_agent_commands_with_a_wrong_node_secret_are_refused(command, log):

    refused = log.refuse(command)

    assert refused == Refused(RefusalCode.FORBIDDEN, NODE_SECRET_MISMATCH)


def test_a_status_change_updates_the_timestamp_and_the_indexes(log):
    log.index = 800

    applied = log.apply(miss(at_ns=70 * SECOND_NS))

    assert log.node().status is DOWN
    assert log.node().modify_index == 801
    assert log.node().status_updated_at == 70
    assert len(log.node().events) == 2
    assert log.state.table_index("nodes") == 801
    assert ("nodes", N1) in applied.keys


def test_eligibility_and_drain_survive_down_and_back():
    log = Log(register(), drain())
    before = log.node()

    log.accept(miss())
    log.accept(status(READY))

    after = log.node()
    assert after.drain_strategy == before.drain_strategy
    assert after.drain
    assert after.scheduling_eligibility == "ineligible"


# Missed heartbeats


def test_a_missed_heartbeat_marks_a_node_down(log):

    log.accept(miss(at_ns=LATER_NS))

    assert log.node().status is DOWN
    assert log.messages() == ["Node registered", "Node heartbeat missed"]
    assert log.node().events[-1].subsystem == "Cluster"
    assert log.node().events[-1].timestamp == Timestamp(LATER_NS)


def test_a_batch_of_missed_heartbeats_skips_unknown_and_down_nodes():
    log = Log(
        register(registration(N1), registration(N2), registration(N3, status=DOWN))
    )
    log.put_system_job()

    outcome = log.accept(miss(N2, key(9), N3, N1, N2))

    woken = [log.state.evaluations[id_].node_id for id_ in outcome.eval_ids]
    assert woken == [id_of(N2), id_of(N1)]
    assert {log.node(each).modify_index for each in (N1, N2)} == {log.index}
    assert log.node(N3).modify_index == FIRST_INDEX
    assert len(outcome.eval_ids) == 2
    assert log.messages(N2) == ["Node registered", "Node heartbeat missed"]


@pytest.mark.parametrize(
    ("desired", "after"), [("run", "disconnected"), ("stop", "down")]
)
def test_only_allocations_desired_to_run_keep_a_silent_node_disconnected(
    log, desired, after
):
    log.put_allocation(client_status="unknown", desired_status=desired)

    log.accept(miss())

    assert log.node().status == after


def test_a_missed_heartbeat_of_a_down_node_writes_nothing():
    log = Log(register(registration(status=DOWN)))
    log.put_system_job()

    assert log.accept(miss()).index == 0


# History


def test_an_agents_node_event_moves_the_nodes_index(log):
    """The index moves (V11), so that one index never shows two bodies."""

    applied = log.apply(emit("docker is unhealthy"))

    previous = Availability(NodeStatus.READY, "eligible", drain=False)
    assert applied.events == (NodeEventsAdded(N1, log.node(), previous=previous),)
    assert log.messages() == ["Node registered", "docker is unhealthy"]
    assert log.node().events[-1].create_index == log.index
    assert log.node().modify_index == log.index
    assert log.node().status_updated_at == START_NS // SECOND_NS
    assert log.state.table_index("nodes") == log.index
    assert ("nodes", N1) in applied.keys


@pytest.mark.parametrize("details", [{"driver": "docker"}, {}])
def test_a_node_event_is_stored_as_sent_with_the_entrys_index(log, details):
    sent = NodeEvent(
        message="m",
        subsystem="Driver",
        details=details,
        timestamp=Timestamp(5),
        create_index=77,
    )

    log.accept(replace(emit("m"), events=(sent,)))

    stored = replace(sent, details=details or None, create_index=log.index)
    assert log.node().events[-1] == stored


def test_an_empty_batch_of_node_events_writes_nothing():
    assert Log(register()).accept(emit()).index == 0


def test_the_last_ten_node_events_are_kept(log):

    for number in range(20):
        log.accept(emit(f"line {number}"))
        assert len(log.node().events) == min(number + 2, NODE_EVENTS_MAX)

    assert log.messages() == [f"line {number}" for number in range(10, 20)]
    assert [event.create_index for event in log.node().events] == list(
        range(FIRST_INDEX + 11, FIRST_INDEX + 21)
    )


@pytest.mark.parametrize("count", [9, 10, 11])
def test_a_batch_of_node_events_keeps_its_order(count, log):
    lines = [f"line {number}" for number in range(count)]

    log.accept(emit(*lines))

    assert log.messages() == ["Node registered", *lines][-10:]


# Eligibility


def test_marking_a_node_ineligible_adds_a_node_event_and_no_evaluation(log):
    log.put_system_job()

    applied = log.apply(eligibility("ineligible", at_ns=7 * SECOND_NS + 1))

    previous = Availability(NodeStatus.READY, "eligible", drain=False)
    assert applied.events == (
        NodeEligibilityUpdated(N1, log.node(), previous=previous),
    )
    assert log.node().scheduling_eligibility == "ineligible"
    assert log.node().status_updated_at == 7
    assert log.node().modify_index == log.index
    assert log.node().events[1] == NodeEvent(
        message="Node marked as ineligible for scheduling",
        subsystem="Cluster",
        timestamp=Timestamp(7 * SECOND_NS + 1),
        create_index=log.index,
    )


@pytest.mark.parametrize("command", [eligibility("ineligible"), drain()])
@pytest.mark.parametrize(
    ("asked_by", "reason", "details"),
    [
        ("anonymous", "disk", {"reason": "disk"}),
        (uuid(2), "disk", {"actor": uuid(2), "reason": "disk"}),
        (uuid(1), "disk", {"actor": uuid(1), "actor_name": "ada", "reason": "disk"}),
        (uuid(1), "", {}),
    ],
)
def test_a_node_event_records_the_reason_and_the_caller(
    command, asked_by, reason, details
):
    log = Log(register(), put_tokens(new_token(1, name="ada")))

    log.accept(replace(command, asked_by=asked_by, reason=reason))

    assert [*(log.node().events[-1].details or {}).items()] == [*details.items()]


def test_marking_a_node_eligible_creates_evaluations():
    log = Log(register(), eligibility("ineligible"))
    log.put_system_job()

    outcome = log.accept(eligibility("eligible"))

    assert log.evaluated_jobs(outcome.eval_ids) == ["logs"]
    # The index is told, unlike in Nomad (V9), and evaluations share it (V28).
    assert outcome.node_modify_index == outcome.eval_create_index == log.index
    assert log.messages()[2:] == ["Node marked as eligible for scheduling"]


@pytest.mark.parametrize("word", ["foo", "ELIGIBLE", ""])
def test_an_invalid_eligibility_is_refused(word):
    refused = Log(register()).refuse(eligibility(word))

    assert refused == Refused(RefusalCode.INVALID, INVALID_ELIGIBILITY)


def test_a_draining_node_stays_closed():
    log = Log(register(), drain())

    refused = log.refuse(eligibility("eligible"))

    assert refused == Refused(RefusalCode.CONFLICT, ELIGIBLE_WHILE_DRAINING)
    assert log.accept(eligibility("ineligible")).index == 0


@pytest.mark.parametrize("word", ["eligible", "ineligible"])
def test_unchanged_eligibility_writes_nothing(word):
    log = Log(register(registration(scheduling_eligibility=word)))
    log.put_system_job()
    before = log.node()

    assert log.accept(eligibility(word)).index == 0
    assert log.node() is before


def test_replacing_an_unknown_eligibility_creates_no_evaluation():
    """Nomad stores any word at registration; opening such a node wakes nobody."""
    log = Log(register(registration(scheduling_eligibility="maybe")))
    log.put_system_job()

    outcome = log.accept(eligibility("eligible"))

    assert outcome.eval_ids == ()
    assert log.node().scheduling_eligibility == "eligible"


@pytest.mark.parametrize(
    "command",
    [eligibility("eligible", N2), evaluate(N2), purge(N2), drain(node_key=N2)],
)
def test_an_unknown_node_is_not_found(command, log):

    assert log.refuse(command) == Refused(RefusalCode.NOT_FOUND, NODE_NOT_FOUND)


# Evaluation


def test_evaluate_creates_evaluations_and_leaves_the_node_unchanged(log):
    log.put_system_job()
    log.put_allocation()
    before = log.node()

    outcome = log.accept(evaluate())

    assert log.evaluated_jobs(outcome.eval_ids) == ["logs", "web"]
    assert outcome.node_modify_index == 0
    assert outcome.eval_create_index == log.index
    assert log.node() is before
    for evaluation in log.state.evaluations.values():
        assert evaluation.node_modify_index == FIRST_INDEX
    assert log.state.table_index("nodes") == FIRST_INDEX
    assert log.state.table_index("evaluations") == log.index


def test_c06_a_node_that_starts_closed_stays_open_once_opened():
    closed = registration(N1, scheduling_eligibility="ineligible")
    log = Log(register(closed))
    assert log.node().scheduling_eligibility == "ineligible"
    log.accept(eligibility("eligible"))

    log.accept(register(closed))

    assert log.node().scheduling_eligibility == "eligible"


def test_c90_two_nodes_may_have_one_name_and_change_it():
    log = Log(
        register(registration(N1, name="db1", status=NodeStatus.DOWN)),
        register(registration(N2, name="db1")),
    )
    log.put_system_job()
    created = log.node(N2).create_index

    outcome = log.accept(register(registration(N2, name="db2")))

    assert (log.node(N1).name, log.node(N2).name) == ("db1", "db2")
    assert log.node(N2).create_index == created
    assert log.evaluated_jobs(outcome.eval_ids) == ["logs"]
