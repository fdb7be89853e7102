"""Builds states, nodes, jobs and allocations for tests, as records and as the JSON that is sent.

Any field can be given by name. Tests that need other defaults use `functools.partial`.
Amounts come as (MHz, MiB of memory, MiB of disk).
"""

from msgspec.structs import replace

from nodestate.fsm.machine import apply
from nodestate.fsm.state import State
from nodestate.model.allocation import (
    AllocatedResources,
    AllocatedShared,
    AllocatedTask,
    Allocation,
)
from nodestate.model.command import RaiseVersion, RegisterNodes, Registration
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import (
    EphemeralDisk,
    Job,
    MigrateStrategy,
    ReschedulePolicy,
    Resources,
    Task,
    TaskGroup,
)
from nodestate.model.node import (
    OWN_BUILD,
    REVISION,
    CpuResources,
    DiskResources,
    MemoryResources,
    NetworkResource,
    Node,
    NodeKey,
    NodeResources,
    NodeStatus,
    ReservedNetworks,
    ReservedResources,
)
from nodestate.model.node_id import node_key
from nodestate.model.settings import StateVersion
from nodestate.model.versions import LATEST_VERSION, PERMITS_VERSION

VERSIONS = (
    *[LATEST_VERSION] * 4,
    *range(LATEST_VERSION - 1, PERMITS_VERSION - 1, -1),
)
"""The released state versions, for random draws; the newest is listed most often."""
SECOND_NS = 1_000_000_000
NODE_ID = "f7476465-4d6e-c0de-26d0-e383c49be941"
SECRET_ID = "6f8d9c11-0000-4000-8000-000000000001"
UNLIMITED = ReschedulePolicy(delay=SECOND_NS, unlimited=True)

OWN_AGENT = {
    "nomad.version": f"1.6.3{OWN_BUILD}",
    "nodestate.version": "1",
    "nodestate.features": "disk_migration,sticky_disk",
}
NOMADS_AGENT = {"nomad.version": "1.6.3", REVISION: "1"}
"""The attributes of a node with nodestate's agent, and of one with Nomad's."""


def new_state(*, version=LATEST_VERSION):
    """The state of a new cluster, whose first entry has raised the version.

    Version 0 is the empty state that a log is replayed into.
    """
    state = State()
    apply(state, 1, RaiseVersion(at_ns=0, version=version))
    return state


def set_version(state, version):
    """Switch a state to the rules of another version, and leave its records as they are."""
    state.put(State.settings, StateVersion(number=version))


def key(number):
    """Return the key of the node with this number; if `number` is a key already, return it."""
    return NodeKey(f"{number:032x}") if isinstance(number, int) else number


def id_of(number):
    text = key(number)
    return f"{text[:8]}-{text[8:12]}-{text[12:16]}-{text[16:20]}-{text[20:]}"


def node(number=1, **fields):
    """A ready node without resources, by number or key."""
    made = Node(
        id=id_of(number),
        name=f"node-{key(number)[-1]}",
        datacenter="dc1",
        attributes={"kernel.name": "linux"},
        status=NodeStatus.READY,
    )
    return replace(made, **fields)


def external_node(number=1, **fields):
    made = node(number, name=f"machine-{number}", attributes=None, external=True)
    return replace(made, **fields)


def register_external(*nodes, at_ns=0):
    """The command that registers records from `external_node`."""
    registrations = tuple(Registration(node_key(one.id), one, b"") for one in nodes)
    return RegisterNodes(registrations=registrations, at_ns=at_ns, seed=bytes(16))


def node_resources(total, kind=NodeResources, **fields):
    return kind(
        cpu=CpuResources(cpu_shares=total[0]),
        memory=MemoryResources(memory_mb=total[1]),
        disk=DiskResources(disk_mb=total[2]),
        **fields,
    )


def sized_node(
    number=1,
    *,
    total=(4000, 8192, 100_000),
    reserved=(0, 0, 0),
    cidr=None,
    mbits=1000,
    ports="",
    **fields,
):
    """A node that can run a `group`. `cidr=""` gives it no network; `ports` are reserved."""
    cidr = f"10.0.0.{number}/32" if cidr is None else cidr
    networks = [NetworkResource(device="eth0", cidr=cidr, mbits=mbits)]
    held = ReservedNetworks(reserved_host_ports=ports)
    made = node(
        number,
        attributes={"kernel.name": "linux", "driver.exec": "1"},
        node_resources=node_resources(total, networks=networks if cidr else None),
        reserved_resources=node_resources(reserved, ReservedResources, networks=held),
    )
    return replace(made, **fields)


def group(name="g", count=2, *, task="t", ask=(100, 64, 10), network=None, **fields):
    """A group of one task, which is named `task`."""
    networks = [network] if network else None
    asked = Resources(cpu=ask[0], memory_mb=ask[1], networks=networks)
    made = TaskGroup(
        name=name,
        count=count,
        tasks=(Task(name=task, driver="exec", resources=asked),),
        migrate=MigrateStrategy(max_parallel=1),
        reschedule_policy=UNLIMITED,
        ephemeral_disk=EphemeralDisk(size_mb=ask[2]),
    )
    return replace(made, **fields)


def job(id_="web", *groups, **fields):
    groups = groups or (group(),)
    made = Job(id=id_, name=id_, datacenters=("dc1",), task_groups=groups)
    return replace(made, **fields)


def allocated(takes=(100, 64, 10), *, task="t", network=None, **task_fields):
    made = AllocatedTask(
        cpu=CpuResources(cpu_shares=takes[0]),
        memory=MemoryResources(memory_mb=takes[1]),
        networks=[network] if network else None,
    )
    tasks = {task: replace(made, **task_fields)}
    return AllocatedResources(tasks=tasks, shared=AllocatedShared(disk_mb=takes[2]))


def allocation(id_="a1", on=1, *, takes=None, task="t", network=None, **fields):
    """An allocation of `job()` on node `on`; `takes` gives it resources, as (MHz, MiB, MiB)."""
    made = Allocation(id=id_, node_key=key(on), job_id="web", task_group="g")
    if takes:
        fields["allocated_resources"] = allocated(takes, task=task, network=network)
    return replace(made, **fields)


def evaluation(id_="e", **fields):
    return replace(Evaluation(id=id_, job_id="web"), **fields)


def node_body(node_id=NODE_ID, **fields):
    """A node as an agent sends it; `None` leaves a field out."""
    sent = {
        "ID": node_id,
        "SecretID": SECRET_ID,
        "Datacenter": "dc1",
        "Name": "alpha",
        "Attributes": {"kernel.name": "linux"},
        "Status": "ready",
    }
    return {name: value for name, value in (sent | fields).items() if value is not None}


def external_body(name="db1", **fields):
    """An external node as a tool sends it."""
    return {"Name": name, "External": True, **fields}


def job_body(id_="web", **fields):
    """A job as its author sends it; `None` leaves a field out."""
    sent = {"ID": id_, "Datacenters": ["dc1"], "TaskGroups": [group_body()]}
    return {name: value for name, value in (sent | fields).items() if value is not None}


def group_body(**fields):
    task = {"Name": "app", "Driver": "raw_exec", "Config": {"command": "/bin/sleep"}}
    return {"Name": "grp", "Tasks": [task], **fields}


def instance_body(allocation_id, name="http", **fields):
    """A service instance as an agent sends it."""
    return {
        "ID": f"_nomad-task-{allocation_id}-group-grp-{name}-http",
        "AllocID": allocation_id,
        "ServiceName": name,
        "Address": "10.0.0.1",
        "Port": 8080,
        **fields,
    }
