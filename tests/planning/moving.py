"""Moves a test cluster's state into another log, as a restore into a new cluster does."""

from copy import copy

from nodestate.model.command import RaiseVersion
from nodestate.planning.drains import WaitingDrains
from nodestate.planning.roster import Rosters
from tests.build import new_state
from tests.fsm.saving import restoring
from tests.planning.clusters import roomy
from tests.planning.doubting import Doubting

SHORT = 3
LONG = 100_000
"""The lengths of a log that is shorter, and of one that is longer, than any test's."""


class Timed(Doubting):
    """A cluster with one node and a log of 400 entries, in which no two entries have one time."""

    def __init__(self, cpu=9000):
        super().__init__(index=400)
        self.add(roomy(0, cpu))

    def apply(self, command):
        self.now_ns += 1000
        return super().apply(command)

    def _seed(self):
        return self.now_ns.to_bytes(16, "big")


def restored(cluster, log_length, version=None):
    """Return a copy of the cluster whose state was restored into a log of that length."""
    other = copy(cluster)
    other.state = new_state(version=0)
    other.index = 0
    other.entries = []
    other.seen = {}
    other.waiting_drains = WaitingDrains()
    other.rosters = Rosters()
    other.apply(RaiseVersion(at_ns=0, version=version or cluster.state.version))
    other.index = log_length
    for step in restoring(cluster.state):
        other.accept(step)
    return other
