"""A fake cluster and a fake client of its API, for testing agents without a socket."""

import asyncio

import msgspec

from nodestate.client import NOW, Read, Reading
from nodestate.errors import ResponseError, UnreachableError
from nodestate.model.encoding import encode_json
from nodestate.model.outcome import REGISTER_SECRET_MISMATCH
from nodestate.wire.nodes import NodeRegistered, NodesRegistered, NodeWritten
from nodestate.wire.services import FoundName, NamesFound
from nodestate.wire.work import AllocationsReported
from tests.agents.assigned import assigned

TTL_S = 10


class FakeCluster:
    """A cluster's state in memory: nodes, their allocations, and all that agents have sent.

    The heartbeat TTL is always 10 s.
    """

    def __init__(self, clock):
        self.clock = clock
        self.index = 1
        self.secrets = {}
        self.statuses = {}
        self.heartbeats = []
        self.batches = []
        self.reports = []
        self.reports_at_s = []
        self.allocations = {}
        self.instances = {}
        self.service_call_count = 0
        self.service_error = None
        self.found = None
        self.needed_ids = None
        self.joined_as = None
        self.conditions = {}
        self.shutdowns = []
        self.starts_first = False
        self.wait_ns = None
        self.shutdown_answer = True
        self.join_secret = None
        self.heartbeat_fields = {}
        self._changed = asyncio.Event()

    def add(self, node_id, name="a", kind="batch", **fields):
        """Place an allocation."""
        self.put(node_id, assigned(kind, **{"ID": name, "NodeID": node_id, **fields}))

    def put(self, node_id, assignment):
        """Add or replace an allocation, and wake the blocking queries."""
        self.allocations.setdefault(node_id, {})[assignment.id] = assignment
        self.change()

    def update(self, node_id, name="a", **fields):
        known = self.allocations[node_id][name]
        self.put(node_id, msgspec.structs.replace(known, **fields))

    def change(self):
        self.index += 1
        self._changed.set()
        self._changed = asyncio.Event()

    def status_of(self, node_id, name="a"):
        return self.allocations[node_id][name].client_status

    def last_report(self, name):
        """Return the last report about the allocation with the id `name`."""
        said = [one for batch in self.reports for one in batch if one.id == name]
        return said[-1]

    async def wait_past(self, index, wait_s):
        is_over = False

        def end_wait():
            nonlocal is_over
            is_over = True
            self._changed.set()
            self._changed.clear()  # or no later read would wait

        timer = self.clock.call_later(wait_s, end_wait)
        try:
            while self.index <= index and not is_over:
                await self._changed.wait()
        finally:
            timer.cancel()


