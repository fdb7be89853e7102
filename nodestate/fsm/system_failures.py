"""Which nodes count against a system job's deployment, and when it may be tried again.

A node is closed when it is ineligible. If its agent or a node rule has closed it, the job's new
version may have broken the node. A node that an operator has closed is left out on purpose.
"""

from nodestate.fsm.availability import first_verdict, is_failed_or_judged_unhealthy
from nodestate.fsm.state import State
from nodestate.model.command import AGENT_PREFIX
from nodestate.model.deployment import DEPLOYMENT_FAILED, FAILED_BY_OPERATOR, Deployment
from nodestate.model.event import NodeChanged, NodePurged
from nodestate.model.holds import AGENT, SHUTDOWN, hold_of
from nodestate.model.job import Job, version_key
from nodestate.model.node import ELIGIBLE, Node
from nodestate.model.node_rule import OWNER_PREFIX
from nodestate.model.text import NANOSECONDS
from nodestate.model.versions import SYSTEM_FAILURES_VERSION


def is_departure(event: NodeChanged) -> bool:
    """Say whether the event's node is purged, dead, shutting down, or drained automatically.

    Dead means down or disconnected, unless the leader doubts that the node has died
    (`doubted_until`). Shutting down means that it has the `SHUTDOWN` hold. Drained automatically
    means draining, but not `_is_closed_by_operator`.
    """
    node = event.node
    is_dead = node.is_silent and not node.doubted_until
    if isinstance(event, NodePurged) or is_dead or hold_of(node, SHUTDOWN):
        return True
    return node.is_draining and not _is_closed_by_operator(node, since_ns=0)


def _is_closed_by_operator(node: Node | None, since_ns: int) -> bool:
    """Say whether an operator, rather than its agent or a node rule, made the node ineligible.

    The answer is `False` for a missing or eligible node. A node with holds was closed by an
    operator if any hold has an owner other than the agent or a node rule. A node without holds
    counts as closed by an operator, unless its agent asked for its last drain, and that drain was
    last updated at `since_ns` or later (compared in whole seconds).
    """
    if node is None or node.scheduling_eligibility == ELIGIBLE:
        return False
    if node.holds:
        owners = {one.owner for one in node.holds} - {AGENT, SHUTDOWN}
        return not all(one.startswith(OWNER_PREFIX) for one in owners)
    # Nomad's agent leaves the node ineligible after its own drain for a shutdown.
    drain = node.last_drain
    if drain is None or drain.updated_at.ns + NANOSECONDS <= since_ns:
        return True
    return not drain.accessor_id.startswith(AGENT_PREFIX)


def failed_deployment(state: State, job: Job) -> Deployment | None:
    """Return a system job's latest deployment, if that is of this version and has failed.

    The result is `None` for any other type of job, and before `SYSTEM_FAILURES_VERSION`.
    """
    if not job.type.is_daemon or state.version < SYSTEM_FAILURES_VERSION:
        return None
    latest = state.latest_deployment(job.key)
    if latest is None or latest.version_key != version_key(job):
        return None
    return latest if latest.status == DEPLOYMENT_FAILED else None


def may_try_again(state: State, job: Job) -> bool:
    """Say whether a system job's failed deployment may be tried again.

    It may once an operator has closed every node that is to blame. A node is to blame if it has a
    failed or unhealthy allocation of the deployment. If there is no such allocation, the nodes of
    the allocations without a health verdict are to blame. The answer is `False` if no node is to
    blame, if one of them is purged, if an operator failed the deployment, or if `failed_deployment`
    finds none.

    Submitting the same job starts a new deployment only if the answer is `True`. Otherwise a tool
    that submits the job again and again would give a bad version to one more node each time.
    """
    failed = failed_deployment(state, job)
    if failed is None or failed.status_description.startswith(FAILED_BY_OPERATOR):
        return False
    members = state.allocations_in(failed)
    unjudged = [one for one in members if first_verdict(one) is None]
    blamed = [one for one in members if is_failed_or_judged_unhealthy(one)] or unjudged
    return bool(blamed) and all(
        _is_closed_by_operator(state.node(one.node_key), failed.create_time)
        for one in blamed
    )
