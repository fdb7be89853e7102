"""Parses the lock parameters of requests about variables, and makes the ids of locks."""

from hashlib import sha256
from typing import Final
from uuid import UUID

from nodestate.errors import RequestError
from nodestate.model.text import NANOSECONDS, format_duration, parse_duration_ns
from nodestate.model.variable import VariableLock
from nodestate.server.api.call import HttpCall
from nodestate.server.api.request import read_flag
from nodestate.wire.variables import LockSent

ACQUIRE: Final = "lock-acquire"
RENEW: Final = "lock-renew"
RELEASE: Final = "lock-release"
REVOKE: Final = "lock-revoke"

DEFAULT_NS: Final = 15 * NANOSECONDS
"""The default of both `TTL` and `LockDelay`."""
TTL_NS_MIN: Final = NANOSECONDS
DURATION_NS_MAX: Final = 24 * 3600 * NANOSECONDS

_MILLISECOND_NS: Final = 1_000_000


def operation_of(call: HttpCall) -> str:
    """Return the request's lock parameter, empty if it has none."""
    names = (ACQUIRE, RENEW, RELEASE, REVOKE)
    asked = [name for name in names if read_flag(call.query, name)]
    if len(asked) > 1:
        raise RequestError(f"{asked[0]} and {asked[1]} cannot be asked for together")
    return asked[0] if asked else ""


def ttl_ns(sent: LockSent) -> int:
    return _duration_ns("TTL", sent.ttl, TTL_NS_MIN)


def delay_ns(sent: LockSent) -> int:
    return _duration_ns("LockDelay", sent.lock_delay, 0)


def _duration_ns(name: str, text: str, ns_min: int) -> int:
    try:
        ns = parse_duration_ns(text) if text else DEFAULT_NS
    except ValueError:
        raise RequestError(f'Lock.{name} must be a duration such as "15s"') from None
    if not ns_min <= ns <= DURATION_NS_MAX:
        bounds = f"{format_duration(ns_min)} and {format_duration(DURATION_NS_MAX)}"
        raise RequestError(f"Lock.{name} must be between {bounds}")
    return ns + -ns % _MILLISECOND_NS  # rounded up to whole ms, as it is shown


def check_unchanged(sent: LockSent, held: VariableLock) -> None:
    """Refuse a `TTL` or `LockDelay` unlike the held lock's: the holder would rely on it."""
    if (sent.ttl and ttl_ns(sent) != held.ttl_ns) or (
        sent.lock_delay and delay_ns(sent) != held.delay_ns
    ):
        raise RequestError("TTL and LockDelay cannot change while the lock is held")


def digest_of(lock_id: str) -> bytes:
    """Return the SHA-256 that the log stores in place of a lock id; empty if the id is empty."""
    return sha256(lock_id.encode()).digest() if lock_id else b""


def new_id(call: HttpCall) -> str:
    """Return the id of a new lock; a request repeated with its idempotency key gets the same id.

    Only the id's digest is stored, so a repeat has to derive the id again. It is derived from
    `call.content`, here an HMAC of the body, which nobody can compute without the root key.
    """
    used = call.idempotency()
    if used is None:
        return call.backend.ids.new_id()
    asked = sha256(f"{call.asked_by()}\0{used.key}".encode()).digest()
    made = sha256(call.content + used.fingerprint + asked).digest()
    return str(UUID(bytes=made[:16]))
