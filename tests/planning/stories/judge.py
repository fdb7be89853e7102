"""Checks the promises of `docs/reference/scheduling.md`, with their exceptions, in a `World`.

The judge reads the records that the API shows, and what the agents really run. It must call no
rule of `planning/` or `fsm/`: a wrong rule would then judge itself.
"""

from dataclasses import dataclass, field, replace
from enum import StrEnum
from itertools import pairwise

from nodestate.model.allocation import StopReason
from nodestate.model.command import (
    ApplyPlan,
    CompleteDrains,
    EvaluateJob,
    MarkAllocations,
)
from nodestate.model.event import (
    AllocationChanged,
    AllocationReported,
    NodeDrainUpdated,
)
from tests.planning.clusters import JOB
from tests.planning.rolling import home
from tests.planning.stories.world import (
    DISK_SILENCE_NS,
    NODE_NAMES,
    SYSTEM_JOB,
    Machine,
    Task,
    is_canary,
    is_known_as_dead,
    label,
    revision_of,
)
from tests.planning.works import SECOND_NS

RETURN_WAIT_S = 30
"""How long a node that has just returned is not given the allocations of other silent nodes."""
GAP_S = 135


class Promise(StrEnum):
    ONCE = "no number runs twice"
    COUNT = "with room, the count is reached"
    NO_SURPLUS = "no more than the count runs"
    STAYS_FINISHED = "finished batch work stays finished"
    GETS_FINISHED = "batch work gets finished"
    STAYS_AWAY = "a number that was scaled away stays away"
    DISK = "a sticky instance finds its disk"
    AT_REST = "planning again at rest changes nothing"
    PURGED = "a purged job's work ends"
    CANARY = "a promoted canary stays"
    SENT_AWAY = "work that was sent away stays away"
    WHOLE_DISK = "a replacement starts on the whole disk"
    HANDED_OVER = "no node goes with a disk that is still needed"
    DRAINED = "a drain waits for nothing that is not needed"
    RUNS_ON = "a drain stops no allocation whose disk has nowhere to go"
    SYSTEM_LAST = "a system job stops after the disks have left"
    SYSTEM = "a system job runs once on each open node"
    DEPLOYED = "a deployment succeeds if all is healthy"


class BrokenPromiseError(Exception):
    """The scheduler broke a promise. The arguments are the `Promise`, and what was seen."""


