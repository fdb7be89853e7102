"""What a release is asked to store. Each story needs a state version, and is told twice.

The first telling ends up in the server's snapshot, and the second in the journal after it. A story
gets a `name` that is new each time, and uses it for its datacenter, so that stories do not meet.
No deadline in a story may pass while the data is in use.
"""

import hashlib

from tests.stored.user import SECOND_NS, TEN_YEARS_S, id_of, job, node
from tests.waiting import until

FAR_NS = 5 * TEN_YEARS_S * SECOND_NS
PORT = {"Networks": [{"DynamicPorts": [{"Label": "http"}]}]}
PACE = {
    "MaxParallel": 1,
    "HealthCheck": "task_states",
    "HealthyDeadline": FAR_NS // 2,
    "ProgressDeadline": FAR_NS,
}
STORIES = []
"""Pairs of the first state version that can tell a story, and the story."""


def since(version):
    return lambda story: STORIES.append((version, story)) or story


def at(name, what):
    return f"/v1/node/{id_of(name)}/{what}"


@since(3)
def access(user, name):
    rules = 'node { policy = "read" }\nnamespace "default" { policy = "read" }'
    user.put(f"/v1/acl/policy/{name}", {"Name": name, "Rules": rules})
    role = user.put("/v1/acl/role", {"Name": name, "Policies": [{"Name": name}]})
    for fields in (
        {"Type": "management", "Global": True},
        {"Roles": [{"ID": role["ID"]}]},
        {"Policies": [name], "ExpirationTTL": "87000h"},
        {"Policies": [name]},
    ):
        token = user.put("/v1/acl/token", {"Name": name, "Type": "client", **fields})
    user.delete(f"/v1/acl/token/{token['AccessorID']}")


@since(3)
def nodes(user, name):
    user.put("/v1/node/pools", {"Name": name, "Description": "ü", "Meta": {"a": "b"}})
    user.join(
        name,
        name,
        NodeClass="large",
        NodePool=name,
        HTTPAddr="192.0.2.1:4646",
        Links={"consul": name},
        Meta={"rack": "r7", "empty": "", "odd": "\"'\\ \n 機"},
        HostVolumes={"data": {"Name": "data", "Path": "/srv", "ReadOnly": True}},
        ReservedResources={"Cpu": {"CpuShares": 100}, "Memory": {"MemoryMB": 256}},
    )
    event = {"Message": "hot", "Subsystem": "Driver", "Details": {"fan": "2"}}
    user.as_node(name, "events", NodeEvents=[event])
    user.put(at(name, "drain"), {"DrainSpec": {"Deadline": 0}, "Meta": {"why": "fan"}})
    until(lambda: not user.get(f"/v1/node/{id_of(name)}")["Drain"])
    user.put(at(name, "eligibility"), {"Eligibility": "eligible"})
    user.put(at(name, "eligibility"), {"Eligibility": "ineligible", "Reason": "disks"})
    user.join(f"{name}-sold", name)
    user.put(at(f"{name}-sold", "purge"))


@since(3)
def versions(user, name):
    linux = {"LTarget": "${attr.kernel.name}", "RTarget": "linux", "Operand": "="}
    user.join(name, name)
    for version in "01":
        one = job(
            name,
            name,
            group={**PORT, "EphemeralDisk": {"SizeMB": 20, "Sticky": True}},
            task={"Env": {"V": version}, "KillTimeout": 9 * SECOND_NS, "Leader": True},
            Priority=70,
            Meta={"owner": "Zoë"},
            Constraints=[linux],
            Affinities=[{**linux, "Weight": 60}],
            Spreads=[{"Attribute": "${node.datacenter}", "Weight": 40}],
        )
        user.run(one, Submission={"Source": f"# {version}", "Format": "hcl2"})
    user.delete(f"/v1/job/{name}")
    user.obey(name)
    user.run(job(f"{name}-purged", name))
    user.delete(f"/v1/job/{name}-purged?purge=true")
    user.run(job(f"{name}-blocked", "nowhere"))


@since(3)
def batches(user, name):
    user.join(name, name)
    policy = {"Attempts": 0, "Unlimited": False}
    user.run(job(name, name, "batch", group={"Count": 2, "ReschedulePolicy": policy}))
    done, failed = user.allocations(name)
    user.report(done, "complete", "Started", "Terminated")
    user.report(failed, "failed", "Started", "Terminated")


