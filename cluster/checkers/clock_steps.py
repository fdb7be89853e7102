"""Checks the rule for steps of the cluster's time, by the simulation's true time.

What stops work or deletes a record counts only the time that a leader has watched. What grants or
expires follows the clock. The checks compute no deadline, and never read the state's steps: they
note when a wait begins and ends in the log, and ask `true_time` how long that really was.

A state before `CLOCK_STEPS_VERSION` cannot log a step, so the waits that begin in it are not judged.
A new cluster has such a state while a server is missing that no leader has yet been connected to.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, Literal, NamedTuple

from cluster.checkers.handovers import is_forced
from cluster.checkers.jobs import Replayed
from cluster.checkers.raft import Violation
from cluster.checkers.true_time import TrueTime
from nodestate.config.settings import ServerConfig
from nodestate.fsm.deployments import ProgressCounts
from nodestate.fsm.disconnects import disconnect_of
from nodestate.fsm.state import State
from nodestate.model import command as commands
from nodestate.model.allocation import LOST, Allocation, StopReason
from nodestate.model.deployment import FAILED_DEADLINE
from nodestate.model.event import AllocationChanged, NodeDrainUpdated, StateRestored
from nodestate.model.holds import ELIGIBILITY, hold_of
from nodestate.model.node import DrainStrategy, Hold, Node, NodeKey, NodeStatus
from nodestate.model.text import NANOSECONDS
from nodestate.model.versions import CLOCK_STEPS_VERSION

NOT_EARLY: Final = "no step of the time stops work or deletes a record early"
NOT_LATE: Final = "no step of the time puts a deadline off"
BY_THE_CLOCK: Final = "holds and tokens end by the clock"
LOGGED_ONCE: Final = "each step of the time is logged once, and nothing else is"

EARLY_S_MAX: Final = 1.0
"""How far the cluster's time may be from the clocks, which are read over slow links."""
LATE_S_MAX: Final = 10.0
"""How long a leader may take to act on a deadline, with its proposals slowed by faults."""
LOST_S_MAX: Final = 2.0
"""How much watched time a step may swallow: that between two readings, and until it is logged."""

Kind = Literal["drain", "deployment", "unknown", "rule", "record"]
Key = tuple[Kind, *tuple[str, ...]]
"""Names a wait: its kind, and its record."""


class TokenUse(NamedTuple):
    """A request with a token that expires at `expires_ns`."""

    at_s: float
    expires_ns: int
    is_accepted: bool


class _Wait(NamedTuple):
    """Something that the leader may do once `length_ns` has passed; if `is_owed`, it must.

    The wait begins anew whenever `mark` changes, except by a step or a restore. It begins at
    `stamp_ns` or, without one, at the time of the command.
    """

    length_ns: float
    mark: object
    stamp_ns: int = 0
    is_owed: bool = False


class _Running(NamedTuple):
    wait: _Wait
    began_s: float
    owed_since_s: float
    is_judged: bool = True


