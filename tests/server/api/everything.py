"""A sample request for every route, and a state in which every route has something to return."""

import re
from collections.abc import Mapping
from typing import NamedTuple
from urllib.parse import quote

from nodestate.errors import NoPathError
from nodestate.server.api.route import READS
from nodestate.server.api.routes import ROUTES
from tests.build import instance_body, job_body, node_body
from tests.rows import assert_rows
from tests.server.api.conftest import NODE_ID, OTHER_ID, SECRET, Answer, request_bytes
from tests.server.api.leading import service
from tests.server.api.restoring import snapshot_of
from tests.server.api.working import add_node, report, schedule, submit

ROUTE = {route.name: route for route in ROUTES}

VALUES = {
    "port": "9100",
    "after": "0",
    "after_index": "0",
    "eval_priority": "80",
    "address": "127.0.0.1:4647",
    "algo": "aes256-gcm",
    "by": "",
    "name": "",
    "kind": "node",
    "since": "2001-01-01T00:00:00Z",
    "text": "",
    "until": "2201-01-01T00:00:00Z",
    "cas": "1",
    "stale": "false",
    "diff_version": "0",
    "choose": "1|a",
    "deadline": "1h",
    "filter": "CreateIndex != 0",
    "force": "false",
    "global": "false",
    "format": "",
    "http": "127.0.0.1:4646",
    "id": "server9",
    "index": "0",
    "job": "web",
    "namespace": "default",
    "next_token": "0",
    "node": "nobody",
    "node_id": NODE_ID,
    "log_level": "warn",
    "offset": "0",
    "origin": "end",
    "task": "app",
    "per_page": "5",
    "plain": "false",
    "prefix": "",
    "region": "global",
    "server_id": "leader",
    "status": "complete",
    "topic": "Node",
    "type": "server",
    "version": "0",
    "wait": "1s",
}
"""A value for each query parameter that is not a flag, chosen so that answers are not empty."""


class Asked(NamedTuple):
    """A sample request: the route's name, the id in its path, its body and its required query.

    `without` names the parameters that `all_parameters` leaves out. They exclude other parameters,
    and are tried on their own.
    """

    name: str
    id: str = ""
    body: object = None
    query: Mapping[str, str] = {}
    without: tuple[str, ...] = ()

    @property
    def operation(self):
        return ROUTE[self.name].operation

    def path(self, parameters):
        path = ROUTE[self.name].path
        path = path.replace(":id", self.id).replace("*id", quote(self.id))
        path = path.replace(":owner", "oncall").replace(":name", "disk")
        pairs = {**self.query, **parameters}.items()
        return path + "?" + "&".join(f"{name}={quote(text)}" for name, text in pairs)

    def all_parameters(self):
        return {
            one.name: VALUES.get(one.name, "true")
            for one in self.operation.parameters
            if one.name not in {*self.without, "at", "at_index"}
        }


class Told(NamedTuple):
    """A request and its answer."""

    asked: Asked
    method: str
    answer: Answer


NOT_WITH_SINCE = ("since", "per_page", "next_token", "fields")
LOCKS = ("lock-acquire", "lock-release", "lock-renew", "lock-revoke", "force")
OF_LOGS = ("task", "type", "origin", "follow")
NODE_SENT = {"Node": node_body(OTHER_ID, Name="beta", DrainStrategy=None)}
EVENTS = [{"Message": "restarted", "Subsystem": "agent", "Details": {"a": "b"}}]


MANAGER = "9184ec35-65d4-9258-61e3-0c066d0a45c5"
BOOTSTRAP = {"BootstrapSecret": MANAGER}
RULES = """
namespace "default" { policy = "read" capabilities = ["submit-job"] }
node_pool "p*" { policy = "write" }
agent { policy = "read" }
node { policy = "write" }
operator { policy = "read" }
quota { policy = "read" }
plugin { policy = "list" }
host_volume "v" { policy = "write" }
"""
POLICY = {"Name": "p", "Description": "what it is for", "Rules": RULES}
ROLE = {"Name": "r", "Policies": [{"Name": "p"}]}
TOKEN = {
    "Name": "t",
    "Type": "client",
    "Policies": ["p"],
    "Roles": [{"Name": "r"}],
    "ExpirationTTL": "1h",
}


