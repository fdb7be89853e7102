"""Making a plan for an evaluation: what is to stop, to change and to be placed where.

What the job wants is compared with what there is (`reconcile`), and a node is chosen for
what is to be placed (`placement`). The same state, index and evaluation give the same
plan, ids and ports included.
"""

from collections import Counter
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.allocation import FAILED, UPDATING, Allocation, AllocMetric
from nodestate.model.command import SERVER, ApplyPlan, EvaluationChange
from nodestate.model.deployment import has_deployments
from nodestate.model.encoding import MSGPACK
from nodestate.model.evaluation import (
    EVAL_BLOCKED,
    EVAL_CANCELED,
    EVAL_COMPLETE,
    EVAL_FAILED,
    Annotation,
    Evaluation,
    InPlaceUpdate,
    Placement,
    Plan,
    PlanResult,
    Stop,
    Trigger,
)
from nodestate.model.job import Job, JobType, version_key
from nodestate.model.node import NodeKey
from nodestate.model.text import Timestamp
from nodestate.planning.occupancy import Chance
from nodestate.planning.placement import Choice, ReadyNodes, Selected, Selection
from nodestate.planning.reconcile import (
    Changes,
    Reconciled,
    Steps,
    Subject,
    Wanted,
    events_of,
    reconcile_generic,
    reconcile_system,
    stop,
    tracker_after,
)
from nodestate.planning.rollouts import Rollout, needs_rollout, stagger_limit

PLACEMENTS_MAX: Final = 256
"""How many placements, and how many updates in place, one plan has."""
STOPS_MAX: Final = 1024
"""How many stops of what nothing replaces one plan has: an entry holds up all servers while it is applied."""
ANNOTATIONS_MAX: Final = 1024
"""How many that are replaced later one plan has, for the same reason."""
PLAN_BYTES_MAX: Final = 4 << 20
"""What its placements and updates have, but for the last one: an entry may have 8 MiB."""
ALL_AT_ONCE_BYTES_MAX: Final = 7 << 20
"""What all of a plan may have that must not be cut."""
STOP_BYTES: Final = 256
"""More than a stop has."""

TOO_MUCH_AT_ONCE: Final = (
    "the job wants AllAtOnce, and all of it at once is more than a log entry may have"
)
DELAYED: Final = "created for delayed rescheduling"

_VERSION_4: Final = 0x4000
_VARIANT: Final = 0x8000


class Look(NamedTuple):
    """What is looked at: a job, as an evaluation asks, in a state that stays as it is.

    `job` is what is wanted; in a dry run that is not what the state has. `attempt` counts
    the looks that the evaluation has had. With `is_whole` the plan has all there is to do;
    else a long one is cut, and the rest is for another look. `ready` remembers nodes from
    one look to the next.
    """

    state: State
    snapshot_index: int
    evaluation: Evaluation
    job: Job | None
    now_ns: int
    attempt: int = 0
    is_whole: bool = False
    ready: ReadyNodes | None = None

    def subject(self) -> Subject:
        """Return what reconcilers want to know."""
        return Subject(
            evaluation=self.evaluation,
            job=self.job,
            allocations=tuple(self.state.allocations_of(self.evaluation.job_key)),
            view=self.state,
            now_ns=self.now_ns,
        )


@dataclass(kw_only=True, slots=True)
class Draft:
    """A plan, and what it leaves open.

    `queued` is how many of each group are wanted now, the plan's own placements among
    them; `failed` says why some found no node, by group, and `full_keys` on which nodes a
    system job did not fit. `followers` are the evaluations that the plan counts on.
    `is_cut` says that there is more to do than the plan has; `failure` that there cannot be
    a plan, and why: what there is of one is not to be proposed.
    """

    plan: Plan
    followers: tuple[Evaluation, ...] = ()
    queued: dict[str, int] = field(default_factory=dict)
    failed: dict[str, AllocMetric] = field(default_factory=dict)
    full_keys: tuple[NodeKey, ...] = ()
    changes: dict[str, Changes] = field(default_factory=dict)
    is_cut: bool = False
    failure: str = ""

    @property
    def is_empty(self) -> bool:
        """Say whether there is nothing to propose."""
        return self.plan.is_empty and not self.followers