class StepJudge:
    """Follows the waits and the holds through a log, and the time that the log counts.

    `logged_s` has the true time at which each entry was first appended.
    """

    def __init__(
        self, time: TrueTime, config: ServerConfig, logged_s: Mapping[int, float]
    ) -> None:
        self.violations: list[Violation] = []
        self.counts: Counter[str] = Counter()
        self._time = time
        self._config = config
        self._logged_s = logged_s
        self._running: dict[Key, _Running] = {}
        self._first_s: dict[Key, float] = {}
        self._holds_s: dict[tuple[NodeKey, str, int], float] = {}
        """Since when each hold with an end has been in the state."""
        self._steps_s: list[float] = []
        self._decided: tuple[float, int] | None = None
        """The true time and the timestamp of the leader's last decision or step."""

    def observe(self, replayed: Replayed) -> None:
        if not replayed.events:
            return
        now_s, command = self._logged_s[replayed.at_index], replayed.command
        if replayed.before.version < CLOCK_STEPS_VERSION:
            self._decided = None
        elif isinstance(command, commands.StepClock):
            self._steps_s.append(now_s)
            self._check_counted(now_s, command.before_ns, f"{replayed.at_index}")
            self._decided = now_s, command.at_ns
            self.counts["steps logged"] += 1
        elif command.decided_index and replayed.before.nodes:
            self._check_counted(now_s, command.at_ns, f"{replayed.at_index}")
            self._decided = now_s, command.at_ns
        for key in _ended_by_time(replayed):
            self._check_early(key, now_s, replayed.at_index)
        self._follow_waits(replayed, now_s)
        self._follow_holds(replayed, now_s)

    def finish(self, uses: Iterable[TokenUse]) -> None:
        """Check what is still waiting at the end of the run, and the uses of tokens."""
        now_s = self._time.now_s()
        earliest_ns, latest_ns = self._time.clock_ns(now_s)
        if earliest_ns == latest_ns:
            self._check_counted(now_s, latest_ns, "the end")
        for key in self._running:
            self._check_late(key, now_s)
        for held in self._holds_s:
            self._check_outlasted(held, now_s)
        for use in uses:
            earliest_ns, latest_ns = self._time.clock_ns(use.at_s)
            if use.is_accepted:
                wrong_ns = earliest_ns - use.expires_ns
            else:
                wrong_ns = use.expires_ns - latest_ns
            verdict = "accepted" if use.is_accepted else "refused"
            self.counts[f"tokens {verdict}"] += 1
            if wrong_ns > EARLY_S_MAX * NANOSECONDS:
                text = f"a token is {verdict} at {use.at_s:.1f} s"
                self._blame(BY_THE_CLOCK, f"{text}, {wrong_ns / 1e9:.0f} s off its end")
                break

    def _blame(self, promise: str, text: str) -> None:
        self.violations.append(Violation(promise, text))

    def _least_s(self, from_s: float, to_s: float) -> float:
        lost_s = LOST_S_MAX * sum(from_s < one <= to_s for one in self._steps_s)
        return self._time.least_s(from_s, to_s) - lost_s

    # Steps

    def _check_counted(self, now_s: float, at_ns: int, where: str) -> None:
        """Check the time that the log counts from the leader's last decision or step to `at_ns`.

        A step that is missed, invented or logged twice puts that time off by at least 30 s.
        """
        if self._decided is None:
            return
        last_s, last_ns = self._decided
        counted_s = (at_ns - last_ns) / NANOSECONDS
        least_s, most_s = self._least_s(last_s, now_s), self._time.most_s(last_s, now_s)
        if not least_s - LATE_S_MAX <= counted_s <= most_s + LATE_S_MAX:
            self._blame(
                LOGGED_ONCE,
                f"{where}: the log counts {counted_s:.0f} s since {last_s:.1f} s,"
                f" and leaders have watched {max(least_s, 0):.0f} to {most_s:.0f} s",
            )

    # Waits

    def _follow_waits(self, replayed: Replayed, now_s: float) -> None:
        command = replayed.command
        is_step = isinstance(command, commands.StepClock)
        is_restore = any(isinstance(one, StateRestored) for one in replayed.events)
        running: dict[Key, _Running] = {}
        for key, wait in _waits_in(replayed.after, self._config):
            known = self._running.get(key)
            if is_restore:
                # The backup may have any of the record's earlier waits.
                running[key] = _Running(wait, self._first_s.get(key, 0.0), now_s)
            elif known is None or not (is_step or known.wait.mark == wait.mark):
                began_s = self._time.stamped_s(wait.stamp_ns or command.at_ns, now_s)
                self._first_s.setdefault(key, began_s)
                is_judged = replayed.before.version >= CLOCK_STEPS_VERSION
                running[key] = _Running(wait, began_s, now_s, is_judged)
            elif known.wait.is_owed != wait.is_owed:
                running[key] = known._replace(wait=wait, owed_since_s=now_s)
            else:
                running[key] = (
                    known if known.wait == wait else known._replace(wait=wait)
                )
        for key, known in self._running.items():
            if key not in running or running[key].owed_since_s != known.owed_since_s:
                self._check_late(key, now_s)
        self._running = running

    def _check_early(self, key: Key, now_s: float, index: int) -> None:
        if key not in self._running or not self._running[key].is_judged:
            return
        wait, began_s, _, _ = self._running[key]
        self.counts[f"waits judged: {key[0]}"] += 1
        self.counts[f"waits judged across a step: {key[0]}"] += began_s < max(
            self._steps_s, default=0
        )
        passed_s, length_s = self._time.most_s(began_s, now_s), wait.length_ns / 1e9
        if passed_s < length_s - EARLY_S_MAX:
            text = f"ends after {passed_s:.1f} of {length_s:g} s"
            self._blame(NOT_EARLY, f"{index}: the wait of {' '.join(key)} {text}")

    def _check_late(self, key: Key, now_s: float) -> None:
        wait, _, since_s, is_judged = self._running[key]
        length_s = wait.length_ns / 1e9
        limit_s = length_s + LATE_S_MAX
        if key[0] == "record":
            limit_s += self._config.gc_interval_s
        if not (is_judged and wait.is_owed) or now_s - since_s <= limit_s:
            return
        if (passed_s := self._least_s(since_s, now_s)) > limit_s:
            text = f"lasts {passed_s:.0f} s from {since_s:.1f} s on, not {length_s:g} s"
            self._blame(NOT_LATE, f"the wait of {' '.join(key)} {text}")

    # Holds

    def _follow_holds(self, replayed: Replayed, now_s: float) -> None:
        holds_s = {
            held: self._holds_s.get(held, now_s)
            for key, node in replayed.after.nodes.items()
            for hold in node.holds or ()
            if _ends_by_the_clock(hold)
            for held in [(key, hold.owner, hold.until.ns)]
        }
        for held in sorted(self._holds_s.keys() - holds_s.keys()):
            self._check_outlasted(held, now_s)
            if not isinstance(replayed.command, commands.EndHolds):
                continue
            self.counts["holds judged"] += 1
            _, owner, until_ns = held
            left_s = (until_ns - self._time.clock_ns(now_s)[1]) / NANOSECONDS
            if left_s > EARLY_S_MAX:
                text = f"the hold of {owner} ends {left_s:.0f} s early"
                self._blame(BY_THE_CLOCK, f"{replayed.at_index}: {text}")
        self._holds_s = holds_s

    def _check_outlasted(self, held: tuple[NodeKey, str, int], now_s: float) -> None:
        _, owner, until_ns = held
        over_since_s = self._holds_s[held]
        for at_s in self._time.looks_s(over_since_s, now_s):
            if self._time.clock_ns(at_s)[0] < until_ns:
                over_since_s = at_s
        if (over_s := self._least_s(over_since_s, now_s)) > LATE_S_MAX:
            text = f"the hold of {owner} outlasts its end by {over_s:.0f} s"
            self._blame(BY_THE_CLOCK, text)


