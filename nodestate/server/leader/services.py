"""Starts the leader's services when this server is ready to lead, and stops them afterwards."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec
from structlog.typing import FilteringBoundLogger

from nodestate.clock import Clock, IdSource
from nodestate.config.settings import ServerConfig
from nodestate.fsm.state import SETTINGS
from nodestate.interfaces import Leadership, Proposer, StateView
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from nodestate.model.node_rule import Standing
from nodestate.model.outcome import (
    Answer,
    CollectNow,
    HearExternal,
    Heartbeat,
    NotAnswered,
    Question,
    ReadResetFile,
    ReadTroubles,
    SignsOfLife,
    StartTimers,
    Trouble,
    TroublesAnswer,
)
from nodestate.model.versions import OLDEST_LIVE_VERSION
from nodestate.planning.randomness import NodeOrder, shuffled
from nodestate.ports import Metrics
from nodestate.replication.keyring import Keyring
from nodestate.replication.watched_time import WatchedTime
from nodestate.server.leader.clock_steps import StepWatcher
from nodestate.server.leader.conditions import ConditionExpiry
from nodestate.server.leader.contacts import TIMERS
from nodestate.server.leader.deployments import DeploymentWatcher
from nodestate.server.leader.drainer import Drainer, DrainMetrics
from nodestate.server.leader.external_heartbeats import ExternalHeartbeats
from nodestate.server.leader.heartbeats import HeartbeatMetrics, Heartbeats
from nodestate.server.leader.holds import HoldExpiry
from nodestate.server.leader.housekeeping import (
    GarbageCollector,
    GarbageMetrics,
    KeyExpiry,
    PolicyReview,
    RestoreExpiry,
    TokenExpiry,
    VersionRaiser,
    no_file,
    read_reset_file,
)
from nodestate.server.leader.launcher import Launcher
from nodestate.server.leader.locks import LockExpiry
from nodestate.server.leader.node_rules import RuleKeeper
from nodestate.server.leader.rekeying import Rekeyer
from nodestate.server.leader.rule_drains import RuleDrains
from nodestate.server.leader.scheduler import (
    WORKER,
    WORKERS,
    Scheduler,
    SchedulerMetrics,
)
from nodestate.server.leader.statuses import StatusWriter
from nodestate.server.leader.symptoms import SymptomWatcher
from nodestate.server.leader.term import LeaderTerm
from nodestate.system.metrics import FAILING_SERVICES, SET_ASIDE_RECORDS
from nodestate.watches.watch import Waiter, Watch, table_key

NOT_LEADER: Final = "failed to reset heartbeat since server is not leader"

# mypy does not accept a union as a `type[T]`.
_QUESTION: Final[msgspec.msgpack.Decoder[Question]] = msgpack_decoder(Question)  # type: ignore[arg-type]

_Loop = tuple[str, Callable[[], Awaitable[None]]]
"""A service's name, and the function that runs the service."""