async def fill(api):
    """Fill the API's state with a node, some jobs, and the records that result from them.

    One of the jobs has two versions.
    """
    api.admin.snapshot_bytes = b"a snapshot"
    await add_node(api)
    await api.put("/v1/var/app/config", {"Items": {"a": "b"}})
    in_dc1 = {"LTarget": "${node.datacenter}", "RTarget": "dc1", "Operand": "="}
    await submit(api, Constraints=[in_dc1])
    schedule(api)
    report(api, "running")
    await submit(api, **service(count=1, scaling={"Max": 5}) | {"ID": "rolled"})
    await submit(api, Priority=60, Meta={"a": "b"})
    await submit(
        api, "greedy", TaskGroups=[{**job_body()["TaskGroups"][0], "Count": 99}]
    )
    schedule(api)
    for _ in range(2):
        await api.ask("PUT", "/v1/operator/keyring/rotate")


def requests(api):
    """Return requests for all routes but those of ACLs; the requests that delete come last."""
    state = api.replica.state()
    allocation = next(iter(state.allocations))
    ids = {
        "/v1/node/": NODE_ID,
        "/v1/node/pool/": "all",
        "/v1/job/": "web",
        "/v1/allocation/": allocation,
        "/v1/evaluation/": next(iter(state.evaluations)),
        "/v1/namespace/": "default",
        "/v1/var/": "app/config",
        "/v1/client/allocation/": f"{allocation}/stats",
        "/v1/client/fs/": f"ls/{allocation}",
    }
    said = particular_requests(state, allocation)
    names = {asked.name for asked in said}
    return [
        *(
            Asked(
                route.name,
                ids.get(re.split("[:*]id", route.path)[0], ""),
                query={
                    one.name: VALUES[one.name]
                    for one in route.operation.parameters
                    if one.is_required
                },
            )
            for route in ROUTES
            if route.methods is READS
            and route.name not in names
            and not route.name.startswith("acl.")
        ),
        *said,
    ]