def _ends_by_the_clock(hold: Hold) -> bool:
    """Say whether a hold has an end; a shutdown's hold also waits for its machine to boot."""
    return hold.until.ns > 0 and not hold.wait


def _waits_in(state: State, config: ServerConfig) -> Iterator[tuple[Key, _Wait]]:
    for key, node in state.ordinary_nodes.items():
        yield from _waits_of_node(state, key, node, config)
    for id_ in state.active_deployment_ids:
        deployment = state.deployments[id_]
        unfinished = ProgressCounts(state, deployment).deadlines()
        for name, group in deployment.task_groups.items():
            if group.require_progress_by.ns:
                mark = group.require_progress_by, group.healthy_allocs
                wait = _Wait(group.progress_deadline, mark, is_owed=name in unfinished)
                yield ("deployment", id_, name), wait
    age_ns = config.gc_evaluations_after_s * NANOSECONDS
    for id_, one in state.allocations.items():
        if one.is_terminal:
            yield ("record", id_), _Wait(age_ns, one.modify_time, one.modify_time)
        elif one.is_unknown and one.alloc_states and one.followup_eval_id:
            block = disconnect_of(one, state.job_of(one))
            since_ns = one.alloc_states[-1].time.ns
            if block.lost_after and block.replace:
                wait = _Wait(block.lost_after, since_ns, since_ns, is_owed=True)
                yield ("unknown", id_), wait
    for table in state.evaluations, state.deployments:
        for id_, record in table.items():
            stamp_ns = record.modify_time
            yield ("record", id_), _Wait(age_ns, stamp_ns, stamp_ns)
    age_ns = config.gc_jobs_after_s * NANOSECONDS
    for job in state.jobs.values():
        yield ("record", *job.key), _Wait(age_ns, (job.submit_time, job.stop))
    for id_, token in state.acl_tokens.items():
        ttl_ns = token.expiration_time.ns - token.create_time.ns
        yield ("record", id_), _Wait(ttl_ns, None)


