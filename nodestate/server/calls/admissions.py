"""Which nodes may be sent tokens, and the tokens of tasks for nodestate's own agent.

A node is admitted when it has proved to be run by an agent, for example by a certificate or a
join token. Only admitted nodes get the tokens of their tasks. Before state version 6, every
node counts as admitted.
"""

from http import HTTPStatus
from typing import Final

from msgspec.structs import replace

from nodestate.acl.tasks import signer_of
from nodestate.fsm.admissions import TASK_KEY, admission_of, is_trusted
from nodestate.fsm.nodes import refuse_agent
from nodestate.fsm.state import State
from nodestate.jobspec.agent_support import is_own_agent
from nodestate.jobspec.features import FEATURES, IDENTITY, features_of
from nodestate.model.command import SERVER, AdmitAgents, Registration
from nodestate.model.node import NodeKey, compute_class
from nodestate.model.outcome import Refused
from nodestate.model.versions import ADMISSIONS_VERSION, HTTP_ADMISSIONS_VERSION
from nodestate.server.calls.authorization import make_fresh
from nodestate.server.calls.caller import Backend, Caller
from nodestate.server.calls.problems import refused
from nodestate.wire.problems import Problem, ProblemError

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
    """Propose that these nodes be admitted, each only if it still has the given secret.

    The command also brings a key to sign tasks' tokens, which is used if the state has none. A
    refusal raises `ProblemError`; proposing may raise `NoLeaderError` or `OutcomeUnknownError`.
    """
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
    """Return the registration, without the feature `identity` if the node would get no tokens.

    A registration without the feature, or with `is_agent`, is returned unchanged. A caller with
    management rights gets `is_agent` set, as over RPC: it can read every variable anyway.

    For other callers, the node loses the feature unless it is admitted, or is new and brings a join
    token. Otherwise the scheduler, which reads only the node's record, would place tasks on the
    node that would wait for their tokens for ever. For a node that is not admitted, this server
    first catches up with the leader, or raises `NoLeaderError`.
    """
    node = sent.node
    view = caller.backend.view
    features = features_of(node.attributes)
    if IDENTITY not in features or sent.is_agent:
        return sent
    if caller.identity().permissions.is_management:
        return replace(sent, is_agent=True, is_over_http=caller.is_over_http)
    if not is_trusted(view.state(), sent.key):
        # The node may have been admitted through another server a moment ago.
        await make_fresh(caller)
    is_joining = sent.join_sha256 and view.state().node(sent.key) is None
    if is_joining or is_trusted(view.state(), sent.key):
        return sent
    listed = ",".join(sorted(features - {IDENTITY}))
    node = replace(node, attributes={**(node.attributes or {}), FEATURES: listed})
    return replace(sent, node=replace(node, computed_class=compute_class(node)))


def takes_callers_tokens(state: State, key: NodeKey) -> bool:
    """Say whether a caller's ACL token may be forwarded to the node's agent.

    Only an admitted node that joined over RPC gets the token: Nomad's agent checks the token
    itself. The router also checks the agent's connection, since others may know the node's
    secret. Before `HTTP_ADMISSIONS_VERSION`, an admitted node gets the token unless nodestate's
    own agent runs it.
    """
    node = state.node(key)
    if node is None or not is_trusted(state, key):
        return False
    if state.version < HTTP_ADMISSIONS_VERSION:
        # A server without a leader may still have such a state, which does not record how the
        # node joined.
        return not is_own_agent(node)
    return not admission_of(state, key).is_over_http


async def task_tokens(
    caller: Caller, secret_sha256: bytes, allocation_id: str
) -> dict[str, str]:
    """Return the tokens of an allocation's tasks by task name, for the agent of its node.

    A node that is not admitted yet is admitted first if the caller `joins_as_agent`, or if ACLs
    are off. The result is empty if the allocation's task group is unknown, or nothing can sign its
    tokens. Raises `ProblemError` if the node is unknown or has another secret, the allocation is
    not on the node, or the node is still not admitted. Catching up with the leader may raise
    `NoLeaderError`, and `admit` also `OutcomeUnknownError`.
    """
    backend = caller.backend
    key = caller.node_key()
    await caller.wait_until_writable()
    await make_fresh(caller)
    state = backend.view.state()
    if refusal := refuse_agent(state, key, secret_sha256):
        raise refused(refusal)
    if is_trusted(state, key):
        needs_admit = TASK_KEY not in state.task_keys
    else:  # the node may have registered before the state recorded admissions
        needs_admit = caller.joins_as_agent() or not backend.has_acls
    if needs_admit:
        await admit(backend, {key: secret_sha256}, is_over_http=True)
        # Meanwhile the node may have been purged, and another node registered with its id.
        state = backend.view.state()
        if refusal := refuse_agent(state, key, secret_sha256):
            raise refused(refusal)
    allocation = state.allocations.get(allocation_id)
    if allocation is None or allocation.node_key != key:
        raise ProblemError(NOT_ON_NODE)
    # An old backup may just have been restored. Its state cannot tell an agent from any other
    # caller with `node:write`.
    if state.version < ADMISSIONS_VERSION or not is_trusted(state, key):
        raise ProblemError(NOT_AN_AGENT)
    job = state.job_of(allocation)
    signer = signer_of(state, allocation)
    group = job.group(allocation.task_group) if job else None
    if group is None or signer is None:
        return {}
    return {one.name: signer.token(one.name) for one in group.tasks}
