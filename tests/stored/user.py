"""A user of one server, who may also play its nodes' agents. It works with every release."""

import uuid

from tests.real_server import HttpClient
from tests.waiting import until

SECOND_NS = 10**9
DAY_S = 86_400
TEN_YEARS_S = 3650 * DAY_S
QUIET = {
    "acl_enabled": True,
    "acl_token_ttl_s_max": TEN_YEARS_S,
    "formation_wait_s": 0,
    "heartbeat_ttl_s_min": DAY_S,
    "failover_heartbeat_ttl_s": DAY_S,
    "heartbeat_grace_s": DAY_S,
    "gc_interval_s": DAY_S,
    "gc_evaluations_after_s": TEN_YEARS_S,
    "gc_batch_evaluations_after_s": TEN_YEARS_S,
    "gc_jobs_after_s": TEN_YEARS_S,
    "gc_nodes_after_s": TEN_YEARS_S,
    "history_age_s_max": TEN_YEARS_S,
    "history_free_bytes_min": 0,
    "segment_bytes": 1 << 16,
}
"""Settings under which a server changes nothing by itself, though its data is years old."""
NO_CHECKS = [f"-check={one}=off" for one in ("disk", "inodes", "memory", "read-only")]
"""An agent's flags for a machine that may be short of something."""


def id_of(text):
    """Return the same UUID for the same text."""
    return str(uuid.uuid5(uuid.NAMESPACE_URL, text))


ROOT_TOKEN = id_of("root")


def node(name, datacenter, **fields):
    """Return a node as its agent registers it. Its id and secret follow from its name."""
    address = {"Family": "ipv4", "Alias": "default", "Address": "192.0.2.1"}
    device = {"Mode": "host", "Device": "eth0"}
    return {
        "ID": id_of(name),
        "SecretID": id_of(f"secret of {name}"),
        "Name": name,
        "Datacenter": datacenter,
        "Status": "ready",
        # A simulated agent is given any job.
        "Attributes": {
            "kernel.name": "linux",
            "driver.exec": "1",
            "nodestate.version": "0.1.0",
            "nodestate.features": "system_health",
        },
        "Drivers": {"exec": {"Detected": True, "Healthy": True}},
        "NodeResources": {
            "Cpu": {"CpuShares": 4000},
            "Memory": {"MemoryMB": 8192},
            "Disk": {"DiskMB": 100_000},
            "Networks": [{**device, "IP": "192.0.2.1", "MBits": 1000}],
            "NodeNetworks": [{**device, "Addresses": [address]}],
        },
        **fields,
    }


def job(name, datacenter, kind="service", *, group=(), task=(), **fields):
    """Return a job with one group of one task."""
    main = {
        "Name": "main",
        "Driver": "exec",
        "Config": {"command": "/bin/true"},
        "Resources": {"CPU": 20, "MemoryMB": 32},
        "LogConfig": {"MaxFiles": 1, "MaxFileSizeMB": 1},
        **dict(task),
    }
    app = {
        "Name": "app",
        "EphemeralDisk": {"SizeMB": 10},
        "Tasks": [main],
        **({"Update": {"MaxParallel": 0}} if kind == "service" else {}),
        **dict(group),
    }
    return {
        "ID": name,
        "Type": kind,
        "Datacenters": [datacenter],
        "TaskGroups": [app],
        **fields,
    }


class User:
    """Sends requests with the management token, and fails at any answer but a success."""

    def __init__(self, address):
        self.http = HttpClient(address)

    def ask(self, method, path, body=None, token=ROOT_TOKEN):
        headers = {"X-Nomad-Token": token, "X-Nodestate-Reason": "to%20be%20stored"}
        return self.http.ask(method, path, body, headers)

    def send(self, method, path, body=None):
        answer = self.ask(method, path, body)
        assert answer.status in (200, 204), (method, path, answer.status, answer.text)
        return answer.json if answer.body else None

    def get(self, path):
        return self.send("GET", path)

    def put(self, path, body=None):
        return self.send("PUT", path, body)

    def delete(self, path):
        return self.send("DELETE", path)

    def bootstrap(self):
        body = {"BootstrapSecret": ROOT_TOKEN}
        until(lambda: self.ask("PUT", "/v1/acl/bootstrap", body).status == 200)

    def wait_for_version(self, version):
        """Wait until the server leads, has applied its log, and has raised the state's version."""

        def has_version():
            if self.ask("GET", "/v1/nodes?consistent").status != 200:
                return False
            raft = self.get("/v1/agent/self")["stats"]["raft"]
            # Servers of the versions 3 and 4 do not tell theirs.
            return int(raft.get("state_version", version)) == version

        until(has_version)

    def set_scheduler(self, *, is_paused):
        settings = {"SchedulerAlgorithm": "spread", "PauseEvalBroker": is_paused}
        self.put("/v1/operator/scheduler/configuration", settings)

    def wait_for_scheduler(self):
        path = "/v1/evaluations?namespace=*&status=pending"
        until(lambda: all(one.get("WaitUntil") for one in self.get(path)))

    def join(self, name, datacenter, **fields):
        self.put("/v1/nodes", {"Node": node(name, datacenter, **fields)})

    def as_node(self, name, what, **body):
        secret = id_of(f"secret of {name}")
        return self.put(f"/v1/node/{id_of(name)}/{what}", {"SecretID": secret, **body})

    def allocations(self, job_id):
        found = self.get(f"/v1/job/{job_id}/allocations")
        return sorted(found, key=lambda one: (one["CreateIndex"], one["Name"]))

    def run(self, one, **more):
        """Register a job, and report for the agents that its allocations run."""
        self.put("/v1/jobs", {"Job": one, **more})
        self.obey(one["ID"])

    def obey(self, job_id):
        """Report that a job's new allocations run, and that its stopped ones have ended."""
        self.wait_for_scheduler()
        for one in self.allocations(job_id):
            if one["DesiredStatus"] == "run":
                if one["ClientStatus"] in ("pending", "unknown"):
                    self.report(one, "running", "Started")
            elif one["ClientStatus"] in ("pending", "running"):
                self.report(one, "complete", "Started", "Killing", "Killed")
        self.wait_for_scheduler()

    def report(self, allocation, status, *events):
        """Report an allocation's status, with its task's events, as its agent would."""
        has_failed = status == "failed"
        task = {
            "StartedAt": "2020-01-02T03:04:05Z",
            "State": "running" if status == "running" else "dead",
            "Failed": has_failed,
            "Events": [
                {"Type": one, "Time": number * SECOND_NS, "ExitCode": int(has_failed)}
                for number, one in enumerate(events, 1_577_934_245)
            ],
        }
        told = {
            "ID": allocation["ID"],
            "ClientStatus": status,
            "TaskStates": {"main": task},
        }
        if status != "complete":
            told["DeploymentStatus"] = {"Healthy": not has_failed}
        self.as_node(allocation["NodeName"], "allocations", Alloc=[told])
