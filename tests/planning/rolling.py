"""A cluster with a deployment watcher, and jobs that have an update block."""

from hypothesis import strategies as st
from msgspec.structs import replace

from nodestate.fsm.availability import first_verdict, is_available, is_canary
from nodestate.fsm.capacity import claim_of, takes_room
from nodestate.model.allocation import DeploymentStatus
from nodestate.model.command import AdvanceDeployments, RaiseVersion
from nodestate.model.job import DEFAULT_UPDATE
from nodestate.model.node import NodeStatus
from nodestate.model.versions import LATEST_VERSION
from nodestate.planning.deployments import plan_deployments, view_deployment
from nodestate.planning.garbage import ANY_AGE, plan_garbage
from nodestate.planning.scheduling import Scheduling
from tests.planning.clusters import JOB, Cluster, roomy
from tests.planning.works import SECOND_NS, group, job, with_command
from tests.steps import finish

DEADLINE_S = DEFAULT_UPDATE.progress_deadline // SECOND_NS


def service(command="old", count=4, **update):
    """A job whose update block has the defaults, but for these fields."""
    web = group(count=count, update=replace(DEFAULT_UPDATE, **update))
    return with_command(job(web, explicit_update=True), command)


def with_group(wanted, **fields):
    return replace(wanted, task_groups=(replace(wanted.task_groups[0], **fields),))


class Rolling(Cluster):
    """A test cluster whose leader also watches deployments, and whose agents report health.

    An agent judges an allocation's health anew for each deployment.
    """

    def upgrade(self):
        self.accept(RaiseVersion(at_ns=self.now_ns, version=LATEST_VERSION))

    def ask(self, kind, **fields):
        """Apply a command about the job, or about its latest deployment."""
        names = kind.__struct_fields__
        known = {"key": JOB, "seed": self._seed()}
        if "id" in names:
            known["id"] = self.deployment.id
        known = {name: value for name, value in known.items() if name in names}
        return self.apply(kind(at_ns=self.now_ns, **(known | fields)))

    def watch(self):
        ids = finish(plan_deployments(self.state, self.now_ns)).ids
        if ids:
            self.ask(AdvanceDeployments, ids=ids)
        return bool(ids)

    def move(self):
        return self.watch() | super().move()

    def obey(self):
        super().obey()
        for one in self.unjudged():
            if self.state.nodes[one.node_key].status is NodeStatus.READY:
                self.judge(one)
        return self

    def judge(self, *allocations, is_healthy=True):
        status = DeploymentStatus(healthy=is_healthy)
        return self.report(
            *allocations, client_status="running", deployment_status=status
        )

    def collect(self):
        command = finish(plan_garbage(self.state, self.now_ns, ANY_AGE))
        if command is not None:
            self.apply(replace(command, nodes=()))

    def wait(self, seconds):
        self.now_ns += seconds * SECOND_NS
        self.lead()

    @property
    def job(self):
        return self.state.jobs[JOB]

    @property
    def deployment(self):
        deployment = self.state.latest_deployment(JOB)
        assert deployment is not None
        return deployment

    @property
    def progress(self):
        return self.deployment.task_groups["web"]

    def waits(self):
        return view_deployment(self.state, self.deployment)[0].waits

    def instances(self):
        found = (one for one in self.live() if not is_canary(one))
        return sorted(found, key=lambda one: one.name)

    def versions(self):
        return [one.job_version for one in self.instances()]

    def canaries(self):
        return sorted(filter(is_canary, self.live()), key=lambda one: one.name)

    def unjudged(self):
        return [one for one in self.live() if first_verdict(one) is None]

    def serving(self):
        return sum(is_available(self.state, one) for one in self.instances())


def home(allocation):
    """Return the number of the allocation's node."""
    return int(allocation.node_name.removeprefix("node-"))


def running(wanted, node_count=6, cpu=1000):
    """A cluster on which the job's first version has been rolled out."""
    cluster = Rolling()
    cluster.add(*(roomy(number, cpu) for number in range(node_count)))
    cluster.register(wanted).rest()
    return cluster


def updating(count=4, **update):
    """A cluster that has taken the first step from version 0 to version 1."""
    cluster = running(service("old", count, **update))
    cluster.register(service("new", count, **update)).lead()
    return cluster


# A job's name, how much it asks for, its count, and whether the agents obey.
STALE_STEPS = st.lists(
    st.tuples(
        st.sampled_from("abc"), st.integers(1, 2), st.integers(0, 2), st.booleans()
    ),
    max_size=6,
)


def plan_then_apply(cluster, stale):
    """Plan the pending evaluations, then apply the `stale` plans, and return the new plans."""
    plans = [cluster.plan(Scheduling(one), one) for one in cluster.pending()]
    for command in filter(None, stale):
        cluster.apply(command)
    return plans


def check_holders(cluster, units_of):
    """Assert that only an allocation and its successor share a core or device; return all held."""
    holders = {}
    for one in filter(takes_room, cluster.state.allocations.values()):
        for unit in units_of(claim_of(one.allocated_resources)):
            if unit in holders:
                assert holders[unit].is_server_terminal
                assert one.previous_allocation == holders[unit].id
            holders[unit] = one
    return set(holders)
