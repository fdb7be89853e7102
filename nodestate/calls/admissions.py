"""Which nodes get the tokens of tasks and of callers, and tasks' tokens for our own agent."""

from http import HTTPStatus
from typing import Final

from msgspec.structs import replace

from nodestate.acl.tasks import signer_of
from nodestate.calls.authorization import make_fresh
from nodestate.calls.caller import Backend, Caller
from nodestate.calls.problems import Problem, ProblemError, refused
from nodestate.fsm.admissions import TASK_KEY, admission_of, is_trusted
from nodestate.fsm.nodes import refuse_agent
from nodestate.fsm.state import State
from nodestate.jobspec.agent_support import is_own_agent
from nodestate.jobspec.features import FEATURES, IDENTITY, features_of
from nodestate.model.command import SERVER, AdmitAgents, Registration
from nodestate.model.node import NodeKey, compute_class
from nodestate.model.outcome import Refused
from nodestate.model.versions import ADMISSIONS_VERSION, HTTP_ADMISSIONS_VERSION

NOT_AN_AGENT: Final = Problem(
    HTTPStatus.FORBIDDEN,
    "the node has not joined as an agent, so its tasks get no tokens",
)
NOT_ON_NODE: Final = Problem(HTTPStatus.NOT_FOUND, "the node has no such allocation")


async def admit(
    backend: Backend,
    secrets_sha256: dict[NodeKey, bytes],
    *,
    is_over_http: bool = False,
) -> None:
    """Record that these nodes are agents', and see that there is a key to sign tokens."""
    command = AdmitAgents(
        secrets_sha256=secrets_sha256,
        task_key=backend.ids.new_seed() + backend.ids.new_seed(),
        is_over_http=is_over_http,
        at_ns=backend.clock.now_ns(),
        asked_by=SERVER,
    )
    deadline_s = backend.config.propose_timeout_s
    outcome = await backend.proposer.propose(command, deadline_s=deadline_s)
    if isinstance(outcome, Refused):
        raise refused(outcome)


async def with_true_identity(caller: Caller, sent: Registration) -> Registration:
    """Admit a node that lists the feature `identity`, or take the feature from the node.

    The scheduler reads only the node's record, and would place tasks that wait for ever.
    As over RPC, whoever may read every variable anyway counts as an agent.
    """
    node, view = sent.node, caller.services.view
    features = features_of(node.attributes)
    if IDENTITY not in features or sent.is_agent:
        return sent
    if caller.identity().permissions.is_management:
        return replace(sent, is_agent=True, is_over_http=caller.is_over_http)
    if not is_trusted(view.state(), sent.key):
        await make_fresh(caller)  # it may have joined at another server a moment ago
    is_joining = sent.join_sha256 and view.state().node(sent.key) is None
    if is_joining or is_trusted(view.state(), sent.key):
        return sent
    listed = ",".join(sorted(features - {IDENTITY}))
    node = replace(node, attributes={**(node.attributes or {}), FEATURES: listed})
    return replace(sent, node=replace(node, computed_class=compute_class(node)))


def has_false_identity(state: State, key: NodeKey) -> bool:
    """Say whether a node lists `identity` in vain, as one that registered at state 5 may."""
    if is_trusted(state, key) or (node := state.nodes.get(key)) is None:
        return False
    return IDENTITY in features_of(node.attributes)


def takes_callers_tokens(state: State, key: NodeKey) -> bool:
    """Say whether a node joined as Nomad's agent does, which checks a caller's token itself.

    The router also judges the connection, since others may have the node's secret.
    """
    node = state.node(key)
    if node is None or not is_trusted(state, key):
        return False
    if state.version < HTTP_ADMISSIONS_VERSION:
        return not is_own_agent(node)  # an older peer judges no connection
    return not admission_of(state, key).is_over_http


async def task_tokens(
    caller: Caller, secret_sha256: bytes, allocation_id: str
) -> dict[str, str]:
    """Return the token of each task of an allocation, to the agent of its node."""
    services, key = caller.services, caller.node_key()
    # An older state cannot tell an agent from whoever has `node:write`.
    await caller.require_version(ADMISSIONS_VERSION)
    await make_fresh(caller)
    state = services.view.state()
    if refusal := refuse_agent(state, key, secret_sha256):
        raise refused(refusal)
    if is_trusted(state, key):
        is_due = TASK_KEY not in state.task_keys
    else:  # it may have registered before the state knew admissions
        is_due = caller.joins_as_agent() or not services.config.acl_enabled
    if is_due:
        await admit(services, {key: secret_sha256}, is_over_http=True)
        # Meanwhile the node may have been purged, and its id taken by another.
        state = services.view.state()
        if refusal := refuse_agent(state, key, secret_sha256):
            raise refused(refusal)
    allocation = state.allocations.get(allocation_id)
    if allocation is None or allocation.node_key != key:
        raise ProblemError(NOT_ON_NODE)
    if state.version < ADMISSIONS_VERSION or not is_trusted(state, key):
        raise ProblemError(NOT_AN_AGENT)
    job, signer = state.job_of(allocation), signer_of(state, allocation)
    group = job.group(allocation.task_group) if job else None
    if group is None or signer is None:
        return {}
    return {one.name: signer.token(one.name) for one in group.tasks}
