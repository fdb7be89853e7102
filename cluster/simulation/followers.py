"""Serves lists from simulated servers to the clients of `cluster.workload.followers`.

It also records how far the server had applied the log while a query stayed blocked, so that the
checker can tell whether the answer came late.
"""

import asyncio
from typing import Any, Final

from multidict import CIMultiDict

from cluster.history import NEVER
from cluster.simulation.sender import DirectCall
from cluster.simulation.stage import SimulatedStage
from cluster.workload.followers import WAITS_MS, Got
from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.server.api.endpoints.allocations import list_allocations
from nodestate.server.api.endpoints.nodes import list_nodes
from nodestate.server.calls import changes
from nodestate.server.calls.changes import FIRST_INDEX, WRITES_MAX
from nodestate.wire.problems import ProblemError

LOOK_S: Final = 0.1
"""The interval at which a blocked query is inspected. An answer that is due must come within one
interval."""
_HANDLERS: Final = {"/v1/nodes": list_nodes, "/v1/allocations": list_allocations}


async def get_list(
    stage: SimulatedStage, name: str, path: str, query: str
) -> Got | None:
    """Call the route handler of a list on a server; implements `workload.followers.Get`."""
    server = stage.cluster.running(name)
    if server is None:
        return None
    call, replica = DirectCall(server, "", query, path), server.replica
    overdue_index = 0
    tasks: list[Any] = []

    async def look() -> None:
        nonlocal overdue_index
        while True:
            index, paused_s = replica.applied_index(), server.process.paused_s
            was_blocked = is_blocked()
            await asyncio.sleep(LOOK_S)
            if was_blocked and is_blocked() and server.process.paused_s == paused_s:
                overdue_index = index

    def is_blocked() -> bool:
        """Say whether the call waits for a change, and not for a leader."""
        return call.connection().on_lost is not None

    async def serve() -> Got:
        tasks.extend((asyncio.current_task(), asyncio.create_task(look())))
        reply = await _HANDLERS[path](call)
        lines = (line.partition(": ") for line in reply.headers.decode().splitlines())
        headers = CIMultiDict([line[::2] for line in lines])
        is_forgetful = changes.WRITES_MAX < WRITES_MAX
        floor = NEVER if is_forgetful else max(replica.snapshot_index, FIRST_INDEX)
        return Got(headers, reply.body.plain, overdue_index, floor)

    # The request may wait for a leader both before and after it blocks.
    limit_s = 2 * (server.config.propose_timeout_s + max(WAITS_MS) / 1000)
    try:
        return await stage.sender.ask_once(f"{path}?{query}", server, serve(), limit_s)
    except NoLeaderError, OutcomeUnknownError:
        return None
    except ProblemError as error:
        if error.problem.status != 503:
            raise
        return None
    finally:
        for task in tasks:
            task.cancel()