class Ids:
    """New ids that follow from a seed, in the usual form of a random UUID."""

    def __init__(self, *seed: str | int) -> None:
        self._chance = Chance(*seed)

    def new_id(self) -> str:
        """Return the next one."""
        high, middle, low, lowest = (self._chance.below(2**32) for _ in range(4))
        version = middle & 0x0FFF | _VERSION_4
        variant = low >> 16 & 0x3FFF | _VARIANT
        return (
            f"{high:08x}-{middle >> 16:04x}-{version:04x}"
            f"-{variant:04x}-{low & 0xFFFF:04x}{lowest:08x}"
        )


def ids_of(look: Look) -> Ids:
    """Return the ids of what a look makes: another look makes others."""
    evaluation = look.evaluation
    return Ids(
        "ids",
        evaluation.id,
        evaluation.modify_index,
        look.snapshot_index,
        look.attempt,
        look.now_ns,
    )


def draft_plan(look: Look) -> Steps[Draft]:
    """Return the plan that gives the job what it wants, as far as there is room."""
    drafting = _Drafting(look)
    job = look.job
    if job is None or job.stop:
        found = yield from reconcile_generic(look.subject())
        drafting.take_stops(found)
    else:
        found = yield from drafting.fill(job)
    drafting.follow(found)
    return drafting.draft(found)


