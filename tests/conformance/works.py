"""Lets a test run jobs on a shared server, in a datacenter of its own with one node."""

import uuid

from tests.build import group_body, job_body
from tests.conformance.agents import Agent
from tests.server.api.working import DRIVERS, ROOM
from tests.waiting import read_until


class Site:
    """One node in a datacenter of its own, so that the jobs submitted here run nowhere else."""

    def __init__(self, server):
        self.server = server
        self.datacenter = f"dc-{uuid.uuid4()}"
        self.agent = Agent(server)
        self.list_path = f"{self.agent.path}/allocations"

    def register(self, **fields):
        """Register the node, with room and a driver for its tasks."""
        return self.agent.register(
            Datacenter=self.datacenter, NodeResources=ROOM, Drivers=DRIVERS, **fields
        )

    def submit(self, job_type="service", count=1):
        """Register a job; return its id."""
        job_id = f"{job_type}-{uuid.uuid4()}"
        groups = [group_body(Count=count)]
        job = job_body(
            job_id, Type=job_type, Datacenters=[self.datacenter], TaskGroups=groups
        )
        answer = self.server.put("/v1/jobs", {"Job": job})
        assert answer.status == 200, answer.text
        return job_id

    def run(self, job_type="service", count=1):
        """Register a job, and return its id once it runs."""
        job_id = self.submit(job_type, count)
        self.report(*self.placed(job_id, count))
        return job_id

    def placed(self, job_id, count=1):
        """Wait until the node has `count` allocations of the job, and return them."""
        return self.listed_once(job_id, lambda found: len(found) == count)

    def listed_once(self, job_id, is_it):
        """Read the job's allocations on the node until `is_it` holds for them; return them."""

        def read():
            listed = self.server.get(self.list_path).json
            return [one for one in listed if one["JobID"] == job_id]

        return read_until(read, is_it)

    def report(self, *allocations, status="running", **fields):
        """Report the client status of allocations, as the node's agent would."""
        sent = [
            {"ID": one["ID"], "ClientStatus": status, **fields} for one in allocations
        ]
        body = {"SecretID": self.agent.secret, "Alloc": sent}
        answer = self.server.put(self.list_path, body)
        assert answer.status == 200, answer.text
        return answer

    def evaluation(self, id_):
        return self.server.get(f"/v1/evaluation/{id_}").json

    def evaluated(self, answer):
        """Return the evaluations that a write has made, by the type of their jobs."""
        made = [self.evaluation(id_) for id_ in answer.json["EvalIDs"] or ()]
        return sorted(made, key=lambda one: str(one["Type"]))
