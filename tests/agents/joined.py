"""A real server with ACLs for real agents to join, and small jobs for them."""

from contextlib import asynccontextmanager

from nodestate.client import Client
from tests.real_server import running_server
from tests.waiting import soon


@asynccontextmanager
async def cluster(directory):
    """Yield an operator's client, and the environment of an agent that may join."""
    with running_server(directory / "server", acl_enabled=True) as server:
        url = f"http://{server.address}"
        await soon(lambda: "state version raised" in server.log())
        async with Client(url) as anybody:
            token = (await anybody.acl.bootstrap()).secret_id
        async with Client(url, token=token) as client:
            yield client, {"NODESTATE_ADDR": url, "NODESTATE_TOKEN": token}


def job(id_, task, count=1, **fields):
    small = {
        "Resources": {"CPU": 10, "MemoryMB": 10},
        "LogConfig": {"MaxFiles": 1, "MaxFileSizeMB": 1},
    }
    group = {"Name": "grp", "Count": count, "EphemeralDisk": {"SizeMB": 10}}
    group |= {"Tasks": [task | small], **fields.pop("group", {})}
    return {"ID": id_, "Datacenters": ["dc1"], "TaskGroups": [group], **fields}