class LeaderServices:
    """Runs the leader's services while this server leads, and answers questions to the leader."""

    def __init__(  # noqa: PLR0913  handed everything at once, and hands it on
        self,
        *,
        config: ServerConfig,
        proposer: Proposer,
        view: StateView,
        leadership: Leadership,
        watch: Watch,
        clock: Clock,
        ids: IdSource,
        metrics: Metrics,
        logger: FilteringBoundLogger,
        keyring: Keyring,
        watched_time: WatchedTime,
        known_version: Callable[[], int],
        read_file: Callable[[str], bytes | None] = no_file,
        node_order: NodeOrder = shuffled,
    ) -> None:
        """Set up the services without starting them.

        `known_version` returns the highest state version that all members know. `read_file`
        reads an operator's file from the data directory.
        """
        self._config = config
        self._keyring = keyring
        self._watched_time = watched_time
        self._known_version = known_version
        self._read_file = read_file
        self._node_order = node_order
        self._proposer = proposer
        self._view = view
        self._leadership = leadership
        self._watch = watch
        self._clock = clock
        self._ids = ids
        self._logger = logger
        self._term: LeaderTerm | None = None
        self._heartbeats: Heartbeats | None = None
        self._external: ExternalHeartbeats | None = None
        self._collector: GarbageCollector | None = None
        self._scheduler: Scheduler | None = None
        self._heartbeat_metrics = HeartbeatMetrics(metrics)
        self._drain_metrics = DrainMetrics(metrics)
        self._garbage_metrics = GarbageMetrics(metrics)
        self._scheduler_metrics = SchedulerMetrics(metrics)
        self._failures = metrics.counter(
            "nodestate_leader_failures_total",
            "Errors in the leader's services, of a whole pass or of one record.",
            "service",
        )
        metrics.gauge(
            FAILING_SERVICES,
            "Services of the leader that keep failing; 0 on a server that does not lead.",
            lambda: sum(bool(one.failure) for one in self._troubles()),
        )
        metrics.gauge(
            SET_ASIDE_RECORDS,
            "Records that a service of the leader leaves out, because they make it fail.",
            lambda: sum(one.set_aside_count for one in self._troubles()),
        )
        metrics.gauge(
            "nodestate_leader_evaluations_open",
            "Evaluations that the scheduler has yet to finish; 0 on a server that does not lead.",
            lambda: self._scheduler.evaluation_count() if self._scheduler else 0,
        )
        metrics.gauge(
            "nodestate_leader_evaluations_blocked",
            "Evaluations that wait for room; 0 on a server that does not lead.",
            lambda: self._scheduler.blocked_count() if self._scheduler else 0,
        )
        metrics.gauge(
            "nodestate_leader_rules_suspended",
            "Node rules that wait for a person to resume them; 0 on a server that does not lead.",
            self._suspended_count,
        )
        metrics.gauge(
            "nodestate_leader_heartbeats_expected",
            "Nodes that have a heartbeat timer; 0 on a server that does not lead.",
            lambda: self._heartbeats.timer_count() if self._heartbeats else 0,
        )

    async def run(self) -> None:
        """Run the services during each term in which this server leads, until cancelled."""
        # The settings have the state's version, and a restore wakes every waiter.
        with self._watch.waiter(table_key(SETTINGS)) as changed:
            self._leadership.on_change(changed.wake)
            while True:
                changed.rearm()
                if self._leadership.is_ready_to_lead():
                    await self._serve(self._leadership.status().term, changed)
                else:
                    await changed.wait_until_woken()

    def answer_at_once(self, question: bytes) -> bytes | None:
        """Answer an encoded question if that needs no waiting, as for most heartbeats.

        Otherwise return `None`; the caller must then await `answer`.
        """
        heartbeats = self._heartbeats
        if heartbeats is None or not self._is_term_on():
            return None
        try:
            asked = _QUESTION.decode(question)
        except msgspec.DecodeError:
            return None
        answer: Answer | None = None
        if isinstance(asked, Heartbeat):
            answer = heartbeats.renew(asked)
        elif isinstance(asked, StartTimers):
            answer = heartbeats.start_timers(asked)
        elif isinstance(asked, SignsOfLife):
            answer = heartbeats.count_signs(asked)
        return None if answer is None else MSGPACK.encode(answer)

    async def answer(self, question: bytes) -> bytes:
        """Answer an encoded question that a server, maybe this one, has sent to the leader.

        The answer is an encoded `NotAnswered` if the question cannot be decoded, if this server
        does not lead, or if the service that is asked returns one, as `collect_now` may.
        """
        return MSGPACK.encode(await self._answer(question))

    async def _answer(self, question: bytes) -> Answer:
        try:
            asked = _QUESTION.decode(question)
        except msgspec.DecodeError as error:
            return NotAnswered(f"no such question: {error}", may_apply=False)
        heartbeats = self._heartbeats
        collector = self._collector
        external = self._external
        if not (heartbeats and collector and external and self._is_term_on()):
            return NotAnswered(NOT_LEADER, may_apply=False)
        match asked:
            case Heartbeat():
                return await heartbeats.heartbeat(asked)
            case StartTimers():
                return await heartbeats.start_timers_later(asked)
            case SignsOfLife():
                return heartbeats.count_signs(asked)
            case HearExternal():
                return await external.hear(asked)
            case CollectNow():
                return await collector.collect_now(asked)
            case ReadResetFile():
                return read_reset_file(self._read_file)
            case ReadTroubles():
                return TroublesAnswer(self._troubles())

    async def _serve(self, number: int, changed: Waiter) -> None:
        """Run the services until term `number` is over; return when all their tasks have ended.

        The services know only the rules of a live state. While the state is older, `VersionRaiser`
        runs alone. So this also returns when the state is raised, or an old backup is restored.
        """
        term: LeaderTerm
        steps: StepWatcher
        term = self._term = LeaderTerm(
            number=number,
            is_on=lambda: self._term is term and self._is_term_on(),
            log_step=lambda: steps.log_step(),  # noqa: PLW0108  `steps` needs the term
            config=self._config,
            proposer=self._proposer,
            view=self._view,
            watch=self._watch,
            clock=self._clock,
            ids=self._ids,
            logger=self._logger.bind(term=number),
            failures=self._failures,
            node_order=self._node_order,
            longest_term_since_outage_s=self._leadership.longest_term_since_outage_s(),
            since_outage_s=self._leadership.since_outage_s(),
        )
        steps = StepWatcher(term, self._watched_time, self._known_version)
        is_old = self._is_state_old()
        raiser = VersionRaiser(term, self._known_version)
        loops: list[_Loop] = [(raiser.name, raiser.run)]
        if not is_old:
            loops += [(steps.name, steps.run), *self._make_services(term)]
            up_count = len(self._view.state().budget_counts.alive)
            term.logger.info("leader services started", timers=up_count)
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [
                    group.create_task(_supervise(term, name, run), name=name)
                    for name, run in loops
                ]
                while self._is_term_on() and self._is_state_old() == is_old:
                    changed.rearm()
                    await changed.wait_until_woken()
                for task in tasks:
                    task.cancel()
        finally:
            self._term = self._heartbeats = self._scheduler = self._collector = None
            self._external = None
        if not is_old:
            term.logger.info("leader services stopped")

    def _make_services(self, term: LeaderTerm) -> list[_Loop]:
        """Make the services for a live state, and return their loops."""
        heartbeats = self._heartbeats = Heartbeats(term, self._heartbeat_metrics)
        external = self._external = ExternalHeartbeats(term, heartbeats.clock)
        scheduler = self._scheduler = Scheduler(term, self._scheduler_metrics)
        collector = self._collector = GarbageCollector(term, self._garbage_metrics)
        rule_drains = RuleDrains(term)
        services = (
            heartbeats,
            heartbeats.suspicion,
            heartbeats.doubts,
            external,
            Drainer(term, self._drain_metrics),
            HoldExpiry(term),
            RuleKeeper(term, rule_drains),
            rule_drains,
            ConditionExpiry(term),
            DeploymentWatcher(term, heartbeats),
            Launcher(term),
            SymptomWatcher(term),
            collector,
            TokenExpiry(term, self._garbage_metrics),
            KeyExpiry(term),
            PolicyReview(term),
            RestoreExpiry(term),
            LockExpiry(term),
            Rekeyer(term, self._keyring),
            StatusWriter(term),
            scheduler,
        )
        return [
            (TIMERS, heartbeats.watch_timers),
            *((one.name, one.run) for one in services),
            *[(WORKER, scheduler.work)] * WORKERS,
        ]

    def _is_state_old(self) -> bool:
        return self._view.state().version < OLDEST_LIVE_VERSION

    def _is_term_on(self) -> bool:
        """Say whether this server still leads in the term for which the services were started."""
        leadership = self._leadership
        is_same = (
            self._term is not None and leadership.status().term == self._term.number
        )
        return is_same and leadership.is_ready_to_lead()

    def _troubles(self) -> tuple[Trouble, ...]:
        guards = {} if self._term is None else self._term.guards
        troubles = (guards[name].trouble() for name in sorted(guards))
        return tuple(one for one in troubles if one is not None)

    def _suspended_count(self) -> int:
        rules = () if self._term is None else self._view.state().node_rules.values()
        return sum(one.standing is Standing.SUSPENDED for one in rules)


async def _supervise(
    term: LeaderTerm, name: str, run: Callable[[], Awaitable[None]]
) -> None:
    """Run a service until it is cancelled, and restart it after an exception.

    The exception must not stop the server. Its cause is probably in the replicated state, so it
    would bring down each new leader in turn.
    """
    while True:
        try:
            await run()
        except Exception as error:  # noqa: BLE001  the next leader would fail over it too
            await term.pause(term.guard(name).note_error(error))