class _Drafting:
    """A plan in the making."""

    def __init__(self, look: Look) -> None:
        self._look = look
        self._ids = ids_of(look)
        self.stops: list[Stop] = []
        self._placements: list[Placement] = []
        self._updates: list[InPlaceUpdate] = []
        self._annotations: list[Annotation] = []
        self._followers: list[Evaluation] = []
        self._failed: dict[str, AllocMetric] = {}
        self._full_keys: dict[NodeKey, None] = {}
        self._queued: dict[str, int] = {}
        self._changes: dict[str, Changes] = {}
        self._is_cut = False
        self._failure = ""
        self._byte_count = 0
        self._is_all_at_once = look.job is not None and look.job.all_at_once
        self._rollout: Rollout | None = None
        self._old_selections: dict[int, Selection] = {}

    def take_stops(self, found: Reconciled) -> None:
        """Take down what is to stop.

        Where that is more than one plan has, those go first that nothing replaces, be the
        rest wanted all at once or not.
        """
        self.stops += found.stops
        if self._look.is_whole:
            return
        replaced = {
            one.previous.id
            for one in (*found.replacements, *found.placements)
            if one.previous is not None
        }
        alone = [one for one in found.stops if one.id not in replaced]
        if len(alone) > STOPS_MAX:
            self._is_cut = True
            self.stops = alone[:STOPS_MAX]

    def fill(self, job: Job) -> Steps[Reconciled]:
        """Say what is to stop, to change and to be placed where."""
        look = self._look
        seed = (look.evaluation.id, look.snapshot_index, look.attempt)
        selection = Selection(look.state, job, seed=seed, ready=look.ready)
        yield from selection.prepare()
        subject = look.subject()
        if job.type is JobType.SYSTEM:
            found = yield from reconcile_system(subject, selection.ready_keys)
        elif needs_rollout(look.state, job, subject):
            self._rollout = Rollout(look.state, job, subject)
            found = yield from self._rollout.reconcile()
        else:
            found = yield from reconcile_generic(subject)
        self._changes = found.changes
        self.take_stops(found)
        for one in self.stops:
            selection.stop(look.state.allocations[one.id])
        if not self._is_cut:
            yield from self._update(selection, found)
        if self._rollout is not None:
            yield from self._rollout.pace(found, self._ids.new_id())
        queued = found.queued()
        self._queued = {group.name: queued[group.name] for group in job.task_groups}
        limit = stagger_limit(look.state, job, look.evaluation)
        if limit is not None and not self._is_cut:
            yield from self._stagger(selection, job, found.replacements, limit)
            found.replacements = []
        if not self._is_cut:
            yield from self._place_all(
                selection, [*found.replacements, *found.placements]
            )
        self._shorten_stops(selection)
        return found

    def _stagger(
        self, selection: Selection, job: Job, replacements: list[Wanted], limit: int
    ) -> Steps[None]:
        """Replace `limit` of a system job's allocations, and the next ones after its stagger.

        A full node does not count: it would hold up all the nodes behind it.
        """
        is_any_left = False
        for one in replacements:
            count = len(self._placements)
            if count < limit and not self._is_full(count):
                yield
                yield from self._place(selection, one)
                continue
            is_any_left = True
            self._queued[one.group.name] -= 1
            changes = self._changes[one.group.name]
            changes.updated -= 1
            changes.deferred += 1
            changes.ignored += 1
        if is_any_left and limit:
            self._followers.append(
                child_of(
                    self._look.evaluation,
                    self._ids.new_id(),
                    Trigger.ROLLING_UPDATE,
                    job_modify_index=job.job_modify_index,
                    wait=job.update.stagger,
                )
            )

    def _selection_of(self, selection: Selection, old: Job | None) -> Steps[Selection]:
        """Return the selection that has an earlier version's constraints and datacenters."""
        if old is None:
            return selection
        if old.version not in self._old_selections:
            self._old_selections[old.version] = yield from selection.for_version(old)
        return self._old_selections[old.version]

    def _place_all(self, selection: Selection, wanted: list[Wanted]) -> Steps[None]:
        for number, one in enumerate(wanted):
            if self._is_full(len(self._placements)):
                self._cut(selection, wanted[number:])
                return
            yield
            yield from self._place(selection, one)

    def _is_full(self, count: int) -> bool:
        """Say whether the plan, with so many placements or updates, is to have no more."""
        if self._look.is_whole:
            return False
        if self._is_all_at_once:
            stop_bytes = STOP_BYTES * len(self.stops)
            return self._byte_count + stop_bytes >= ALL_AT_ONCE_BYTES_MAX
        return count >= PLACEMENTS_MAX or self._byte_count >= PLAN_BYTES_MAX

    def _weigh(self, part: Placement | InPlaceUpdate) -> None:
        """Count the bytes of a part: some say much of why, or have many ports."""
        if not self._look.is_whole:
            self._byte_count += len(MSGPACK.encode(part))

    def _cut(self, selection: Selection, rest: list[Wanted]) -> None:
        """Leave the rest for another look, and what it replaces as it is until then.

        Of what is wanted all at once everything is left, but what is lost is said to be.
        """
        self._is_cut = True
        if self._is_all_at_once:
            self._placements.clear()
            self._updates.clear()
            self.stops = [one for one in self.stops if one.is_lost]
            self._failure = "" if self.stops else TOO_MUCH_AT_ONCE
            return
        left = {one.previous.id for one in rest if one.previous is not None}
        self._leave(selection, left)

    def _shorten_stops(self, selection: Selection) -> None:
        """Leave some for another look where more than one plan has found no other place."""
        if self._look.is_whole:
            return
        replaced = {one.previous_allocation for one in self._placements}
        alone = [one.id for one in self.stops if one.id not in replaced]
        if len(alone) > STOPS_MAX:
            self._is_cut = True
            self._leave(selection, set(alone[STOPS_MAX:]))

    def _leave(self, selection: Selection, left: set[str]) -> None:
        """Stop none of these yet, except where the plan has given their room to others."""
        used = {one.node_key for one in self._placements}
        used |= {one.node_key for one in self._updates}
        known = self._look.state.allocations
        self.stops = [
            one
            for one in self.stops
            if one.id not in left
            or (one.node_key in used and not selection.keep_if_room(known[one.id]))
        ]

    def _update(self, selection: Selection, found: Reconciled) -> Steps[None]:
        """Update in place what still fits; the rest has to be replaced."""
        for update in found.updates:
            if self._is_full(len(self._updates)):
                self._cut(selection, [*found.replacements, *found.placements])
                return
            yield
            allocation = update.allocation
            resources = yield from selection.update(allocation, update.group)
            if resources is not None:
                updated = InPlaceUpdate(
                    id=allocation.id,
                    node_key=allocation.node_key,
                    resources=resources,
                )
                self._updates.append(updated)
                self._weigh(updated)
                continue
            found.replacements.append(update.instead)
            changes = found.changes_of(update.group.name)
            changes.updated_in_place -= 1
            changes.updated += 1

    def _place(self, selection: Selection, wanted: Wanted) -> Steps[None]:
        previous = wanted.previous
        failed = self._failed.get(wanted.group.name)
        # An old version may fit where the canaries do not.
        if failed is not None and wanted.node_key is None and wanted.old_job is None:
            self._coalesce(wanted, failed)
            return
        if wanted.is_update and previous is not None:
            selection.stop(previous)
        selection = yield from self._selection_of(selection, wanted.old_job)
        choice = yield from _choose(selection, wanted)
        if choice.selected is not None:
            self._add(wanted, choice.selected, choice.metrics)
            return
        if wanted.node_key is not None and choice.is_filtered:
            self._filter(wanted)
            return
        if wanted.is_update and previous is not None:
            selection.keep(previous)
        if wanted.node_key is not None:
            self._full_keys[wanted.node_key] = None
        if failed is not None:
            self._coalesce(wanted, failed)
        else:
            self._failed[wanted.group.name] = choice.metrics

    def _coalesce(self, wanted: Wanted, failed: AllocMetric) -> None:
        self._failed[wanted.group.name] = replace(
            failed, coalesced_failures=failed.coalesced_failures + 1
        )

    def _filter(self, wanted: Wanted) -> None:
        """Leave out a node on which a system job is not to run, and leave it if it does."""
        self._queued[wanted.group.name] -= 1
        changes = self._changes[wanted.group.name]
        if wanted.is_update and wanted.previous is not None:
            self.stops.append(stop(wanted.previous, UPDATING))
            changes.updated -= 1
            changes.stopped += 1
        else:
            changes.placed -= 1

    def _add(self, wanted: Wanted, selected: Selected, metrics: AllocMetric) -> None:
        look, previous = self._look, wanted.previous
        tracker = None
        if wanted.is_rescheduling and previous is not None:
            tracker = tracker_after(
                previous, wanted.group.reschedule_policy, look.now_ns
            )
        placement = Placement(
            id=self._ids.new_id(),
            name=wanted.name,
            task_group=wanted.group.name,
            node_key=selected.key,
            resources=selected.resources,
            metrics=metrics,
            previous_allocation="" if previous is None else previous.id,
            reschedule_tracker=tracker,
            is_canary=wanted.is_canary,
            keeps_version=wanted.old_job is not None,
        )
        self._placements.append(placement)
        self._weigh(placement)
        if wanted.stop_text and previous is not None:
            alone = stop(previous, wanted.stop_text)
            self.stops.append(replace(alone, only_with=placement.id))

    def follow(self, found: Reconciled) -> None:
        """Have what failed looked at again once it is due."""
        for follower in found.followers:
            allocations = follower.allocations
            if not self._look.is_whole:
                allocations = allocations[: ANNOTATIONS_MAX - len(self._annotations)]
                self._is_cut |= len(allocations) < len(follower.allocations)
            if not allocations:
                return
            evaluation = self._follower(follower.due_at_ns)
            self._followers.append(evaluation)
            self._annotations += [
                Annotation(
                    id=allocation.id,
                    node_key=allocation.node_key,
                    followup_eval_id=evaluation.id,
                )
                for allocation in allocations
            ]

    def _follower(self, due_at_ns: int) -> Evaluation:
        look = self._look
        return child_of(
            look.evaluation,
            self._ids.new_id(),
            Trigger.ALLOC_FAILURE,
            status_description=DELAYED,
            wait_until=Timestamp(due_at_ns),
            create_time=look.now_ns,
        )

    def draft(self, found: Reconciled) -> Draft:
        """Return what it has come to."""
        look, job = self._look, self._look.job
        is_run = bool(self._placements or self._updates)
        rollout = None
        if self._rollout is not None:
            rollout = self._rollout.plan(
                is_all_placed=not (self._is_cut or self._failed)
            )
        plan = Plan(
            eval_id=look.evaluation.id,
            eval_modify_index=look.evaluation.modify_index,
            job_key=look.evaluation.job_key,
            version=version_key(job) if job is not None and is_run else None,
            snapshot_index=look.snapshot_index,
            is_all_at_once=job is not None and job.all_at_once,
            stops=tuple(self.stops),
            placements=tuple(self._placements),
            updates=tuple(self._updates),
            annotations=tuple(self._annotations),
            rollout=rollout,
        )
        queued = self._queued
        if job is not None and job.stop:
            queued = {group.name: 0 for group in job.task_groups}
        return Draft(
            plan=plan,
            followers=tuple(self._followers),
            queued=queued,
            failed=self._failed,
            full_keys=tuple(self._full_keys),
            changes=found.changes,
            is_cut=self._is_cut,
            failure=self._failure,
        )