@dataclass
class Referee:
    """Watches a story as it is played, and judges the promises that depend on its past."""

    instances: dict[int, tuple[str, ...]] = field(default_factory=dict)
    """Maps each instance number to the ids of the allocations that hold its data.

    Those are the allocations that ran the instance last.
    """
    scaled_away: frozenset[int] = frozenset()
    canary_ids: tuple[str, ...] = ()
    """The canaries that ran on a node that the servers heard, when the world last came to rest."""
    sent_away: frozenset[str] = frozenset()
    """The allocations that an `alloc stop` or an operator's drain has told to leave."""
    paced: frozenset[str] = frozenset()
    """The allocations whose last mark is a drain's, from before its deadline."""
    heard_dead: frozenset[str] = frozenset()
    """The allocations that were reported as running, with a task that had ended."""

    def fork(self):
        return replace(self, instances=self.instances.copy())

    def see_entry(self, world, command, events):
        for one in (x.allocation for x in events if isinstance(x, AllocationReported)):
            # The replacement of work that was sent away may be placed already.
            is_wanted = one.client_status == "running" and not one.is_migrating
            if is_wanted and is_known_as_dead(one):
                self.heard_dead |= {one.id}
        if world.state.draining_keys:
            self.sent_away |= {
                one.id
                for one in world.state.allocations.values()
                if one.is_migrating
                and not (one.is_terminal or one.needs_room)
                and world.is_drained_by_operator(home(one))
            }
        changed = [x.allocation for x in events if isinstance(x, AllocationChanged)]
        if isinstance(command, MarkAllocations):
            ids = {one.id for one in changed}
            self.paced = self.paced | ids if command.is_paced else self.paced - ids
            for one in changed if command.is_drain else ():
                self._check_drained(world, one)
        if isinstance(command, ApplyPlan):
            for one in changed:
                self._check_runs_on(world, one)
        if isinstance(command, CompleteDrains):
            for node in (x.node for x in events if isinstance(x, NodeDrainUpdated)):
                number = int(node.name.removeprefix("node-"))
                is_awaited = any(hold.wait for hold in node.holds or ())
                if not (is_awaited or node.events[-1].details):  # the deadline's note
                    self._check_handed_over(world, number, "'s drain is complete")

    def _check_drained(self, world, one):
        """Check an allocation that a drain has just told to leave, unless its deadline has passed."""
        number = home(one)
        if not (world.scene.migrates and _is_held_back(world, one)):
            return
        if any(hold.wait for hold in world.node(number).holds or ()):
            return  # the disks wait for the node's boot
        needed = self.needed_disks(world, number)
        if one.job_key == SYSTEM_JOB and needed:
            raise BrokenPromiseError(
                Promise.SYSTEM_LAST, f"{label(one)} leaves before {label(needed[0])}"
            )
        is_running = world.tasks.get(one.id) is Task.RUNS
        if is_running and one in needed and not _has_receiver(world, number):
            raise BrokenPromiseError(Promise.RUNS_ON, f"{label(one)} is stopped")

    def _check_runs_on(self, world, one):
        """Check that a plan stops a holder that a drain has marked only to place its successor."""
        is_homeless = one.was_stopped_for(StopReason.MIGRATING) and one.is_unreplaced
        if not (world.scene.migrates and is_homeless and one.id in self.paced):
            return
        self.paced -= {one.id}
        is_running = world.tasks.get(one.id) is Task.RUNS and _is_held_back(world, one)
        if is_running and one in self.needed_disks(world, home(one)):
            raise BrokenPromiseError(Promise.RUNS_ON, f"{label(one)} finds no room")

    def see_shutdown(self, world, number):
        """Check that a machine which goes for good has handed over what another can take.

        Until its drain is over, it waits for room too.
        """
        is_cancelled = world.node(number).last_drain.status == "canceled"
        if world.machines[number] is not Machine.LEAVING or is_cancelled:
            return
        if world.node(number).drain or _has_receiver(world, number):
            self._check_handed_over(world, number, " shuts down for good")

    def _check_handed_over(self, world, number, what):
        for old in self.needed_disks(world, number):
            raise BrokenPromiseError(
                Promise.HANDED_OVER,
                f"{NODE_NAMES[number]}{what}, but {label(old)} has the data",
            )

    def needed_disks(self, world, number):
        """Return the allocations on a node whose `migrate` disk no other node has yet."""
        if not world.scene.migrates or world.job.stop:
            return []
        wanted = _numbers(world.live())
        excused = _excused_numbers(world) if world.scene.is_batch else ()
        needed = []
        for index in self.instances.keys() - set(excused):
            disks = self._disks(world, index)
            latest = [one for one in disks if not one.is_terminal] or disks[-1:]
            is_wanted = index in wanted or len(wanted) < world.count
            is_here = all(home(one) == number for one in latest)
            if is_wanted and is_here and self._has_other_node(world, number, index):
                needed += latest
        return needed

    def _has_other_node(self, world, number, index):
        """Say whether a node other than `number` meets the constraints of an instance."""
        numbers = range(len(world.machines))
        others = {one for one in numbers if one != number and world.node(one)}
        if world.scene.is_apart:
            for other in self.instances.keys() - {index}:
                disks = self._disks(world, other)
                others -= {home(x) for x in disks if x.client_status != "failed"}
        return bool(others)

    def see_plan(self, world, plan, *, is_stale):
        for placement in plan.placements:
            new = world.state.allocations.get(placement.id)
            if new is None or is_canary(new) or new.job_key != JOB:
                continue
            # A plan cannot know of an event that came after it.
            count = (
                world.state.job_of(new).task_groups[0].count
                if is_stale
                else world.count
            )
            if new.index in self.scaled_away and new.index >= count:
                raise BrokenPromiseError(Promise.STAYS_AWAY, f"{label(new)} is placed")
            if world.scene.is_sticky and not is_stale:
                self._check_disk(world, new)
                self._check_displaced_disks(world, new)
            if world.scene.migrates and not is_stale:
                self._check_receiver(world, new)

    def _check_receiver(self, world, new):
        """Check that a replacement goes where its disk can follow.

        It need not if no such node has room, unless a drain of the disk's node holds it back.
        """
        for old in self._disks(world, new.index)[-1:]:
            number = home(old)
            if number == home(new) or world.can_copy(number, home(new)):
                continue
            is_bound = _has_receiver(world, number) or _is_held_back(world, old)
            if is_bound and world.is_heard(old):
                raise BrokenPromiseError(
                    Promise.WHOLE_DISK,
                    f"{label(new)} is placed, and cannot get the data of {label(old)}",
                )

    def _disks(self, world, number):
        """Return the allocations with an instance's data; none if its batch work has finished."""
        ids = self.instances.get(number, ())
        if world.scene.is_batch and any(
            world.tasks[id_] is Task.FINISHED for id_ in ids
        ):
            return []
        return [world.state.allocations[id_] for id_ in ids]

    def _check_disk(self, world, new):
        """Check that a replacement stays on the node with its data, and gets that data.

        It must stay only if the node is eligible and has room, or if the work waits for the node to
        boot.
        """
        disks = self._disks(world, new.index)
        previous = world.state.allocations.get(new.previous_allocation)
        while previous and previous.id not in world.tasks:
            previous = world.state.allocations.get(previous.previous_allocation)
        # After a disconnect an instance may have two copies, and either may be the one that goes
        # on.
        for old in [previous] if previous in disks else disks:
            if _is_left_behind(world, old, new):
                continue
            if home(old) == home(new) and old is not previous:
                raise BrokenPromiseError(
                    Promise.DISK,
                    f"{label(new)} does not name the allocation with its data",
                )
            must_stay = _has_room(world, home(old)) or _awaits_boot(world, old)
            if home(old) != home(new) and must_stay:
                raise BrokenPromiseError(
                    Promise.DISK,
                    f"{label(new)} is placed, but {label(old)} has the data",
                )

    def _check_displaced_disks(self, world, new):
        """Check that no new number displaces a service's instance that still has its disk.

        Such an instance keeps its number, even one beyond the count.
        """
        wanted = _numbers(world.live())
        if (
            world.scene.is_batch
            or new.index in self.instances
            or len(wanted) < world.count
        ):
            return
        for number in sorted(self.instances.keys() - wanted):
            for old in self._disks(world, number):
                if home(old) == home(new) or _has_room(world, home(old)):
                    raise BrokenPromiseError(
                        Promise.DISK,
                        f"{label(new)} is placed instead of {label(old)}, which has data",
                    )

    def see_start(self, world, new, source):
        """Judge the start of a task; `source` is the allocation whose `migrate` disk it has got."""
        is_restart = new.id in world.tasks
        if is_restart and new.id in self.sent_away:
            raise BrokenPromiseError(Promise.SENT_AWAY, f"{label(new)} starts again")
        if new.job_key != JOB:
            return
        if world.scene.migrates and not is_restart:
            self._check_copy(world, new, source)
        for old in world.allocations():
            # What a restart runs beside was judged at the first start.
            if is_restart or old.name != new.name or is_canary(new) or is_canary(old):
                continue
            task = world.tasks.get(old.id)
            if task is Task.RUNS and not _may_overlap(world, old, new):
                raise BrokenPromiseError(
                    Promise.ONCE, f"{label(new)} starts while {label(old)} runs"
                )
            # Any new version runs finished work again. So may the silence of the work's node.
            is_done = task is Task.FINISHED and (
                old.client_status == "complete" or old.id in self.heard_dead
            )
            if world.scene.is_batch and is_done and old.version_key == new.version_key:
                raise BrokenPromiseError(
                    Promise.STAYS_FINISHED,
                    f"{label(new)} starts, but {label(old)} has finished",
                )
        if not is_canary(new) and new.job_create_index == world.job.create_index:
            ids = self.instances.get(new.index, ())
            others = (id_ for id_ in ids if source is None or id_ != source.id)
            self.instances[new.index] = (*others, new.id)

    def _check_copy(self, world, new, source):
        disks = self._disks(world, new.index)
        if source in disks:
            return
        for old in disks[-1:]:
            number = home(old)
            can_come = (
                world.machines[number] is not Machine.PURGED
                and world.unheard_ns(number) < DISK_SILENCE_NS
                and world.can_copy(number, home(new))
            )
            if can_come and not _is_left_behind(world, old, new):
                raise BrokenPromiseError(
                    Promise.WHOLE_DISK,
                    f"{label(new)} starts without the data of {label(old)}",
                )

    def see_rest(self, world):
        self.sent_away = frozenset(
            id_
            for id_ in self.sent_away
            if not world.state.allocations[id_].is_terminal
        )
        for one in map(world.state.allocations.get, self.sent_away):
            if world.is_heard(one):
                raise BrokenPromiseError(Promise.SENT_AWAY, f"{label(one)} stays")
        self._check_promotion(world)
        self.canary_ids = tuple(one.id for one in _serving(world) if is_canary(one))
        started = [
            x
            for x in world.allocations()
            if x.id in world.tasks and not (x.is_terminal or is_canary(x))
        ]
        for number in _numbers(started):
            self.instances[number] = tuple(x.id for x in started if x.index == number)
        # The manual leaves some choice of which numbers a scale-down removes. The choice counts as
        # made once the other numbers fill the count.
        count = _wanted_count(world)
        wanted = _numbers(world.live())
        if len(wanted) >= count:
            self.scaled_away |= self.instances.keys() - wanted
            self.instances = {
                n: ids for n, ids in self.instances.items() if n in wanted
            }
        self.scaled_away -= set(range(count))
        # A node that returns takes back as many instances as the service lacks, whatever their
        # numbers.
        if not world.scene.is_batch:
            self.scaled_away -= _numbers(x for x in world.live() if x.is_reconnected)

    def _check_promotion(self, world):
        for one in map(world.state.allocations.get, self.canary_ids):
            is_promoted = not is_canary(one) and one.job_version == world.job.version
            is_left_alone = world.is_heard(one) and not (
                one.is_migrating or world.job.stop
            )
            if is_promoted and is_left_alone and world.tasks[one.id] is Task.KILLED:
                raise BrokenPromiseError(Promise.CANARY, f"{label(one)} is stopped")


