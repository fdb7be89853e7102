"""Shows which of nodestate's functions and files run before a request is answered.

    .venv/bin/python -m scripts.trace            a line for each request
    .venv/bin/python -m scripts.trace -v drain   the functions of one request, in order

One server runs in this process, and the connection to it is open already. Functions that also
run in an idle server are left out.
"""

import asyncio
import itertools
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import CodeType, FrameType
from typing import Final

import aiohttp

import nodestate
from nodestate.agents.identities import FleetSpec, identities
from nodestate.clock import SystemClock
from nodestate.config.sources import dev_config
from nodestate.server import server
from nodestate.server.api.replies import send
from nodestate.system.logs import LogFeed

SOURCES: Final = str(Path(nodestate.__file__).parent)
IDLE_S: Final = 1.0
JOB: Final = {
    "Job": {
        "ID": "web",
        "TaskGroups": [
            {
                "Name": "app",
                "Tasks": [
                    {"Name": "app", "Driver": "docker", "Config": {"image": "web"}}
                ],
            }
        ],
    }
}


@contextmanager
def called() -> Iterator[list[CodeType]]:
    """Collect each nodestate function that is called or resumed, until an answer is sent."""
    codes: list[CodeType] = []

    def note(frame: FrameType, event: str, _: object) -> None:
        code = frame.f_code
        is_ours = code.co_filename.startswith(SOURCES) and code.co_name[0] != "<"
        if event == "call" and is_ours:
            codes.append(code)
        elif event == "return" and code is send.__code__:
            sys.setprofile(None)

    sys.setprofile(note)
    try:
        yield codes
    finally:
        sys.setprofile(None)


async def ask(
    session: aiohttp.ClientSession, method: str, path: str, sent: object
) -> None:
    async with session.request(
        method, path, json=sent, skip_auto_headers=["Accept-Encoding"]
    ) as answer:
        text = await answer.text()
    if not answer.ok:
        raise SystemExit(text)


async def trace(session: aiohttp.ClientSession, shown: str) -> None:
    """Trace each sample request and print its counts; for the request `shown`, its functions too.

    Each request is sent once before it is traced, so that the caches are warm.
    """
    first, second = identities(FleetSpec(node_count=2))
    now_ns = SystemClock().now_ns()
    node = f"/v1/node/{first.node_id}"
    requests = {
        "register": (
            "PUT",
            "/v1/nodes",
            {"Node": second.registration("ready", now_ns)},
        ),
        "read": ("GET", node, None),
        "list": ("GET", "/v1/nodes", None),
        "heartbeat": (
            "PUT",
            f"{node}/heartbeat",
            {"SecretID": first.secret_id, "Status": "ready"},
        ),
        "job": ("PUT", "/v1/jobs", JOB),
        "drain": ("PUT", f"{node}/drain", {"DrainSpec": {"Deadline": 10**12}}),
    }
    await ask(
        session, "PUT", "/v1/nodes", {"Node": first.registration("ready", now_ns)}
    )
    with called() as idle:
        await asyncio.sleep(IDLE_S)
    print(f"{'request':<10} functions  files  changes of file")
    for name, request in requests.items():
        await ask(session, *request)
        await asyncio.sleep(IDLE_S)
        with called() as codes:
            await ask(session, *request)
        ours = [code for code in codes if code not in set(idle)]
        files = [code.co_filename for code in ours]
        changes = sum(one != other for one, other in itertools.pairwise(files))
        print(f"{name:<10} {len(set(ours)):>9}  {len(set(files)):>5}  {changes:>15}")
        if name == shown:
            for code in dict.fromkeys(ours):
                file = Path(code.co_filename).relative_to(SOURCES)
                print(f"    {file}:{code.co_firstlineno} {code.co_qualname}")


async def main() -> None:
    """Start a server in this process, trace the requests, and stop the server."""
    stop = asyncio.Event()
    address: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    with tempfile.TemporaryDirectory() as directory:
        config = dev_config(0, directory)
        serving = asyncio.create_task(
            server.serve(config, stop, address.set_result, logs=LogFeed())
        )
        try:
            async with aiohttp.ClientSession(f"http://{await address}") as session:
                await trace(session, sys.argv[2] if len(sys.argv) > 2 else "")
        finally:
            stop.set()
            await serving


if __name__ == "__main__":
    asyncio.run(main())
