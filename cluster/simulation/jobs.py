"""Connects the simulated agents and operators to simulated servers.

It also checks that no node is marked down before its heartbeat TTL has expired, and that an idle
cluster writes no log entries.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from hashlib import sha256
from typing import Any, Final, NamedTuple, override

import msgspec
from msgspec.structs import replace

from cluster.checkers.clock_steps import TokenUse
from cluster.checkers.jobs import REST, ending_holds, unfinished
from cluster.checkers.node_rules import PER_RACK, Acknowledged
from cluster.checkers.raft import OP
from cluster.checkers.registry import REGISTRY, mismatches
from cluster.checkers.replacements import REPLACED, shown_as_live
from cluster.checkers.variables import kept_in
from cluster.simulation.agent_rpc import NomadLink, RpcPorts
from cluster.simulation.sender import (
    DEADLINE_S,
    KEYS_S_MAX,
    DirectCall,
    ask_blocking,
    serve_route,
)
from cluster.simulation.servers import SimulatedCluster, SimulatedServer
from cluster.simulation.stage import SimulatedStage
from cluster.simulation.tokens import token_command, use_token
from cluster.stage import NOBODY
from cluster.workload import operations as ops
from cluster.workload.agents import MS, is_broken
from cluster.workload.jobs import LOOK_S, Jobs, identity_of, job_of, job_with_tasks
from nodestate.agents.assignments import AssignedJob, Assignment, Listing, Report
from nodestate.agents.identities import Identity
from nodestate.agents.links import HttpLink, Link
from nodestate.client import Query
from nodestate.errors import (
    NoLeaderError,
    ResponseError,
    UnreachableError,
)
from nodestate.fsm.snapshot import encode_pieces
from nodestate.fsm.state import State
from nodestate.jobspec.defaults import complete_job
from nodestate.model import command as commands, job as jobs
from nodestate.model.allocation import LOST
from nodestate.model.command import Command
from nodestate.model.encoding import from_json_value
from nodestate.model.event import (
    AllocationPlaced,
    AllocationRemoved,
    Event,
    NodeStatusUpdated,
    StateRestored,
)
from nodestate.model.node import ELIGIBLE, INELIGIBLE, DrainStrategy, NodeKey
from nodestate.model.node_id import node_key
from nodestate.model.node_rule import (
    Action,
    Budget,
    NodeRule,
    Relapses,
    Repair,
    Standing,
)
from nodestate.model.outcome import CollectNow, IdempotencyKey, Refused
from nodestate.model.service import ServiceInstance
from nodestate.server.api.endpoints import give_up
from nodestate.server.calls import agents, services
from nodestate.server.calls.caller import ask_leader
from nodestate.server.calls.options import ReadOptions
from nodestate.server.calls.waiting import wait_until_fresh
from nodestate.server.leader import rule_drains
from nodestate.storage.encryption import Cipher
from nodestate.testing.simulated.stand_ins import SimulatedClock
from nodestate.wire.nodes import HeartbeatSent, NodeSent, NodeWritten
from nodestate.wire.problems import ProblemError
from nodestate.wire.waits import WATCH_WAIT_S
from nodestate.wire.work import AllocationSent, ReportSent

BEATS: Final = "nobody is marked down who beats"
QUIET: Final = "a quiet cluster writes nothing"

REST_S_MAX: Final = 450.0
"""How long all work may take to finish: long enough for a failed evaluation's delayed retry."""
BROKEN_S: Final = 8.0
"""How long a broken job stays broken after the faults: longer than its reschedule delay."""
RULES_S: Final = 10.0
"""How long node rules get to settle: longer than any wait of a rule that is meant to end, and than
the TTL of any condition."""
FIRST_MENDING_OP: Final = 30_000
REPORT_ALLOCATIONS_MAX: Final = 8
REPORT_PART_BYTES_MAX: Final = 8 << 10
"""The size limit for one part of an agent's report, such as an allocation. This limit and
`REPORT_ALLOCATIONS_MAX` replace the servers' own. They are low, so that dozens of allocations
exceed them."""


class _Saved(NamedTuple):
    """A snapshot that an operator keeps."""

    pieces: list[bytes]
    allocation_ids: frozenset[str]
    variables: dict[str, int]
    key_ids: frozenset[str]