@since(3)
def drains(user, name):
    """A drain moves a service and kills batch work, and then waits for a system job's end."""
    user.join(name, name)
    kinds = {f"{name}-{kind}": kind for kind in ("service", "batch", "system")}
    for job_id, kind in kinds.items():
        user.run(job(job_id, name, kind))
    user.join(f"{name}-spare", name)
    user.put(at(name, "drain"), {"DrainSpec": {"Deadline": -1}, "Reason": "kernel"})
    for job_id in list(kinds)[:2]:
        until(lambda id_=job_id: len(user.allocations(id_)) == 2)
        user.obey(job_id)


@since(3)
def losses(user, name):
    """A node goes down, and returns before its work has found another node."""
    user.join(name, name)
    user.run(job(name, name, group=PORT))
    user.run(job(f"{name}-batch", name, "batch"))
    user.fall_silent(name, "down")
    user.wait_for_scheduler()
    user.join(name, name)
    user.as_node(name, "heartbeat", Status="ready")
    user.obey(name)


@since(4)
def disconnects(user, name):
    user.join(name, name)
    user.run(job(name, name, group={"MaxClientDisconnect": FAR_NS}))
    user.fall_silent(name, "disconnected")
    user.wait_for_scheduler()
    user.as_node(name, "heartbeat", Status="ready")
    user.obey(name)


@since(4)
def deployments(user, name):
    def version(number):
        group = {"Update": {**PACE, "Canary": 1}, "Scaling": {"Min": 1, "Max": 9}}
        return job(name, name, group=group, task={"Env": {"V": str(number)}})

    def latest():
        return user.get(f"/v1/job/{name}/deployment")

    def steer(verb, **body):
        id_ = latest()["ID"]
        user.put(f"/v1/deployment/{verb}/{id_}", {"DeploymentID": id_, **body})

    user.join(name, name)
    user.run(version(0))
    until(lambda: latest()["Status"] == "successful")
    user.run(version(1))
    steer("promote", All=True)
    user.obey(name)
    until(lambda: latest()["Status"] == "successful")
    scaling = {"Target": {"Group": "app"}, "Message": "no metrics", "Error": True}
    user.put(f"/v1/job/{name}/scale", scaling)
    user.run(version(2))
    steer("pause", Pause=True)


@since(5)
def variables(user, name):
    user.put("/v1/namespace", {"Name": name, "Description": "ü", "Meta": {"a": "b"}})
    user.put(f"/v1/var/{name}?namespace={name}", {"Items": {"of": "a namespace"}})
    for word in ("first", 'zwölf "機" \n'):
        user.put(f"/v1/var/{name}", {"Items": {"password": word, "empty": ""}})
    user.put(f"/v1/var/{name}/gone", {"Items": {"a": "b"}})
    user.delete(f"/v1/var/{name}/gone")


@since(5)
def children(user, name):
    user.join(name, name)
    timetable = {"Enabled": True, "SpecType": "cron", "Spec": "0 0 1 1 * 2099"}
    user.run(job(f"{name}-periodic", name, "sysbatch", Periodic=timetable))
    user.put(f"/v1/job/{name}-periodic/periodic/force")
    (launched,) = user.get(f"/v1/jobs?prefix={name}-periodic/")
    user.run(job(launched["ID"], name, "sysbatch", Meta={"registered": "again"}))
    user.run(job(name, name, "batch", ParameterizedJob={"MetaRequired": ["page"]}))
    body = {"JobID": name, "Meta": {"page": "1"}, "Payload": "aGk="}
    child = user.put(f"/v1/job/{name}/dispatch", body)["DispatchedJobID"]
    user.obey(child)


@since(5)
def services(user, name):
    user.join(name, name)
    service = {"Name": name, "Provider": "nomad", "PortLabel": "http"}
    user.run(job(name, name, group={**PORT, "Services": [service]}))
    (one,) = user.allocations(name)
    instance = {
        "ID": f"_nomad-task-{one['ID']}-group-app-{name}-http",
        "ServiceName": name,
        "AllocID": one["ID"],
        "Tags": ["blue"],
        "Address": "192.0.2.1",
        "Port": 20_080,
        "CheckStatus": "passing",
    }
    user.as_node(name, "services", Services=[instance])
    for owner in ("kept", "released"):
        user.put(at(name, f"hold/{owner}"), {"Reason": "new cable"})
    user.delete(at(name, "hold/released"))


