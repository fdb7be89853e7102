"""The deployment watcher: moves deployments on as health is reported and deadlines pass."""

from collections.abc import Sequence
from functools import partial
from typing import Final, override

from nodestate.clock import in_slices
from nodestate.fsm.state import ALLOCATIONS, DEPLOYMENTS, EVALUATIONS
from nodestate.model.command import SERVER, AdvanceDeployments
from nodestate.model.deployment import DEPLOYMENT_FAILED
from nodestate.model.outcome import Accepted
from nodestate.model.text import NANOSECONDS
from nodestate.planning.deployments import plan_deployments
from nodestate.planning.drains import in_batches
from nodestate.planning.guard import of_owner
from nodestate.server.leader.drainer import REST_SHARE
from nodestate.server.leader.heartbeats import Heartbeats
from nodestate.server.leader.term import IDLE_S_MAX, LeaderService, LeaderTerm

DEPLOYMENTS_PER_COMMAND_MAX: Final = 16
"""Every server counts the allocations of each of these deployments when it applies the entry."""
REST_S_MIN: Final = 0.25
"""The shortest pause between passes, so that health reports close together share an evaluation."""
REST_S_MAX: Final = 5.0
"""The longest pause between passes.

The pause grows with a pass's duration, and a pass also seems long when the process was frozen
in the middle of it.
"""


class DeploymentWatcher(LeaderService):
    """Proposes `AdvanceDeployments` for each active deployment that has a step due."""

    name = "deployments"

    def __init__(self, term: LeaderTerm, heartbeats: Heartbeats) -> None:
        super().__init__(term)
        self._awaits_heartbeat = heartbeats.awaits_heartbeat

    @override
    def watched_tables(self) -> tuple[str, ...]:
        if self._term.view.state().active_deployment_ids:
            return DEPLOYMENTS, ALLOCATIONS, EVALUATIONS
        return (DEPLOYMENTS,)

    @override
    async def look(self) -> float | None:
        clock = self._term.clock
        state = self._term.view.state()
        if not state.active_deployment_ids:
            return IDLE_S_MAX
        began_s = clock.monotonic_s()
        now_ns = clock.now_ns()
        work = plan_deployments(state, now_ns, self._guard, self._awaits_heartbeat)
        due = await in_slices(work, clock)
        took_s = clock.monotonic_s() - began_s
        subject_of = partial(of_owner, state, DEPLOYMENTS)
        for ids in in_batches(due.ids, DEPLOYMENTS_PER_COMMAND_MAX):
            if not await self._guard.each(ids, subject_of, self._advance):
                return None
        self._guard.end_retries()
        await clock.sleep(min(REST_S_MAX, max(REST_S_MIN, REST_SHARE * took_s)))
        if due.ids:
            return 0.0
        if due.next_deadline_ns is None:
            return IDLE_S_MAX
        left_ns = max(0, due.next_deadline_ns - clock.now_ns())
        return min(IDLE_S_MAX, left_ns / NANOSECONDS)

    async def _advance(self, ids: Sequence[str]) -> bool:
        """Propose these deployments' next steps; say whether the command was accepted."""
        term = self._term
        command = AdvanceDeployments(
            at_ns=term.clock.now_ns(),
            asked_by=SERVER,
            ids=tuple(ids),
            seed=term.ids.new_seed(),
        )
        outcome = await self.try_to_propose(command, "deployments not advanced")
        for deployment in map(term.view.state().deployments.get, ids):
            if deployment is not None and deployment.status == DEPLOYMENT_FAILED:
                self._logger.warning(
                    "deployment failed",
                    deployment_id=deployment.id,
                    job_id=deployment.job_id,
                    reason=deployment.status_description,
                )
        return isinstance(outcome, Accepted)