class SimulatedJobs(Jobs):
    """The simulated agents and operators of one run, which call simulated servers in memory.

    `reports` holds the reports of node conditions that a server has acknowledged, and `token_uses`
    whether a server accepted a token each time that it was shown.
    """

    def __init__(self, stage: SimulatedStage, seed: int) -> None:
        super().__init__(stage, SimulatedClock(), seed)
        self.reports: list[Acknowledged] = []
        self.token_uses: list[TokenUse] = []
        self._token_users: list[asyncio.Task[None]] = []
        self.is_at_rest = False
        self._has_health = False
        self._cluster = stage.cluster
        self._sender = stage.sender
        self._heard_until_s: dict[str, float] = {}
        self._links = [
            _DirectLink(stage, name, self._heard_until_s) for name in stage.names
        ]
        ports = RpcPorts(stage.cluster)
        self._nomad_links = [
            NomadLink(ports, name, self._heard_until_s) for name in stage.names
        ]
        self._seen_index = 0
        self._collections: set[int] = set()
        """The entries that have deleted garbage, which grows old in a quiet cluster too."""
        self._placed_ids: set[str] = set()
        self._saved: _Saved | None = None
        self._backed_up: dict[str, Cipher] = {}
        self._restored: dict[str, _Saved] = {}
        self._broken: dict[str, ops.RunJob] = {}
        stage.cluster.judge.on_change = self._on_change
        stage.cluster.on_sleep = self._sleep

    def _sleep(self, by_ns: int) -> None:
        """Let the agents sleep with the servers, as they do in a cluster on one laptop."""
        assert isinstance(self._clock, SimulatedClock)
        self._clock.offset_ns += by_ns
        self._clock.boot_s += by_ns / 1e9

    @override
    def links(self, number: int, *, is_nomad: bool) -> Sequence[Link]:
        return self._nomad_links if is_nomad else self._links

    @override
    async def send(self, step: ops.OrderStep) -> None:
        server = next(iter(self._stage.find(step.server)), step.server)
        if server not in self._stage.names:
            self._stage.on_skip(step, NOBODY)
        asked, op = _reach(self._cluster, server), f"{OP}{step.op}"
        self._has_health |= isinstance(step, ops.ReportCondition | ops.PutRule)
        if isinstance(step, ops.SaveState):
            state = asked.replica.state()
            self._saved = _Saved(
                list(filter(None, encode_pieces(state))),
                frozenset(state.allocations),
                kept_in(state),
                frozenset(state.root_keys),
            )
        elif isinstance(step, ops.RestoreState):
            if self._saved is None:
                self._stage.on_skip(step, "no snapshot was saved")
            await self._restore(asked, op)
        elif isinstance(step, ops.ForceCollection):
            question = CollectNow("admin")  # not `op`: it may take several entries
            asking = ask_leader(asked.services, question, deadline_s=DEADLINE_S)
            await self._sender.ask_once(op, asked, asking)
        elif isinstance(step, ops.CreateToken):
            command = token_command(step, op, asked.clock.now_ns())
            using = use_token(self._cluster, command, self.token_uses)
            self._token_users.append(self._stage.begin(using))
            await self._propose(asked, op, command)
        elif isinstance(step, ops.RotateKey):
            await self._sender.rotate_key(asked, is_full=step.is_full)
        elif isinstance(step, ops.RemoveKeys):
            for cipher in asked.replica.keyring.ciphers():
                self._backed_up[cipher.key_id] = cipher
                await self._sender.remove_key(asked, cipher.key_id)
        elif isinstance(step, ops.ReportCondition):
            await self._report(asked, op, step)
        elif isinstance(step, ops.StopAllocation):
            await self._stop_allocation(asked, op, step)
        elif isinstance(step, ops.GiveUpNodes):
            call = DirectCall(asked, path="/v1/nodes/give-up", method="PUT")
            await self._ask_route(asked, op, give_up.give_up_nodes(call))
        else:
            if isinstance(step, ops.RunJob) and step.is_broken:
                self._broken[step.job] = step
            await self._propose(asked, op, _command_of(step, asked.clock.now_ns()))

    async def _report(
        self, server: SimulatedServer, op: str, step: ops.ReportCondition
    ) -> None:
        """Set or clear a node's condition through the route's handler, and record the report.

        The handler may answer a repeated report without writing a log entry.
        """
        node_id, first = identity_of(step.node).node_id, self._last_index()
        path = f"/v1/node/{node_id}/condition/{step.condition}"
        method, route, body = "DELETE", "node.clear_condition", b""
        if step.status:
            sent = {"Healthy": step.status == "healthy", "TTL": step.ttl_ms * MS}
            method, route = "PUT", "node.set_condition"
            body = msgspec.json.encode(sent)
        asked = serve_route(route, DirectCall(server, node_id, "", path, method, body))
        await self._ask_route(server, op, asked)
        indexes = range(first, self._last_index() + 1)
        key = node_key(node_id)
        self.reports.append(Acknowledged(key, step.condition, step.status, indexes))

    async def _ask_route(
        self, server: SimulatedServer, op: str, asked: Coroutine[Any, Any, object]
    ) -> None:
        limit_s = server.config.propose_timeout_s
        try:
            await self._sender.ask_once(op, server, asked, limit_s)
        except ProblemError as error:
            raise ResponseError(error.problem.status, str(error)) from error

    async def _stop_allocation(
        self, server: SimulatedServer, op: str, step: ops.StopAllocation
    ) -> None:
        ids = live_allocation_ids(server.replica.state(), step.job)
        if not ids:
            self._stage.on_skip(step, "the job has no live allocation")
            raise ResponseError(404, "the job has no live allocation")
        command = commands.MarkAllocations(
            ids=(ids[step.place % len(ids)],),
            at_ns=server.clock.now_ns(),
            asked_by=op,
            seed=step.op.to_bytes(16, "big"),
        )
        await self._propose(server, op, command)

    def _last_index(self) -> int:
        return max(self._cluster.judge.entries, default=0)

    async def _restore(self, server: SimulatedServer, op: str) -> None:
        """Restore the saved snapshot: propose its pieces, then the command that finishes it.

        If the restore is interrupted, ending it is left to the leader.
        """
        if self._saved is None:
            raise ResponseError(404, "no snapshot was saved")
        saved = self._restored[op] = self._saved
        whole = b"".join(saved.pieces)
        common: dict[str, Any] = {"restore_id": op, "at_ns": 0}
        steps: list[Command] = [
            commands.BeginRestore(
                **common, byte_count=len(whole), sha256=sha256(whole).digest()
            ),
            *(
                commands.AddRestorePiece(**common, number=number, piece=piece)
                for number, piece in enumerate(saved.pieces)
            ),
            commands.FinishRestore(**common),
        ]

        async def take(number: int) -> None:
            command = replace(steps[number], at_ns=server.clock.now_ns())
            outcome = await self._propose(server, f"{op}.{number}", command)
            if isinstance(outcome, Refused):
                raise ResponseError(409, outcome.reason)

        for number in range(len(steps) - 1):
            await take(number)
        # Put back only the root keys that an operator may have removed. The servers have to keep
        # all other keys themselves.
        if keys := [
            one for one in self._backed_up.values() if one.key_id in saved.key_ids
        ]:
            storing = server.replica.keyring.store_on_majority(keys, DEADLINE_S)
            await self._sender.ask_once(op, server, storing, DEADLINE_S + KEYS_S_MAX)
        await self._stage.variables.restore(saved.variables, take(len(steps) - 1))

    async def _propose(
        self, server: SimulatedServer, op: str, command: Command
    ) -> object:
        proposing = server.proposer.propose(
            command, deadline_s=DEADLINE_S, idempotency=IdempotencyKey(op, op.encode())
        )
        return await self._sender.ask_once(op, server, proposing)

    @override
    async def unfinished(self) -> list[str]:
        leader = self._cluster.leader()
        if leader is None:
            return ["no leader"]
        state = leader.replica.state()
        now_ns = leader.clock.now_ns()
        return [
            *unfinished(state, self.agents, state.nodes),
            *ending_holds(state, now_ns),
        ]

    @override
    async def finish(self) -> None:
        for task in self._token_users:
            task.cancel()
        await super().finish()

    def served_keys(self) -> list[NodeKey]:
        """Return the nodes that have a live agent."""
        return list(self.agents)

    def _on_change(self, index: int, events: Sequence[Event]) -> None:
        """Check an entry's events and track the allocations, when the first server applies it."""
        if index <= self._seen_index:
            return
        self._seen_index = index
        self._check_ttls(index, events)
        command = getattr(self._cluster.judge.body_at(index), "command", None)
        if isinstance(command, commands.CollectGarbage | commands.ExpireTokens):
            self._collections.add(index)
        for event in events:
            if isinstance(event, AllocationPlaced):
                self._placed_ids.add(event.allocation.id)
            elif isinstance(event, StateRestored):
                kept_ids = self._restored[event.restore_id].allocation_ids
                self.undone_ids |= self._placed_ids - kept_ids
            elif isinstance(event, AllocationRemoved):
                # A forced garbage collection removes a lost allocation without waiting for its
                # agent to return.
                removed = event.allocation
                if removed.is_server_terminal and removed.client_status == LOST:
                    self.undone_ids.add(removed.id)

    def _check_ttls(self, index: int, events: Sequence[Event]) -> None:
        """Check that no node is marked down before the TTL it was given has expired."""
        judge, now_s = self._cluster.judge, self._cluster.loop.time()
        command = getattr(judge.body_at(index), "command", None)
        if type(command) is not commands.MissHeartbeats:
            return
        for node in (one.node for one in events if isinstance(one, NodeStatusUpdated)):
            if (left_s := self._heard_until_s.get(node.id, 0) - now_s) > 0:
                text = f"{node.name} is down at {index}, {left_s:.1f} s early"
                judge.blame(BEATS, text)

    async def demand_rest(self, quiet_s: float) -> None:
        """Check that all work completes, and that no entry is written for `quiet_s`."""
        judge = self._cluster.judge
        await asyncio.gather(*self._orders)
        await self._mend_jobs()
        left = await self.come_to_rest(REST_S_MAX)
        if not left and self._has_health:
            await asyncio.sleep(RULES_S + self._postponed_s())
            left = await self.come_to_rest(REST_S_MAX)
        self.is_at_rest = not left
        self._check_ends()
        if left:
            judge.blame(REST, "; ".join(left[:5]))
            return
        self._check_registry()
        written, term = max(judge.entries), self._term()
        await asyncio.sleep(quiet_s)
        later = [
            judge.body_at(index)
            for index in judge.entries
            if index > written and index not in self._collections
        ]
        if later and self._term() != term:
            judge.unjudged[QUIET] = "there was an election meanwhile"
        elif later:
            kinds = Counter(
                type(getattr(one, "command", one)).__name__ for one in later
            )
            judge.blame(QUIET, f"behind {written} came {dict(kinds)}")

    def _postponed_s(self) -> float:
        """Return how long the leader may take to look for room for a node rule's drain again."""
        leader = self._cluster.leader()
        cases = leader.replica.state().rule_cases.values() if leader else ()
        return rule_drains.RETRY_S_MAX if any(one.postponed for one in cases) else 0.0

    async def _mend_jobs(self) -> None:
        """Register a working version of each broken job, or the cluster would never settle."""
        if not self._broken:
            return
        await asyncio.sleep(BROKEN_S)
        for op in range(FIRST_MENDING_OP, FIRST_MENDING_OP + int(REST_S_MAX / LOOK_S)):
            if (leader := self._cluster.leader()) is not None:
                broken = [
                    self._broken[job.id]
                    for job in leader.replica.state().jobs.values()
                    if not job.stop and any(map(is_broken, job.task_groups))
                ]
                if not broken:
                    return
                mended = replace(broken[0], is_broken=False, progress_deadline_ms=0)
                await self.order(replace(mended, op=op, server=leader.server_id))
            await asyncio.sleep(LOOK_S)

    def _check_ends(self) -> None:
        """Check that no allocation that has ended on its node is live in the leader's state."""
        if (leader := self._cluster.leader()) is None:
            return
        ended_ids = {
            id_
            for agent in self.agents.values()
            for id_, one in agent.machines.items()
            if one.is_over
        }
        for text in shown_as_live(leader.replica.state(), ended_ids):
            self._cluster.judge.blame(REPLACED, text)

    def _check_registry(self) -> None:
        if (leader := self._cluster.leader()) is None:
            return
        self.counts["instances at rest"] += len(leader.replica.state().services)
        for text in mismatches(leader.replica.state()):
            self._cluster.judge.blame(REGISTRY, text)

    def _term(self) -> int:
        leader = self._cluster.leader()
        return 0 if leader is None else leader.replica.status().term


