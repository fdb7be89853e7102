"""Tests the state machine's `apply` and `check`: outcomes, events, keys, and batches
of registrations.
"""

from typing import get_args

import pytest
from msgspec.structs import replace

from nodestate.fsm import acl, machine, services
from nodestate.fsm.machine import Applied
from nodestate.model.command import (
    Command,
    CompletedDrain,
    PurgeNodes,
    RegisterNodes,
    Restoring,
)
from nodestate.model.event import (
    EvaluationCreated,
    Event,
    NodeDrainUpdated,
    NodeEligibilityUpdated,
    NodeEventsAdded,
    NodePurged,
    NodeRegisteredEvent,
    NodeStatusUpdated,
    StateRestored,
)
from nodestate.model.node import (
    Availability,
    NodeStatus,
)
from nodestate.model.outcome import (
    REGISTER_SECRET_MISMATCH,
    Accepted,
    Origin,
    RefusalCode,
    Refused,
    RegistrationResult,
    Request,
)
from tests.build import id_of, new_state
from tests.fsm.acls import A1, delete_tokens, new_token, put_tokens
from tests.fsm.entries import (
    FIRST_INDEX,
    N1,
    N2,
    N3,
    OTHER_SECRET,
    Log,
    complete,
    drain,
    eligibility,
    emit,
    evaluate,
    miss,
    purge,
    register,
    registration,
    status,
    stop_drain,
)
from tests.fsm.images import encode_state
from tests.fsm.work import WorkLog, register_job
from tests.rows import assert_rows

NODE_EVENTS = (
    NodeRegisteredEvent,
    NodeStatusUpdated,
    NodeEventsAdded,
    NodeDrainUpdated,
    NodeEligibilityUpdated,
    NodePurged,
)
COMMANDS = {
    "register": register(registration(status=NodeStatus.DOWN)),
    "status": status(NodeStatus.DOWN),
    "miss": miss(),
    "emit": emit("line"),
    "drain": drain(),
    "stop": stop_drain(mark_eligible=True),
    "complete": complete(CompletedDrain(N1, FIRST_INDEX + 1)),
    "ineligible": eligibility("ineligible"),
    "evaluate": evaluate(),
    "purge": purge(),
}
ON_DRAINING = {
    "status": [NodeStatusUpdated, EvaluationCreated],
    "register": [NodeRegisteredEvent, EvaluationCreated],
    "miss": [NodeStatusUpdated, EvaluationCreated],
    "emit": [NodeEventsAdded],
    "drain": [NodeDrainUpdated],
    "stop": [NodeDrainUpdated, EvaluationCreated],
    "complete": [NodeDrainUpdated],
    "ineligible": [],
    "evaluate": [EvaluationCreated],
    "purge": [NodePurged, EvaluationCreated],
}


def draining_log():
    log = Log()
    log.put_system_job()
    log.state.indexes["jobs"] = 1
    log.accept(register(registration(status=NodeStatus.INITIALIZING)))
    log.accept(drain())
    return log


@pytest.mark.parametrize("name", COMMANDS)
def test_each_node_command_yields_its_expected_events(name):
    log = draining_log()

    applied = log.apply(COMMANDS[name])

    assert [type(event) for event in applied.events] == ON_DRAINING[name]


@pytest.mark.parametrize("name", COMMANDS)
def test_the_outcome_has_the_indexes_evaluation_ids_and_node_count(name):
    log = draining_log()

    applied = log.apply(COMMANDS[name])

    outcome = applied.outcome
    assert isinstance(outcome, Accepted)
    is_node_written = any(
        not isinstance(event, EvaluationCreated) for event in applied.events
    )
    eval_ids = tuple(
        event.evaluation.id
        for event in applied.events
        if isinstance(event, EvaluationCreated)
    )
    assert outcome.index == (log.index if applied.events else 0)
    assert outcome.node_modify_index == (log.index if is_node_written else 0)
    assert outcome.eval_ids == eval_ids
    assert outcome.eval_create_index == (log.index if eval_ids else 0)
    assert outcome.node_count == (0 if name == "purge" else 1)


@pytest.mark.parametrize("name", COMMANDS)
def test_an_entrys_keys_name_the_tables_and_records_it_wrote(name):
    log = draining_log()

    applied = log.apply(COMMANDS[name])

    expected = {}
    for event in applied.events:
        if isinstance(event, EvaluationCreated):
            expected |= {("evaluations",): None, ("evaluations", event.evaluation.id): None}  # fmt: skip
            expected |= {("job_evaluations", f"default\0{event.evaluation.job_id}"): None}  # fmt: skip
        else:
            assert isinstance(event, NODE_EVENTS)
            expected |= {("nodes",): None, ("nodes", event.key): None}
    assert applied.keys == tuple(expected)


@pytest.mark.parametrize("name", COMMANDS)
def test_only_written_tables_get_a_new_index(name):
    log = draining_log()
    before = dict(log.state.indexes)

    applied = log.apply(COMMANDS[name])

    moved = {key[0] for key in applied.keys if len(key) == 1}
    assert log.state.indexes == {
        table: log.index if table in moved else index for table, index in before.items()
    }


def test_an_entry_that_changes_one_node_returns_its_outcome_event_and_keys():
    log = Log(register(registration(N1), registration(N2)))

    applied = log.apply(emit("line"))

    previous = Availability(NodeStatus.READY, "eligible", drain=False)
    assert applied == Applied(
        Accepted(index=log.index, node_modify_index=log.index, node_count=2),
        (NodeEventsAdded(N1, log.node(), previous=previous),),
        (("nodes",), ("nodes", N1)),
    )


