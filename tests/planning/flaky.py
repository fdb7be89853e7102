"""A cluster whose nodes miss their heartbeats and come back."""

from nodestate.model.command import MissHeartbeats
from nodestate.model.node import NodeStatus
from tests.planning.clusters import roomy
from tests.planning.rolling import Rolling
from tests.planning.works import SECOND_NS

HOUR_NS = 3600 * SECOND_NS
RESCHEDULE_DELAY_S = 30


class Flaky(Rolling):
    """A cluster whose nodes go away and come back."""

    def miss(self, number):
        keys = (self.key(number),)
        self.accept(MissHeartbeats(at_ns=self.now_ns, keys=keys, seed=self._seed()))
        return self

    def back(self, number, status="running"):
        self.set_status(number, NodeStatus.READY)
        unknown = [one for one in self.on(number) if one.is_unknown]
        return self.report(*unknown, client_status=status)

    @property
    def original(self):
        return min(self.state.allocations.values(), key=lambda one: one.create_index)

    @property
    def status(self):
        return self.state.nodes[self.key(1)].status

    def statuses(self):
        """Return the client statuses of all allocations, the oldest first."""
        found = sorted(
            self.state.allocations.values(), key=lambda one: one.create_index
        )
        return [one.client_status for one in found]


def running(wanted):
    """Return a cluster in which the job runs on node 1; node 2 joined later."""
    cluster = Flaky()
    cluster.add(roomy(1)).register(wanted).rest().add(roomy(2)).rest()
    return cluster


def disconnected(wanted):
    """Return a cluster whose node 1 has been silent for a service's default reschedule delay."""
    cluster = running(wanted)
    cluster.miss(1).rest().wait(RESCHEDULE_DELAY_S)
    return cluster.rest()
