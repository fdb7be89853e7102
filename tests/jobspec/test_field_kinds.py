"""Tests that each key of a job is classified once, and works or gets a warning
as its class says.
"""

import json
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from nodestate.jobspec import blocks, file_blocks
from nodestate.jobspec.field_kinds import KINDS
from nodestate.jobspec.keys import _keys_of
from nodestate.jobspec.submission import read_submission
from nodestate.model.decoding import keys_of
from nodestate.model.fields import fields_of
from nodestate.model.job import Job, MigrateStrategy, ReschedulePolicy
from nodestate.model.node import HostVolume
from tests.planning.test_agents_that_fit import able, nodes
from tests.planning.test_placement_rules import homes, run

OF_JOB = {"Migrate": MigrateStrategy, "Reschedule": ReschedulePolicy}


def paths(kind=Job, path=()):
    """Yield each block that works, with the keys that lead to it."""
    yield kind, path
    inner = {key.name: key.record for key in keys_of(kind).values()}
    inner |= OF_JOB if kind is Job else {}
    for name in KINDS[kind].works.split():
        if record := inner.get(name) or blocks.RECORDS.get(name):
            yield from paths(record, (*path, name))


PATHS = dict(sorted(paths(), key=lambda one: -len(one[1])))
"""The shortest path to each block."""


def keys(column):
    return [
        (kind, name) for kind in KINDS for name in getattr(KINDS[kind], column).split()
    ]


def ids(value):
    return getattr(value, "__name__", value)


def test_the_classification_table_covers_exactly_the_blocks_of_a_job():
    assert PATHS.keys() == KINDS.keys()


@pytest.mark.parametrize("kind", KINDS, ids=ids)
def test_each_known_key_is_classified_exactly_once(kind):
    known = [key.name for key in _keys_of(kind).values()]

    assert Counter(" ".join(KINDS[kind]).split()) == Counter(known)


def schema_at(path):
    schema = file_blocks.JOB
    for name in path:
        (schema,) = (one.schema for one in schema.fields.values() if one.key == name)
    return schema


ONLY_IN_JSON = {"Stop", "ConsulNamespace", "VaultNamespace", "SpecType"}
"""As in Nomad, the command line or the parser sets these."""
MADE_BY_THE_PARSER = {"Identities", "label", "Tasks", "Vault", "Secrets"}


@pytest.mark.parametrize("kind", KINDS, ids=ids)
def test_json_jobs_and_job_files_have_the_same_keys(kind):
    schema, kinds = schema_at(PATHS[kind]), KINDS[kind]
    in_json = {*kinds.works.split(), *kinds.harmless.split(), *kinds.needed.split()}
    in_files = {one.key for one in schema.fields.values()} | {schema.label} - {""}

    assert in_json - in_files <= ONLY_IN_JSON | {"Identities"}
    # A key in lower case is a short form of a constraint.
    assert {one for one in in_files - in_json if one[0].isupper()} <= MADE_BY_THE_PARSER


VALUES = {
    "IOPS": 1, "MBits": 1, "DiskMB": 1, "VaultGrace": 1, "PerAlloc": True, "Expose": True,
    "Identities": [{"Name": "other", "File": True}], "Vault": {}, "Connect": {},
    "AccessMode": "single-node-writer", "Chown": True, "GetterInsecure": True,
}  # fmt: skip
SINGLE = {"Resources", "LogConfig", "Identity", "ChangeScript"}
VALID = {
    "TaskGroups": {"Name": "g", "Tasks": [{"Name": "t", "Driver": "exec"}]},
    "Tasks": {"Name": "t", "Driver": "exec", "Config": {"command": "true"}},
    "Volumes": {"Type": "host", "Source": "data"},
    "Templates": {"EmbeddedTmpl": "x", "DestPath": "local/x"},
    "Artifacts": {"GetterSource": "https://example.com/f"},
    "Secrets": {"Name": "db", "Provider": "nomad", "Path": "a"},
}


def job_with(kind, **fields):
    block = fields
    for name in reversed(PATHS[kind]):
        block = VALID.get(name, {}) | block
        several = {"v": block} if name == "Volumes" else [block]
        block = {name: block if name in SINGLE else several}
    return {"ID": "job", "TaskGroups": [VALID["TaskGroups"]], **block}


def warnings(sent):
    return set(read_submission(sent).warnings.split("\n* ")[1:])


REFUSED = ("MountOptions", "Device", "CIDR", "IP")
IN_THE_HEADER = {"ConsulToken", "VaultToken"}
"""`tests/server/api` shows their warning, which the API adds."""


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("kind", "name"),
    [x for x in keys("harmless") if x[1] not in {*IN_THE_HEADER, *REFUSED}],
    ids=ids,
)
def test_a_harmless_key_gets_a_warning(kind, name):
    sent = job_with(kind, **{name: VALUES.get(name, "x")})

    (added,) = warnings(sent) - warnings(job_with(kind))

    assert name.lower()[:3] in added.lower()
    assert "unknown" not in added


@pytest.mark.parametrize(("kind", "name"), keys("needed"), ids=ids)
def test_a_key_classified_as_needed_keeps_a_group_off_real_agents(kind, name):
    sent = job_with(kind, **{name: VALUES.get(name, {"x": 1})})
    volumes = {"data": HostVolume(name="data", path="/data")}
    agent = replace(*nodes(able("templates")), host_volumes=volumes)
    job = read_submission(sent).job

    assert homes(run(job, agent)) == []
    assert homes(run(replace(job, strict=UNSET), agent)) == ["node-1"]
    added = warnings(sent) - warnings(job_with(kind))
    assert sum("No agent can run" in one for one in added) == 1


NO_EFFECT = {
    "jobspec.rules", "jobspec.block_rules", "jobspec.mistakes", "jobspec.placement_rules",
    "jobspec.submission", "jobspec.shown", "jobspec.later_fields", "jobspec.features",
    "jobspec.agent_support", "planning.updates",
}  # fmt: skip
"""These modules check or compare a field, and do not make it work."""
READ_ELSEWHERE = {
    "the job's page": "Job.UI JobUi.Description JobUi.Links JobLink.Label JobLink.URL",
    "the API": "Task.Actions JobAction.Name JobAction.Command JobAction.Args",
    "autoscalers": "Scaling.Enabled Scaling.Policy",
    "Nomad's agent": "JobService.EnableTagOverride JobService.TaggedAddresses "
    "ServiceCheck.GRPCService ServiceCheck.GRPCUseTLS VolumeRequest.Name",
    "the check that lets one value pass": "TaskSecret.Provider VolumeRequest.Type",
}


@pytest.mark.release
def test_each_key_classified_as_working_is_read_by_the_code():
    command = [sys.executable, Path(__file__).with_name("field_readers.py")]
    read = {
        (owner, field)
        for owner, field, module in json.loads(subprocess.check_output(command))
        if module.removeprefix("nodestate.") not in NO_EFFECT
    }

    unread = {
        f"{kind.__name__}.{one.encode_name}"
        for kind, name in keys("works")
        for one in fields_of(kind)
        if one.encode_name == name
        and (f"{kind.__module__}.{kind.__name__}", one.name) not in read
    }

    assert sorted(unread) == sorted(" ".join(READ_ELSEWHERE.values()).split())
