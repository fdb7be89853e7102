"""Turns the `change` of an aim into an ordinary step of a scenario.

An aim (`cluster.simulation.aims`) holds back a log entry of the leader. The step acts on a node,
job or allocation that this entry names.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from cluster.simulation.aims import Named
from cluster.simulation.jobs import live_allocation_ids
from cluster.simulation.machine import SimulatedMachine
from cluster.stage import LEADER
from cluster.workload import operations as ops
from cluster.workload.jobs import changed_job
from nodestate.fsm.state import State

DRAIN_MS: Final = 3000
CUT_OFF_MS: Final = 7000
"""How long `cut_off` lasts: longer than the heartbeat TTL plus grace in the drawn scenarios."""

_Makers = Mapping[str, Callable[..., ops.WorkStep]]
_OF_NODES: Final[_Makers] = {
    "close": partial(ops.OpenNode, is_open=False),
    "open": partial(ops.OpenNode, is_open=True),
    "drain": partial(ops.DrainNode, deadline_ms=DRAIN_MS),
    "drain_starting_first": partial(
        ops.DrainNode, deadline_ms=DRAIN_MS, start_first=True
    ),
    "force_drain": partial(ops.DrainNode, deadline_ms=-1),
    "undrain": partial(ops.UndrainNode, mark_eligible=True),
    "purge_node": ops.PurgeNode,
    "fall_ill": partial(ops.ReportCondition, condition=ops.RULE, status="unhealthy"),
    "recover": partial(ops.ReportCondition, condition=ops.RULE, status="healthy"),
    "release": partial(ops.ReleaseNode, rule=ops.RULE),
}
_OF_MACHINES: Final[_Makers] = {
    "kill_agent": partial(ops.EndAgent, how="kill"),
    "shutdown": partial(ops.EndAgent, how="shutdown"),
    "reboot": partial(ops.EndAgent, how="reboot"),
    "cut_off": partial(ops.Partition, how="silent", for_ms=CUT_OFF_MS),
    "reconnect": ops.Reconnect,
}
_OF_THE_CLUSTER: Final[_Makers] = {
    "give_up": ops.GiveUpNodes,
    "collect": ops.ForceCollection,
}
_EXIT_CODES: Final = {"fail_task": 1, "finish_task": 0}


class Changes:
    """A builder of the steps that carry out the changes of aims.

    It remembers each job as it was last registered, since a change to a job starts from that
    version.
    """

    def __init__(self) -> None:
        self._jobs: dict[str, ops.RunTasks] = {}

    def on_step(self, step: ops.WorkStep) -> None:
        if isinstance(step, ops.RunTasks):
            self._jobs[step.job] = step

    def step_for(
        self, aim: ops.Aim, named: Named, state: State, machine: SimulatedMachine
    ) -> ops.WorkStep | None:
        """Return the step that makes the aim's change; `machine` belongs to the chosen node.

        Return `None` if the change needs a new version of a job that `run_tasks` never registered.
        """
        change = aim.change
        request: dict[str, Any] = {"at_ms": aim.at_ms, "op": aim.op, "server": LEADER}
        if change in _OF_THE_CLUSTER:
            return _OF_THE_CLUSTER[change](**request)
        if change in _OF_NODES:
            return _OF_NODES[change](**request, node=machine.name)
        if change in _OF_MACHINES:
            return _OF_MACHINES[change](at_ms=aim.at_ms, node=machine.name)
        if change in _EXIT_CODES:
            ids = [one.allocation_id for one in machine.alive()]
            return ops.EndProcess(
                at_ms=aim.at_ms,
                node=machine.name,
                place=_place_among(ids, named, aim),
                code=_EXIT_CODES[change],
            )
        job_id = named.job(aim.place)
        if change == "stop_allocation":
            ids = live_allocation_ids(state, job_id)
            place = _place_among(ids, named, aim)
            return ops.StopAllocation(**request, job=job_id, place=place)
        if change in ("stop_job", "purge_job"):
            return ops.StopJob(**request, job=job_id, is_purge=change == "purge_job")
        if job_id not in self._jobs:
            return None
        return changed_job(replace(self._jobs[job_id], **request), change)


def _place_among(ids: Sequence[str], named: Named, aim: ops.Aim) -> int:
    """Return an index into `ids` of an allocation that the entry names, or else `aim.place`."""
    places = [place for place, id_ in enumerate(ids) if id_ in named.allocation_ids]
    return places[aim.place % len(places)] if places else aim.place
