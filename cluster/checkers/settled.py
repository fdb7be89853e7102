"""Checks that the leader has nothing left to do once the faults are over.

A decision of the leader may be dropped if the state has changed before its entry is applied, but
the leader must then decide again. Otherwise a job lacks an instance, or a drain never ends, until
somebody happens to ask for an evaluation.
"""

from collections.abc import Iterator
from typing import Final

from cluster.checkers.raft import Violation
from nodestate.fsm.allocations import deadline_ns
from nodestate.fsm.state import State
from nodestate.model.allocation import FAILED
from nodestate.model.evaluation import Evaluation, Plan
from nodestate.model.job import Job
from nodestate.planning.scheduling import Scheduling

SETTLED: Final = "no decision of the leader is forgotten"
DUE_SOON_NS: Final = 10 * 10**9
"""A drain whose deadline is this near is waited for: it would fall into the checks at the end."""


def unsettled(state: State, index: int, now_ns: int) -> Iterator[Violation]:
    """Yield what the leader has yet to do in the state after the entry `index`."""
    for key, node in state.nodes.items():
        is_empty = all(one.is_client_terminal for one in state.allocations_on(key))
        if node.is_draining and is_empty:
            yield Violation(SETTLED, f"{node.name} is empty, and still drains")
        due_ns = deadline_ns(node.drain_strategy) if node.drain_strategy else None
        if due_ns is not None and due_ns < now_ns + DUE_SOON_NS:
            yield Violation(SETTLED, f"{node.name} still drains at its deadline")
    for one in state.evaluations.values():
        if not (one.is_terminal or one.is_blocked or one.wait_until.ns > now_ns):
            yield Violation(SETTLED, f"an evaluation of {one.job_id} is {one.status}")
    for job in state.jobs.values():
        statuses = {one.client_status for one in state.allocations_of(job.key)}
        if job.type.runs_on_every_node and FAILED in statuses:
            continue  # as in Nomad, such work is not rescheduled, and waits for an evaluation
        plan = _new_plan(state, job, index, now_ns)
        if plan is None:
            continue
        # The stop of an allocation that has ended changes only its record.
        stopped = (state.allocations[one.id] for one in plan.stops)
        running = [one for one in stopped if not one.is_client_terminal]
        if plan.placements or running:
            counts = f"place {len(plan.placements)} and stop {len(running)}"
            yield Violation(SETTLED, f"a new evaluation of {job.id} would {counts}")


def _new_plan(state: State, job: Job, index: int, now_ns: int) -> Plan | None:
    evaluation = Evaluation(id="new", job_id=job.id, type=job.type)
    steps = Scheduling(evaluation).plan(state, index, now_ns)
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return None if end.value is None else end.value.plan
