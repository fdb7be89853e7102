"""The control port of `nodestate test -serve`, through which tests in any language inject faults.

It offers the methods of the pytest fixtures over HTTP. `POST /NAME` calls the method of that name,
with the keys of the JSON body as its arguments.
"""

import asyncio
import itertools
import os
import signal
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Any, Final

import msgspec
from aiohttp import web

from nodestate.errors import NodestateError
from nodestate.local.faults import KINDS, WIPE
from nodestate.model.encoding import encode_json
from nodestate.testing.faults import check_count, check_seconds
from nodestate.testing.proxy import ProxyFault
from nodestate.testing.testbed import NODE_MARK, SPEED, Testbed

REQUESTS_KEPT_MAX: Final = 10_000
FAULTS_MAX: Final = 100
"""The maximum number of faults that may be in force at once."""
NODES_MAX: Final = 5_000
"""The maximum number of simulated nodes that one request may start."""
PARENT_POLL_S: Final = 0.2

_OF_CLUSTER: Final = (
    "add_node",
    "token_for",
    "set_status",
    "set_meta",
    "reboot",
    "every_state",
    "leader",
    "kill_leader",
    "start",
    WIPE,
)
_FAULTS: Final = (
    "lose_answers", "lose_requests", "answer_with", "slow", "no_leader", "half_answer",
    *(kind for kind in KINDS if kind != WIPE),
    "silence", "fall_ill", "slow_drain", "cut", "stall", "new_index", "stale",
)  # fmt: skip
_OF_BROWSERS: Final = ("Origin", "Referer", "Sec-Fetch-Site")


class Control:
    """The operations of the control port; `methods` has them by the name in the request's path.

    The operations block, so `serve` runs them on a thread, one at a time.
    """

    def __init__(self, testbed: Testbed) -> None:
        self._testbed = testbed
        self._cluster = cluster = testbed.cluster
        cluster.exchanges = deque(maxlen=REQUESTS_KEPT_MAX)
        self._begun: dict[int, tuple[AbstractContextManager[Any], object]] = {}
        self._numbers = itertools.count(1)
        self._fleet_count = 0
        self.methods: dict[str, Callable[..., object]] = {
            "reset": self.reset,
            "requests": self.requests,
            "run_agents": self.run_agents,
            **{name: getattr(cluster, name) for name in _OF_CLUSTER},
            **{name: self._beginning(getattr(cluster, name)) for name in _FAULTS},
            "end": self.end,
            "heal": self.heal,
        }

    def end_all(self) -> None:
        # End the request faults directly first, or leaving the block of `stale` would wait.
        for fault in tuple(self._cluster.request_faults):
            self._cluster.run(self._cluster.end_request_fault(fault))
        for number in reversed([*self._begun]):
            with suppress(AssertionError, NodestateError):
                self.end(number)

    def heal(self) -> None:
        # Heal first: the end of a block waits for all servers, even for one that was removed.
        self._cluster.heal()
        self.end_all()

    def reset(self) -> None:
        self.end_all()
        self._fleet_count = 0
        self._testbed.reset()

    def requests(self) -> list[dict[str, object]]:
        """Return the requests since the last reset; `status` is 0 without an answer."""
        return [
            {
                "server": f"http://{one.server}",
                "method": one.method,
                "path": one.path,
                "query": one.query.removeprefix("?"),
                "status": int(one.status or 0),
            }
            for one in tuple(self._cluster.exchanges)
        ]

    def run_agents(self, count: int = 1, speed: float = SPEED, **more: Any) -> object:
        check_count("count", count, 1, NODES_MAX)
        check_seconds(speed, "speed")
        self._fleet_count += 1
        more.setdefault("name_prefix", f"added{self._fleet_count}")
        more.setdefault("meta", NODE_MARK)
        more.setdefault("links", NODE_MARK)
        return {
            "node_ids": self._cluster.run_agents(count, speed=speed, **more).node_ids
        }

    def end(self, fault: int) -> dict[str, object]:
        """End the fault with this number; for a fault in the proxies, return the requests it hit.

        Raises `AssertionError` if the fault was required to hit a request, and has hit none.
        """
        if fault not in self._begun:
            raise ValueError(f"fault={fault!r}: no such fault has begun and not ended")
        block, value = self._begun.pop(fault)
        block.__exit__(None, None, None)
        return {"hits": value.hits} if isinstance(value, ProxyFault) else {}

    def _beginning(
        self, make: Callable[..., AbstractContextManager[Any]]
    ) -> Callable[..., object]:
        def begin(**options: object) -> dict[str, object]:
            if len(self._begun) >= FAULTS_MAX:
                raise ValueError(f"{FAULTS_MAX} faults have begun and not ended")
            block = make(**options)
            value, number = block.__enter__(), next(self._numbers)
            self._begun[number] = block, value
            if isinstance(value, str | list):
                return {
                    "fault": number,
                    "server" if isinstance(value, str) else "node_ids": value,
                }
            return {"fault": number}

        return begin


async def serve(testbed: Testbed, parent_pid: int, say: Callable[[str], None]) -> None:
    """Serve the control port until a signal comes, or the parent process ends.

    Once the port is open, `say` gets one line of JSON with the addresses and the tokens.
    """
    control, cluster = Control(testbed), testbed.cluster
    loop, ended = asyncio.get_running_loop(), asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        loop.add_signal_handler(number, ended.set)

    async def answer(request: web.BaseRequest) -> web.Response:
        # Guard against DNS rebinding: a web page may reach the port under its own host name, which
        # it has pointed at loopback.
        is_local = request.host.partition(":")[0] in ("127.0.0.1", "localhost")
        if not is_local or any(name in request.headers for name in _OF_BROWSERS):
            return _refusal(403, "the control port takes no request of a web page")
        name = request.path.removeprefix("/")
        if name not in control.methods:
            return _refusal(404, f"there are {', '.join(control.methods)}")
        if request.method != "POST" and (request.method, name) != ("GET", "requests"):
            return _refusal(405, "use POST")
        try:
            body = await request.read() or b"{}"
            options = msgspec.json.decode(body, type=dict[str, Any] | None) or {}
            called = partial(control.methods[name], **options)
            result = await loop.run_in_executor(one_by_one, called)
        except (TypeError, ValueError, LookupError, AttributeError) as error:
            return _refusal(400, f"{name}: {error}")
        except (AssertionError, RuntimeError, TimeoutError, NodestateError) as error:
            return _refusal(409, f"{name}: {error}")
        body = encode_json({} if result is None else result)
        return web.Response(body=body, content_type="application/json")

    runner = web.ServerRunner(web.Server(answer, access_log=None))
    with ThreadPoolExecutor(1, "control") as one_by_one:
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", 0).start()
            own = f"http://127.0.0.1:{runner.addresses[0][1]}"
            served = {"url": cluster.url, "urls": cluster.urls, "token": cluster.token}
            if testbed.policy_token:
                served["policy_token"] = testbed.policy_token
            say(encode_json(served | {"control": own}).decode())
            while os.getppid() == parent_pid and not ended.is_set():
                with suppress(TimeoutError):
                    async with asyncio.timeout(PARENT_POLL_S):
                        await ended.wait()
        finally:
            await runner.cleanup()
            await loop.run_in_executor(one_by_one, control.end_all)


def _refusal(status: int, text: str) -> web.Response:
    return web.Response(status=status, text=f"{text}\n")