def particular_requests(state, allocation):
    """Return the requests that write, and the reads that need more than an id."""
    job = {"Job": job_body()}
    reported = {
        "SecretID": SECRET,
        "Alloc": [
            {
                "ID": allocation,
                "ClientStatus": "running",
                "TaskStates": {
                    "app": {"State": "running", "Events": [{"Type": "Started"}]}
                },
                "DeploymentStatus": {"Healthy": True},
            }
        ],
    }
    deployment = state.latest_deployment(("default", "rolled")).id
    (judged,) = state.allocations_in(state.deployments[deployment])
    named = {"DeploymentID": deployment}
    instance = instance_body(
        next(id_ for id_, one in state.allocations.items() if not one.is_terminal)
    )
    autopilot = {"LastContactThreshold": "1s", "MaxTrailingLogs": 250}
    return [
        Asked("nodes.register", body=NODE_SENT),
        Asked("nodes.register", body={"Nodes": [NODE_SENT["Node"], {"ID": "x"}]}),
        Asked("node.report_allocations", NODE_ID, reported),
        Asked("node.services", NODE_ID, {"SecretID": SECRET, "Services": [instance]}),
        Asked("services.list"),
        Asked("services.failing"),
        Asked("jobs.failures"),
        Asked("operator.save_snapshot", query={"keyring": "true"}),
        Asked("history.list", without=("id",)),
        Asked("history.diff", query={"from_index": "9"}, without=("from", "from_index", "to", "to_index")),
        Asked("deployment.history", deployment),
        Asked("service.read", "http"),
        Asked("service.delete", f"http/{instance['ID']}"),
        Asked("node.evaluate", NODE_ID),
        Asked("node.heartbeat", NODE_ID, {"SecretID": SECRET, "Status": "ready"}),
        Asked("node.connect", NODE_ID),
        Asked("node.service_lookup", NODE_ID, {"Names": {}}),
        Asked("node.shutdown", NODE_ID, {"SecretID": SECRET}),
        Asked("node.task_tokens", NODE_ID, {"SecretID": SECRET, "AllocID": allocation}),
        Asked("node.needed_disks", NODE_ID, {"SecretID": SECRET}),
        Asked("node.previous_disk", NODE_ID, {"SecretID": SECRET, "AllocID": allocation}),
        Asked("node.events", NODE_ID, {"SecretID": SECRET, "NodeEvents": EVENTS}),
        Asked("node.eligibility", NODE_ID, {"Eligibility": "eligible"}, without=("cas",)),
        Asked("node.set_condition", NODE_ID, {"Healthy": False, "Message": "full", "Source": "df", "TTL": 10**12}),
        Asked("nodes.alerts", body={"version": "4", "alerts": [{"status": "firing", "labels": {"alertname": "Hot", "instance": one}} for one in (NODE_ID, "x")]}),
        Asked("node.conditions", NODE_ID),
        Asked("node.hold", NODE_ID, {"Reason": "disks", "Until": "2200-01-01T00:00:00Z", "Meta": {"a": "b"}}, without=("cas",)),
        Asked("node.read", NODE_ID),
        Asked("nodes.list", without=("since",)),
        Asked("nodes.list", query={"since": "0"}, without=NOT_WITH_SINCE),
        Asked("node_pool.nodes", "all", query={"since": "0"}, without=NOT_WITH_SINCE),
        Asked("node.clear_condition", NODE_ID),
        Asked("node.release_hold", NODE_ID, without=("cas",)),
        Asked("node.read", NODE_ID),
        Asked("node.read_drain", NODE_ID),
        Asked("nodes.preview", body={"NodeIDs": [NODE_ID]}),
        Asked("node.drain", NODE_ID, {"DrainSpec": {"Deadline": 10**9}, "Meta": {"a": "b"}}, without=("cas",)),
        Asked("node.read_drain", NODE_ID),
        Asked("node.read", NODE_ID),
        Asked("jobs.register", body=job),
        Asked("jobs.parse", body={"JobHCL": 'job "web" {}'}),
        Asked("job.validate", body={"Job": {"ID": "bad"}}),
        Asked("job.register", "web", job),
        Asked("job.register", "written", {"Job": job_body("written"), "Submission": {"Source": "job", "VariableFlags": {"a": "b"}}}),
        Asked("job.submission", "written", query={"version": "0"}),
        Asked("job.evaluations", "greedy"),
        Asked("job.evaluate", "web", {"JobID": "web"}),
        Asked("job.plan", "web", {"Job": job_body(Priority=70), "Diff": True}),
        Asked("evaluations.list", without=("status",)),
        Asked("allocation.start", allocation),
        Asked("allocation.stop", allocation),
        Asked("operator.add_peer", query={"id": "a", "address": "a:1", "http": "a:2"}),
        Asked("operator.transfer_leadership", query={"id": "server1"}, without=("address",)),
        Asked("operator.remove_peer", query={"id": "a"}, without=("address",)),
        Asked("operator.set_autopilot", body=autopilot),
        Asked("operator.set_scheduler", body={"SchedulerAlgorithm": "binpack", "PauseEvalBroker": True}),
        Asked("evaluations.delete", body={"Filter": 'JobID == "greedy"'}),
        Asked("agent.set_servers"),
        Asked("operator.set_license"),
        Asked("jobs.statuses_of"),
        Asked("agent.monitor", without=("node_id",)),
        Asked("agent.join", query={"address": "10.0.0.9:4647"}),
        Asked("agent.force_leave", query={"node": "nobody"}),
        Asked("search", body={"Prefix": "", "Context": "all"}),
        Asked("search.fuzzy", body={"Text": "we", "Context": "all"}),
        Asked("variable.write", "app/new", {"Items": {"a": "b"}}, without=("cas", *LOCKS)),
        Asked("keyring.rotate"),
        Asked("keyring.remove", next(id_ for id_, one in state.root_keys.items() if one.used_until_time)),
        Asked("variable.delete", "app/new", without=("cas",)),
        Asked("namespace.create", body={"Name": "team"}),
        Asked("namespace.write", "team", {"Name": "team"}),
        Asked("namespace.delete", "team"),
        Asked("history.erase", body={"JobID": "gone"}),
        Asked("history.erasures"),
        Asked("status.ca"),
        Asked("node_pools.write", body={"Name": "gpu"}),
        Asked("node_pool.write", "gpu", {"Name": "gpu"}),
        Asked("node_pool.delete", "gpu"),
        Asked("node_rule.write", "disk", {"Condition": "disk", "Dispatch": None}, without=("cas",)),
        Asked("node_rule.read", "disk"),
        Asked("node_rule.status", "disk"),
        Asked("node_rule.resume", "disk", without=("cas",)),
        Asked("node_rule.test", "disk", {"Condition": "disk"}),
        Asked("node_rules.list"),
        Asked("node_rules.set_budget", body={"Nodes": 3}),
        Asked("node_rule.delete", "disk", without=("cas",)),
        Asked("deployment.read", deployment),
        Asked("deployment.allocations", deployment),
        Asked("deployment.progress", deployment),
        Asked("deployment.write", deployment),
        Asked("deployment.unblock", deployment, named),
        Asked("deployment.pause", deployment, {**named, "Pause": True}),
        Asked("deployment.promote", deployment, {**named, "All": True}),
        Asked("deployment.allocation_health", deployment, {**named, "HealthyAllocationIDs": [judged.id]}),
        Asked("deployment.fail", deployment),
        Asked("job.deployment", "rolled"),
        Asked("job.deployments", "rolled"),
        Asked("job.scale", "rolled", {"Target": {"Group": "grp"}, "Count": 2, "Meta": {"a": 1}}),
        Asked("job.scale_status", "rolled"),
        Asked("job.stable", "rolled", {"JobID": "rolled", "JobVersion": 0, "Stable": True}),
        Asked("job.revert", "rolled", {"JobID": "rolled", "JobVersion": 0}),
        Asked("job.register", "clock", {"Job": job_body("clock", Type="batch", Periodic={"Specs": ["@yearly"]})}),
        Asked("job.next_launch", "clock"),
        Asked("job.force_launch", "clock"),
        Asked("job.register", "print", {"Job": job_body("print", Type="batch", ParameterizedJob={})}),
        Asked("job.dispatch", "print", {"Payload": "eA=="}),
        Asked("job.plan", "rolled", {"Job": service("2") | {"ID": "rolled"}}),
        Asked("scaling_policy.read", *state.scaling_policies),
        Asked("client.allocation_restart", allocation, {}),
        Asked("client.allocation_signal", allocation, {"Signal": "SIGHUP"}),
        Asked("client.allocation_gc", allocation),
        Asked("client.allocation_exec", allocation),
        Asked("job.action", "web", query={"action": "a", "allocID": allocation}, without=("action", "allocID")),
        Asked("client.fs", f"ls/{allocation}", without=(*OF_LOGS, "limit")),
        Asked("client.fs", f"readat/{allocation}", without=OF_LOGS),
        Asked("client.fs", f"logs/{allocation}", query={"type": "stdout"}, without=("type", "path", "limit")),
        Asked("client.metadata_apply", body={"NodeID": NODE_ID, "Meta": {"a": "b"}}),
        Asked("nodes.give_up", body={"NodeIDs": [NODE_ID]}, without=("node_id",)),
        Asked("nodes.heartbeat", body={"Ready": ["nobody"], "Down": [NODE_ID]}),
        Asked("idempotency_key.settle", body={"Key": "k"}),
        Asked("system.gc"),
        Asked("system.reconcile_summaries"),
        Asked("job.deregister", "web"),
        Asked("node.purge", NODE_ID, without=("cas",)),
        Asked("operator.restore_snapshot", body=snapshot_of(state)),
    ]  # fmt: skip