def _waits_of_node(
    state: State, key: NodeKey, node: Node, config: ServerConfig
) -> Iterator[tuple[Key, _Wait]]:
    for owner, drain in _drains_of(node):
        wait = _Wait(drain.deadline, drain.force_deadline, is_owed=node.is_draining)
        yield ("drain", node.name, owner), wait
    for rule in state.node_rules.values():
        condition = (node.conditions or {}).get(rule.condition)
        if condition is not None and condition.status == "unhealthy":
            since_ns = condition.since.ns
            yield ("rule", node.name, rule.name), _Wait(rule.for_, since_ns, since_ns)
    if node.status is NodeStatus.DOWN:
        is_needed = node.holds or node.doubted_until or any(state.allocations_on(key))
        since_ns = node.status_updated_at * NANOSECONDS
        age_ns = config.gc_nodes_after_s * NANOSECONDS
        yield ("record", key), _Wait(age_ns, since_ns, since_ns, is_owed=not is_needed)


def _drains_of(node: Node) -> Iterator[tuple[str, DrainStrategy]]:
    """Yield the drains with a deadline that are asked of a node, each with its hold's owner."""
    drains = {one.owner: one.drain for one in node.holds or ()}
    for owner, drain in (drains or {ELIGIBILITY: node.drain_strategy}).items():
        if drain is not None and drain.deadline > 0:
            yield owner, drain


def _ended_by_time(replayed: Replayed) -> Iterator[Key]:
    """Yield the waits that the entry takes to be over."""
    _, command, before, after, events = replayed
    changed = [one.allocation for one in events if isinstance(one, AllocationChanged)]
    match command:
        case commands.MarkAllocations(is_drain=True, is_paced=False):
            keys = {one.node_key for one in changed}
            yield from _forced(before, keys, command.at_ns)
        case commands.CompleteDrains():
            keys = {one.key for one in events if isinstance(one, NodeDrainUpdated)}
            yield from _forced(before, keys, command.at_ns)
        case commands.AdvanceDeployments():
            for id_ in before.active_deployment_ids:
                failed = after.deployments[id_]
                if failed.status_description.startswith(FAILED_DEADLINE):
                    # The lab's jobs have one group.
                    yield from (("deployment", id_, x) for x in failed.task_groups)
        case commands.ApplyPlan():
            for one in changed:
                if one.client_status == LOST and _may_return(before, one):
                    yield "unknown", one.id
        case commands.TakeRuleStep(key=key, rule=rule) if key in before.nodes:
            owner = f"rule:{rule}"
            if hold_of(after.nodes[key], owner) and not hold_of(
                before.nodes[key], owner
            ):
                yield "rule", before.nodes[key].name, rule
        case (
            commands.CollectGarbage(asked_by=commands.SERVER) | commands.ExpireTokens()
        ):
            for table in (
                "nodes",
                "allocations",
                "evaluations",
                "deployments",
                "acl_tokens",
            ):
                removed = getattr(before, table).keys() - getattr(after, table).keys()
                yield from (("record", one) for one in sorted(removed))
            yield from (("record", *x) for x in before.jobs if x not in after.jobs)
        case _:
            pass


def _forced(state: State, keys: set[NodeKey], at_ns: int) -> Iterator[Key]:
    for node in filter(None, map(state.node, sorted(keys))):
        for owner, drain in _drains_of(node):
            if node.is_draining and is_forced(drain, at_ns):
                yield "drain", node.name, owner


def _may_return(state: State, one: Allocation) -> bool:
    """Say whether nothing but the end of `lost_after` would make an unknown allocation lost."""
    node, job = state.node(one.node_key), state.job(one.job_key)
    if node is None or node.status is NodeStatus.DOWN or job is None or job.stop:
        return False
    # A scale-down stops it whatever the time, and so does a purge before the job is run again.
    return not (one.was_stopped_for(StopReason.NOT_NEEDED) or one.is_migrating)
