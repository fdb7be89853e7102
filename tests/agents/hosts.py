"""Tasks that are shell scripts, and waiting for what real processes do."""

import asyncio

import psutil

from tests.agents.assigned import NODE_ID

NODE = {
    "ID": NODE_ID,
    "Name": "here",
    "Datacenter": "dc7",
    "NodeClass": "",
    "NodePool": "",
    "Attributes": {"kernel.name": "linux"},
    "Meta": {"rack": "r1"},
    "Drivers": {"raw_exec": {}},
}
WITH_A_CHILD = "sleep 300 & echo $PPID $$ $! >pids; exec sleep 300"


def script(text, name="web", **fields):
    config = {"command": "/bin/sh", "args": ["-c", text]}
    return {"Name": name, "Driver": "raw_exec", "Config": config, **fields}


async def until(look):
    async with asyncio.timeout(30):
        while True:
            if found := look():
                return found
            await asyncio.sleep(0.02)


async def take_pids(path):
    """Return the processes that a task has written down, and remove the file."""

    def take():
        if not (path.exists() and (text := path.read_text())):
            return []
        path.unlink()
        return [psutil.Process(int(pid)) for pid in text.split()]

    return await until(take)


def is_alive(process):
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