async def acl_requests(guarded):
    """Bootstrap ACLs, create a policy, a role and a token, and return a request per ACL route."""
    await guarded.put("/v1/acl/bootstrap", BOOTSTRAP)
    headers = {"X-Nomad-Token": MANAGER}
    for path, body in (("policy/p", POLICY), ("role", ROLE), ("token", TOKEN)):
        answer = await guarded.ask("PUT", f"/v1/acl/{path}", body, headers)
        assert answer.status == 200, answer.text
    state = guarded.replica.state()
    role = next(iter(state.acl_roles))
    (token,) = [id_ for id_, one in state.acl_tokens.items() if one.name == "t"]
    own = {"X-Nomad-Token": state.acl_secrets[token].reveal()}
    made = (await guarded.ask("PUT", "/v1/acl/token/onetime", None, own)).json
    one_time = {"OneTimeSecretID": made["OneTimeToken"]["OneTimeSecretID"]}
    return [
        Asked("acl.one_time_exchange", body=one_time),
        Asked("acl.one_time_create"),
        Asked("acl.policies"),
        Asked("acl.auth_methods"),
        Asked("acl.binding_rules"),
        Asked("acl.policy_read", "p"),
        Asked("acl.policy_read", "self"),
        Asked("acl.policy_write", "p", POLICY),
        Asked("acl.tokens"),
        Asked("acl.token_create", body=TOKEN),
        Asked("acl.token_self"),
        Asked("join_tokens.create", body={"SecretSHA256": "ab" * 32}),
        Asked("join_tokens.list"),
        Asked("join_token.delete", "ab" * 8),
        Asked("acl.permissions"),
        Asked("metrics.servers"),
        Asked("acl.token_read", token),
        Asked("acl.token_update", token, {**TOKEN, "AccessorID": token}),
        Asked("acl.roles"),
        Asked("acl.role_create", body={**ROLE, "Name": "r2"}),
        Asked("acl.role_read_named", "r"),
        Asked("acl.role_read", role),
        Asked("acl.role_update", role, {**ROLE, "ID": role, "Description": "d"}),
        Asked("acl.token_delete", token),
        Asked("acl.role_delete", role),
        Asked("acl.policy_delete", "p"),
    ]


