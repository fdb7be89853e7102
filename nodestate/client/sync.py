"""The blocking client, for code without an event loop.

Each method wraps the asynchronous client's method and keeps its signature. A test
checks that none is missing.
"""

import functools
import os
import ssl
import threading
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Iterator,
    Mapping,
    Sequence,
)
from types import TracebackType
from typing import Any, Concatenate, Self, override

from nodestate.client import loop_thread
from nodestate.client.acl import Acl
from nodestate.client.client import Client
from nodestate.client.connections import CONNECTIONS_MAX, log_warning
from nodestate.client.environment import client_options
from nodestate.client.events import Events
from nodestate.client.following import FollowedNodes, NodeMapping
from nodestate.client.history import History
from nodestate.client.join_tokens import JoinTokens
from nodestate.client.locks import Lock
from nodestate.client.loop_thread import LoopThread
from nodestate.client.node_rules import NodeRules
from nodestate.client.nodes import Agents, Nodes
from nodestate.client.operator import Namespaces, NodePools, Operator, Search, Status
from nodestate.client.reads import Read, Reading
from nodestate.client.services import Services
from nodestate.client.tasks import Tasks
from nodestate.client.transport import Retries
from nodestate.client.variables import Variables
from nodestate.client.work import (
    Allocations,
    Deployments,
    Evaluations,
    Jobs,
    ScalingPolicies,
)
from nodestate.model.node import Node
from nodestate.system.portable import wait_interruptibly


class _SyncPart:
    """A part of the client, and the loop that it runs on."""

    def __init__(self, asynchronous: object, loop: LoopThread) -> None:
        self.asynchronous = asynchronous
        self.loop = loop


