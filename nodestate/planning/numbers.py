"""Decides which instance numbers a group of a service or batch job keeps, as after a scale-down.

An instance's number is the index in its allocations' name, such as 3 in `web.app[3]`.
"""

from collections.abc import Iterable
from functools import cached_property
from math import inf
from operator import attrgetter

from nodestate.fsm.ends import is_work_over
from nodestate.fsm.shutdowns import WorkView, stays
from nodestate.model.allocation import (
    COMPLETE,
    FAILED,
    LOST,
    Allocation,
)
from nodestate.model.job import Job, JobType, TaskGroup
from nodestate.model.steps import STEP_RECORDS, Steps, filtered, mapped, ordered
from nodestate.planning.reconciled import (
    ReconcilerInput,
    VersionComparer,
    by_number,
)
from nodestate.planning.standings import Classified


def is_leaving(view: WorkView, one: Allocation) -> bool:
    """Say whether the allocation is marked to migrate, or its node's drain is going to mark it."""
    if one.is_migrating:
        return True
    node = view.node(one.node_key)
    return node is not None and node.is_draining and not stays(view, one)


class Places:
    """Decides which of a group's instances are kept, and which are stopped.

    Each instance, whether it runs, has failed or is gone, is a "claim" to one of the group's
    `count` places. The claims are ranked: the first `count` are kept (the winners), and the rest
    are stopped (the losers). Places that are left go to the lowest free instance numbers.

    Always keeping the numbers 0 to `count - 1` would be simpler, but would stop healthy services
    and repeat finished work.
    """

    def __init__(
        self, inputs: ReconcilerInput, job: Job, group: TaskGroup, sets: Classified
    ) -> None:
        self._inputs = inputs
        self._job = job
        self._group = group
        self._sets = sets
        self._numbers = range(group.count)
        self._steady_count = inputs.steady_in(group).total
        self._open_count = group.count - self._steady_count
        self._outgoing = {one.next_allocation: one for one in sets.outgoing}
        self._lost_ids = {one.id for one in sets.lost}

    def assign(
        self, allocations: list[Allocation], unreplaced: list[Allocation]
    ) -> Steps[list[Allocation]]:
        """Rank the instances, remove the losers from `sets`, and return the losers to stop.

        This also fills in `sets.gaps`, the numbers of the winners that need a new allocation.
        """
        sets = self._sets
        absent = [*unreplaced, *sets.vacated.values(), *sets.lost, *sets.away]
        if not absent and self._has_place_for_all():
            return []
        taken = yield from sets.taken()
        gone = yield from filtered(
            lambda one: (
                not one.next_allocation and one.index >= 0 and one.index not in taken
            ),
            absent,
        )
        gone_by_number = dict((yield from mapped(lambda one: (one.index, one), gone)))
        claims = [*sets.counted(), *gone_by_number.values()]
        away = yield from mapped(attrgetter("index"), sets.away)
        highest = max((0, *taken, *gone_by_number, *away))
        if len(claims) <= self._open_count and highest in self._numbers:
            sets.gaps = set(gone_by_number)
            return []
        if self._job.type.runs_to_completion:
            claims = yield from ordered(claims, _rank_in_batch)
            winners = yield from self._winners_of_batch(claims, taken, allocations)
        else:
            claims = yield from ordered(
                claims, lambda one: (self._rank_in_service(one), by_number(one))
            )
            winners = yield from self._winners_of_service(claims)
        won = set((yield from mapped(attrgetter("index"), winners)))
        sets.gaps = won - taken
        # An unknown allocation that is being replaced is stopped if its number has lost. On its
        # return it would otherwise displace a healthy instance, although its own machine may just
        # have booted.
        originals = yield from filtered(lambda one: one.index not in won, sets.away)
        # The worst are stopped first, since a large scale-down takes several plans.
        worst_first = claims[::-1] + originals
        by_id = dict((yield from mapped(lambda one: (one.id, one), worst_first)))
        winner_ids = set((yield from mapped(attrgetter("id"), winners)))
        losers = yield from filtered(
            lambda one: one.id not in winner_ids, list(by_id.values())
        )
        yield from sets.drop(losers)
        return (yield from filtered(self._needs_stop, losers))

    def _has_place_for_all(self) -> bool:
        """Say whether all instances are certain to be kept; this is cheaper than ranking them."""
        counted = self._sets.counted()
        return (
            self._job.type is JobType.SERVICE
            and len(counted) <= self._open_count
            and FAILED not in map(attrgetter("client_status"), counted)
        )

    def _needs_stop(self, loser: Allocation) -> bool:
        # A failed loser is stopped too, or it would take the next place that becomes free.
        return not loser.is_server_terminal and loser.client_status != COMPLETE

    def _winners_of_service(self, claims: list[Allocation]) -> Steps[list[Allocation]]:
        first, second = yield from _first_of_each_name(claims)
        winners: list[Allocation] = []
        for count, one in enumerate(first + second, 1):
            if count % STEP_RECORDS == 0:
                yield
            place = self._steady_count + len(winners)
            if place >= self._group.count:
                break
            if not self._is_called_off(one, place):
                winners.append(one)
        return winners

    def _is_called_off(self, claim: Allocation, place: int) -> bool:
        """Say whether an ended instance, whose number is beyond the count, must not be replaced.

        That is so if a later job version was stopped, or had a count too low to include `place`.
        Otherwise a scale-up, or a run after a stop, would revive the old number. The comments below
        give the exceptions for a lost allocation that may still run.
        """
        one = self._instance(claim)
        if not one.is_terminal or claim.index in self._numbers:
            return False
        view = self._inputs.view
        versions = view.versions_of(self._job.key)
        # Lost tasks run until `stop_on_client_after`, and a single writer relies on that wait.
        if (
            one.client_status == LOST
            and self._inputs.now_ns < self._inputs.stopped_at_ns(one)
        ):
            if one.index >= _count_in(view.job_of(one), one.task_group):
                return False  # this number had outlasted the scale-down
            if self._group.ephemeral_disk.sticky:
                # A number that stayed without its update looks like one that was scaled away.
                # To be safe, neither a stop nor a count of 0 ends the wait.
                name = one.task_group
                versions = [x for x in versions if not x.stop and _count_in(x, name)]
        return not _has_always_had(place, claim, versions)

    def _instance(self, claim: Allocation) -> Allocation:
        """Return the allocation by which a claim is judged, usually the claim itself.

        If the claim is a replacement that a drain started first, and it has ended, the result is
        the outgoing allocation that it was to replace.
        """
        return self._outgoing.get(claim.id, claim) if claim.is_terminal else claim

    def _rank_in_service(self, claim: Allocation) -> tuple[int, ...]:
        """Return the sort key of a service's instance, which puts the instances to keep first.

        The order is: staying, unknown, leaving its node, ended.
        """
        one = self._instance(claim)
        if one.is_terminal or one.id in self._lost_ids:
            # An instance that ended before a scale-down must not take the place of an instance that
            # has served since. The later instance has the disk that matters, and its replacement
            # may have to wait for its `stop_on_client_after`. The job version alone does not tell
            # them apart while an update waits.
            end = self._inputs.ran_until(one)
            outlasted = [x for x in self._scale_downs if x.was_submitted_by(*end)]
            has_failed = one.client_status == FAILED and not one.is_server_terminal
            return True, -len(outlasted), -one.job_version, has_failed
        if not self._group.on_disconnect.replace:
            # A later scale-up would start a second copy of a stopped unknown instance.
            return False, one.is_migrating
        # A leaving instance loses to one that stays: if a scale-down spared the leaving instance,
        # the drain would still stop it.
        return (
            False,
            is_leaving(self._inputs.view, one),
            one.is_unknown,
            one.is_migrating,
        )

    @cached_property
    def _scale_downs(self) -> list[Job]:
        """Return the job versions that lowered the count, or whose previous version is gone."""
        versions = self._inputs.view.versions_of(self._job.key)
        own = [one for one in versions if one.create_index == self._job.create_index]
        counts = {x.version: _count_in(x, self._group.name) for x in own}
        return [x for x in own if counts[x.version] < counts.get(x.version - 1, inf)]

    def _winners_of_batch(
        self, claims: list[Allocation], taken: set[int], allocations: list[Allocation]
    ) -> Steps[list[Allocation]]:
        """Return the instances that a batch group keeps, and set `sets.covered`.

        A number beyond the count stays only in place of a lower number that has finished. Each
        number may have its own share of the work, and the job must not end with a share undone.
        """
        versions = VersionComparer(self._job, self._inputs.view)
        done = yield from filtered(
            lambda one: self._has_finished(one) and not versions.needs_replacement(one),
            allocations,
        )
        done_ids = set((yield from mapped(attrgetter("id"), done)))
        first, _ = yield from _first_of_each_name(claims)
        within = yield from filtered(
            lambda one: (
                one.index in self._numbers
                and (one.index in taken or one.id not in done_ids)
            ),
            first,
        )
        beyond = yield from filtered(
            lambda one: one.index not in self._numbers and one.index in taken, first
        )
        finished = set((yield from mapped(attrgetter("index"), done)))
        finished -= set((yield from mapped(attrgetter("index"), within)))
        spare = sorted((x for x in finished if x in self._numbers), reverse=True)
        self._sets.covered = set(spare[: len(beyond)])
        return within + beyond[: len(spare)]

    def _has_finished(self, one: Allocation) -> bool:
        if one.is_server_terminal:  # killed tasks are reported as complete too
            return is_work_over(self._inputs.view, one)
        return one.client_status == COMPLETE and not self._inputs.has_ended_early(one)


def _rank_in_batch(one: Allocation) -> tuple[int, ...]:
    """Sort by instance number; within a number, finished work is first and failed work last."""
    is_unfinished = one.client_status != COMPLETE
    return one.index, is_unfinished, one.is_terminal, one.create_index, one.create_time


def _first_of_each_name(
    ranked: list[Allocation],
) -> Steps[tuple[list[Allocation], list[Allocation]]]:
    """Return the best claim of each name, and the other claims."""
    best: dict[str, Allocation] = {}
    others: list[Allocation] = []
    for count, one in enumerate(ranked, 1):
        if count % STEP_RECORDS == 0:
            yield
        if best.setdefault(one.name, one) is not one:
            others.append(one)
    return list(best.values()), others


def _has_always_had(place: int, ended: Allocation, versions: Iterable[Job]) -> bool:
    """Say whether all job versions newer than that of `ended` ran with a count above `place`."""
    return all(
        not later.stop and place < _count_in(later, ended.task_group)
        for later in versions
        if later.create_index == ended.job_create_index
        and later.version > ended.job_version
    )


def _count_in(version: Job | None, group_name: str) -> int:
    """Return a group's count in a version, 0 if there is no such group."""
    group = version.group(group_name) if version else None
    return group.count if group else 0
