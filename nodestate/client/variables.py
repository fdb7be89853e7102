"""Variables, their locks, and the keys that encrypt them."""

import builtins
from collections.abc import Mapping
from datetime import timedelta
from functools import partial
from math import ceil, inf
from typing import Final, Unpack

from nodestate.client.locks import DEFAULT_S, POLL_S, Lock, LockCalls
from nodestate.client.messages import REQUEST_TIMEOUT_S, Repeat, Reply, path_of
from nodestate.client.reads import NOW, ListOptions, Query, Reading, nonempty_strings
from nodestate.client.times import in_seconds
from nodestate.client.transport import Part
from nodestate.errors import ResponseError
from nodestate.model.outcome import LOCK_NOT_HELD, LOCKED
from nodestate.wire.variables import (
    RootKeyInBackups,
    RootKeyRotated,
    RootKeyShown,
    VariableShown,
    VariableStub,
)

_ANSWERS: Final = frozenset({200, 204, 409})
RENEWAL_TIMEOUT_S_MIN: Final = 1.0


def _path(path: str) -> str:
    """Return a variable's URL path, without the outer slashes, which Nomad's client drops too."""
    return path_of("var", path.strip("/"))


def _duration(seconds: float | timedelta) -> str:
    return f"{ceil(in_seconds(seconds) * 1000)}ms"


def _proof(lock_id: str) -> dict[str, object]:
    """Return the part of a body that proves who holds the lock; empty without `lock_id`."""
    return {"Lock": {"ID": lock_id}} if lock_id else {}