class _DirectLink(HttpLink):
    """A simulated agent's link to one server, which calls the functions behind the HTTP routes.

    Failures raise the errors that they would over HTTP. The link records in `heard_until_s` when
    each node's latest heartbeat TTL expires.
    """

    def __init__(
        self, stage: SimulatedStage, name: str, heard_until_s: dict[str, float]
    ) -> None:
        self._stage = stage
        self._name = name
        self._heard_until_s = heard_until_s

    @override
    async def register(self, node: Identity, status: str, now_ns: int) -> NodeWritten:
        record = node.registration(status, now_ns)
        sent = msgspec.convert(record, NodeSent, dec_hook=from_json_value)
        return await self._write(node, agents.register, sent)

    @override
    async def heartbeat(self, node: Identity, status: str) -> NodeWritten:
        asked_at_s = self._stage.cluster.loop.time()
        sent = HeartbeatSent(secret_id=node.secret_id, status=status)
        written = await self._write(node, agents.heartbeat, sent)
        self._heard_until_s[node.node_id] = asked_at_s + written.heartbeat_ttl / 1e9
        return written

    @override
    async def _send(self, node: Identity, reports: Sequence[Report]) -> None:
        alloc = [_as(AllocationSent, one) for one in reports]
        sent = ReportSent(secret_id=node.secret_id, alloc=alloc)
        await self._write(node, agents.report, sent)

    @override
    async def update_services(
        self,
        node: Identity,
        instances: Sequence[ServiceInstance],
        ended_ids: Sequence[str],
        replaced_ids: Sequence[str],
    ) -> None:
        async def update(call: DirectCall) -> int:
            sent = node.secret_id, instances, ended_ids, replaced_ids
            seen_index = call.backend.view.applied_index()
            return await services.update(call, *sent, seen_index=seen_index)

        await self._write(node, update)

    async def _write[T](
        self,
        node: Identity,
        serve: Callable[..., Coroutine[Any, Any, T]],
        *sent: object,
    ) -> T:
        with self._connected() as server:
            asked = serve(DirectCall(server, node.node_id), *sent)
            limit_s = server.config.propose_timeout_s + agents.TIMERS_S_MAX
            what = f"{serve.__name__} of {node.name}"
            return await self._stage.sender.ask_once(what, server, asked, limit_s)

    @override
    async def _read(self, node: Identity, query: Query, since: str) -> Listing:
        with self._connected() as server:
            asked = _assignments(DirectCall(server, node.node_id), query, since)
            return await ask_blocking(server, asked)

    @contextmanager
    def _connected(self) -> Iterator[SimulatedServer]:
        try:
            yield _reach(self._stage.cluster, self._name)
        except NoLeaderError as error:
            raise ResponseError(503, str(error)) from error
        except ProblemError as error:
            raise ResponseError(error.problem.status, str(error)) from error


