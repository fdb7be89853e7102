"""A cluster with one instance, which tests follow through its allocations."""

from nodestate.model.allocation import Wait
from nodestate.model.job import JobType
from nodestate.planning.reconciled import in_order
from tests.planning.clusters import JOB, roomy
from tests.planning.flaky import Flaky
from tests.planning.works import SECOND_NS, group, job


class Site(Flaky):
    """A cluster that runs a job of one instance, first on node 1. `run` may add a spare node 2."""

    def run(self, *, spare=True, kind=JobType.SERVICE, **fields):
        self.wanted = job(group(count=1, **fields), kind=kind)
        self.add(roomy(1)).register(self.wanted).rest()
        return self.add(roomy(2)).rest() if spare else self

    def all(self):
        return in_order(self.state.allocations_of(JOB))

    @property
    def old(self):
        return self.all()[0]

    @property
    def new(self):
        assert len(self.all()) > 1
        return self.all()[-1]

    def wait_of(self, limit_s):
        limit = None if limit_s is None else limit_s * SECOND_NS
        return Wait(alloc_id=self.old.id, node_name="node-1", limit=limit)
