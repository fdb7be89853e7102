"""The nodes on which the scheduler's search for room has raised.

A search leaves such a node out and goes on. Whether the node or the job is to blame shows only
when the plan is done: the job, if every node that it could use has raised.
"""

from contextvars import ContextVar
from typing import Final

from typing_extensions import override

from nodestate.fsm.state import State
from nodestate.leader.guard import ServiceGuard
from nodestate.model.job import Job, JobKey
from nodestate.model.node import NodeKey
from nodestate.planning.fleet import is_ready
from nodestate.planning.guard import Guard, Subject, of_node
from nodestate.planning.placement import NodeSelector
from nodestate.planning.steps import Steps

NODE_LEFT_OUT: Final = "node left out of a search for room"

_ERRORS: Final = ContextVar[dict[NodeKey, Exception]]("errors")
"""Those of the plan that the running worker computes: workers take turns, and share a fleet."""


class SearchGuard(Guard):
    """The guard of the scheduler's `FleetCache`; it hands the guilty to the scheduler's own."""

    def __init__(self, guard: ServiceGuard) -> None:
        self._guard = guard
        self._met_by: dict[NodeKey, JobKey] = {}

    def begin(self) -> None:
        """Call before a plan."""
        _ERRORS.set({})

    @override
    def blame(self, subject: Subject | None, error: Exception) -> None:
        assert subject is not None, "a search blames a node"
        _ERRORS.get()[subject[1]] = error

    def judge(self, state: State, job: Job) -> Exception | None:
        """After a plan, set the nodes aside that have raised, or return the job's error."""
        errors = _ERRORS.get()
        if errors and all(
            key in errors or not (is_ready(node) and job.is_for(node))
            for key, node in state.ordinary_nodes.items()
        ):
            return next(iter(errors.values()))
        for key, error in errors.items():
            self._met_by[key] = job.key
            self._guard.blame(of_node(key), error, NODE_LEFT_OUT)
        return None

    def retry(self, state: State, key: NodeKey) -> Steps[None]:
        """Search a node that is set aside for the job that met its error, and place nothing."""
        yield
        job_key = self._met_by.pop(key, None)
        job = None if job_key is None else state.job(job_key)
        if job is None or key not in state.ordinary_nodes:
            return
        try:
            for group in job.task_groups:
                selector = NodeSelector(state, job, {}, seed=())
                for _ in selector.choose_on(group, key):
                    pass  # in one step: the state is the live one
        except Exception as error:  # noqa: BLE001  it is still to blame
            self._met_by[key] = job.key
            self._guard.blame(of_node(key), error, NODE_LEFT_OUT)