async def _assignments(call: DirectCall, query: Query, since: str) -> Listing:
    is_consistent = query.consistent
    if is_consistent is None:
        is_consistent = call.read_options().is_consistent
    options = ReadOptions(query.index, WATCH_WAIT_S, is_consistent=is_consistent)
    await wait_until_fresh(call, options)
    listed = await agents.allocations_of(call, options, since)
    value = [Assignment(id=id_, removed=True) for id_ in listed.removed_ids or ()]
    for one in listed.allocations:
        job = listed.state.job_of(one)
        value.append(_as(Assignment, one, job=job and _as(AssignedJob, job)))
    index = call.index_of(listed.modify_index)
    return Listing(index, value, listed.cursor, listed.removed_ids is not None)


def _as(kind: type[msgspec.Struct], record: msgspec.Struct, **more: object) -> Any:
    """Convert a record to `kind` by copying their common fields, as encoding and decoding would."""
    names = (name for name in kind.__struct_fields__ if hasattr(record, name))
    return kind(**{name: getattr(record, name) for name in names}, **more)


def live_allocation_ids(state: State, job_id: str) -> list[str]:
    """Return the sorted ids of a job's live allocations; a step's `place` is an index into them."""
    return sorted(
        one.id
        for one in state.allocations.values()
        if one.job_id == job_id and not one.is_terminal
    )