def _is_left_behind(world, old, new):
    """Say whether `new` begins its instance afresh, without the disk of `old`."""
    # A new version of a batch job runs work that had ended again, with an empty disk.
    is_rerun = world.scene.is_batch and old.job_version < new.job_version
    if is_rerun and world.tasks[old.id] is Task.FAILED:
        return True
    later = (x for x in world.state.versions_of(JOB) if x.version > old.job_version)
    was_stopped = any(one.stop for one in later)
    return was_stopped or _was_scaled_away_and_back(world, old)


def _is_held_back(world, old):
    """Say whether a drain keeps the allocation's work from starting without its disk."""
    drain = world.node(home(old)).drain_strategy if world.is_heard(old) else None
    return bool(drain) and world.now_ns < drain.force_deadline.ns


def _was_scaled_away_and_back(world, old):
    """Say whether a scale-down stopped the allocation, and the count has risen since.

    After such a scale-up, its instance is a new one.
    """
    versions = world.state.versions_of(JOB)[::-1]
    return old.desired_description == StopReason.NOT_NEEDED and any(
        after.version > old.job_version
        and after.job_modify_index < old.alloc_modify_index
        and after.task_groups[0].count < min(before.task_groups[0].count, world.count)
        for before, after in pairwise(versions)
    )