def _choose(selection: Selection, wanted: Wanted) -> Steps[Choice]:
    if wanted.node_key is not None:
        return (yield from selection.choose_on(wanted.group, wanted.node_key))
    previous = wanted.previous
    preferred = None
    penalised: frozenset[NodeKey] = frozenset()
    if previous is not None:
        if wanted.group.ephemeral_disk.sticky:
            preferred = previous.node_key
        if previous.client_status == FAILED:
            penalised = failed_on(previous)
    return (
        yield from selection.choose(
            wanted.group, penalised=penalised, preferred=preferred
        )
    )


def failed_on(allocation: Allocation) -> frozenset[NodeKey]:
    """Return the nodes on which it, or what it replaces, has failed."""
    earlier = {key_of_id(event.prev_node_id) for event in events_of(allocation)}
    return frozenset({allocation.node_key, *earlier})


def key_of_id(node_id: str) -> NodeKey:
    """Return the key of the node that a record names by its id."""
    return NodeKey(node_id.replace("-", "").lower())


def child_of(
    evaluation: Evaluation, id_: str, trigger: Trigger, **fields: object
) -> Evaluation:
    """Return a new evaluation of the same job, that follows from this one."""
    child = Evaluation(
        id=id_,
        namespace=evaluation.namespace,
        priority=evaluation.priority,
        type=evaluation.type,
        triggered_by=trigger,
        job_id=evaluation.job_id,
        job_modify_index=evaluation.job_modify_index,
        previous_eval=evaluation.id,
    )
    return replace(child, **fields)