def _reach(cluster: SimulatedCluster, name: str) -> SimulatedServer:
    server = cluster.running(name)
    if server is None:
        raise UnreachableError(f"{name} is down")
    return server


def _command_of(step: ops.OrderStep, at_ns: int) -> Command:
    """Return a step's command; the same step and time give the same bytes."""
    assert not isinstance(
        step, ops.ReportCondition | ops.ForceCollection | ops.StopAllocation
    )
    assert not isinstance(
        step, ops.SaveState | ops.RestoreState | ops.RotateKey | ops.RemoveKeys
    )
    asked_by, seed = f"{OP}{step.op}", step.op.to_bytes(16, "big")
    common: dict[str, Any] = {"at_ns": at_ns, "asked_by": asked_by, "seed": seed}
    assert not isinstance(step, ops.GiveUpNodes | ops.CreateToken)
    if isinstance(step, ops.RuleStep):
        return _rule_command_of(step, seed, at_ns=at_ns, asked_by=asked_by)
    if isinstance(step, ops.RunJob):
        return commands.RegisterJob(**common, job=complete_job(job_of(step)))
    if isinstance(step, ops.RunTasks):
        return commands.RegisterJob(**common, job=complete_job(job_with_tasks(step)))
    if isinstance(step, ops.StopJob):
        job = jobs.JobKey((jobs.DEFAULT_NAMESPACE, step.job))
        return commands.DeregisterJob(**common, key=job, is_purge=step.is_purge)
    key = node_key(identity_of(step.node).node_id)
    match step:
        case ops.DrainNode():
            strategy = DrainStrategy(
                deadline=max(step.deadline_ms * MS, -1),
                ignore_system_jobs=step.ignore_system_jobs,
                start_first=step.start_first or msgspec.UNSET,
            )
            return commands.SetDrain(**common, key=key, strategy=strategy)
        case ops.HoldNode():
            drain = DrainStrategy(deadline=step.deadline_ms * MS)
            return commands.SetHold(
                **common,
                key=key,
                owner=asked_by,
                until_ns=at_ns + step.for_ms * MS,
                drain=drain if step.deadline_ms else None,
            )
        case ops.UndrainNode():
            return commands.SetDrain(
                **common, key=key, strategy=None, mark_eligible=step.mark_eligible
            )
        case ops.OpenNode():
            eligibility = ELIGIBLE if step.is_open else INELIGIBLE
            return commands.SetEligibility(**common, key=key, eligibility=eligibility)
        case ops.EvaluateNode():
            return commands.EvaluateNode(**common, key=key)
        case ops.PurgeNode():
            return commands.PurgeNodes(**common, keys=(key,))


