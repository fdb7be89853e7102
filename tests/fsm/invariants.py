"""Checks the invariants that must hold after every entry, for tests with generated commands."""

from nodestate.fsm import machine
from nodestate.fsm.state import ALLOCATIONS, EVALUATIONS, JOBS, NODES, State
from nodestate.model.allocation import Allocation
from nodestate.model.command import Command, RegisterNodes, Registration
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from nodestate.model.event import EvaluationCreated
from nodestate.model.job import Job, JobType
from nodestate.model.node import INELIGIBLE, NODE_EVENTS_MAX, Node, NodeStatus
from nodestate.model.outcome import Refused
from nodestate.model.versions import EXTERNAL_NODES_VERSION, LATEST_VERSION
from tests.build import external_node, new_state
from tests.fsm.images import encode_state
from tests.strategies import (
    EXTERNAL_INDEX,
    EXTERNAL_KEY,
    HOUR_NS,
    KEYS,
    NOW_NS,
    SECRETS,
)

FIRST_INDEX = 10
COMMANDS = msgpack_decoder(Command)


def worked_state(version=LATEST_VERSION):
    """Return a state with jobs, allocations, and three of the nodes that the strategies draw.

    A fourth node is external, if the version has such nodes.
    """
    state = new_state(version=version)
    for job in (
        Job(id="sys", type=JobType.SYSTEM, datacenters=("dc1", "dc2")),
        Job(id="sys", namespace="b", type=JobType.SYSTEM, datacenters=("dc2",)),
        Job(id="off", type=JobType.SYSTEM, datacenters=("dc1",), stop=True),
    ):
        state.put(State.jobs, job)
    for number, job_type, client_status in (
        (0, JobType.SERVICE, "running"),
        (0, JobType.SYSTEM, "running"),
        (1, JobType.BATCH, "complete"),
        (2, JobType.BATCH, "running"),
    ):
        allocation = Allocation(
            id=f"{number}-{job_type}",
            job_id=f"job-{job_type}",
            job_type=job_type,
            node_key=KEYS[number],
            client_status=client_status,
        )
        state.put(State.allocations, allocation)
    state.indexes[JOBS] = 3
    state.indexes[ALLOCATIONS] = 4
    if version >= EXTERNAL_NODES_VERSION:
        external = external_node(
            id=EXTERNAL_KEY, name="db", status=NodeStatus.READY, ttl=HOUR_NS
        )
        registered = RegisterNodes(
            at_ns=NOW_NS,
            registrations=(Registration(EXTERNAL_KEY, external, b""),),
            seed=bytes(16),
        )
        machine.apply(state, EXTERNAL_INDEX, registered)
    statuses = (NodeStatus.READY, NodeStatus.DOWN, NodeStatus.INITIALIZING)
    for index, status in enumerate(statuses, FIRST_INDEX - len(statuses)):
        key = KEYS[index - FIRST_INDEX + len(statuses)]
        node = Node(id=key, name="a", datacenter="dc1", status=status)
        registered = RegisterNodes(
            at_ns=NOW_NS,
            registrations=(Registration(key, node, SECRETS[0]),),
            seed=index.to_bytes(16, "big"),
        )
        machine.apply(state, index, registered)
    return state


def as_stored(commands):
    """Return the commands encoded and decoded again, as they would come out of the log."""
    return [COMMANDS.decode(MSGPACK.encode(command)) for command in commands]


class Before:
    """A copy of a state from before an entry, for `check` to compare with."""

    def __init__(self, state):
        self.content = encode_state(state)
        self.indexes = dict(state.indexes)
        self.nodes = dict(state.nodes)


def check(before, state, index, applied):
    """Assert what must hold between a state, an entry and the state that followed."""
    outcome = applied.outcome
    is_changed = encode_state(state) != before.content
    if isinstance(outcome, Refused):
        assert not is_changed
        assert not applied.events
        assert not applied.keys
    else:
        assert is_changed == bool(applied.events)
        assert outcome.index == (index if applied.events else 0)
        _check_told(outcome, applied, state)
    for table, was in before.indexes.items():
        assert state.indexes[table] in (was, index)
    _check_tables(state)
    for key, node in state.nodes.items():
        _check_node(before.nodes.get(key), node, index)


def _check_told(outcome, applied, state):
    made = [
        event.evaluation.id
        for event in applied.events
        if isinstance(event, EvaluationCreated)
    ]
    assert list(outcome.eval_ids) == made
    assert len(set(made)) == len(made)
    assert all(id_ in state.evaluations for id_ in made)
    assert outcome.node_count == sum(not one.external for one in state.nodes.values())
    assert outcome.eval_create_index == (outcome.index if made else 0)
    assert len(set(applied.keys)) == len(applied.keys)
    _check_registrations(outcome.registrations, outcome, state)


def _check_registrations(results, outcome, state):
    for result in results:
        if result.refused is not None:
            assert (result.node_modify_index, result.eval_ids) == (0, ())
            continue
        node = next(one for one in state.nodes.values() if one.id == result.node_id)
        if node.external:  # written only if the registration changes it
            assert node.create_index <= result.node_modify_index <= node.modify_index
            assert result.eval_ids == ()
        else:
            assert result.node_modify_index == outcome.index > 0
    if results:
        made = [id_ for result in results for id_ in result.eval_ids]
        assert made == list(outcome.eval_ids)


def _check_tables(state):
    assert state.node_keys == sorted(state.nodes)
    assert state.job_keys == sorted(state.jobs)
    assert state.allocation_ids == sorted(state.allocations)
    assert state.evaluation_ids == sorted(state.evaluations)
    assert state.evaluation_creations == sorted(
        (one.create_index, one.id) for one in state.evaluations.values()
    )
    assert state.node_secrets.keys() == state.ordinary_nodes.keys()
    assert state.draining_nodes() == [
        (key, state.nodes[key])
        for key in state.node_keys
        if state.nodes[key].is_draining
    ]
    assert {*state.unhealthy_keys, *state.unhealthy_external_keys} == {
        key for key, node in state.nodes.items() if node.is_unhealthy
    }
    assert {one.rule for one in state.rule_cases.values()} <= state.node_rules.keys()
    for evaluation in state.evaluations.values():
        assert evaluation.modify_index <= state.indexes[EVALUATIONS]
    for node in state.nodes.values():
        assert 0 < node.create_index <= node.modify_index <= state.indexes[NODES]


def _check_node(was, node, index):
    # A node whose modify index has not changed must have the same bytes.
    if was is not None and was.modify_index == node.modify_index:
        assert MSGPACK.encode(was) == MSGPACK.encode(node)
    assert node.modify_index == index or node == was
    assert node.drain == node.is_draining
    if node.is_draining:
        assert node.scheduling_eligibility == INELIGIBLE
    assert 1 <= len(node.events) <= NODE_EVENTS_MAX
    lines = [event.create_index for event in node.events]
    assert lines == sorted(lines)
    assert lines[-1] <= node.modify_index
    assert {} not in (node.attributes, node.meta, node.links, node.drivers)
    assert node.conditions != {}