ATTEMPTS_MAX: Final = {JobType.SERVICE: 5, JobType.BATCH: 2, JobType.SYSTEM: 5}
KNOWN_TRIGGERS: Final = frozenset(Trigger)

REMAINING: Final = "created to place remaining allocations"
CONFLICTS: Final = "created due to placement conflicts"
NODE_GONE: Final = "there is no node any more that it could wait for"

FAILED_BYTES_MAX: Final = 2 << 20
"""How much an evaluation says of groups that failed: an entry may have 8 MiB."""
CANCELED_MAX: Final = 256
"""How many that wait for nodes which are gone end with one entry; others do with the next."""


class Ending(NamedTuple):
    """What an evaluation has come to.

    `changes` are to be written all at once. There are none where an evaluation goes on
    waiting for room as it did; then it is `blocked`, as of the state it has seen.
    """

    changes: tuple[EvaluationChange, ...]
    blocked: Evaluation | None = None


class Scheduling:
    """One evaluation, from the first look at its job to its end.

    While it `is_open`, give it the newest state with `look`, propose the plan that this
    returns, and say with `take` what became of it. Then `end` returns what is to be written.
    """

    def __init__(self, evaluation: Evaluation, ready: ReadyNodes | None = None) -> None:
        self._evaluation = evaluation
        self._ready = ready or ReadyNodes()
        self._failure = ""
        self._is_done = False
        self._attempt = 0
        self._vain_attempts = 0
        self._snapshot_index = 0
        self._draft: Draft | None = None
        self._queued: Counter[str] = Counter()
        self._next_eval = evaluation.next_eval
        if evaluation.triggered_by not in KNOWN_TRIGGERS:
            self._failure = (
                f"scheduler cannot handle '{evaluation.triggered_by}' evaluation reason"
            )

    @property
    def is_open(self) -> bool:
        """Say whether another look is needed."""
        return not (self._is_done or self._failure)

    def look(
        self, state: State, snapshot_index: int, now_ns: int
    ) -> Steps[ApplyPlan | None]:
        """Look at the job as it is now; return what is to be proposed, if anything is.

        `snapshot_index` is the index of the last entry that the state has.
        """
        evaluation = state.evaluations.get(self._evaluation.id, self._evaluation)
        self._evaluation = evaluation
        self._snapshot_index = self._snapshot_index or snapshot_index
        look = Look(
            state=state,
            snapshot_index=snapshot_index,
            evaluation=evaluation,
            job=state.job(evaluation.job_key),
            now_ns=now_ns,
            attempt=self._attempt,
            ready=self._ready,
        )
        draft = yield from draft_plan(look)
        self._attempt += 1
        self._draft = draft
        self._queued = Counter(draft.queued)
        if draft.failure:
            # Nothing that others do helps: none is to wait for room.
            self._failure, self._vain_attempts = draft.failure, 0
            return None
        if draft.is_empty:
            self._is_done = True
            return None
        return ApplyPlan(
            at_ns=now_ns,
            asked_by=SERVER,
            plan=draft.plan,
            evaluations=draft.followers,
        )

    def take(self, result: PlanResult) -> None:
        """Take down what became of the plan."""
        assert self._draft is not None, "a plan is proposed once it is there"
        for follower in self._draft.followers:
            if follower.triggered_by == Trigger.ROLLING_UPDATE:
                self._next_eval = follower.id
        dropped = set(result.dropped)
        for placement in self._draft.plan.placements:
            if placement.id not in dropped:
                self._queued[placement.task_group] -= 1
        if not (result.refresh_index or self._draft.is_cut):
            self._is_done = True
            return
        is_progress = (
            not result.refresh_index
            or result.placed_count
            or result.stopped_count
            or result.updated_count
        )
        self._vain_attempts = 0 if is_progress else self._vain_attempts + 1
        attempts_max = ATTEMPTS_MAX[self._evaluation.type]
        if self._vain_attempts >= attempts_max:
            self._failure = f"maximum attempts reached ({attempts_max})"

    def end(self, state: State, now_ns: int) -> Ending:
        """Return what is to be written of the evaluation, and of those that follow."""
        assert not self.is_open, "an evaluation is looked at until it is done"
        stored = state.evaluations.get(self._evaluation.id, self._evaluation)
        self._evaluation = stored
        draft = self._draft
        failed = draft.failed if draft is not None else {}
        ended = replace(
            stored,
            failed_tg_allocs=_shortened(failed) or None,
            queued_allocations={group: max(0, n) for group, n in self._queued.items()},
            snapshot_index=self._snapshot_index,
            modify_time=now_ns,
            next_eval=self._next_eval,
            deployment_id=_deployment_id(state, stored),
        )
        followers = _Followers(state, stored, self._snapshot_index, now_ns)
        if self._failure:
            return self._fail(ended, followers)
        if draft is not None and failed:
            if followers.type is JobType.SYSTEM:
                return _end_system(ended, draft, followers)
            return _end_generic(ended, followers)
        complete = replace(ended, status=EVAL_COMPLETE, status_description="")
        return Ending((followers.change(complete),))

    def _fail(self, ended: Evaluation, followers: "_Followers") -> Ending:
        failed = replace(ended, status=EVAL_FAILED, status_description=self._failure)
        if not self._vain_attempts or followers.type is JobType.SYSTEM:
            return Ending((followers.change(failed),))
        blocked = followers.blocked(Trigger.MAX_PLAN_ATTEMPTS, CONFLICTS)
        failed = replace(failed, blocked_eval=blocked.id)
        return Ending(followers.superseding(failed, blocked))