def _wrapped[T, **P](
    wrap: Callable[[LoopThread, Any], T], method: Callable[Concatenate[Any, P], object]
) -> Callable[Concatenate[_SyncPart, P], T]:
    """Return a synchronous method that calls `method`, and returns `wrap(loop, result)`."""

    @functools.wraps(method)
    def call(part: _SyncPart, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return wrap(part.loop, method(part.asynchronous, *args, **kwargs))

    return call


def _blocking[**P, T](
    method: Callable[Concatenate[Any, P], Awaitable[T]],
) -> Callable[Concatenate[_SyncPart, P], T]:
    """Wrap an asynchronous method as a blocking one."""

    @functools.wraps(method)
    def call(part: _SyncPart, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return part.loop.run(method(part.asynchronous, *args, **kwargs))

    return call


def _iterating[**P, T](
    method: Callable[Concatenate[Any, P], AsyncIterator[T]],
) -> Callable[Concatenate[_SyncPart, P], Iterator[T]]:
    """Wrap a method that returns an asynchronous iterator."""
    return _wrapped(Iterating, method)


class SyncRead[**P, T]:
    """A read that returns its value when it is called.

    node = client.nodes.read(node_id)
    read = client.nodes.read.answer(node_id)       with index, freshness and body
    for node in client.nodes.read.watch(node_id):  and each newer one
    """

    def __init__(
        self,
        method: Callable[Concatenate[Any, P], Reading[T]],
        part: _SyncPart | None = None,
    ) -> None:
        self._method = method
        self._part = part
        functools.update_wrapper(self, method)

    def __get__(self, part: _SyncPart | None, owner: type[_SyncPart]) -> SyncRead[P, T]:
        """Bind to an instance, like a method."""
        return SyncRead(self._method, part)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._loop.run(self._reading(*args, **kwargs))

    def answer(self, *args: P.args, **kwargs: P.kwargs) -> Read[T]:
        """Return the value with its index and the server's freshness."""
        return self._loop.run(self._reading(*args, **kwargs).answer())

    def watch(self, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        """Yield the value now, and again whenever it has changed.

        A change is a higher index, so a value may equal the one before.
        """
        return Iterating(self._loop, self._reading(*args, **kwargs).watch())

    @property
    def _loop(self) -> LoopThread:
        assert self._part is not None, "only an instance can ask"
        return self._part.loop

    def _reading(self, *args: P.args, **kwargs: P.kwargs) -> Reading[T]:
        assert self._part is not None, "only an instance can ask"
        return self._method(self._part.asynchronous, *args, **kwargs)


class Iterating[T](Iterator[T]):
    """A blocking iterator over an asynchronous one.

    Not a generator, because a watch must be resumable after an error.
    """

    def __init__(self, loop: LoopThread, values: AsyncIterator[T]) -> None:
        self._loop = loop
        self._values = values

    @override
    def __next__(self) -> T:
        try:
            return self._loop.run(anext(self._values))
        except StopAsyncIteration:
            raise StopIteration from None


class SyncLock:
    """A lock for `with`. The client's thread renews it, but cannot interrupt the block.

    The block must therefore check `is_held` before each step, and should sleep with
    `wait_until_lost`. If the lock was lost, leaving the block raises `LockLostError`.
    """

    def __init__(self, loop: LoopThread, lock: Lock) -> None:
        self._loop = loop
        self._lock = lock
        self._ended = threading.Event()

    @property
    def id(self) -> str:
        """Return the secret with which the holder writes the variable."""
        return self._lock.id

    @property
    def index(self) -> int:
        """Return the fencing number."""
        return self._lock.index

    @property
    def is_held(self) -> bool:
        return self._lock.is_held

    @property
    def remaining_s(self) -> float:
        return self._lock.remaining_s

    def wait_until_lost(self, timeout_s: float | None = None) -> bool:
        """Block until the lock is lost or `timeout_s` has passed; return whether it is lost.

        A lock that was released, or never acquired, counts as lost.
        """
        if self.is_held:
            wait_interruptibly(self._ended.wait, timeout_s)
        return not self.is_held

    def __enter__(self) -> Self:
        ended = threading.Event()
        self._loop.run(self._lock.acquire(ended.set))
        self._ended = ended
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        was_held = self.is_held
        self._loop.run(self._lock.release())
        if error is None and not was_held:
            raise self._lock.lost_error()


class SyncFollowedNodes(_SyncPart, NodeMapping):
    """A cache of whole nodes by id, for `with`. The client's thread keeps it up to date."""

    def __init__(self, loop: LoopThread, followed: FollowedNodes) -> None:
        super().__init__(followed, loop)
        self._followed = followed

    changes = _iterating(FollowedNodes.changes)
    until = _blocking(FollowedNodes.until)

    @property
    def index(self) -> int:
        return self._followed.index

    @property
    def age_s(self) -> float:
        return self._followed.age_s

    @override
    def _current(self) -> dict[str, Node]:
        return self._followed._current()  # noqa: SLF001  both are a `NodeMapping`

    def __enter__(self) -> Self:
        self.loop.run(self._followed.__aenter__())
        return self

    def __exit__(self, *_: object) -> None:
        if self.loop.is_running:
            self.loop.run(self._followed.__aexit__())


class SyncNodes(_SyncPart):
    """The nodes of a cluster."""

    list = SyncRead(Nodes.list)
    list_fields = SyncRead(Nodes.list_fields)
    outages = SyncRead(Nodes.outages)
    outage_summary = SyncRead(Nodes.outage_summary)
    prometheus_targets = SyncRead(Nodes.prometheus_targets)
    watch = _iterating(Nodes.watch)
    follow = _wrapped(SyncFollowedNodes, Nodes.follow)
    read = SyncRead(Nodes.read)
    allocations = SyncRead(Nodes.allocations)
    drain = _blocking(Nodes.drain)
    drain_view = SyncRead(Nodes.drain_view)
    preview = _blocking(Nodes.preview)
    register_external = _blocking(Nodes.register_external)
    register_external_batch = _blocking(Nodes.register_external_batch)
    set_eligibility = _blocking(Nodes.set_eligibility)
    hold = _blocking(Nodes.hold)
    release_hold = _blocking(Nodes.release_hold)
    conditions = SyncRead(Nodes.conditions)
    set_condition = _blocking(Nodes.set_condition)
    clear_condition = _blocking(Nodes.clear_condition)
    evaluate = _blocking(Nodes.evaluate)
    heartbeat_external = _blocking(Nodes.heartbeat_external)
    give_up = _blocking(Nodes.give_up)
    purge = _blocking(Nodes.purge)


class SyncAgents(_SyncPart):
    """The calls that a node's agent makes."""

    register = _blocking(Agents.register)
    register_batch = _blocking(Agents.register_batch)
    heartbeat = _blocking(Agents.heartbeat)
    emit_events = _blocking(Agents.emit_events)
    report = _blocking(Agents.report)
    connect = _blocking(Agents.connect)
    shutdown = _blocking(Agents.shutdown)
    needed_disks = _blocking(Agents.needed_disks)
    previous_disk = _blocking(Agents.previous_disk)
    task_tokens = _blocking(Agents.task_tokens)
    read_as_task = _blocking(Agents.read_as_task)
    look_up_services = _blocking(Agents.look_up_services)
    update_services = _blocking(Agents.update_services)
    allocations = SyncRead(Agents.allocations)
    conditions = SyncRead(Agents.conditions)


class SyncJobs(_SyncPart):
    """The jobs of a cluster."""

    list = SyncRead(Jobs.list)
    watch = _iterating(Jobs.watch)
    read = SyncRead(Jobs.read)
    summary = SyncRead(Jobs.summary)
    allocations = SyncRead(Jobs.allocations)
    evaluations = SyncRead(Jobs.evaluations)
    versions = SyncRead(Jobs.versions)
    actions = SyncRead(Jobs.actions)
    submission = SyncRead(Jobs.submission)
    deployments = SyncRead(Jobs.deployments)
    deployment = SyncRead(Jobs.deployment)
    scale_status = SyncRead(Jobs.scale_status)
    register = _blocking(Jobs.register)
    parse = _blocking(Jobs.parse)
    plan = _blocking(Jobs.plan)
    dispatch = _blocking(Jobs.dispatch)
    next_launch = SyncRead(Jobs.next_launch)
    force_launch = _blocking(Jobs.force_launch)
    revert = _blocking(Jobs.revert)
    set_stable = _blocking(Jobs.set_stable)
    scale = _blocking(Jobs.scale)
    evaluate = _blocking(Jobs.evaluate)
    stop = _blocking(Jobs.stop)


class SyncDeployments(_SyncPart):
    """The deployments of a cluster."""

    list = SyncRead(Deployments.list)
    watch = _iterating(Deployments.watch)
    read = SyncRead(Deployments.read)
    progress = SyncRead(Deployments.progress)
    allocations = SyncRead(Deployments.allocations)
    promote = _blocking(Deployments.promote)
    fail = _blocking(Deployments.fail)
    pause = _blocking(Deployments.pause)
    resume = _blocking(Deployments.resume)
    set_health = _blocking(Deployments.set_health)


class SyncScalingPolicies(_SyncPart):
    """The `Scaling` blocks of all jobs."""

    list = SyncRead(ScalingPolicies.list)
    read = SyncRead(ScalingPolicies.read)


class SyncAllocations(_SyncPart):
    """The allocations of a cluster."""

    list = SyncRead(Allocations.list)
    watch = _iterating(Allocations.watch)
    read = SyncRead(Allocations.read)
    stop = _blocking(Allocations.stop)
    start = _blocking(Allocations.start)


class SyncTasks(_SyncPart):
    """The running tasks of allocations, reached through their nodes' agents."""

    logs = _iterating(Tasks.logs)
    read_file = _iterating(Tasks.read_file)
    list_files = _blocking(Tasks.list_files)
    stat_file = _blocking(Tasks.stat_file)
    stats = _blocking(Tasks.stats)
    checks = _blocking(Tasks.checks)
    node_stats = _blocking(Tasks.node_stats)
    node_meta = _blocking(Tasks.node_meta)
    apply_node_meta = _blocking(Tasks.apply_node_meta)
    restart = _blocking(Tasks.restart)
    signal = _blocking(Tasks.signal)
    execute = _iterating(Tasks.execute)
    run_action = _iterating(Tasks.run_action)


class SyncEvaluations(_SyncPart):
    """The evaluations of a cluster."""

    list = SyncRead(Evaluations.list)
    watch = _iterating(Evaluations.watch)
    read = SyncRead(Evaluations.read)
    with_related = SyncRead(Evaluations.with_related)
    count = SyncRead(Evaluations.count)
    delete = _blocking(Evaluations.delete)
    allocations = SyncRead(Evaluations.allocations)


class SyncEvents(_SyncPart):
    """The event stream of a cluster."""

    last_index = _blocking(Events.last_index)
    position = _blocking(Events.position)
    stream = _iterating(Events.stream)


class SyncAcl(_SyncPart):
    """The policies, tokens and roles of a cluster."""

    bootstrap = _blocking(Acl.bootstrap)
    policies = SyncRead(Acl.policies)
    policy = SyncRead(Acl.policy)
    put_policy = _blocking(Acl.put_policy)
    delete_policy = _blocking(Acl.delete_policy)
    tokens = SyncRead(Acl.tokens)
    token = SyncRead(Acl.token)
    own_token = SyncRead(Acl.own_token)
    permissions = SyncRead(Acl.permissions)
    create_token = _blocking(Acl.create_token)
    update_token = _blocking(Acl.update_token)
    delete_token = _blocking(Acl.delete_token)
    create_one_time_token = _blocking(Acl.create_one_time_token)
    exchange_one_time_token = _blocking(Acl.exchange_one_time_token)
    roles = SyncRead(Acl.roles)
    role = SyncRead(Acl.role)
    role_named = SyncRead(Acl.role_named)
    create_role = _blocking(Acl.create_role)
    update_role = _blocking(Acl.update_role)
    delete_role = _blocking(Acl.delete_role)


class SyncOperator(_SyncPart):
    """Membership, cluster settings, garbage collection and snapshots."""

    raft_configuration = SyncRead(Operator.raft_configuration)
    add_peer = _blocking(Operator.add_peer)
    remove_peer = _blocking(Operator.remove_peer)
    transfer_leadership = _blocking(Operator.transfer_leadership)
    autopilot_configuration = SyncRead(Operator.autopilot_configuration)
    set_autopilot_configuration = _blocking(Operator.set_autopilot_configuration)
    health = _blocking(Operator.health)
    scheduler_configuration = _blocking(Operator.scheduler_configuration)
    set_scheduler_configuration = _blocking(Operator.set_scheduler_configuration)
    collect_garbage = _blocking(Operator.collect_garbage)
    reconcile_summaries = _blocking(Operator.reconcile_summaries)
    request = _iterating(Operator.request)
    save_snapshot = _blocking(Operator.save_snapshot)
    restore_snapshot = _blocking(Operator.restore_snapshot)


class SyncStatus(_SyncPart):
    """Leader, members, health, logs and metrics."""

    leader = SyncRead(Status.leader)
    peers = SyncRead(Status.peers)
    regions = SyncRead(Status.regions)
    members = SyncRead(Status.members)
    server_addresses = SyncRead(Status.server_addresses)
    health = _blocking(Status.health)
    doctor = SyncRead(Status.doctor)
    agent = SyncRead(Status.agent)
    log = _iterating(Status.log)
    metrics = SyncRead(Status.metrics)
    server_metrics = SyncRead(Status.server_metrics)
    metrics_text = _blocking(Status.metrics_text)


class SyncSearch(_SyncPart):
    """Finds ids and names, of one kind or of all."""

    by_prefix = _blocking(Search.by_prefix)
    fuzzy = _blocking(Search.fuzzy)


class SyncHistory(_SyncPart):
    """The history of changes, newest first, as recorded by the server that answers."""

    list = SyncRead(History.list)
    of = SyncRead(History.of)
    diff = SyncRead(History.diff)
    erase = _blocking(History.erase)
    erasures = SyncRead(History.erasures)


class SyncServices(_SyncPart):
    """The services that allocations offer."""

    list = SyncRead(Services.list)
    failing = SyncRead(Services.failing)
    read = SyncRead(Services.read)
    of_job = SyncRead(Services.of_job)
    of_allocation = SyncRead(Services.of_allocation)
    delete = _blocking(Services.delete)


class SyncNamespaces(_SyncPart):
    """The namespaces that jobs are divided into."""

    list = SyncRead(Namespaces.list)
    read = SyncRead(Namespaces.read)
    put = _blocking(Namespaces.put)
    delete = _blocking(Namespaces.delete)


class SyncVariables(_SyncPart):
    """The encrypted variables of the client's namespace."""

    list = SyncRead(Variables.list)
    read = SyncRead(Variables.read)
    put = _blocking(Variables.put)
    delete = _blocking(Variables.delete)
    lock = _wrapped(SyncLock, Variables.lock)
    acquire_lock = _blocking(Variables.acquire_lock)
    renew_lock = _blocking(Variables.renew_lock)
    release_lock = _blocking(Variables.release_lock)
    revoke_lock = _blocking(Variables.revoke_lock)
    root_keys = SyncRead(Variables.root_keys)
    rotate_root_key = _blocking(Variables.rotate_root_key)
    remove_root_key = _blocking(Variables.remove_root_key)


class SyncJoinTokens(_SyncPart):
    """The tokens with which new agents join."""

    list = SyncRead(JoinTokens.list)
    create = _blocking(JoinTokens.create)
    delete = _blocking(JoinTokens.delete)
    authority = _blocking(JoinTokens.authority)


class SyncNodePools(_SyncPart):
    """The pools that nodes are divided into."""

    list = SyncRead(NodePools.list)
    read = SyncRead(NodePools.read)
    put = _blocking(NodePools.put)
    delete = _blocking(NodePools.delete)
    nodes = SyncRead(NodePools.nodes)
    jobs = SyncRead(NodePools.jobs)


class SyncNodeRules(_SyncPart):
    """The rules that close unhealthy nodes."""

    list = SyncRead(NodeRules.list)
    read = SyncRead(NodeRules.read)
    status = SyncRead(NodeRules.status)
    put = _blocking(NodeRules.put)
    test = _blocking(NodeRules.test)
    resume = _blocking(NodeRules.resume)
    delete = _blocking(NodeRules.delete)
    budget = SyncRead(NodeRules.budget)
    set_budget = _blocking(NodeRules.set_budget)


class SyncClient:
    """The blocking client; takes most of the arguments of `Client`, with the same meanings.

    It connects on first use, and disconnects at `close`, at the end of a `with` block,
    or when garbage-collected. `asynchronous` is the underlying `Client`, for use with
    `run` and `iterate`.
    """

    def __init__(  # noqa: PLR0913  all but the addresses are options
        self,
        addresses: str | Sequence[str] | None = None,
        *,
        token: str = "",
        region: str = "",
        namespace: str = "",
        retries: Retries | None = None,
        connections_max: int = CONNECTIONS_MAX,
        tls: ssl.SSLContext | None = None,
        tls_server_name: str = "",
        on_warning: Callable[[str], None] = log_warning,
        reason: str = "",
    ) -> None:
        self.asynchronous = client = Client(
            addresses,
            token=token,
            region=region,
            namespace=namespace,
            retries=retries,
            connections_max=connections_max,
            tls=tls,
            tls_server_name=tls_server_name,
            on_warning=on_warning,
            reason=reason,
        )
        # Looked up in its module, where virtual time replaces the class.
        self._loop = loop = loop_thread.LoopThread(
            client.__aenter__, functools.partial(client.__aexit__, None, None, None)
        )
        self.acl = SyncAcl(client.acl, loop)
        self.agents = SyncAgents(client.agents, loop)
        self.allocations = SyncAllocations(client.allocations, loop)
        self.deployments = SyncDeployments(client.deployments, loop)
        self.evaluations = SyncEvaluations(client.evaluations, loop)
        self.events = SyncEvents(client.events, loop)
        self.history = SyncHistory(client.history, loop)
        self.jobs = SyncJobs(client.jobs, loop)
        self.join_tokens = SyncJoinTokens(client.join_tokens, loop)
        self.namespaces = SyncNamespaces(client.namespaces, loop)
        self.node_pools = SyncNodePools(client.node_pools, loop)
        self.node_rules = SyncNodeRules(client.node_rules, loop)
        self.nodes = SyncNodes(client.nodes, loop)
        self.operator = SyncOperator(client.operator, loop)
        self.scaling_policies = SyncScalingPolicies(client.scaling_policies, loop)
        self.search = SyncSearch(client.search, loop)
        self.services = SyncServices(client.services, loop)
        self.status = SyncStatus(client.status, loop)
        self.tasks = SyncTasks(client.tasks, loop)
        self.variables = SyncVariables(client.variables, loop)

    @classmethod
    def from_environment(
        cls, environment: Mapping[str, str] | None = None, **options: Any
    ) -> Self:
        """Read the environment as `Client.from_environment` does."""
        variables = os.environ if environment is None else environment
        return cls(**client_options(variables, options))

    def __enter__(self) -> Self:
        """Start the loop and open the connection pool; nothing is sent yet."""
        self.open()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Close all connections, and end the loop."""
        self.close()

    def open(self) -> None:
        """Open the client, or reopen it after `close`."""
        self._loop.start()

    def close(self) -> None:
        """Close all connections; idempotent.

        Later calls raise `RuntimeError` until the client is opened again.
        """
        self._loop.stop()

    def run[T](self, awaitable: Awaitable[T]) -> T:
        """Run a call of the asynchronous client and return its result."""
        return self._loop.run(awaitable)

    def iterate[T](self, values: AsyncIterator[T]) -> Iterator[T]:
        """Yield what an iterator of the asynchronous client yields."""
        return Iterating(self._loop, values)
