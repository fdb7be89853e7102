"""Variables as they are stored, encrypted, their locks, and the keys that encrypt them."""

from typing import Annotated, Final, NewType

from nodestate.model.node import Record
from nodestate.model.secrets import SecretBytes
from nodestate.model.versions import (
    LOCKS_VERSION,
    OPEN_KEYS_VERSION,
    ROTATIONS_VERSION,
    Since,
)

PATH_CHARACTERS_MAX: Final = 128

VariableKey = NewType("VariableKey", tuple[str, str])
"""Namespace and path."""


def variable_text(key: VariableKey) -> str:
    """Return the key as one string; the NUL separator allows prefix watches within a namespace."""
    return "\0".join(key)


class VariableLock(Record, frozen=True, kw_only=True):
    """What every reader may know of a lock. `index` is higher with each acquisition."""

    ttl_ns: int = 0
    delay_ns: int = 0
    index: int = 0


class Lease(Record, frozen=True, kw_only=True):
    """A held lock. It is stored apart from its variable, so that a renewal changes no variable.

    `id_sha256` is the digest of the holder's secret, and is empty if nobody can renew the lock.
    `renew_index` is the log index of the renewal from which the leader times the lock.
    """

    namespace: str = ""
    path: str = ""
    lock: VariableLock = VariableLock()
    id_sha256: SecretBytes = b""
    renew_index: int = 0

    @property
    def key(self) -> VariableKey:
        return VariableKey((self.namespace, self.path))


class Variable(Record, frozen=True, kw_only=True):
    """A variable, with its items encrypted by the root key `key_id`; times are in nanoseconds."""

    namespace: str = ""
    path: str = ""
    key_id: str = ""
    ciphertext: SecretBytes = b""
    create_index: int = 0
    create_time: int = 0
    modify_index: int = 0
    modify_time: int = 0
    lock: Annotated[VariableLock | None, Since(LOCKS_VERSION)] = None
    """A copy of the lock in the variable's `Lease`, for lists, events and the history."""

    @property
    def key(self) -> VariableKey:
        return VariableKey((self.namespace, self.path))


class RootKey(Record, frozen=True, kw_only=True):
    """The record of a root key that was taken into use. The key itself is never in the state."""

    key_id: str = ""
    create_time: int = 0
    create_index: int = 0
    modify_index: int = 0
    is_rekeying: Annotated[bool, Since(ROTATIONS_VERSION)] = False
    """Its variables are to be encrypted again, with the active key."""
    used_until_time: Annotated[int, Since(ROTATIONS_VERSION)] = 0
    """The time since which the key is neither active nor needed by a variable; 0 if unknown."""
    is_open: Annotated[bool | None, Since(OPEN_KEYS_VERSION)] = None
    """True if a server may have handed the key out unsealed. False if the key has replaced such a
    key, and has not been handed out since. Otherwise `None`."""
