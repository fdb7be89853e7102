"""Tests the exact wording of texts that one release sends or stores and another release compares.

During an upgrade, the other side would not recognise a reworded text. A constant may move or get
another name, but its text stays. `tests/fsm/test_allocation_states.py` spells out `StopReason`.
"""

from pkgutil import resolve_name

BETWEEN_SERVERS = {
    "replication.peers:NO_MEMBER": "no member of the cluster: an operator can add it",
    "replication.transport:SAME_NAME": "this server is called the same",
    "replication.formation:NOT_FORMED": "no cluster has formed yet",
    "replication.formation:NOT_MEMBER": "an empty data directory: the cluster has to take it in first",
    "replication.formation:_IS_IN_CLUSTER": " is in cluster ",
    "raft.messages:TOO_MANY_PROPOSALS": "too many writes are under way (proposals_max)",
    "raft.messages:TOO_MANY_PEER_REQUESTS": "too many requests are under way between the servers",
    "raft.messages:TOO_MUCH_UNCOMMITTED": "too much waits for a majority of the servers",
    "replication.keyring:NOT_STORED": "the keys of variables cannot be stored",
    "model.outcome:KEY_NOT_ACTIVE": "nothing was changed: the root key was replaced meanwhile",
    "model.outcome:NODE_CHANGED": "the node has another ModifyIndex",
    "model.outcome:CAS_CONFLICT": "the variable has another index",
    "model.outcome:SERVICE_CALL_IS_OLD": "the allocation's services have been reported since",
    "fsm.restores:NOT_EMPTY": "the cluster is not empty, and the snapshot is of another cluster",
    "fsm.node_rules:GONE": "down for a day",
    "fsm.conditions:TOO_MANY.reason": "node has 32 conditions (CONDITIONS_MAX)",
}
FROM_AGENTS = {
    "model.allocation:TASK_CUT_OFF": "No server was reached for stop_after_client_disconnect",
    "model.allocation:TASK_LOST": "The allocation was lost before the task was done",
    "model.allocation:TIMED_OUT": "allocation exceeded max_run_duration",
    "model.allocation:CUT_SHORT": "Tasks were killed before their work was done",
    "model.allocation:STARTS_EMPTY": "Starting with an empty disk: ",
    "errors:NOT_OFFERED": "needs Nomad's agent; this node has nodestate's",
    "wire.disk_faults:DiskFault.REMOVED.text": "its data has been removed",
    "wire.disk_faults:DiskFault.REMOVED_IN_PART.text": "its data has been removed in part",
    "wire.disk_faults:DiskFault.NOT_STOPPED.text": "it has not stopped",
    "wire.disk_faults:DiskFault.NOT_KNOWN.text": "the agent does not know it",
    "errors:BAD_META_KEY": "metadata keys must be valid dotted hcl identifiers",
}
TO_AGENTS_AND_CLIENTS = {
    "wire.variables:WITHOUT_KEY": "the variable is encrypted with the key",
    "wire.variables:UNDECRYPTABLE": "the variable cannot be decrypted",
    "wire.variables:KEYS_APART": "the snapshot alone cannot open its",
    "wire.variables:KEYS_MISSING": "the keyring lacks keys that no server within reach has",
    "wire.disk_faults:DiskFault.NONE_HAS_RUN.text": "no earlier allocation is known to have run",
    "wire.disk_faults:DiskFault.NODE_GONE.text": "the node is gone",
    "wire.disk_faults:DiskFault.LONG_SILENT.text": "the node has been silent for two minutes",
    "wire.disk_faults:DiskFault.CANNOT_SEND.text": "the node's agent is Nomad's, or older than 0.13.0",
    "wire.disk_faults:DiskFault.SILENT.text": "the node does not answer",
    "wire.disk_faults:DiskFault.LATE.text": "the node is alive, but its agent has sent no page in time",
    "wire.disk_faults:DiskFault.NOT_AWAITED.text": "the allocation waits for no disk",
    "wire.operator:NOT_CONSENTED": ". Nothing was changed: ",
    "model.outcome:NODE_NOT_FOUND": "node not found",
    "model.outcome:NODE_SECRET_MISMATCH": "node secret ID does not match",
    "model.outcome:REGISTER_SECRET_MISMATCH": "node secret ID does not match. Not registering node.",
    "model.outcome:JOINING_NODE_EXISTS": "a join token is for new nodes, and this node exists",
    "model.outcome:LOCKED": "the variable is locked",
    "model.outcome:NOT_LOCKED": "the variable is not locked",
    "model.outcome:LOCK_NOT_HELD": "the lock is not held with this ID: it has expired, or was released or revoked",
    "model.allocation:MISSING_DRIVERS": "missing drivers",
}
STORED = {
    "model.allocation:AWAITS_NODE": "Its node has shut down, and is awaited until",
    "model.deployment:NO_NODE_LEFT": "Cancelled because no node is left for the job",
    "model.deployment:FAILED_BY_OPERATOR": "Deployment marked as failed",
    "model.deployment:ROLLING_BACK": " - rolling back to job version {}",
    "model.set_aside:SET_ASIDE": "set aside by the leader",
    "planning.node_rules:CANNOT_DISPATCH": "cannot dispatch",
    "fsm.withholding:JUST_RETURNED": "node has just returned, and other silent nodes may follow",
    "model.conditions:NODE_UNREACHABLE": "node is unreachable",
    "fsm.nodes:REGISTERED": "Node registered",
    "fsm.nodes:REREGISTERED": "Node re-registered",
    "fsm.nodes:BACK_BY_HEARTBEAT": "Node reregistered by heartbeat",
    "fsm.nodes:HEARTBEAT_MISSED": "Node heartbeat missed",
    "fsm.nodes:MARKED_INELIGIBLE": "Node marked as ineligible for scheduling",
    "fsm.external_heartbeats:REPORTED_DOWN": "Node reported down",
    "fsm.external_heartbeats:REPORTED_READY": "Node reported ready",
    "fsm.drains:STARTED": "Node drain strategy set",
    "fsm.drains:CHANGED": "Node drain strategy updated",
    "fsm.holds:PLACED": "Node hold placed",
    "fsm.holds:CHANGED": "Node hold updated",
    "fsm.holds:RELEASED": "Node hold released",
    "fsm.holds:ENDED": "Node hold ended",
    "fsm.foreign_agents:HELD_OFF": "Node marked as ineligible: its agent comes from another cluster, and takes no work until it is restarted",
}


def test_texts_that_cross_releases_keep_their_wording():
    released = BETWEEN_SERVERS | FROM_AGENTS | TO_AGENTS_AND_CLIENTS | STORED

    found = {name: resolve_name(f"nodestate.{name}") for name in released}

    assert found == released