def _may_overlap(world, old, new):
    """Say whether a replacement may start while the allocation `old` still runs.

    Nothing waits for a silent node, and a stateless service waits for no lost allocation. But with
    `stop_on_client_after`, every replacement waits. An original that has returned runs beside its
    replacement until the scheduler stops one of them. But no plan may replace it after its return.
    """
    if world.scene.stops_when_cut_off:
        return False
    if not world.is_heard(old) or old.client_status == "unknown":
        return True
    is_stateless = not (world.scene.is_batch or world.scene.is_sticky)
    has_returned = old.is_reconnected or old.was_stopped_for(StopReason.RECONNECTED)
    if has_returned and (is_stateless or world.scene.may_disconnect):
        return new.previous_allocation != old.id or new.create_index < old.modify_index
    return old.client_status == "lost" and is_stateless


def check_rest(world):
    """Judge a world at rest, and also the future of a copy in which nothing more goes wrong."""
    _check_purged_work(world)
    _check_surplus(world)
    _check_system_job(world)
    _check_drains(world)
    future = world.fork()
    future.ask(EvaluateJob)
    before, after = _orders(world), _orders(future.settle())
    changed = [
        label(one)
        for one in future.allocations()
        if before.get(one.id) != after.get(one.id) and not _comes_by_itself(world, one)
    ]
    if changed:
        raise BrokenPromiseError(
            Promise.AT_REST, f"job eval changes {', '.join(changed)}"
        )
    if world.job.stop:
        return
    if world.scene.is_batch:
        _check_work_gets_finished(world.fork())
    else:
        _check_count(world)
        _check_deployment(world)


