"""Finds out whether a node or a job is to blame when the scheduler's search for room raises.

A search leaves out a node that raises, and goes on. The blame is settled only when the plan is
done: the job is to blame if every node that it could use has raised, and otherwise the nodes are.
"""

from contextvars import ContextVar
from typing import Final, override

from nodestate.fsm.state import State
from nodestate.model.job import Job, JobKey
from nodestate.model.node import NodeKey
from nodestate.model.steps import Steps
from nodestate.planning.fleet import is_ready
from nodestate.planning.guard import Guard, Subject, of_node
from nodestate.planning.placement import NodeSelector
from nodestate.server.leader.guard import ServiceGuard

NODE_LEFT_OUT: Final = "node left out of a search for room"

_ERRORS: Final = ContextVar[dict[NodeKey, Exception]]("errors")
"""The errors, by node, of the plan that the current worker is computing.

Each worker has its own, because workers take turns and share one `FleetCache`.
"""


class SearchGuard(Guard):
    """The guard of the scheduler's `FleetCache`; reports faulty nodes to the scheduler's guard."""

    def __init__(self, guard: ServiceGuard) -> None:
        self._guard = guard
        self._met_by: dict[NodeKey, JobKey] = {}

    def begin(self) -> None:
        """Start an empty collection of errors for this worker; call this before each plan."""
        _ERRORS.set({})

    @override
    def blame(self, subject: Subject | None, error: Exception) -> None:
        assert subject is not None, "a search blames a node"
        _ERRORS.get()[subject[1]] = error

    def judge(self, state: State, job: Job) -> Exception | None:
        """Set aside the nodes that have raised during the plan, and return `None`.

        If every node that the job could use has raised, the job is to blame: set no node aside, and
        return the first error.
        """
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
        """Test a set-aside node by repeating the search for the job with which it raised.

        Nothing is placed. If the search raises again, the node stays set aside.
        """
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
