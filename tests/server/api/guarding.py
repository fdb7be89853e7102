"""An API with ACLs on, with work on its nodes, and a token of every kind."""

import asyncio

from nodestate.model.acl import MANAGEMENT
from nodestate.model.command import AdmitAgents, RegisterJob
from nodestate.model.node_id import node_key
from nodestate.model.outcome import Accepted
from nodestate.model.text import Timestamp
from tests.build import job_body, node_body
from tests.fsm.acls import (
    delete_tokens,
    new_token,
    put_policies,
    put_tokens,
    secret_of,
    uuid,
)
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID, SECRET
from tests.server.api.working import DRIVERS, ROOM, add_namespaces, schedule

READS_ALL = """
namespace "*" { policy = "read" }
node { policy = "read" }
agent { policy = "read" }
operator { policy = "read" }
host_volume "*" { policy = "read" }
node_pool "*" { policy = "read" }
"""
WRITES_ALL = READS_ALL.replace("read", "write")
DENIES_ALL = READS_ALL.replace("read", "deny")

OTHER_SECRET = "6f8d9c11-0000-4000-8000-000000000002"
KINDS = {
    "none": "",
    "malformed": "nonsense",
    "unknown": "11111111-2222-3333-4444-555555555555",
    "accessor": uuid(6),
    "expired": secret_of(1),
    "deleted": secret_of(2),
    "deny": secret_of(3),
    "read": secret_of(4),
    "write": secret_of(5),
    "management": secret_of(6),
    "own agent": SECRET,
    "other agent": OTHER_SECRET,
}
"""The token secret that each kind of caller sends."""
FREE_NUMBER = 20
"""The first number that is free for further tokens; `guard` uses only lower numbers."""

KEY, OTHER_KEY = node_key(NODE_ID), node_key(OTHER_ID)
DENIED = (403, "Permission denied")
NOT_FOUND = (403, "ACL token not found")
READER, WRITER = KINDS["read"], KINDS["write"]
NODE_WRITER = 'node { policy = "write" }'
DRAIN = {"DrainSpec": {"Deadline": 3_600_000_000_000}}
NEW_NODE = "aaaaaaaa-1111-2222-3333-444444444444"
IN_TEAM = 'namespace "team" { policy = "read" }'


class Guarded:
    """An API with ACLs on, and methods that send it requests with a chosen token secret."""

    def __init__(self, api):
        self.api = api
        self._number = FREE_NUMBER

    def apply(self, command):
        """Apply a command directly, as if it had come through another server."""
        outcome = self.api.replica.apply(command)
        assert isinstance(outcome, Accepted), outcome
        return outcome

    def may(self, **rules):
        """Return the secret of a new token with policies of its own."""
        self._number += 1
        names = {f"{name}-{self._number}": text for name, text in rules.items()}
        self.apply(put_policies(**names))
        token = new_token(self._number, policies=tuple(names))
        self.apply(put_tokens(token))
        return secret_of(self._number)

    async def ask(self, method, path, secret, body=None, **more):
        headers = {"X-Nomad-Token": secret} if secret else {}
        headers |= {name.replace("_", "-"): text for name, text in more.items()}
        return await self.api.ask(method, path, body, headers)

    async def get(self, path, secret):
        return await self.ask("GET", path, secret)

    async def put(self, path, secret, body=None, **more):
        return await self.ask("PUT", path, secret, body, **more)

    async def run_job(self, id_, namespace="default"):
        """Register a job in a namespace, and place it on the existing nodes."""
        add_namespaces(self.api, namespace)
        body = {"Job": job_body(id_, Namespace=namespace)}
        path = f"/v1/jobs?namespace={namespace}"
        answer = await self.put(path, KINDS["management"], body)
        assert answer.status == 200, answer.text
        assert isinstance(self.api.proposer.commands[-1], RegisterJob)
        schedule(self.api)

    def busy_node(self):
        """Return the id and the SecretID of the node that runs the job `web`."""
        found = self.api.replica.state().allocations[self.allocation_of("web")]
        is_first = found.node_id == NODE_ID
        return (NODE_ID, SECRET) if is_first else (OTHER_ID, OTHER_SECRET)

    def allocation_of(self, job_id):
        """Return the id of a job's allocation."""
        found = self.api.replica.state().allocations.values()
        return next(one.id for one in found if one.job_id == job_id)


async def guard(api):
    """Make tokens of all kinds, two agents' nodes, and a job in each of two namespaces."""
    guarded = Guarded(api)
    guarded.apply(
        put_policies(reading=READS_ALL, writing=WRITES_ALL, denying=DENIES_ALL)
    )
    over = Timestamp(api.clock.now_ns())
    guarded.apply(
        put_tokens(
            new_token(1, policies=("writing",), expiration_time=over),
            new_token(2, policies=("writing",)),
            new_token(3, policies=("writing", "denying")),
            new_token(4, policies=("reading",)),
            new_token(5, policies=("writing",)),
            new_token(6, type=MANAGEMENT, policies=None),
        )
    )
    guarded.apply(delete_tokens(uuid(2)))
    for node_id, secret in ((NODE_ID, SECRET), (OTHER_ID, OTHER_SECRET)):
        fields = {"NodeResources": ROOM, "Drivers": DRIVERS}
        body = {"Node": node_body(node_id, SecretID=secret, **fields)}
        answer = await guarded.put("/v1/nodes", KINDS["management"], body)
        assert answer.status == 200, answer.text
    secrets = dict(api.replica.state().node_secrets)
    guarded.apply(AdmitAgents(at_ns=1, secrets_sha256=secrets, task_key=b"k"))
    await guarded.run_job("web")
    await guarded.run_job("team-web", "team")
    return guarded


def told(answer):
    return answer.status, answer.text


async def put_while(guarded, secret, *changes, path=f"{NODE_PATH}/drain", body=DRAIN):
    """Send a PUT, and apply `changes` after its permission check but before its own entry."""
    api = guarded.api
    api.proposer.gate.clear()
    asking = asyncio.create_task(guarded.put(path, secret, body, Idempotency_Key="k"))
    await api.until(lambda: bool(api.proposer.gate._waiters))
    for change in changes:
        guarded.apply(change)
    api.proposer.gate.set()
    return await asking


def registration(node_id=NEW_NODE, secret=SECRET):
    return {"Node": node_body(node_id, SecretID=secret)}


def lagging(replica, *commands):
    """Let writes that another server acknowledged arrive only when the replica catches up."""
    wait = replica.wait_until_linearizable

    async def catch_up(*, deadline_s):
        for command in commands:
            replica.apply(command)
        replica.wait_until_linearizable = wait
        return await wait(deadline_s=deadline_s)

    replica.wait_until_linearizable = catch_up