def _deployment_id(state: State, evaluation: Evaluation) -> str:
    """Return the deployment that a client should follow once the evaluation has ended."""
    latest = state.latest_deployment(evaluation.job_key)
    if latest is None or not has_deployments(state.jobs[latest.job_key]):
        return evaluation.deployment_id
    return latest.id


def _shortened(failed: dict[str, AllocMetric]) -> dict[str, AllocMetric]:
    """Return why groups failed: of the last ones only numbers, if there is too much."""
    byte_count = 0
    shown: dict[str, AllocMetric] = {}
    for name, metric in failed.items():
        byte_count += len(MSGPACK.encode(metric))
        is_short = byte_count <= FAILED_BYTES_MAX
        shown[name] = metric if is_short else _numbers_of(metric)
    return shown


def _numbers_of(metric: AllocMetric) -> AllocMetric:
    return AllocMetric(
        nodes_evaluated=metric.nodes_evaluated,
        nodes_in_pool=metric.nodes_in_pool,
        nodes_filtered=metric.nodes_filtered,
        nodes_exhausted=metric.nodes_exhausted,
        coalesced_failures=metric.coalesced_failures,
    )


class _Followers:
    """The evaluations that follow from one that has ended, and those that end with it."""

    def __init__(
        self, state: State, evaluation: Evaluation, snapshot_index: int, now_ns: int
    ) -> None:
        self._state = state
        self.stored = evaluation
        job = state.job(evaluation.job_key)
        # A purged job's id may have been taken by one of another type.
        self.type = evaluation.type if job is None else job.type
        self._snapshot_index = snapshot_index
        self._now_ns = now_ns
        self._ids = Ids(
            "blocked", evaluation.id, evaluation.modify_index, snapshot_index, now_ns
        )

    def change(self, ended: Evaluation) -> EvaluationChange:
        """Return what becomes of the evaluation itself."""
        return EvaluationChange(ended, self.stored.modify_index)

    def blocked(
        self, trigger: Trigger, description: str, node_id: str = ""
    ) -> Evaluation:
        """Return a new evaluation that waits for room, on whatever node or on one."""
        return child_of(
            self.stored,
            self._ids.new_id(),
            trigger,
            type=self.type,
            node_id=node_id,
            status=EVAL_BLOCKED,
            status_description=description,
            escaped_computed_class=True,
            snapshot_index=self._snapshot_index,
            create_time=self._now_ns,
        )

    def waiting(self) -> list[Evaluation]:
        """Return what waits for room already, for the same job."""
        return [
            one
            for one in self._state.evaluations_of(self.stored.job_key)
            if one.is_blocked and one.id != self.stored.id
        ]

    def without_nodes(self) -> list[EvaluationChange]:
        """Return the changes that end those which wait for a node that is gone, or for any.

        A system job's wait for one each: what waits for any was for a job of another type.
        """
        gone = [
            one
            for one in self.waiting()
            if not one.node_id or self._state.node(key_of_id(one.node_id)) is None
        ]
        return [
            EvaluationChange(
                replace(one, status=EVAL_CANCELED, status_description=NODE_GONE),
                one.modify_index,
            )
            for one in gone[:CANCELED_MAX]
        ]

    def superseding(
        self, ended: Evaluation, blocked: Evaluation
    ) -> tuple[EvaluationChange, ...]:
        """Return the changes after which the one that is new waits alone for its job."""
        return (
            self.change(ended),
            EvaluationChange(blocked),
            *(
                EvaluationChange(canceled(one), one.modify_index)
                for one in self.waiting()
            ),
        )

    def is_news(self, ended: Evaluation) -> bool:
        """Say whether other numbers are wanted now than the job's own say."""
        summary = self._state.job_summaries.get(ended.job_key)
        groups = {} if summary is None else summary.summary
        return any(
            count != groups[group].queued
            for group, count in (ended.queued_allocations or {}).items()
            if group in groups
        )

    def node_id(self, key: NodeKey) -> str:
        """Return the id of a node as it is shown."""
        node = self._state.node(key)
        return node.id if node is not None else ""