def _comes_by_itself(world, new):
    """Say whether the allocation that a `job eval` placed would have come later anyway.

    The work of a silent node does not go to a node that has just returned, for `RETURN_WAIT_S`.
    Purging the silent node need not end that wait.
    """
    lost = world.state.allocations.get(new.previous_allocation)
    silence = world.state.silences.get(new.node_key)
    is_placed = new.id in world.state.allocations
    if is_placed or not (lost and silence) or world.node(home(lost)) is not None:
        return False
    wait_s = RETURN_WAIT_S - (world.now_ns - silence.returned_ns) // SECOND_NS
    later = world.fork().pass_time(wait_s).rest()
    return wait_s > 0 and later.state.allocations[lost.id].next_allocation != ""


def _orders(world):
    return {
        one.id: (one.desired_status, one.job_version) for one in world.allocations()
    }


def _check_purged_work(world):
    for one in world.live():
        if one.job_create_index != world.job.create_index:
            raise BrokenPromiseError(Promise.PURGED, f"{label(one)} is still wanted")


def _check_system_job(world):
    homes = [home(one) for one in world.running(SYSTEM_JOB)]
    for number, name in enumerate(NODE_NAMES[: len(world.machines)]):
        count = homes.count(number)
        if world.scene.has_system_job and _is_open(world, number) and count != 1:
            raise BrokenPromiseError(Promise.SYSTEM, f"it runs {count} times on {name}")


def _check_drains(world):
    for number, name in enumerate(NODE_NAMES[: len(world.machines)]):
        node = world.node(number)
        is_empty = all(one.is_client_terminal for one in world.on(number))
        if not (node and node.drain):
            continue
        needed = world.referee.needed_disks(world, number)
        if is_empty and not (needed or _awaits_silent_disk(world, number)):
            raise BrokenPromiseError(Promise.DRAINED, f"{name} is still draining")
        for one in needed:
            has_failed = one.client_status == "failed" and not one.next_allocation
            if has_failed and world.is_heard(one) and _has_receiver(world, number):
                raise BrokenPromiseError(
                    Promise.DRAINED, f"{name} waits, and {label(one)} is not replaced"
                )
        is_idle = all(one.is_terminal for one in world.allocations()) and all(
            one.is_terminal for one in world.state.evaluations.values()
        )
        if needed and is_idle and world.is_heard(needed[0]):
            raise BrokenPromiseError(
                Promise.DRAINED, f"{name} waits for a copy that nothing will begin"
            )


def _awaits_silent_disk(world, number):
    """Say whether a replacement of batch work has been placed, and waits for a silent node's disk.

    The work may have finished there since, but the servers cannot know that.
    """
    if not (world.scene.migrates and world.scene.is_batch):
        return False
    waiting = (one for one in world.live() if one.id not in world.tasks)
    previous = (world.state.allocations.get(x.previous_allocation) for x in waiting)
    return any(
        one
        and home(one) == number
        and not (world.is_heard(one) or is_known_as_dead(one))
        for one in previous
    )


def _check_surplus(world):
    serving = [one for one in _serving(world) if not is_canary(one)]
    seen = f"there run {', '.join(map(label, serving))}"
    if len(_numbers(serving)) < len(serving):
        raise BrokenPromiseError(Promise.ONCE, seen)
    if len(serving) > _wanted_count(world):
        raise BrokenPromiseError(Promise.NO_SURPLUS, seen)


def _check_count(world):
    """Check that a service reaches its count, at the latest after `GAP_S`.

    Reschedule delays, nodes that have just returned, and the wait for a silent node's disk excuse a
    gap for that long.
    """
    if _lacks_instances(world) and _lacks_instances(
        later := world.fork().pass_time(GAP_S).rest()
    ):
        serving = ", ".join(map(label, _serving(later))) or "nothing"
        raise BrokenPromiseError(
            Promise.COUNT, f"the count is {world.count}, and there runs {serving}"
        )


def _lacks_instances(world):
    numbers = _numbers(_serving(world)) | _excused_numbers(world)
    return (
        len(numbers) < world.count
        and _has_any_room(world)
        and not _awaits_operator(world)
    )


def _awaits_operator(world):
    """Say whether a deployment excuses the missing instances.

    New instances wait for the canary's promotion, and after a failed deployment none need come.
    """
    if not world.scene.has_canary:
        return False
    group = world.deployment.task_groups["g"]
    if world.deployment.status == "failed":
        return True
    present = _numbers(_serving(world)) | _excused_numbers(world)
    lacks_only_new = all(
        _was_scaled_away_and_back(world, world.state.allocations[id_])
        for number in world.referee.instances.keys() - present
        for id_ in world.referee.instances[number]
    )
    return group.desired_canaries > 0 and not group.promoted and lacks_only_new


