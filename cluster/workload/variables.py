"""Clients that write, delete and read variables, and rotate and remove root keys.

The clients only record the answers; `cluster.checkers.variables` checks them. Each write is sent
once and has a unique value, so a read shows which write it saw.
"""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from http import HTTPStatus
from random import Random
from typing import Final, NamedTuple

import msgspec

from cluster.history import Answer, VariableCall, VariableVerb
from cluster.workload import operations as ops
from cluster.workload.clients import UNANSWERED, is_set

ITEM: Final = "value"
SHARED_PATHS: Final = ("shared/a", "shared/b", "shared/c")
"""The paths that are overwritten and deleted. Any other random path is written once, and stays."""
PAUSE_S_MAX: Final = 0.4
WEIGHTS: Final = {VariableVerb.PUT: 4, VariableVerb.DELETE: 1, VariableVerb.READ: 5}
KEY_PAUSE_S_MAX: Final = 2.0
KEY_ROUND: Final = (
    VariableVerb.ROTATE,
    VariableVerb.REMOVE_KEY,
    VariableVerb.ROTATE_FULL,
    VariableVerb.REMOVE_KEY,
)
LAST_RETRIES: Final = 8
"""How many retries the final reads of all variables get on each server, in total."""
LAST_RETRY_S: Final = 1.0
ERROR_LENGTH_MAX: Final = 200


class Answered(NamedTuple):
    """The result of a request: its outcome, its `X-Nomad-Index`, and the body or error text."""

    answer: Answer
    at_index: int = 0
    body: bytes = b""


def answer_of(status: int, outcome: str) -> Answer:
    """Return the outcome of a variable request, from its HTTP status and `X-Nodestate-Outcome`."""
    if status < HTTPStatus.MULTIPLE_CHOICES:
        return Answer.DONE
    if status == HTTPStatus.NOT_FOUND:
        return Answer.ABSENT
    return Answer.FAILED if outcome == "none" else Answer.UNKNOWN


Send = Callable[[str, VariableVerb, str, bytes], Awaitable[Answered]]
"""Sends one request, given a server, a verb, a path and a body. Reads name no mode."""


class VariableClients:
    """The clients that use variables during one run; `paths` holds every path ever written to."""

    def __init__(
        self,
        send: Send,
        *,
        note: Callable[[VariableCall], None],
        now: Callable[[], int],
    ) -> None:
        self.paths: dict[str, None] = {}
        self._send = send
        self._note = note
        self._now = now
        self._numbers = itertools.count(1)

    async def ask(
        self, server: str, verb: VariableVerb, path: str, *, is_last: bool = False
    ) -> Answer:
        op, called_ns = f"v{next(self._numbers)}", self._now()
        value, body = "", b""
        if verb is VariableVerb.PUT:
            self.paths[path] = None
            value, body = op, msgspec.json.encode({"Items": {ITEM: op}})
        answer, index, content = await self._send(server, verb, path, body)
        if verb is VariableVerb.READ and answer is Answer.DONE:
            shown = msgspec.json.decode(content)
            value, index = shown["Items"].get(ITEM, ""), shown["ModifyIndex"]
        error = content.decode(errors="replace") if answer in UNANSWERED else ""
        self._note(
            VariableCall(
                op=op,
                verb=verb,
                path=path,
                server=server,
                called_ns=called_ns,
                returned_ns=self._now(),
                answer=answer,
                index=index,
                value=value,
                error=error[:ERROR_LENGTH_MAX],
                is_last=is_last,
            )
        )
        return answer

    async def restore(self, kept: dict[str, int], restoring: Awaitable[object]) -> None:
        """Await a snapshot restore, and record it in the history.

        `kept` maps each variable in the snapshot to its `ModifyIndex`. If `restoring` raises, the
        outcome is recorded as unknown, since the restore may still happen.
        """
        called_ns, answer = self._now(), Answer.UNKNOWN
        try:
            await restoring
            answer = Answer.DONE
        finally:
            self._note(
                VariableCall(
                    op=f"v{next(self._numbers)}",
                    verb=VariableVerb.RESTORE,
                    called_ns=called_ns,
                    returned_ns=self._now(),
                    answer=answer,
                    kept=kept,
                )
            )

    async def take(self, step: ops.VariableStep, server: str) -> None:
        """Send the request that a step of the scenario describes."""
        verb = {
            ops.PutVariable: VariableVerb.PUT,
            ops.DeleteVariable: VariableVerb.DELETE,
            ops.ReadVariable: VariableVerb.READ,
        }[type(step)]
        await self.ask(server, verb, step.path)

    async def run(self, servers: Sequence[str], stop: asyncio.Event, seed: int) -> None:
        """Send random requests until `stop` is set, without waiting for earlier answers."""
        rng = Random(f"{seed}/variables")  # noqa: S311  no secrets
        async with asyncio.TaskGroup() as group:
            for number in itertools.count():
                if await is_set(stop, rng.uniform(0, PAUSE_S_MAX)):
                    return
                (verb,) = rng.choices(list(WEIGHTS), list(WEIGHTS.values()))
                path = rng.choice(SHARED_PATHS)
                if verb is not VariableVerb.DELETE and rng.random() < 0.5:
                    is_put = verb is VariableVerb.PUT
                    path = (
                        f"kept/{number}" if is_put else rng.choice([path, *self.paths])
                    )
                group.create_task(self.ask(rng.choice(servers), verb, path))

    async def change_keys(
        self, servers: Sequence[str], stop: asyncio.Event, seed: int
    ) -> None:
        """Rotate the root key and ask to remove every key, over and over until `stop` is set.

        The servers must refuse to remove a key that is in use.
        """
        rng = Random(f"{seed}/keys")  # noqa: S311  no secrets
        async with asyncio.TaskGroup() as group:
            for verb in itertools.cycle(KEY_ROUND):
                # Half of the removals come while a full rotation is still at work.
                pause_s = rng.uniform(0, KEY_PAUSE_S_MAX)
                is_hasty = verb is VariableVerb.REMOVE_KEY and rng.random() < 0.5
                if await is_set(stop, pause_s / 50 if is_hasty else pause_s):
                    return
                group.create_task(self._change_key(rng.choice(servers), verb))

    async def _change_key(self, server: str, verb: VariableVerb) -> None:
        is_removal = verb is VariableVerb.REMOVE_KEY
        for key_id in (await self.key_states(server) or ()) if is_removal else [""]:
            await self.ask(server, verb, key_id)

    async def key_states(self, server: str) -> dict[str, str] | None:
        """Return the state of each root key by its id, or `None` if the request fails."""
        answer, _, body = await self._send(server, VariableVerb.LIST_KEYS, "", b"")
        if answer is not Answer.DONE:
            return None
        return {one["KeyID"]: one["State"] for one in msgspec.json.decode(body)}

    async def read_all(self, servers: Sequence[str]) -> None:
        """Read every variable on every server of a healed cluster, retrying a few failed reads."""

        async def read_on(server: str) -> None:
            retries_left = LAST_RETRIES
            for path in self.paths:
                read = partial(self.ask, server, VariableVerb.READ, path, is_last=True)
                while await read() in UNANSWERED:
                    if not retries_left:
                        return  # the run cannot hold, and each read would wait as long
                    retries_left -= 1
                    await asyncio.sleep(LAST_RETRY_S)

        await asyncio.gather(*map(read_on, servers))
