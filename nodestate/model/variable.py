"""Variables as they are stored, encrypted, their locks, and the keys that encrypt them."""

from typing import Annotated, Final, NewType

from nodestate.model.node import Record
from nodestate.model.secrets import SecretBytes
from nodestate.model.versions import LOCKS_VERSION, ROTATIONS_VERSION, Since

PATH_CHARACTERS_MAX: Final = 128

VariableKey = NewType("VariableKey", tuple[str, str])
"""Namespace and path."""


def variable_text(key: VariableKey) -> str:
    """Return a key as one text; the NUL lets paths be watched by prefix in a namespace."""
    return "\0".join(key)


class VariableLock(Record, frozen=True, kw_only=True):
    """What every reader may know of a lock. `index` is higher with each acquisition."""

    ttl_ns: int = 0
    delay_ns: int = 0
    index: int = 0


class Lease(Record, frozen=True, kw_only=True):
    """A held lock. It is apart from its variable, so that a renewal changes no variable.

    `id_sha256` is the digest of the holder's secret, and empty if nobody can renew it.
    `renew_index` is the entry from which the leader counts.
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
    """A variable whose items only the root key `key_id` opens; times are in nanoseconds."""

    namespace: str = ""
    path: str = ""
    key_id: str = ""
    ciphertext: SecretBytes = b""
    create_index: int = 0
    create_time: int = 0
    modify_index: int = 0
    modify_time: int = 0
    lock: Annotated[VariableLock | None, Since(LOCKS_VERSION)] = None
    """A copy from its lease, for lists, events and the history."""

    @property
    def key(self) -> VariableKey:
        return VariableKey((self.namespace, self.path))


class RootKey(Record, frozen=True, kw_only=True):
    """Says that a key was taken into use. The key itself is never in the state."""

    key_id: str = ""
    create_time: int = 0
    create_index: int = 0
    modify_index: int = 0
    is_rekeying: Annotated[bool, Since(ROTATIONS_VERSION)] = False
    """Its variables are to be encrypted again, with the active key."""
    used_until_time: Annotated[int, Since(ROTATIONS_VERSION)] = 0
    """Since when it is neither active nor needed by a variable; 0 if that is not known."""
