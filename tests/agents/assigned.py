"""Builds allocations as a node's agent receives them from a server."""

import msgspec

from nodestate.agents.assignments import Assignment
from nodestate.model.encoding import from_json_value

SECOND = 1_000_000_000
NODE_ID = "f7476465-4d6e-c0de-26d0-e383c49be941"
ALLOCATION_ID = "11111111-2222-4333-8444-555555555555"


def allocation_json(kind="service", tasks=("web",), group=None, **fields):
    """Return an allocation's JSON as a server sends it; `fields` have Nomad's key names."""
    described = {
        "Name": "grp",
        "Tasks": [{"Name": name, "Driver": "exec"} for name in tasks],
        "RestartPolicy": {
            "Attempts": 2,
            "Interval": 600 * SECOND,
            "Delay": 15 * SECOND,
            "Mode": "fail",
        },
        "Migrate": {
            "MaxParallel": 1,
            "HealthCheck": "checks",
            "MinHealthyTime": 10 * SECOND,
            "HealthyDeadline": 300 * SECOND,
        },
        **(group or {}),
    }
    return {
        "ID": ALLOCATION_ID,
        "NodeID": NODE_ID,
        "JobID": "job",
        "TaskGroup": "grp",
        "Job": {"ID": "job", "Type": kind, "TaskGroups": [described]},
        "DesiredStatus": "run",
        "ClientStatus": "pending",
        "TaskStates": None,
        **fields,
    }


def assigned(*args, **fields):
    """Return the allocation of `allocation_json`, decoded as an agent decodes it."""
    sent = msgspec.json.encode(allocation_json(*args, **fields))
    return msgspec.json.decode(sent, type=Assignment, dec_hook=from_json_value)


def given_devices(*ids, kind="nvidia/gpu/T4", task="web"):
    """Return an `AllocatedResources` that gives the task the device instances with these ids."""
    device = dict(zip(("Vendor", "Type", "Name"), kind.split("/"), strict=True))
    return {"Tasks": {task: {"Devices": [device | {"DeviceIDs": list(ids)}]}}}