def _excused_numbers(world):
    """Return the instance numbers that the manual allows not to run, although a node has room."""
    scene = world.scene
    excused = []
    for one in world.allocations():
        is_instance = one.id in world.referee.instances.get(one.index, ())
        awaits_boot = _awaits_boot(world, one) and not one.is_server_terminal
        needs_attempt = one.is_unknown or (
            one.client_status == "failed" and is_instance
        )
        # A failed deployment reschedules none of its allocations.
        deployment = world.state.deployments.get(one.deployment_id)
        has_attempt = scene.has_attempts and not (
            deployment and deployment.status == "failed"
        )
        # Without attempts, batch work that is moved at a moment without room does not run again.
        is_moved_work = scene.is_batch and one.is_migrating and not one.next_allocation
        is_given_up = (needs_attempt or is_moved_work) and not has_attempt
        # In a doubt, only stateless services are replaced.
        node = world.node(home(one))
        is_doubted = bool(node and node.doubted_until) and not one.is_client_terminal
        awaits_return = is_doubted and (scene.is_batch or scene.is_sticky)
        # The room may be on a node that cannot receive the disk.
        is_mixed = scene.nomads_node is not None
        awaits_receiver = is_mixed and is_instance and _is_held_back(world, one)
        if awaits_boot or is_given_up or awaits_return or awaits_receiver:
            excused.append(one)
    return _numbers(excused)


def _awaits_boot(world, one):
    """Say whether the allocation waits for its node, which has shut down, to boot again.

    Sticky work waits until the node's hold ends or a drain moves it. Failed batch work does not
    wait, and neither does work that was lost in an earlier silence.
    """
    if world.scene.is_batch and one.client_status == "failed":
        return False
    node = world.node(home(one))
    if node is None or not any(hold.wait for hold in node.holds or ()):
        return False
    holds = [x.create_index for x in node.events if x.message == "Node hold placed"]
    is_lost = one.was_stopped_for(StopReason.NODE_DOWN)
    if is_lost and one.alloc_modify_index < max(holds, default=0):
        return False
    return world.scene.is_sticky and not one.is_migrating


def _check_deployment(world):
    current = [x for x in _serving(world) if x.job_version == world.job.version]
    is_all_well = len(_numbers(current)) == len(world.live()) == world.count
    if is_all_well and world.state.deployments and world.deployment.status == "running":
        status = world.fork().pass_time(3600).rest().deployment.status
        if status != "successful":
            raise BrokenPromiseError(
                Promise.DEPLOYED, f"an hour later its status is {status}"
            )


def _check_work_gets_finished(world):
    """Let all tasks finish, and check that each instance has run the job's current task.

    Only the instance numbers below the job's count are checked.
    """
    for _ in range(10):
        serving = _serving(world)
        world.tasks |= {one.id: Task.FINISHED for one in serving}
        finished = _numbers(
            one
            for one in world.allocations()
            if world.tasks.get(one.id) is Task.FINISHED
            and revision_of(world.state.job_of(one)) == revision_of(world.job)
        )
        owed = set(range(world.count)) - finished - _excused_numbers(world)
        if not owed:
            return
        if not _serving(world.rest()) and not _serving(world.pass_time(GAP_S).rest()):
            break
    if _has_any_room(world):
        raise BrokenPromiseError(
            Promise.GETS_FINISHED, f"[{min(owed)}] never finishes the present task"
        )


def _wanted_count(world):
    return 0 if world.job.stop else world.count


def _serving(world):
    return list(filter(world.is_heard, world.running()))


def _numbers(allocations):
    return {one.index for one in allocations if not is_canary(one)}


def _has_any_room(world):
    return any(_has_room(world, number) for number in range(len(world.machines)))


def _has_receiver(world, number):
    others = range(len(world.machines))
    return any(world.can_copy(number, x) and _has_room(world, x) for x in others)


def _is_open(world, number):
    node = world.node(number)
    return node is not None and (
        (node.status, node.scheduling_eligibility) == ("ready", "eligible")
    )


def _has_room(world, number):
    work = [
        x for x in world.on(number) if x.job_key == JOB and not x.is_client_terminal
    ]
    return _is_open(world, number) and len(work) < world.scene.rooms[number]
