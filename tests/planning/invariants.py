"""Checks the invariants of jobs and allocations: after every entry, and once all is at rest.

The checks see only the states before and after an entry, so they hold whoever plans or leads.
"""

from collections import Counter

from nodestate.fsm.capacity import room_left
from nodestate.model.command import CompleteDrains, MarkAllocations
from nodestate.model.job import JobType
from nodestate.model.node import NodeStatus


class Before:
    """A copy of a state's allocations, nodes and indexes from before an entry."""

    def __init__(self, state):
        self.allocations = dict(state.allocations)
        self.nodes = dict(state.nodes)
        self.indexes = dict(state.indexes)

    def check(self, state, command):
        """Assert the invariants of the state after the entry, and of the change from this copy."""
        for table, index in self.indexes.items():
            assert state.indexes[table] >= index
        for id_, one in state.allocations.items():
            old = self.allocations.get(id_)
            if old is None:
                self._check_new(one)
            else:
                check_change(old, one)
            assert one.create_index <= one.alloc_modify_index
            assert one.alloc_modify_index <= one.modify_index
        for node in state.nodes.values():
            assert node.drain == (node.drain_strategy is not None)
            assert not (node.drain and node.scheduling_eligibility == "eligible")
        if isinstance(command, MarkAllocations) and command.is_paced:
            check_pace(state, command)
        if isinstance(command, CompleteDrains):
            self._check_ended_drains(state, command)
        check_room(state)
        check_counts(state)
        check_links(state)

    def _check_new(self, one):
        home = self.nodes[one.node_key]
        assert home.status is NodeStatus.READY
        assert home.scheduling_eligibility == "eligible"

    def _check_ended_drains(self, state, command):
        """Assert that a completed drain leaves no running work on its node, with these exceptions.

        Work may still run if it is marked to migrate and the deadline cut the drain short. System
        jobs are marked last, and may still be stopping; a drain may also ignore them.
        """
        for drain in command.drains:
            old, node = self.nodes.get(drain.key), state.node(drain.key)
            if old is None or old.drain_strategy is None:
                continue
            if node is None or node.is_draining:
                continue
            strategy = old.drain_strategy
            is_cut_short = drain.deadline_reached or strategy.deadline < 0
            for one in state.allocations_on(drain.key):
                is_system = one.job_type is JobType.SYSTEM
                is_told = one.is_migrating and (is_cut_short or is_system)
                is_ignored = is_system and strategy.ignore_system_jobs
                assert one.is_terminal or is_told or is_ignored


def check_change(old, one):
    """Assert that an allocation's indexes never fall, and a stopped or ended one stays so."""
    assert one.create_index == old.create_index
    assert one.modify_index >= old.modify_index
    assert one.is_server_terminal or not old.is_server_terminal
    assert one.is_client_terminal or not old.is_client_terminal


def check_room(state):
    """Assert that the live allocations of each node fit on it, ports included."""
    for key, node in state.nodes.items():
        running = [one for one in state.allocations_on(key) if not one.is_terminal]
        assert room_left(node, running).shortfall() is None


def check_counts(state):
    """Assert that no group runs more than its count.

    System jobs, and jobs with a pending evaluation, are not checked.
    """
    for key, job in state.jobs.items():
        waits = any(one.status == "pending" for one in state.evaluations_of(key))
        if waits or job.type is JobType.SYSTEM:
            continue
        running = Counter(
            one.task_group for one in state.allocations_of(key) if not one.is_terminal
        )
        for group in job.task_groups:
            wanted = 0 if job.stop else group.count
            assert running[group.name] <= wanted


def check_pace(state, command):
    """Assert that a drain leaves each task group at least `Count - MaxParallel` allocations."""
    for key, job in state.jobs.items():
        allocations = state.allocations_of(key)
        if not {one.id for one in allocations} & set(command.ids):
            continue
        for group in job.task_groups:
            settled = [
                one
                for one in allocations
                if one.task_group == group.name
                and not one.is_terminal
                and not one.is_migrating
                and one.deployment_status
            ]
            assert len(settled) >= group.count - group.migrate.max_parallel


def check_links(state):
    """Assert that an allocation has at most one successor.

    The two must name each other, as long as both exist.
    """
    successors = Counter(
        one.previous_allocation
        for one in state.allocations.values()
        if one.previous_allocation
    )
    assert max(successors.values(), default=0) <= 1
    for one in state.allocations.values():
        successor = state.allocations.get(one.next_allocation)
        assert successor is None or successor.previous_allocation == one.id
        former = state.allocations.get(one.previous_allocation)
        assert former is None or former.next_allocation == one.id


def check_rest(state):
    """Assert the invariants that hold once the scheduler has nothing left to do."""
    for key, job in state.jobs.items():
        _check_job_at_rest(state, job)
        for status in ("pending", "blocked"):
            # Evaluations with a `wait_until` do not count: each failed allocation may have one.
            found = [
                one
                for one in state.evaluations_of(key)
                if one.status == status and not one.wait_until.ns
            ]
            assert job.type is JobType.SYSTEM or len(found) <= 1
    for node_key, node in state.nodes.items():
        if node.status is NodeStatus.DOWN:
            on_it = state.allocations_on(node_key)
            left = [one for one in on_it if not one.is_terminal]
            assert not left, "nothing runs where nothing can"


def _check_job_at_rest(state, job):
    live = [one for one in state.allocations_of(job.key) if not one.is_terminal]
    places = Counter((one.name, one.node_key) for one in live)
    assert max(places.values(), default=0) <= 1, "nothing runs twice"
    if job.stop:
        assert not live
    elif job.type is not JobType.SYSTEM:
        assert len({one.name for one in live}) == len(live)
