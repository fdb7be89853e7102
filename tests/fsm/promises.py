"""Checks the invariants that `nodestate.fsm` lists, cheaply enough to do so after every entry.

Only what the entry changed is looked at, since tests also put records in by hand.
"""

from nodestate.fsm import machine
from nodestate.fsm.nodes import availability
from nodestate.fsm.state import State
from nodestate.model.event import NodeChanged
from nodestate.model.job import version_key
from nodestate.model.node import INELIGIBLE
from nodestate.model.outcome import Refused


def apply_checked(state, index, command):
    """Apply an entry, and assert the invariants."""
    changes, indexes = [], state.indexes.copy()
    state.on_change.append(changes.append)
    try:
        applied = machine.apply(state, index, command)
    finally:
        state.on_change.pop()
    if isinstance(applied.outcome, Refused):
        assert (changes, state.indexes) == ([], indexes)
    for table, was in indexes.items():
        assert state.indexes[table] in (was, index), table
    for table, key, _, after in changes:
        # An admission is deleted with its node, and then only the nodes' table index moves.
        if table != State.admissions.name or after is not None:
            assert state.indexes.get(table, index) == index, table
        assert getattr(after, "modify_index", 0) <= index, (table, key)
        _check_record(state, table, key)
    _check_previous(applied.events, changes)
    return applied


def _check_previous(events, changes):
    """Assert that each `NodeChanged` event has the node's availability from before the change.

    The event stream and the history rely on that.
    """
    written = (one for one in changes if one.table == State.nodes.name)
    told = (one for one in events if isinstance(one, NodeChanged))
    for change, event in zip(written, told, strict=False):
        if change.before and change.after:
            assert event.previous == availability(change.before), event


def _check_record(state, table, key):
    match table:
        case State.nodes.name | State.node_secrets.name:
            node = state.nodes.get(key)
            needs_secret = node is not None and not node.external
            assert needs_secret == (key in state.node_secrets)
            if node is not None and node.is_draining:
                assert node.scheduling_eligibility == INELIGIBLE
        case State.acl_tokens.name | State.acl_secrets.name | State.acl_digests.name:
            has_secret = key in state.acl_secrets or key in state.acl_digests
            assert (key in state.acl_tokens) == has_secret
        case State.jobs.name | State.deployments.name:
            for one in state.deployments.values():
                job = state.jobs[one.job_key]
                assert not one.is_active or one.version_key == version_key(job)
        case State.allocations.name | State.services.name:
            for one in state.services.values():
                assert not state.allocations[one.alloc_id].is_client_terminal
