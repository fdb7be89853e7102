"""A test cluster whose nodes become unreachable, and jobs that each react differently to that.

A *doubt* is the leader's suspicion that the network has failed, rather than the nodes. During a
doubt, the scheduler waits for the allocations on the silent nodes.
"""

from nodestate.jobspec.defaults import complete_job
from nodestate.model.command import SERVER, EndDoubt, MissHeartbeats, SuspectNodes
from tests.planning.clusters import roomy
from tests.planning.flaky import HOUR_NS, Flaky
from tests.planning.rolling import with_group
from tests.planning.works import SECOND_NS

STATELESS = {}
STICKY = {"EphemeralDisk": {"Sticky": True}}
NEVER_TWO = {"Migrate": {"StartFirst": False}}
FENCED = {"StopAfterClientDisconnect": SECOND_NS}
IN_PLACE = {"Disconnect": {"Replace": False}}
PATIENT = {"Disconnect": {"LostAfter": 3600 * SECOND_NS}}
BATCH = {"kind": "batch"}
SYSTEM = {"kind": "system"}
AWAITED = [STICKY, NEVER_TWO, BATCH]


def job(kind="service", user="", **fields):
    task = {"Name": "app", "Driver": "exec", "User": user}
    group = {"Name": "g", "Count": 1, "Tasks": [task], **fields}
    return complete_job({"ID": "job", "Type": kind, "TaskGroups": [group]})


class Doubting(Flaky):
    """A test cluster with the commands by which a leader marks nodes unreachable or down."""

    def keys(self, numbers):
        return tuple(map(self.key, numbers))

    def suspect(self, *numbers):
        return self.do(SuspectNodes, keys=self.keys(numbers))

    def cut(self, *numbers):
        self.suspect(*numbers)
        keys = self.keys(numbers)
        return self.do(MissHeartbeats, keys=keys, doubt_ns=HOUR_NS, keeps_work=True)

    def lose(self, *numbers):
        """Mark nodes unreachable and then down, as `cut` does, but without a doubt."""
        self.suspect(*numbers)
        return self.do(MissHeartbeats, keys=self.keys(numbers), keeps_work=True)

    def hear(self, *numbers):
        return self.do(SuspectNodes, keys=(), heard=self.keys(numbers))

    def after(self, seconds):
        self.wait(seconds)
        return self.rest()

    def outlast_doubt(self, *numbers):
        return self.do(EndDoubt, keys=self.keys(numbers), asked_by=SERVER)

    def end_doubt(self, *numbers):
        return self.do(EndDoubt, keys=self.keys(numbers))

    def stopped(self):
        return [x for x in self.state.allocations.values() if x.is_server_terminal]

    def started(self):
        """Return the live allocations that an agent would start: those that wait for no other."""
        return [one for one in self.live() if not one.waits_for]


def running(wanted, node_count=3):
    """Return a cluster in which the job runs on node 1; the other nodes joined later."""
    cluster = Doubting().add(roomy(1, 9000)).register(wanted).rest()
    return cluster.add(*map(roomy, range(2, node_count + 1))).rest()


def scale(cluster, count):
    return cluster.register(with_group(cluster.job, count=count)).rest()


def spread_over(*counts, **fields):
    """Return a cluster whose nodes 1, 2, … run `counts` instances, and are all ineligible."""
    cluster = running(job(Count=counts[0], **fields), 1)
    cluster.set_eligibility(1, "ineligible")
    for number in range(2, len(counts) + 1):
        scale(cluster.add(roomy(number)), sum(counts[:number]))
        cluster.set_eligibility(number, "ineligible")
    return cluster


def numbers(cluster):
    return sorted(one.index for one in cluster.live())