def canceled(duplicate: Evaluation) -> Evaluation:
    """Return an evaluation that need not wait, because another one of its job does."""
    return replace(
        duplicate,
        status=EVAL_CANCELED,
        status_description=(
            f'existing blocked evaluation exists for job "{duplicate.job_id}"'
        ),
    )


def _end_generic(ended: Evaluation, followers: _Followers) -> Ending:
    if ended.is_blocked:
        return _block_again(ended, followers)
    blocked = followers.blocked(Trigger.QUEUED_ALLOCS, REMAINING)
    complete = replace(
        ended,
        status=EVAL_COMPLETE,
        status_description="",
        blocked_eval=blocked.id,
    )
    return Ending(followers.superseding(complete, blocked))


def _block_again(ended: Evaluation, followers: _Followers) -> Ending:
    """Let it wait on; that is written only if other numbers are wanted now."""
    changes = (followers.change(ended),) if followers.is_news(ended) else ()
    return Ending(changes, blocked=ended)


def _end_system(ended: Evaluation, draft: Draft, followers: _Followers) -> Ending:
    """Have one evaluation wait for each node that is full, and none for one that is gone."""
    full_ids = {followers.node_id(key): None for key in draft.full_keys}
    is_waiting_on = ended.is_blocked and ended.node_id in full_ids
    known = {one.node_id for one in followers.waiting()}
    if is_waiting_on:
        known.add(ended.node_id)
    others = [
        EvaluationChange(
            followers.blocked(Trigger.QUEUED_ALLOCS, REMAINING, node_id=node_id)
        )
        for node_id in full_ids
        if node_id and node_id not in known
    ]
    others += followers.without_nodes()
    if is_waiting_on:
        again = _block_again(ended, followers)
        return Ending((*again.changes, *others), blocked=again.blocked)
    complete = replace(ended, status=EVAL_COMPLETE, status_description="")
    return Ending((followers.change(complete), *others))