def _rule_command_of(step: ops.RuleStep, seed: bytes, **common: Any) -> Command:
    match step:
        case ops.PutRule():
            per = PER_RACK if step.is_per_rack else ""
            rule = NodeRule(
                name=step.rule,
                condition=step.condition,
                filter=step.node_class and f'NodeClass == "{step.node_class}"',
                for_=step.for_ms * MS,
                recover_after=step.recover_ms * MS,
                action=Action.DRAIN if step.drains else Action.HOLD,
                dispatch=Repair(job_id=step.repair) if step.repair else None,
                budget=Budget(nodes=step.nodes, percent=step.percent, per=per),
                release_by_hand=step.is_released_by_hand,
                relapses=Relapses(count=step.relapses, within=step.within_ms * MS),
            )
            return commands.UpsertNodeRule(**common, rule=rule)
        case ops.DeleteRule():
            return commands.DeleteNodeRule(**common, name=step.rule, seed=seed)
        case ops.ResumeRule():
            resumed = Standing.RESUMED
            return commands.SetRuleStanding(**common, name=step.rule, standing=resumed)
        case ops.ReleaseNode():
            key, owner = node_key(identity_of(step.node).node_id), f"rule:{step.rule}"
            return commands.ReleaseHold(**common, key=key, owner=owner, seed=seed)
        case ops.SetBudget():
            budget = Budget(nodes=step.nodes, percent=step.percent)
            return commands.SetOverallBudget(**common, budget=budget)