class Variables(Part):
    """The encrypted variables of the client's namespace.

    With `cas`, a change is made only if the variable's `ModifyIndex` has that value; `cas=0`
    requires that the variable does not exist yet. A locked variable can be changed only with its
    `lock_id`. Otherwise `ResponseError` is raised, with status 409 and none of the items in its
    text.
    """

    def list(
        self, query: Query = NOW, **options: Unpack[ListOptions]
    ) -> Reading[builtins.list[VariableStub]]:
        """List variables by path, without their items."""
        return self._calls.read(
            path_of("vars"), list[VariableStub], query, nonempty_strings(**options)
        )

    def read(self, path: str, query: Query = NOW) -> Reading[VariableShown]:
        """Read a variable with its items."""
        return self._calls.read(_path(path), VariableShown, query)

    async def put(
        self,
        path: str,
        items: Mapping[str, str],
        *,
        cas: int | None = None,
        lock_id: str = "",
        idempotency_key: str = "",
    ) -> VariableShown:
        """Create a variable, or replace all of its items."""
        body = {"Items": dict(items), **_proof(lock_id)}
        reply = await self._change("PUT", path, body, cas, lock_id, idempotency_key)
        return reply.decoded(VariableShown)

    async def delete(
        self,
        path: str,
        *,
        cas: int | None = None,
        lock_id: str = "",
        idempotency_key: str = "",
    ) -> None:
        """Delete a variable, if it exists."""
        body = _proof(lock_id) or None
        await self._change("DELETE", path, body, cas, lock_id, idempotency_key)

    def lock(
        self,
        path: str,
        *,
        ttl_s: float | timedelta = DEFAULT_S,
        delay_s: float | timedelta = DEFAULT_S,
        items: Mapping[str, str] | None = None,
        wait_s: float | timedelta | None = None,
        poll_s: float | timedelta = POLL_S,
    ) -> Lock:
        """Return a context manager that waits for a variable's lock, renews and releases it.

        Entering raises `LockBusyError` after `wait_s`; with `None` it waits for ever. If the lock
        is lost, the block is cancelled and `LockLostError` is raised.
        """
        path = path.strip("/")
        ttl_s = in_seconds(ttl_s)
        delay_s = in_seconds(delay_s)
        # A renewal gets a short time-out: if a server hangs, there must be time to ask another
        # before the TTL ends.
        timeout_s = min(max(ttl_s / 5, RENEWAL_TIMEOUT_S_MIN), REQUEST_TIMEOUT_S)
        calls = LockCalls(
            acquire=lambda key: self.acquire_lock(
                path, ttl_s=ttl_s, delay_s=delay_s, items=items, idempotency_key=key
            ),
            renew=partial(self.renew_lock, path, timeout_s=timeout_s),
            release=partial(self.release_lock, path),
            # Watch a list, because every read of the variable itself would go into the audit log.
            list_variable=partial(self.list, prefix=path, per_page=1),
        )
        return Lock(
            path,
            calls,
            self._calls.clock,
            ttl_s=ttl_s,
            delay_s=delay_s,
            wait_s=inf if wait_s is None else in_seconds(wait_s),
            poll_s=in_seconds(poll_s),
        )

    async def acquire_lock(
        self,
        path: str,
        *,
        ttl_s: float | timedelta = DEFAULT_S,
        delay_s: float | timedelta = DEFAULT_S,
        items: Mapping[str, str] | None = None,
        idempotency_key: str = "",
    ) -> VariableShown:
        """Try once to lock a variable; the answer's `lock` has the `id` and fencing `index`.

        If anybody holds the lock, even the caller, `ResponseError` is raised with status 409.
        `items` replace the stored items, which stay if `items` is empty or `None`.
        """
        lock = {"TTL": _duration(ttl_s), "LockDelay": _duration(delay_s)}
        reply = await self._calls.change(
            _path(path),
            {"Items": dict(items or {}), "Lock": lock},
            method="PUT",
            parameters={"lock-acquire": ""},
            key=idempotency_key,
        )
        variable = reply.decoded(VariableShown)
        if not variable.lock:  # Nomad 1.6 ignores the parameter
            raise ResponseError(
                501, "the server has written the variable without a lock"
            )
        return variable

    async def renew_lock(
        self,
        path: str,
        lock_id: str,
        *,
        timeout_s: float | timedelta = REQUEST_TIMEOUT_S,
    ) -> None:
        """Restart a lock's TTL; `timeout_s` limits the wait for each server that is tried.

        If the lock is no longer held with `lock_id`, `ResponseError` is raised with status 409.
        """
        await self._calls.change(
            _path(path),
            _proof(lock_id),
            method="PUT",
            parameters={"lock-renew": ""},
            repeat=Repeat.HARMLESS,
            timeout_s=in_seconds(timeout_s),
        )

    async def release_lock(
        self, path: str, lock_id: str, *, idempotency_key: str = ""
    ) -> None:
        """Free a lock; its variable stays.

        If the lock is no longer held with `lock_id`, `ResponseError` is raised with status 409.
        """
        await self._calls.change(
            _path(path),
            _proof(lock_id),
            method="PUT",
            parameters={"lock-release": ""},
            key=idempotency_key,
        )

    async def revoke_lock(
        self,
        path: str,
        *,
        index: int = 0,
        force: bool = False,
        idempotency_key: str = "",
    ) -> VariableShown:
        """Take a lock from its holder: the lock runs out, or with `force` is free at once.

        Without `force`, the lock can no longer be renewed, and expires as if its holder had died.

        With `index`, only the lock with that fencing number is revoked. If the lock has another
        number, or the variable is not locked, `ResponseError` is raised with status 409.
        """
        reply = await self._calls.change(
            _path(path),
            {"Lock": {"Index": index}},
            method="PUT",
            parameters={"lock-revoke": "", "force": str(force).lower()},
            key=idempotency_key,
        )
        return reply.decoded(VariableShown)

    def root_keys(self, query: Query = NOW) -> Reading[builtins.list[RootKeyShown]]:
        """List the ids of the keys that have encrypted variables.

        A key is listed until it is removed, even if no variable needs it any more.
        """
        path = path_of("operator", "keyring", "keys")
        return self._calls.read(path, list[RootKeyShown], query)

    async def rotate_root_key(
        self, *, full: bool = False, idempotency_key: str = ""
    ) -> RootKeyShown:
        """Create a new active key; with `full`, all variables are encrypted again with it."""
        reply = await self._calls.change(
            path_of("operator", "keyring", "rotate"),
            parameters=nonempty_strings(full=full),
            key=idempotency_key,
        )
        return reply.decoded(RootKeyRotated).key

    async def remove_root_key(
        self, key_id: str, *, idempotency_key: str = ""
    ) -> RootKeyInBackups:
        """Remove a key that no variable needs; return the period whose snapshots may need it."""
        path = path_of("operator", "keyring", "key", key_id)
        reply = await self._calls.change(path, method="DELETE", key=idempotency_key)
        return reply.decoded(RootKeyInBackups)

    async def _change(
        self,
        method: str,
        path: str,
        body: object,
        cas: int | None,
        lock_id: str,
        key: str,
    ) -> Reply:
        """Send a write or a delete; turn a 409 into an error that says what the conflict is."""
        reply = await self._calls.change(
            _path(path),
            body,
            method=method,
            parameters={} if cas is None else {"cas": str(cas)},
            key=key,
            answers=_ANSWERS,
        )
        if reply.status != 409:
            return reply
        if not reply.body.startswith(b"{"):
            raise reply.error()
        # The body has the stored items, which must not reach a log with the error.
        index = reply.index()
        is_locked = bool(reply.decoded(VariableShown).lock)
        if is_locked and not lock_id:
            raise ResponseError(409, LOCKED, outcome="none")
        # If `cas` matched, or the variable has no lock, the conflict must be about `lock_id`.
        if lock_id and (index == cas or not is_locked):
            raise ResponseError(409, LOCK_NOT_HELD, outcome="none")
        found = f"has ModifyIndex {index}" if index else "does not exist"
        raise ResponseError(409, f"cas conflict: the variable {found}", outcome="none")