def assert_each_route_is_asked(asked):
    """Fail if a route is not among the requests; `acl.bootstrap` is always sent apart."""
    assert_rows(
        "particular_requests (or acl_requests) in tests/server/api/everything.py",
        {"acl.bootstrap", *(one.name for one in asked)},
        "ROUTES in nodestate/server/api/endpoints/",
        ROUTE,
    )


class QuietAgents:
    """A fake of the connections to agents: calls get empty replies, and no stream opens."""

    def detach_all(self):
        pass

    async def call(self, key, method, body):
        return {}

    async def call_for_list(self, key, method, body, list_key):
        yield []

    async def open(self, key, method, body):
        raise NoPathError


async def ask_everything(make_api, parameters=lambda _: {}, **headers):
    """Send every sample request with each method of its route, and yield a `Told` for each."""
    named = {name.replace("_", "-"): text for name, text in headers.items()}

    async def ask(api, asked):
        for method in ROUTE[asked.name].methods:
            path = asked.path(parameters(asked))
            yield Told(asked, method, await api.ask(method, path, asked.body, named))

    api, guarded = await make_api(), await make_api(acl_enabled=True)
    api.services.agents = QuietAgents()
    await fill(api)
    usual = requests(api)
    for asked in usual:
        async for told in ask(api, asked):
            yield told
    async for told in ask(guarded, Asked("acl.bootstrap", body=BOOTSTRAP)):
        yield told
    named["X-Nomad-Token"] = MANAGER
    of_acls = await acl_requests(guarded)
    assert_each_route_is_asked(usual + of_acls)
    for asked in of_acls:
        async for told in ask(guarded, asked):
            yield told


async def warnings_of(api, method, path, body=None, headers=None):
    """Return the status of an answer, and its warnings."""
    async with api.connected() as (reader, writer):
        writer.write(request_bytes(method, path, body, headers))
        head = await reader.readuntil(b"\r\n\r\n")
    status, *lines = head.decode("ascii").split("\r\n")
    parts = (line.partition(": ") for line in lines)
    warnings = [text for name, _, text in parts if name == "X-Nodestate-Warning"]
    return int(status.split()[1]), warnings
