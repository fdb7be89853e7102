"""Which nodes have joined as agents, and the key that signs the tokens of their tasks."""

from hmac import compare_digest
from typing import Final

from msgspec.structs import replace

from nodestate.fsm.registry import decides, evolves
from nodestate.fsm.state import State
from nodestate.model.admission import Admission
from nodestate.model.command import AdmitAgents
from nodestate.model.event import AdmissionUpdated, Event, TaskKeyAdded
from nodestate.model.node import REVISION, NodeKey
from nodestate.model.versions import ADMISSIONS_VERSION, HTTP_ADMISSIONS_VERSION

TASK_KEY: Final = "task2"
"""The table key of the only record in `task_keys`. It names the format of the task tokens."""

_NONE: Final = Admission()


def admission_of(state: State, key: NodeKey) -> Admission:
    """Return how the node has joined; an empty `Admission` if nothing is recorded."""
    return state.admissions.get(key, _NONE)


def is_trusted(state: State, key: NodeKey) -> bool:
    """Say whether the node has joined as an agent, and so may be sent tokens.

    Before `ADMISSIONS_VERSION` the state does not record that, and every node is trusted.
    """
    return state.version < ADMISSIONS_VERSION or admission_of(state, key).is_agent


def decide_admit(state: State, key: NodeKey, *, is_over_http: bool) -> list[Event]:
    """Record that an agent runs the node; nothing if the node is trusted already.

    The admission lasts until the node is purged.
    """
    if is_trusted(state, key):
        return []
    admission = replace(
        admission_of(state, key),
        is_agent=True,
        is_over_http=is_over_http and state.version >= HTTP_ADMISSIONS_VERSION,
    )
    return [AdmissionUpdated(key, admission)]


@decides(AdmitAgents)
def decide_admit_agents(state: State, command: AdmitAgents, _: int) -> list[Event]:
    """Record that agents run the listed nodes; store the key for task tokens if there is none.

    A node that is gone or trusted already is skipped. So is one whose secret has changed since
    the proposal: somebody else may have registered its id. Before `ADMISSIONS_VERSION`, nothing
    is written.
    """
    if state.version < ADMISSIONS_VERSION:
        return []  # an older snapshot was restored meanwhile
    events: list[Event] = []
    if TASK_KEY not in state.task_keys:
        events.append(TaskKeyAdded(command.task_key))
    for key, shown in sorted(command.secrets_sha256.items()):
        if key in state.node_secrets and compare_digest(state.node_secrets[key], shown):
            events += decide_admit(state, key, is_over_http=command.is_over_http)
    return events


def decide_first_admissions(state: State) -> list[Event]:
    """Write the nodes' first admissions, when the state is raised to `ADMISSIONS_VERSION`.

    An admission records whether the node claims to run Nomad's agent. It also lists the node's
    allocations that have not ended, because those have task tokens of the old format.
    """
    events: list[Event] = []
    for key in state.node_keys:
        ids = [
            one.id for one in state.allocations_on(key) if not one.is_client_terminal
        ]
        admission = Admission(
            had_revision=REVISION in (state.nodes[key].attributes or ()),
            old_token_ids=tuple(ids),
        )
        if admission != _NONE:
            events.append(AdmissionUpdated(key, admission))
    return events


def decide_http_admissions(state: State) -> list[Event]:
    """Mark the agents that joined over HTTP, when the state is raised to `HTTP_ADMISSIONS_VERSION`.

    An agent is marked if it is bound to a node pool, which only a join token can do, or if its node
    has the attribute `nodestate.version`. A node can set that attribute itself. This is safe,
    because the attribute is read only this once, and the mark only takes trust away.
    """
    events: list[Event] = []
    for key in state.node_keys:
        admission = admission_of(state, key)
        if not admission.is_agent:
            continue
        attributes = state.nodes[key].attributes or ()
        if admission.node_pool or "nodestate.version" in attributes:
            events.append(AdmissionUpdated(key, replace(admission, is_over_http=True)))
    return events


@evolves(AdmissionUpdated)
def evolve_admission_updated(state: State, event: AdmissionUpdated) -> None:
    state.put_at(State.admissions, event.key, event.admission)


@evolves(TaskKeyAdded)
def evolve_task_key_added(state: State, event: TaskKeyAdded) -> None:
    state.put_at(State.task_keys, TASK_KEY, event.task_key)