# A dry run


class Placed(NamedTuple):
    """An allocation that would be placed; `previous_id` is the one it replaces, or `""`."""

    name: str
    task_group: str
    node_key: NodeKey
    previous_id: str


@dataclass(kw_only=True, slots=True)
class DryRun:
    """What would become of a job, were it registered."""

    changes: dict[str, Changes] = field(default_factory=dict)
    failed: dict[str, AllocMetric] = field(default_factory=dict)
    queued: dict[str, int] = field(default_factory=dict)
    placed: tuple[Placed, ...] = ()
    stops: tuple[Stop, ...] = ()
    updated_ids: tuple[str, ...] = ()


def dry_run(state: State, job: Job, snapshot_index: int, now_ns: int) -> Steps[DryRun]:
    """Return what registering the job would do now; nothing is changed.

    The job's version and indexes have to differ from the stored one's if its text does.
    """
    evaluation = Evaluation(
        id="",
        namespace=job.namespace,
        job_id=job.id,
        type=job.type,
        priority=job.priority,
        triggered_by=Trigger.JOB_REGISTER,
        annotate_plan=True,
    )
    draft = yield from draft_plan(
        Look(state, snapshot_index, evaluation, job, now_ns, is_whole=True)
    )
    return DryRun(
        changes=draft.changes,
        failed=draft.failed,
        queued=draft.queued,
        placed=tuple(_placed(one) for one in draft.plan.placements),
        stops=draft.plan.stops,
        updated_ids=tuple(one.id for one in draft.plan.updates),
    )


def _placed(placement: Placement) -> Placed:
    return Placed(
        placement.name,
        placement.task_group,
        placement.node_key,
        placement.previous_allocation,
    )
