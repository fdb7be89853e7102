"""Applies a scheduler's plan, as far as it still fits.

A plan may have been made from an old state, so it is checked again here. The plan's parts are
stops, placements, in-place updates and annotations. If a node cannot take all the parts that
concern it, all of those parts are dropped, and the scheduler plans them again.

No part is dropped merely because its node was written since the plan was made: a node that is
written often would then get no work. The check ensures a result that could also have come about if
the node had changed just before the plan, or just after it.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import Final, assert_never

from msgspec.structs import replace

from nodestate.fsm.availability import health_to_remember
from nodestate.fsm.capacity import (
    ALLOCATION_COUNT,
    Claim,
    Room,
    claim_of,
    fits_once_stopped,
    healthy_instances,
    shortfall_of_changes,
    takes_room,
)
from nodestate.fsm.deployments import (
    decide_rollout,
    is_stale,
    over_budget,
    with_counters,
)
from nodestate.fsm.disconnects import decide_no_longer_unknown, restore_index
from nodestate.fsm.evaluations import created_evaluation, decide_evaluation_changed
from nodestate.fsm.registry import Decision, decides
from nodestate.fsm.returns import (
    has_port_elsewhere,
    is_kept_for_node,
    is_on_returned_node,
)
from nodestate.fsm.state import ALLOCATIONS, NODES, State
from nodestate.fsm.withholding import JUST_RETURNED, ReturnedNodes
from nodestate.model.allocation import (
    COMPLETE,
    FAILED,
    LOST,
    STOP,
    UNKNOWN,
    AllocatedResources,
    Allocation,
    DeploymentStatus,
)
from nodestate.model.command import ApplyPlan, EvaluationChange
from nodestate.model.conditions import NODE_UNREACHABLE
from nodestate.model.evaluation import (
    Annotation,
    Evaluation,
    InPlaceUpdate,
    Placement,
    Plan,
    PlanResult,
    RejectedNode,
    Stop,
)
from nodestate.model.event import (
    AllocationPlaced,
    AllocationUpdated,
    EvaluationCreated,
    EvaluationUpdated,
    Event,
)
from nodestate.model.job import Job, version_key
from nodestate.model.node import ELIGIBLE, Node, NodeKey, NodeStatus
from nodestate.model.outcome import PLAN_IS_OLD, Accepted, RefusalCode, Refused
from nodestate.model.settings import VERSION
from nodestate.model.versions import (
    DEVICE_IDS_VERSION,
    DEVICES_VERSION,
    DONE_WORK_VERSION,
    HELD_PORTS_VERSION,
    LATE_DECISIONS_VERSION,
    RAISED_PLANS_VERSION,
    RECONNECTED_WORK_VERSION,
    SUCCESSORS_VERSION,
)

NO_NODE: Final = "node does not exist"
NOT_READY: Final = "node is not ready for placements"
DRAINING: Final = "node is draining"
NOT_ELIGIBLE: Final = "node is not eligible"
NOT_TARGETED: Final = "node has left the job's datacenters or pool"
ADDRESS_GONE: Final = "node no longer has the address of a port"
DEVICE_UNHEALTHY: Final = "device is unhealthy or gone"

Part = Stop | Placement | InPlaceUpdate | Annotation


@decides(ApplyPlan)
def decide_apply_plan(
    state: State, command: ApplyPlan, index: int
) -> Decision | Refused:
    """Apply the parts of the plan that fit, and list the dropped ones in the result.

    The plan is refused only if its evaluation is gone, is terminal, or has changed since. It is
    accepted with every part dropped if it is outdated (`_is_outdated`), if it starts a copy
    beside an allocation that a drain no longer keeps running, or if it is `all_at_once` and any
    part is dropped.
    """
    plan = command.plan
    evaluation = state.evaluations.get(plan.eval_id)
    if (
        evaluation is None
        or evaluation.is_terminal
        or evaluation.modify_index != plan.eval_modify_index
    ):
        return Refused(RefusalCode.CONFLICT, PLAN_IS_OLD)
    check = _Check(state, plan, command.at_ns)
    if _is_outdated(state, command, index):
        check.drop_everything()
        result = PlanResult(dropped=tuple(sorted(check.dropped)), refresh_index=index)
        return Decision([], Accepted(plan=result))
    check.dropped |= dict.fromkeys(over_budget(state, plan, check.stops))
    check.dropped |= dict.fromkeys(_overtaken_by_returns(state, plan))
    check.settle()
    # A placement with `beside` is a copy that starts beside an outgoing allocation. If that
    # allocation is no longer outgoing (it has handed over, or its drain was cancelled), the
    # plan might stop the only one of the two that is left.
    originals = (state.allocations.get(x.beside) for x in plan.placements if x.beside)
    is_overtaken = not all(one and one.is_outgoing for one in originals)
    if is_overtaken or (plan.is_all_at_once and check.dropped):
        check.drop_everything()
    events, result = _PlanEvents(state, check, command, index).carry_out(evaluation)
    return Decision(events, Accepted(plan=result))


def _is_outdated(state: State, command: ApplyPlan, index: int) -> bool:
    """Say whether the whole plan must be made again, because of a change since its snapshot.

    A change of the job's version, or of its deployment's status or promotion, counts only for a
    plan with a `rollout` (`is_stale`). A raised state version counts only for a plan that has
    stops and no `rollout`.
    """
    plan = command.plan
    if command.completed is not None and plan.snapshot_index < restore_index(state):
        # The plan would complete its evaluation, though the restored job may need more work.
        # This serves only state versions up to 11, whose commands have no `decided_index`.
        return True
    if plan.rollout is not None:
        return is_stale(state, plan.rollout)
    if state.version < RAISED_PLANS_VERSION or not plan.stops:
        return False
    # A new cluster begins at a state version without deployments. A plan that was made before
    # the version was raised would update a whole group at once.
    if plan.snapshot_index <= 0:
        return False
    raised_index = state.settings[VERSION].modify_index
    return plan.snapshot_index < raised_index < index


def _overtaken_by_returns(state: State, plan: Plan) -> list[str]:
    """Return the ids of the parts that give up an allocation whose node has returned since.

    Such a part is a stop that marks the allocation as lost, or a placement that replaces the
    allocation while the plan has no other kind of stop for it. The work of a group with disconnect
    settings has returned once its agent has reported on it, and so has any work that has ended.
    """
    sees_reconnects = state.version >= RECONNECTED_WORK_VERSION
    if not (state.silences or sees_reconnects):
        return []
    stops = {stop.id: stop for stop in plan.stops}

    def has_returned(one: Allocation) -> bool:
        has_reconnected = bool(one.alloc_states) and one.client_status != UNKNOWN
        is_known_again = has_reconnected or one.client_status in (COMPLETE, FAILED)
        if (
            sees_reconnects
            and is_known_again
            and one.modify_index > plan.snapshot_index
        ):
            return True
        return is_on_returned_node(state, one)

    def is_given_up_in_vain(id_: str) -> bool:
        one = state.allocations.get(id_)
        if one is None or one.is_server_terminal or not has_returned(one):
            return False
        runs_on = not (one.is_client_terminal or one.is_migrating)
        is_written_since = one.modify_index > plan.snapshot_index
        if id_ in stops:
            # The agent may have reported since that the work is finished, or has yet to stop.
            is_news = sees_reconnects and is_written_since
            return stops[id_].is_lost and (runs_on or is_news)
        # The plan has no stop for the allocation, so the planner saw it as lost or unknown. If the
        # allocation has ended or was marked since, the replacement would repeat finished work, or
        # run beside the allocation.
        was_unknown = bool(one.alloc_states)
        return was_unknown and (runs_on or is_written_since)

    stop_ids = [id_ for id_ in stops if stops[id_].is_lost and is_given_up_in_vain(id_)]
    placement_ids = [
        placement.id
        for placement in plan.placements
        if placement.previous_allocation
        and is_given_up_in_vain(placement.previous_allocation)
    ]
    return stop_ids + placement_ids


class _Check:
    """Decides which parts of a plan are applied.

    `dropped` has the ids that the scheduler must plan again. Parts that are no longer
    needed, such as the stop of a stopped allocation, are simply left out of `stops`,
    `updates` and `annotations`. `missed_count` counts the updates that are left out because their
    allocation has ended: the new job version may have to replace that allocation.
    """

    def __init__(self, state: State, plan: Plan, at_ns: int) -> None:
        self._state = state
        self._snapshot_index = plan.snapshot_index
        self._returned = ReturnedNodes(state, at_ns)
        self._checks_changes = state.version >= LATE_DECISIONS_VERSION
        self._holds_ports = state.version >= HELD_PORTS_VERSION
        self._has_devices = state.version >= DEVICES_VERSION
        self.job = (
            None if plan.version is None else state.job_versions.get(plan.version)
        )
        self.dropped: dict[str, None] = {}
        self.rejected: dict[NodeKey, str] = {}
        stops = {stop.id: stop for stop in plan.stops if self._is_to_stop(stop)}
        updates = {part.id: part for part in plan.updates if self._is_to_update(part)}
        self.stops = list(stops.values())
        self.updates = [part for id_, part in updates.items() if id_ not in stops]
        self.missed_count = 0
        if self._checks_changes:
            self.missed_count = len({part.id for part in plan.updates} - updates.keys())
        self.annotations = [part for part in plan.annotations if self._runs(part)]
        self.placements = list(plan.placements)
        is_wanted = self._is_wanted(plan)
        latest = state.job(plan.job_key)
        is_latest = latest is not None and version_key(latest) == plan.version
        known: set[str] = set()
        for placement in plan.placements:
            # Start a copy beside its original only for the job's latest version: a newer
            # version may forbid running both.
            is_allowed = is_wanted and (is_latest or not placement.beside)
            if is_allowed and placement.job_version is not None:
                is_allowed = self.earlier_job(placement) is not None
            if not is_allowed or not self._is_new(placement, known):
                self.dropped[placement.id] = None
            known |= {placement.id, placement.previous_allocation} - {""}
        if not is_wanted:
            self.dropped.update(dict.fromkeys(part.id for part in self.updates))

    def earlier_job(self, placement: Placement) -> Job | None:
        """Return the earlier job version that the placement names, `None` if it is gone."""
        assert self.job is not None, "without its job a placement is dropped"
        key = replace(version_key(self.job), version=placement.job_version)
        return self._state.job_versions.get(key)

    def _is_wanted(self, plan: Plan) -> bool:
        """Say whether the plan's job has been neither stopped nor purged.

        The answer is also `False` if the plan names no job version, or one that is no longer
        stored.
        """
        if plan.version is None or self.job is None:
            return False
        job = self._state.job(plan.job_key)
        return (
            job is not None
            and not job.stop
            and plan.version.job_key == plan.job_key
            and job.create_index == plan.version.create_index
        )

    def _is_to_stop(self, stop: Stop) -> bool:
        """Say whether the stop is still needed.

        It is if the allocation is on the stop's node, and either is not yet told to stop, or is
        to be marked lost and is not client-terminal.
        """
        stored = self._state.allocations.get(stop.id)
        if stored is None or stored.node_key != stop.node_key:
            return False
        if stop.is_lost and not stored.is_client_terminal:
            return True
        return not stored.is_server_terminal

    def _is_to_update(self, update: InPlaceUpdate) -> bool:
        """Say whether the allocation is still on its node, and is live or completed batch work.

        Batch work that has finished since the plan gets the new version too. With the old
        version, the job's next evaluation would run that work again.
        """
        stored = self._state.allocations.get(update.id)
        if stored is None or stored.node_key != update.node_key:
            return False
        if not stored.is_terminal:
            return True
        if self._state.version < DONE_WORK_VERSION or stored.is_server_terminal:
            return False
        return stored.job_type.runs_to_completion and stored.client_status == COMPLETE

    def _runs(self, annotation: Annotation) -> bool:
        """Say whether the annotated allocation is still on its node, and not told to stop."""
        stored = self._state.allocations.get(annotation.id)
        return (
            stored is not None
            and not stored.is_server_terminal
            and stored.node_key == annotation.node_key
        )

    def _is_new(self, placement: Placement, known: set[str]) -> bool:
        """Say whether the placement's id is unused, and its predecessor is not replaced already.

        `known` has the ids of the plan's earlier placements and of their predecessors. A
        predecessor that the placement runs `beside` is allowed to have a replacement. A predecessor
        that is gone makes the answer false only if the placement is to take the predecessor's job
        version (`keeps_version`).
        """
        if placement.id in self._state.allocations or placement.id in known:
            return False
        if placement.previous_allocation in known:
            return False
        previous = self._state.allocations.get(placement.previous_allocation)
        if previous is None:
            return not placement.keeps_version
        return previous.id == placement.beside or not previous.next_allocation

    # Node by node

    def settle(self) -> None:
        """Drop all parts on each node that cannot take them, until the remaining parts fit.

        Dropping a placement also drops the stop that is paired with it, so another node may
        have less room than before. That is why the check repeats.
        """
        self._drop_dependents()
        is_settled = False
        while not is_settled:
            is_settled = True
            for key, parts in self._by_node():
                reason = self._shortcoming(key, parts)
                if reason:
                    self.rejected[key] = reason
                    self.dropped.update(dict.fromkeys(part.id for part in parts))
                    self._drop_dependents()
                    is_settled = False

    def _by_node(self) -> Iterable[tuple[NodeKey, list[Part]]]:
        """Return the parts that are not dropped, grouped by node and sorted by node key."""
        parts: defaultdict[NodeKey, list[Part]] = defaultdict(list)
        found: list[Part] = [*self.stops, *self.updates]
        found += [*self.annotations, *self.placements]
        for part in self.left(found):
            parts[part.node_key].append(part)
        return sorted(parts.items())

    def left[P: Stop | Placement | InPlaceUpdate | Annotation](
        self, parts: Iterable[P]
    ) -> list[P]:
        """Return those of the parts that are not dropped."""
        return [part for part in parts if part.id not in self.dropped]

    def _drop_dependents(self) -> None:
        """Drop the parts that must not be applied without a part that is dropped.

        A successor waits only for a predecessor that was told to stop, so without the stop both
        would run. The reverse does not hold: a migration stops even if its successor has no place.
        """
        self._drop_unpaired()
        if self._state.version < SUCCESSORS_VERSION:
            return
        dropped_count = 0
        while dropped_count < len(self.dropped):
            dropped_count = len(self.dropped)
            for stop_id, placement_id in self._successions:
                if stop_id in self.dropped:
                    self.dropped[placement_id] = None
            self._drop_unpaired()

    @cached_property
    def _successions(self) -> list[tuple[str, str]]:
        """Return pairs of ids: a stop that is still needed, and a placement that succeeds it.

        A placement is a successor if its `previous_allocation` is the stopped allocation, or if it
        has the same name. Names are not compared for a job that runs on every node, because its
        allocations have the same name on each node. There the stop and the placement are on one
        node, and so are dropped together.
        """
        by_predecessor: defaultdict[str, list[str]] = defaultdict(list)
        by_name: defaultdict[str, list[str]] = defaultdict(list)
        for placement in self.placements:
            by_predecessor[placement.previous_allocation].append(placement.id)
            by_name[placement.name].append(placement.id)
        pairs: list[tuple[str, str]] = []
        for stop in self.stops:
            stopped = self._state.allocations[stop.id]
            ids = by_predecessor[stop.id]
            if not stopped.job_type.runs_on_every_node:
                ids = ids + by_name[stopped.name]
            pairs += [(stop.id, id_) for id_ in ids]
        return pairs

    def _drop_unpaired(self) -> None:
        """Where a stop and a placement are paired by `only_with`, drop both if one is dropped."""
        for stop in self.stops:
            if stop.only_with and {stop.id, stop.only_with} & self.dropped.keys():
                self.dropped[stop.id] = None
                self.dropped[stop.only_with] = None

    def drop_everything(self) -> None:
        for _, parts in self._by_node():
            self.dropped.update(dict.fromkeys(part.id for part in parts))

    def _shortcoming(self, key: NodeKey, parts: list[Part]) -> str:
        """Return why the node cannot take its parts, `""` if it can.

        If the parts are only stops and annotations, they are always taken, even if the node is
        gone. Only a placement needs a node that is ready, eligible, not draining and not suspected.
        An external node counts as missing.
        """
        node = self._state.ordinary_nodes.get(key)
        kinds = set(map(type, parts))
        is_placed_on = Placement in kinds
        if not is_placed_on and InPlaceUpdate not in kinds:
            return ""
        if node is None:
            return NO_NODE
        if is_placed_on:
            reason = _refuse_placements(node)
            if reason or self._state.is_suspected(key):
                return reason or NODE_UNREACHABLE
            is_changed = (
                self._checks_changes and node.modify_index > self._snapshot_index
            )
            if is_changed and (reason := self._misfit(key, node, parts)):
                return reason
        shortfall = self._shortfall(node, key, parts)
        if not shortfall or not self._holds_ports:
            return shortfall
        # The node may be overfull only because some allocations are still stopping. That must
        # not block in-place updates that take nothing new, so check again without those
        # updates.
        others = [part for part in parts if not self._takes_the_same(part)]
        if len(others) == len(parts) or not fits_once_stopped(
            node, self._state.allocations_on(key)
        ):
            return shortfall
        return self._shortcoming(key, others)

    def _misfit(self, key: NodeKey, node: Node, parts: list[Part]) -> str:
        """Return why a node that was written since the plan must not get its placements, or `""`.

        Three things are checked: the node has left the datacenters or pool of a job that runs on
        every node; it has just returned without the address of a port; or it has just returned and
        is withheld from replacements. Before the plan, such a change would have prevented the
        placement. After the plan, it would have moved the allocation, or could not have happened.

        Other changes, such as a new value of an attribute that a constraint reads, leave a placed
        allocation where it is, so they need no check.
        """
        assert self.job is not None, "without its job a placement is dropped"
        if self.job.type.runs_on_every_node and not self.job.is_for(node):
            return NOT_TARGETED
        # Allocations are moved off an address that is gone only when their node returns from
        # silence, and not when it merely registers again.
        has_returned = self._returned.has_just_returned(key, node)
        for part in parts:
            if not isinstance(part, Placement):
                continue
            if has_returned and has_port_elsewhere(part.resources, node):
                return ADDRESS_GONE
            replaced_id = part.previous_allocation or part.lost_canary
            replaced = self._state.allocations.get(replaced_id)
            is_withheld = self._returned.withheld_from(replaced)
            if is_withheld and is_withheld(key, node):
                return JUST_RETURNED
        return ""

    def _takes_the_same(self, part: Part) -> bool:
        """Say whether the part is an in-place update that leaves the resources as they are."""
        if not isinstance(part, InPlaceUpdate):
            return False
        stored = self._state.allocations[part.id].allocated_resources
        return self._claim_of(part.resources) == self._claim_of(stored)

    def _claim_of(self, resources: AllocatedResources) -> Claim:
        claim = claim_of(resources)
        return claim if self._has_devices else replace(claim, devices=())

    def _shortfall(self, node: Node, key: NodeKey, parts: list[Part]) -> str:
        """Return the resource that the parts would exhaust, `""` if they fit.

        A placement on a device that is unhealthy or gone gives `DEVICE_UNHEALTHY`.
        """
        if not self._holds_ports:
            return self._shortfall_of_old_version(node, key, parts)
        freed: list[Allocation] = []
        taken: list[tuple[Claim, str, bool]] = []
        is_by_id = self._state.version >= DEVICE_IDS_VERSION
        for part in parts:
            if isinstance(part, Placement):
                claim = self._claim_of(part.resources)
                if claim.devices and not healthy_instances(node) >= set(claim.devices):
                    return DEVICE_UNHEALTHY
                taken.append((claim, part.previous_allocation, is_by_id))
            elif not isinstance(part, Annotation):
                freed.append(self._state.allocations[part.id])
                if isinstance(part, InPlaceUpdate):
                    # Do not compare devices by id here. If two allocations already share a
                    # device instance that was renamed, both may stay.
                    taken.append((self._claim_of(part.resources), part.id, False))
        room = Room(node, self._state.usage_of(key))
        if node.node_max_allocs and Placement in map(type, parts):
            freed_count = sum(map(takes_room, freed))
            if room.has_too_many(len(taken) - freed_count):
                return ALLOCATION_COUNT
        return shortfall_of_changes(room, freed, taken) or ""

    def _shortfall_of_old_version(
        self, node: Node, key: NodeKey, parts: list[Part]
    ) -> str:
        """Return the exhausted resource, or `""`, by the rules before `HELD_PORTS_VERSION`.

        By those rules a stop frees its ports at once. A port collision anywhere on the node
        counts, even one that the plan did not cause.
        """
        usage = self._state.usage_of(key)
        has_networks = usage.networked > 0
        for part in parts:
            for sign, resources in self._changes(part):
                claim = claim_of(resources)
                usage = usage.plus(claim, sign)
                has_networks = has_networks or bool(claim.networks)
        room = Room(node, usage)
        shortfall = room.shortfall() if has_networks else room.shortfall_of(0, 0, 0)
        return shortfall or ""

    def _changes(self, part: Part) -> Iterator[tuple[int, AllocatedResources]]:
        """Yield the resources that a part frees (-1) and takes (1)."""
        if isinstance(part, Stop | InPlaceUpdate):
            stored = self._state.allocations[part.id]
            if takes_room(stored):
                yield -1, stored.allocated_resources
        if isinstance(part, Placement | InPlaceUpdate):
            yield 1, part.resources


def _refuse_placements(node: Node) -> str:
    if node.status is not NodeStatus.READY:
        return NOT_READY
    if node.is_draining:
        return DRAINING
    if node.scheduling_eligibility != ELIGIBLE:
        return NOT_ELIGIBLE
    return ""


class _PlanEvents:
    """Builds the events for the parts that passed the check."""

    def __init__(
        self, state: State, check: _Check, command: ApplyPlan, index: int
    ) -> None:
        self._state = state
        self._check = check
        self._command = command
        self._plan = command.plan
        self._index = index
        self._at_ns = command.at_ns
        self._changed: dict[str, Allocation] = {}
        self._placed: list[Allocation] = []

    def carry_out(self, evaluation: Evaluation) -> tuple[list[Event], PlanResult]:
        """Return the events of the parts that are not dropped, and the result for the scheduler."""
        check = self._check
        stops = check.left(check.stops)
        updates = check.left(check.updates)
        changes: list[Stop | InPlaceUpdate | Annotation] = [*stops, *updates]
        for part in [*changes, *check.left(check.annotations)]:
            self._change(part)
        for placement in check.left(check.placements):
            self._place(placement)
        result = PlanResult(
            rejected=tuple(
                RejectedNode(key, reason)
                for key, reason in sorted(check.rejected.items())
            ),
            dropped=tuple(sorted(check.dropped)),
            refresh_index=self._refresh_index(),
            placed_count=len(self._placed),
            stopped_count=len(stops),
            updated_count=len(updates),
            missed_count=check.missed_count,
        )
        return self._events(evaluation), result

    def _refresh_index(self) -> int:
        """Return the index that the scheduler must see before it plans again, 0 if it need not."""
        if not self._check.dropped:
            return 0
        indexes = self._state.indexes
        return max(self._index, indexes[NODES], indexes[ALLOCATIONS])

    def _events(self, evaluation: Evaluation) -> list[Event]:
        """Return the events of the allocations, the deployment and the evaluations.

        Only a plan of which nothing was dropped or missed can complete its deployment or its
        evaluation. An evaluation that is not completed gets a new `modify_index`, unless nothing
        else is written.
        """
        events: list[Event] = [
            AllocationUpdated(item) for item in self._changed.values()
        ]
        events += [AllocationPlaced(item) for item in self._placed]
        rollout = self._plan.rollout
        is_whole = not (self._check.dropped or self._check.missed_count)
        is_void = self._plan.is_all_at_once and bool(self._check.dropped)
        if rollout is not None and not is_void:
            rollout = replace(rollout, is_complete=rollout.is_complete and is_whole)
            stopped_ids = {stop.id for stop in self._check.stops}
            events += decide_rollout(
                self._state, rollout, stopped_ids, self._index, self._at_ns
            )
        events = with_counters(self._state, events, self._index, self._at_ns)
        events += decide_no_longer_unknown(
            self._state, self._changed, self._index, self._at_ns
        )
        made = [
            EvaluationCreated(created_evaluation(sent, self._index, self._at_ns))
            for sent in self._command.evaluations
            if sent.id not in self._state.evaluations
        ]
        completed = self._command.completed
        if is_whole and completed is not None:
            change = EvaluationChange(completed, evaluation.modify_index)
            ended = decide_evaluation_changed(
                self._state, change, self._index, self._at_ns
            )
            return [*events, *made, *ended]
        if not events and not made:
            return []
        # A later evaluation of the job waits until this index has been seen.
        seen = replace(
            evaluation,
            modify_index=self._index,
            modify_time=max(self._at_ns, evaluation.create_time + 1),
        )
        return [*events, *made, EvaluationUpdated(seen)]

    def _change(self, part: Stop | InPlaceUpdate | Annotation) -> None:
        stored = self._state.allocations[part.id]
        match part:
            case Stop():
                written = _stopped(stored, part)
            case InPlaceUpdate():
                written = self._updated(stored, part)
            case Annotation():
                written = replace(stored, followup_eval_id=part.followup_eval_id)
            case _:
                assert_never(part)
        self._changed[part.id] = replace(
            written,
            modify_index=self._index,
            alloc_modify_index=self._index,
            modify_time=self._at_ns,
        )

    def _updated(self, stored: Allocation, update: InPlaceUpdate) -> Allocation:
        job = self._job()
        deployment_id = self._deployment_id(stored.task_group)
        if deployment_id and deployment_id != stored.deployment_id:
            # The allocation joins a new deployment, so its agent judges its health again.
            stored = replace(
                stored,
                deployment_id=deployment_id,
                deployment_status=None,
                was_healthy=health_to_remember(stored),
            )
        return replace(
            stored,
            eval_id=self._plan.eval_id,
            job_priority=job.priority,
            job_version=job.version,
            job_create_index=job.create_index,
            job_modify_index=job.job_modify_index,
            allocated_resources=update.resources,
        )

    def _place(self, placement: Placement) -> None:
        """Build the placement's allocation, as a rule with the plan's job version and deployment.

        With `keeps_version` it gets those of its predecessor instead. With `job_version` it
        runs that earlier version, outside of any deployment.
        """
        job = self._job()
        deployment_id = self._deployment_id(placement.task_group)
        if placement.keeps_version:
            previous = self._state.allocations[placement.previous_allocation]
            job = self._state.job_of(previous) or job
            deployment_id = previous.deployment_id
        elif placement.job_version is not None:
            job = self._check.earlier_job(placement) or job
            deployment_id = ""
        status = None
        if placement.is_canary:
            status = DeploymentStatus(canary=True, modify_index=self._index)
        node = self._state.nodes[placement.node_key]
        self._placed.append(
            Allocation(
                id=placement.id,
                namespace=job.namespace,
                job_id=job.id,
                job_type=job.type,
                job_priority=job.priority,
                job_version=job.version,
                job_create_index=job.create_index,
                job_modify_index=job.job_modify_index,
                eval_id=self._plan.eval_id,
                name=placement.name,
                task_group=placement.task_group,
                node_key=placement.node_key,
                node_id=node.id,
                node_name=node.name,
                allocated_resources=placement.resources,
                metrics=placement.metrics,
                previous_allocation=placement.previous_allocation,
                reschedule_tracker=placement.reschedule_tracker,
                deployment_id=deployment_id,
                deployment_status=status,
                create_time=self._at_ns,
                modify_time=self._at_ns,
                create_index=self._index,
                modify_index=self._index,
                alloc_modify_index=self._index,
            )
        )
        self._link_back(placement)

    def _link_back(self, placement: Placement) -> None:
        """Set `next_allocation` to the placement's id in the allocations that it replaces.

        Those are the allocation that the placement runs `beside`, and its predecessor unless the
        predecessor has reconnected. Their `alloc_modify_index` stays, so that their agents do not
        fetch them again, unless an agent has yet to learn of the stop (`is_kept_for_node`).
        """
        for id_ in filter(None, (placement.previous_allocation, placement.beside)):
            previous = self._changed.get(id_) or self._state.allocations.get(id_)
            # Skip a predecessor that has reconnected since the plan was made: the scheduler may
            # yet keep it, and stop the replacement.
            if previous and (id_ == placement.beside or not previous.is_reconnected):
                if is_kept_for_node(self._state, previous):
                    previous = replace(previous, alloc_modify_index=self._index)
                self._changed[id_] = replace(
                    previous, next_allocation=placement.id, modify_index=self._index
                )

    def _deployment_id(self, group_name: str) -> str:
        """Return the id of the plan's deployment if it is active and has the group, else `""`."""
        if self._plan.rollout is None:
            return ""
        deployment = self._plan.rollout.deployment
        takes_part = deployment.is_active and group_name in deployment.task_groups
        return deployment.id if takes_part else ""

    def _job(self) -> Job:
        job = self._check.job
        assert job is not None, "without its job a placement is dropped"
        return job


def _stopped(stored: Allocation, stop: Stop) -> Allocation:
    is_lost = stop.is_lost and not stored.is_client_terminal
    return replace(
        stored,
        desired_status=stored.desired_status if stored.is_server_terminal else STOP,
        desired_description=stop.description,
        client_status=LOST if is_lost else stored.client_status,
    )
