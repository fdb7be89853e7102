"""A script that acts as `python -m nodestate`, but opens only a few connections at a time.

Real agents make their TLS handshakes on machines of their own. Thousands of simulated agents that
share two cores with the servers finish none within its time limit if they all begin at once, and
their retries keep it that way. `simulate-agents` itself has no such limit, because over a slow link
heartbeats would time out behind the handshakes of other nodes.

The script runs whichever checkout is on the path, so it must import nothing from this checkout.
"""

import asyncio
import runpy
from typing import Any, Final

import aiohttp

HANDSHAKES_AT_ONCE_MAX: Final = 8


def _pace_connections() -> None:
    turns = asyncio.Semaphore(HANDSHAKES_AT_ONCE_MAX)
    create = aiohttp.TCPConnector._create_connection  # noqa: SLF001  aiohttp documents it

    async def create_in_turn(*arguments: Any) -> Any:
        async with turns:
            return await create(*arguments)

    aiohttp.TCPConnector._create_connection = create_in_turn  # type: ignore[method-assign,assignment]  # noqa: SLF001  as above


if __name__ == "__main__":
    _pace_connections()
    runpy.run_module("nodestate", run_name="__main__")
