"""Snapshots recorded from Nomad, and copies with changed records, for tests of the import."""

from pathlib import Path

from cluster.bench.importing import encoded, read_records, write_snapshot
from nodestate.takeover.reading import read_snapshot

RECORDED = Path(__file__).with_name("recorded")
BUSY = RECORDED / "busy"
SNAPSHOT = RECORDED / "cluster.snap"
MANAGEMENT_SECRET = "f531f077-2af1-4fb1-8eaf-ecabcdd5a066"
PASSWORD = "throwaway-299"

NODE, JOB, INDEX, EVALUATION, ALLOCATION, LAUNCH, SUMMARY = 0, 1, 2, 3, 4, 6, 7
VERSION, DEPLOYMENT, POLICY, TOKEN, SCHEDULER, SERVICE = 9, 10, 11, 12, 13, 21
SCALING_EVENTS, VARIABLE, NAMESPACE = 19, 22, 64


def recorded(folder=RECORDED):
    return read_snapshot(folder / "cluster.snap", folder)


class Edited:
    """The records of a recorded snapshot, to change and then import."""

    def __init__(self, directory, folder=RECORDED):
        self.records = read_records(folder / "cluster.snap")
        self.path = directory / "edited.snap"
        self._folder = folder

    def all(self, kind, **fields):
        return [
            one
            for its_kind, one in self.records
            if its_kind == kind and fields.items() <= one.items()
        ]

    def first(self, kind, **fields):
        return self.all(kind, **fields)[0]

    def copies_of(self, job_id):
        """Return a job, its versions, and the copies that its allocations have."""
        carried = [one["Job"] for one in self.all(ALLOCATION, JobID=job_id)]
        return [*self.all(JOB, ID=job_id), *self.all(VERSION, ID=job_id), *carried]

    def tasks_of(self, job_id):
        return [one["TaskGroups"][0]["Tasks"][0] for one in self.copies_of(job_id)]

    def drop(self, kind, **fields):
        gone = self.all(kind, **fields)
        assert gone
        self.records = [one for one in self.records if one[1] not in gone]

    def write(self, *more):
        """Write the snapshot file, with the bytes `more` after the records, and return its path."""
        write_snapshot(self.path, [*map(encoded, self.records), *more])
        return self.path

    def imported(self):
        return read_snapshot(self.write(), self._folder)


def found(findings):
    """Return the `names` of each finding, keyed by its `what`."""
    return {one.what: one.names for one in findings}