def test_an_entry_that_changes_no_node_returns_no_node_modify_index():
    log = WorkLog()

    outcome = log.accept(register_job())

    assert outcome == Accepted(
        index=log.index,
        job_modify_index=log.index,
        eval_ids=(*log.state.evaluations,),
        node_count=2,
    )


def test_an_outdated_permit_is_refused_and_wakes_nobody():
    log = Log(register(), put_tokens(new_token(1)))
    command = replace(drain(), asked_by=A1, permit=acl.permit_of(log.state, A1))
    log.accept(delete_tokens(A1))

    request = Request(Origin("server1", "boot", 1), 1, None)
    applied = machine.apply(log.state, 2000, command, request)

    assert applied == Applied(acl.OUTDATED, (), ())


@pytest.mark.parametrize("name", COMMANDS)
def test_checking_a_command_writes_nothing(name):
    log = draining_log()
    before = encode_state(log.state)

    machine.check(log.state, COMMANDS[name])
    machine.check(new_state(), COMMANDS[name])

    assert encode_state(log.state) == before


def test_checking_a_command_raises_on_a_broken_state():
    """A proposer checks for this alone: better one answer of 500 than no cluster."""
    broken = new_state()
    broken.nodes = None

    for command in COMMANDS.values():
        with pytest.raises(AttributeError):
            machine.check(broken, command)


@pytest.mark.parametrize(
    "command", [register(), miss(), purge()], ids=["register", "miss", "purge"]
)
@pytest.mark.parametrize(
    ("owner", "name"),
    [(machine, "decide_job_summaries"), (services, "decide_followed_services")],
)
def test_checking_a_command_also_decides_job_summaries_and_services(
    command, owner, name, monkeypatch
):
    log = Log(register())
    log.put_allocation()
    log.state.services["any"] = None
    monkeypatch.setattr(owner, name, lambda *_: 1 / 0)

    with pytest.raises(ZeroDivisionError):
        machine.check(log.state, command)


def test_registrations_are_decided_one_by_one():
    log = Log(register(registration(N2)))
    log.put_system_job()

    outcome = log.accept(
        register(
            registration(N1),
            registration(N2, secret=OTHER_SECRET),
            registration(N3, status=NodeStatus.DOWN),
        )
    )

    assert outcome.registrations == (
        RegistrationResult(
            node_id=id_of(N1),
            node_modify_index=log.index,
            eval_ids=outcome.eval_ids[:1],
        ),
        RegistrationResult(
            node_id=id_of(N2),
            refused=Refused(RefusalCode.FORBIDDEN, REGISTER_SECRET_MISMATCH),
        ),
        RegistrationResult(
            node_id=id_of(N3),
            node_modify_index=log.index,
            eval_ids=outcome.eval_ids[1:],
            is_down=True,
        ),
    )
    assert len(outcome.eval_ids) == 2
    assert outcome.node_count == 3
    assert outcome.index == outcome.node_modify_index == log.index
    assert log.node(N2).modify_index == FIRST_INDEX


def test_a_node_twice_in_a_batch_is_registered_and_registered_again():
    log = Log()

    outcome = log.accept(
        register(registration(name="first"), registration(name="last"))
    )

    assert log.node().name == "last"
    assert log.messages() == ["Node registered"]
    assert len(outcome.registrations) == 2
    assert outcome.node_count == 1


def test_a_second_secret_for_one_node_in_a_batch_is_refused():
    log = Log()

    outcome = log.accept(register(registration(), registration(secret=OTHER_SECRET)))

    assert [result.refused is None for result in outcome.registrations] == [True, False]


@pytest.mark.parametrize("count", [0, 1])
def test_a_batch_with_nothing_accepted_changes_nothing(count):
    log = Log(register())
    before = encode_state(log.state)
    refused = [registration(secret=OTHER_SECRET)] * count

    applied = machine.apply(
        log.state, 2000, RegisterNodes(at_ns=1, registrations=tuple(refused), seed=b"")
    )  # fmt: skip

    assert isinstance(applied.outcome, Accepted)
    assert applied.outcome.index == 0
    assert len(applied.outcome.registrations) == count
    assert applied.keys == ()
    assert encode_state(log.state) == before


def test_an_empty_purge_changes_nothing():
    log = Log(register())

    applied = machine.apply(log.state, 2000, PurgeNodes(at_ns=1, keys=(), seed=b""))

    assert applied.outcome == Accepted(node_count=1)


def test_an_unknown_command_stops_the_server():
    """Passed over on one server and applied on another, it would part their states."""
    with pytest.raises(AssertionError):
        machine.apply(new_state(), 1, object())


def test_every_command_has_a_rule_but_registrations_and_restores():
    special = {RegisterNodes, *get_args(Restoring)}

    assert_rows(
        "the @decides functions in the modules that nodestate/fsm/machine.py imports",
        machine.DECIDE,
        "the union Command in nodestate/model/command.py",
        set(get_args(Command)) - special,
    )


def test_every_event_is_written_to_a_table():
    """A restore has no table: it swaps all as one."""
    assert_rows(
        "the @evolves functions in the modules that nodestate/fsm/machine.py imports",
        machine.EVOLVE,
        "the union Event in nodestate/model/event.py",
        set(get_args(Event)) - {StateRestored},
    )
    assert {event.table for event in machine.EVOLVE} == new_state().indexes.keys()
