"""Snapshots of small fleets for tests of rehearsals, and helpers that search files for secrets."""

import base64
import gzip
import re
import sqlite3
import time
from contextlib import closing
from functools import cache
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from nodestate.agents.fates import Behaviour
from nodestate.agents.identities import FleetSpec, identities
from nodestate.client import SyncClient
from nodestate.takeover.keystore import read_nomad_keys
from nodestate.takeover.reading import read_snapshot
from nodestate.testing import simulated_cluster
from nodestate.testing.agents import Agents
from nodestate.wire.nodes import DrainSpec
from nodestate.wire.work import SubmissionSent
from tests.build import group_body, job_body
from tests.frames import unpacked_frames

RECORDED = Path(__file__).parents[1] / "takeover" / "recorded"
OF_NOMAD = RECORDED / "cluster.snap"
SECOND = 1_000_000_000
HOUR = 3600 * SECOND
KEPT = "an environment is kept"
PASSWORD = "the password of a variable"
IN_A_FILE = "the password in a job file"

FLEET = FleetSpec(
    node_count=6,
    datacenters=("dc1", "dc2"),
    attributes={"nomad.revision": "ca1fb85"},
    meta={"rack": "r1"},
)
"""The six simulated nodes of the snapshot that `saved_fleet` makes.

In that snapshot, node 3 is ineligible and node 4 is down. Node 5 is draining, and its drain lasts
as long as its batch job, which is named `report`.
"""
NODES = identities(FLEET)


def job_of(name, count, *, on=None, group=None, **fields):
    task = {
        "Name": "app",
        "Driver": "docker",
        "Env": {"NOTE": KEPT},
        "Services": [{"Name": name, "Provider": "nomad", "PortLabel": "80"}],
    }
    where = {"Operand": "distinct_hosts", "RTarget": "true"}
    if on is not None:
        where = {"LTarget": "${node.unique.id}", "Operand": "=", "RTarget": on.node_id}
    group = group_body(Count=count, Tasks=[task], Constraints=[where], **group or {})
    return job_body(name, Datacenters=["*"], TaskGroups=[group], **fields)


class Saved(NamedTuple):
    content: bytes
    secrets: list[bytes]


@cache
def saved_fleet(*, has_acls=False):
    """Return a snapshot of a nodestate cluster with the nodes of `FLEET`, and its secrets."""
    pieces = []
    with simulated_cluster(1, settings={"acl_enabled": has_acls}) as cluster:
        token = cluster.client.acl.bootstrap().secret_id if has_acls else ""
        client = SyncClient(cluster.url, token=token)
        agents = Agents(client, FLEET, Behaviour(), token)
        agents.start()
        client.nodes.set_eligibility(NODES[3].node_id, "ineligible")
        agents.silence([NODES[4].node_id])
        client.jobs.register(job_of("report", 1, on=NODES[5], Type="batch"))
        time.sleep(1)
        client.nodes.drain(NODES[5].node_id, DrainSpec())
        source = SubmissionSent(source=IN_A_FILE, format="hcl2")
        client.jobs.register(job_of("web", 2), submission=source)
        patient = {"MaxClientDisconnect": HOUR}
        client.jobs.register(job_of("patient", 1, on=NODES[1], group=patient))
        client.variables.put("db", {"password": PASSWORD})
        if has_acls:
            client.acl.put_policy("readers", 'node { policy = "read" }')
        time.sleep(14)
        # Give the service a container's address, as a real agent may and a simulated one never
        # does.
        (instance,) = client.services.read("patient")
        in_container = replace(instance, address="172.17.0.2")
        client.agents.update_services(
            NODES[1].node_id, NODES[1].secret_id, [in_container]
        )
        assert client.nodes.read(NODES[5].node_id).drain
        client.operator.save_snapshot(pieces.append, all_keys=False)
    secrets = [one.secret_id for one in NODES] + [PASSWORD, IN_A_FILE, token]
    return Saved(b"".join(pieces), _with_digests(filter(None, secrets)))


def save_fleet(path, **options):
    path.write_bytes(saved_fleet(**options).content)
    return path


def secrets_of_nomad():
    """Return the secrets in Nomad's snapshot: tokens, SecretIDs, identities, keys and values."""
    content = gzip.decompress(OF_NOMAD.read_bytes())
    ids = re.findall(rb"SecretID.{1,3}?([0-9a-f]{8}-[0-9a-f-]{27})", content, re.DOTALL)
    signatures = re.findall(rb"eyJ[\w-]+\.[\w-]+\.([\w-]{86})", content)
    assert (len(ids), len(signatures)) == (4, 11)
    (key,) = read_nomad_keys(RECORDED).values()
    (variable,) = read_snapshot(
        OF_NOMAD, opens_variables=False
    ).state.variables.values()
    found = [*signatures, key, base64.b64encode(key), variable.ciphertext]
    return [*found, *_with_digests([*map(bytes.decode, ids), "throwaway-299"])]


def _with_digests(texts):
    return [
        form for one in texts for form in (one.encode(), sha256(one.encode()).digest())
    ]


def all_bytes(directory):
    """Return the bytes of all files under a directory, plus whatever in them decompresses."""
    contents = []
    for path in filter(Path.is_file, directory.rglob("*")):
        contents.append(path.read_bytes().rstrip(b"\0"))
        # SQLite splits a large value over several places in its file.
        if path.suffix == ".sqlite":
            with closing(sqlite3.connect(path)) as database:
                dump = "".join(database.iterdump())
            contents += map(bytes.fromhex, re.findall("X'([0-9A-F]+)'", dump))
    return b"\0".join(part for one in contents for part in unpacked(one))


def unpacked(content):
    yield content
    for part in unpacked_frames(content):
        yield from unpacked(part)