class FakeClient:
    """A fake API client, connected to one server of a `FakeCluster`.

    While `error` is set, calls raise that error instead of answering.
    """

    def __init__(self, cluster, address="http://server1:4646"):
        self.addresses = (address,)
        self.cluster = cluster
        self.error = None
        self.asked_count = 0
        self.is_open = False
        self.connection_count = 100
        self.agents = self
        self.nodes = self
        self._calls = self
        self.connections = self
        self.idle_close_count = 0

    async def look_up(self, address):
        return [address]

    def close_idle(self):
        self.idle_close_count += 1

    def stay_with(self, cluster_id):
        self.joined_id = cluster_id

    def allow_connections(self, count):
        self.connection_count = max(self.connection_count, count)

    async def __aenter__(self):
        self.is_open = True
        return self

    async def __aexit__(self, kind, error, traceback):
        self.is_open = False

    async def connect(self, node_id, secret_id):
        """Answer as a proxy does that passes no WebSockets."""
        raise ResponseError(404, "not found")

    async def register_batch(self, nodes):
        self._ask()
        self.cluster.batches.append(len(nodes))
        results = tuple(self._registered(node) for node in nodes)
        return NodesRegistered(index=2, results=results)

    async def register(self, node, join_secret=""):
        self._ask()
        if (
            self.cluster.join_secret not in (None, join_secret)
            and node["ID"] not in self.cluster.secrets
        ):
            raise ResponseError(403, "Permission denied")
        if (written := self._registered(node)).error:
            raise ResponseError(403, REGISTER_SECRET_MISMATCH)
        return written

    async def heartbeat(
        self, node_id, secret_id, status="", receipt="", unless_down=False, **_
    ):
        self._ask()
        self._check(node_id, secret_id)
        if unless_down and self.cluster.statuses.get(node_id) in (
            "down",
            "disconnected",
        ):
            return NodeWritten()
        now_s = self.cluster.clock.monotonic_s()
        self.cluster.heartbeats.append((now_s, node_id, status))
        self.cluster.statuses[node_id] = status or "ready"
        return NodeWritten(
            heartbeat_ttl=TTL_S * 1_000_000_000, **self.cluster.heartbeat_fields
        )

    def allocations(self, node_id, secret_id, kind, query=NOW, **_):
        async def ask(query):
            self._ask()
            if query.index:
                await self.cluster.wait_past(query.index, query.wait_s)
            return Read(
                value=[
                    *map(
                        encode_json, self.cluster.allocations.get(node_id, {}).values()
                    )
                ],
                body=b"",
                index=self.cluster.index,
                known_leader=True,
                last_contact_ms=0,
            )

        return Reading(ask, query, 1)

    async def conditions(self, node_id, secret_id, query):
        self._ask()
        self._check(node_id, secret_id)
        return dict(self.cluster.conditions)

    async def shutdown(
        self, node_id, secret_id, deadline_ns, start_first, wait_ns=None
    ):
        self._ask()
        if isinstance(answer := self.cluster.shutdown_answer, Exception):
            raise answer
        self.cluster.shutdowns.append(deadline_ns)
        self.cluster.starts_first, self.cluster.wait_ns = start_first, wait_ns
        is_held = bool(deadline_ns) or wait_ns is not None
        self.cluster.heartbeat_fields["has_shutdown_hold"] = is_held
        return answer

    async def report(self, node_id, secret_id, reports):
        self._ask()
        self._check(node_id, secret_id)
        self.cluster.reports.append(list(reports))
        self.cluster.reports_at_s.append(self.cluster.clock.monotonic_s())
        for report in reports:
            self.cluster.update(
                node_id,
                report.id,
                client_status=report.client_status,
                task_states=report.task_states,
                deployment_status=report.deployment_status,
            )
        return AllocationsReported(index=self.cluster.index)

    async def update_services(
        self, node_id, secret_id, instances, *, deregister, replace
    ):
        self._ask()
        self._check(node_id, secret_id)
        self.cluster.service_call_count += 1
        if self.cluster.service_error is not None:
            raise self.cluster.service_error
        for one in list(self.cluster.instances.values()):
            if one.alloc_id in replace:
                del self.cluster.instances[one.id]
        self.cluster.instances |= {one.id: one for one in instances}
        for id_ in deregister:
            self.cluster.instances.pop(id_, None)

    async def look_up_services(self, node_id, secret_id, names, wait_s):
        self._ask()
        if self.cluster.found is None:
            raise ResponseError(404, "not found")
        found = FoundName(instances=self.cluster.found)
        return NamesFound(index=self.cluster.index, names=dict.fromkeys(names, found))

    async def needed_disks(self, node_id, secret_id):
        self._ask()
        if self.cluster.needed_ids is None:
            raise ResponseError(404, "not found")
        return self.cluster.needed_ids

    async def purge(self, node_id):
        self._ask()
        if self.cluster.secrets.pop(node_id, None) is None:
            raise ResponseError(404, "node not found")
        return NodeWritten()

    def _registered(self, node):
        node_id = node["ID"]
        if node_id not in self.cluster.secrets:
            self.cluster.joined_as = node.get("SchedulingEligibility", "eligible")
        known = self.cluster.secrets.setdefault(node_id, node["SecretID"])
        if known != node["SecretID"]:
            return NodeRegistered(id=node_id, error="node secret ID does not match")
        self.cluster.statuses[node_id] = node["Status"]
        return NodeRegistered(id=node_id, heartbeat_ttl=TTL_S * 1_000_000_000)

    def _check(self, node_id, secret_id):
        if node_id not in self.cluster.secrets:
            raise ResponseError(404, "node not found")
        if self.cluster.secrets[node_id] != secret_id:
            raise ResponseError(403, "node secret ID does not match")

    def _ask(self):
        self.asked_count += 1
        if self.error is not None:
            raise self.error


def unreachable():
    return UnreachableError("no connection")
