"""Builds small fleets, jobs and allocations for tests of placement, and a selector on them."""

from functools import partial

from nodestate.fsm.state import State
from nodestate.model.job import Constraint, JobKey
from nodestate.planning.fleet import FleetCache
from nodestate.planning.occupancy import Occupancy
from nodestate.planning.placement import NodeSelector
from nodestate.planning.roster import Roster
from tests import build
from tests.build import key, new_state
from tests.steps import finish

SEED = ("4d1ad0c1", 17)
WEB = JobKey(("default", "web"))


group = partial(build.group, count=1, task="app", ask=(100, 64, 300))
job = partial(build.job, "web")
allocation = partial(
    build.allocation, takes=(100, 64, 300), task="app", client_status="running"
)


def node(number=1, **fields):
    return build.sized_node(number, id=f"node-{number}", **fields)


def constraint(left, operand, right=""):
    return Constraint(l_target=left, operand=operand, r_target=right)


def state_of(nodes, allocations=()):
    """A state with the nodes under the keys 1, 2, …, in their order."""
    state = new_state()
    for number, each in enumerate(nodes, 1):
        state.put_at(State.nodes, key(number), each)
    for placed in allocations:
        state.put(State.allocations, placed)
    return state


def counts_of(state, job_key=WEB):
    roster = Roster(state, job_key)
    finish(roster.catch_up(state))
    return roster.counts


def occupancy_with(state, *tallied):
    """The job's occupancy, with a tally for each pair of target and group name."""
    occupancy = Occupancy(state, counts_of(state))
    for target, group_name in tallied:
        values = finish(FleetCache().values(state, target))
        finish(occupancy.start_tally(target, group_name, values))
    return occupancy


def selection_of(state, for_job, seed=SEED, fleet=None):
    """Return a `NodeSelector` for the job, already prepared."""
    counts = counts_of(state, for_job.key)
    selector = NodeSelector(state, for_job, counts, seed=seed, fleet=fleet)
    finish(selector.prepare())
    return selector