@since(6)
def keys(user, name):
    user.put("/v1/operator/keyring/rotate")
    lock = {"TTL": "24h", "LockDelay": "1m"}
    user.put(f"/v1/var/{name}?lock-acquire", {"Lock": lock, "Items": {"by": name}})
    secret = id_of(name).replace("-", "")
    digest = hashlib.sha256(secret.encode()).hexdigest()
    token = {"SecretSHA256": digest, "TTL": "8760h", "Uses": 2}
    user.put("/v1/node/join-tokens", token)
    body = {"Node": node(name, name), "JoinSecret": secret}
    assert user.ask("PUT", "/v1/nodes", body, token="").status == 200


@since(6)
def rules(user, name):
    user.join(name, name)
    user.run(job(name, name, "batch", ParameterizedJob={"MetaOptional": ["node_name"]}))
    rule = {"Condition": name, "Budget": {"Nodes": 9}, "Dispatch": {"JobID": name}}
    user.put("/v1/node-rules/budget", {"Nodes": 20, "Percent": 90})
    user.put(f"/v1/node-rule/{name}", rule)
    user.put(at(name, f"condition/{name}"), {"Healthy": False, "Message": "too hot"})
    until(lambda: user.get(f"/v1/jobs?prefix={name}/"))


@since(7)
def handovers(user, name):
    """A drain starts a replacement first, is sent again, and waits for the replacement's health."""
    user.join(name, name)
    user.run(job(name, name))
    user.join(f"{name}-spare", name)
    user.put(at(name, "drain"), {"DrainSpec": {"Deadline": 0, "StartFirst": True}})
    until(lambda: len(user.allocations(name)) == 2)
    user.put(at(name, "drain"), {"DrainSpec": {"Deadline": 0}, "Meta": {"try": "2"}})


@since(7)
def daemons(user, name):
    user.join(name, name)
    user.run(job(name, name, "system", group={"Update": PACE}))
    until(lambda: user.get(f"/v1/job/{name}/deployment")["Status"] == "successful")


@since(8)
def shutdowns(user, name):
    user.join(name, name)
    user.run(job(name, name, group={"EphemeralDisk": {"SizeMB": 10, "Sticky": True}}))
    user.as_node(name, "shutdown", Wait=FAR_NS)


@since(9)
def inventory(user, name):
    machine = {"External": True, "Name": name, "Meta": {"rack": "r1"}}
    user.put("/v1/nodes", {"Node": machine})
    for status in ("Down", "Ready"):
        user.put("/v1/nodes/heartbeat", {status: [name]})


@since(13)
def alerts(user, name):
    user.join(name, name)
    labels = {"alertname": "Hot", "instance": name}
    alert = {"status": "firing", "labels": labels, "annotations": {"summary": "fan"}}
    body = {"version": "4", "groupKey": name, "alerts": [alert]}
    user.send("POST", "/v1/nodes/alertmanager", body)


@since(13)
def reverts(user, name):
    user.join(name, name)
    for version in "01":
        user.run(job(name, name, task={"Env": {"V": version}}))
    body = {"JobID": name, "JobVersion": 0, "Counts": {"app": 2}}
    user.put(f"/v1/job/{name}/revert", body)
    user.obey(name)


@since(13)
def migrations(user, name):
    """A drain is complete, although its replacement has yet to copy the disk."""
    user.join(name, name)
    user.run(job(name, name, group={"EphemeralDisk": {"SizeMB": 10, "Migrate": True}}))
    (old,) = user.allocations(name)
    user.join(f"{name}-spare", name)
    user.put(at(name, "drain"), {"DrainSpec": {"Deadline": 0}})
    until(lambda: len(user.allocations(name)) == 2)
    user.report(old, "complete", "Started", "Killing", "Killed")
    until(lambda: not user.get(f"/v1/node/{id_of(name)}")["Drain"])


@since(14)
def firm_marks(user, name):
    """During a shutdown, `alloc stop` stops an allocation in its own entry."""
    user.join(name, name)
    user.run(job(name, name))
    (old,) = user.allocations(name)
    user.as_node(name, "shutdown", Wait=FAR_NS)
    user.put(f"/v1/allocation/{old['ID']}/stop")
    assert user.allocations(name)[0]["DesiredStatus"] == "stop"
    user.wait_for_scheduler()
