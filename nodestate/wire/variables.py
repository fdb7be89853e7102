"""Request bodies and answers for variables, whose items are in plain text, and for root keys."""

from typing import Any, ClassVar, Final, override

from msgspec import UNSET, UnsetType

from nodestate.model.node import Record
from nodestate.model.text import format_duration
from nodestate.model.variable import Variable, VariableLock

WITHOUT_KEY: Final = "the variable is encrypted with the key"
UNDECRYPTABLE: Final = "the variable cannot be decrypted"
"""These two texts begin the errors that one variable causes, and not the server as a whole.

Agents match on both.
"""
KEYS_APART: Final = "the snapshot alone cannot open its"
KEYS_MISSING: Final = "the keyring lacks keys that no server within reach has"
"""These two texts begin the warnings that a backup is not whole. Clients match on both."""


class LockSent(Record, frozen=True, kw_only=True):
    """A variable's lock: `TTL` and `LockDelay` (such as `15s`) to acquire it, or else its `ID`."""

    id: str = ""
    ttl: str = ""
    lock_delay: str = ""
    index: int = 0
    """Names the lock to revoke. Clients also send it back with a variable that they read."""

    @override
    def __repr__(self) -> str:
        return f"LockSent(ttl={self.ttl!r})"


class LockShown(Record, frozen=True, kw_only=True):
    """A held lock. Only its holder is shown the `ID`; `Index` is the fencing number."""

    id: str = ""
    ttl: str = ""
    lock_delay: str = ""
    index: int = 0

    @override
    def __repr__(self) -> str:
        return f"LockShown(ttl={self.ttl!r}, index={self.index})"


class VariableSent(Record, frozen=True, kw_only=True):
    """The items of a variable. As in Nomad, `Namespace` overrides the parameter `namespace`."""

    decisive_key: ClassVar[str] = "Items"

    items: dict[str, str] | None = None
    namespace: str = ""
    lock: LockSent | None = None
    # Clients send these back with a variable that they have read.
    path: str = ""
    modify_time: int = 0

    @property
    def was_read(self) -> bool:
        """Say whether this is a variable, or its lock, that a client has read and sends back."""
        return bool(self.modify_time or (self.lock and self.lock.index))

    @override
    def __repr__(self) -> str:
        return f"VariableSent(path={self.path!r})"


class VariableStub(Record, frozen=True, kw_only=True):
    """A variable without its items; times are in nanoseconds since 1970."""

    namespace: str = ""
    path: str = ""
    create_index: int = 0
    create_time: int = 0
    modify_index: int = 0
    modify_time: int = 0
    lock: LockShown | UnsetType = UNSET


class VariableShown(VariableStub, frozen=True, kw_only=True):
    """A variable with its items; a conflict's answer omits them unless the caller may read them."""

    items: dict[str, str] | None = None

    @override
    def __repr__(self) -> str:
        return f"VariableShown(namespace={self.namespace!r}, path={self.path!r})"


class RootKeyShown(Record, frozen=True, kw_only=True):
    """A root key, which encrypts variables; `State` is `active`, `rekeying` or `inactive`."""

    key_id: str = ""
    algorithm: str = ""
    state: str = ""
    create_time: int = 0
    create_index: int = 0
    modify_index: int = 0


class RootKeyRotated(Record, frozen=True, kw_only=True):
    """The key that a rotation has made."""

    key: RootKeyShown
    index: int = 0


class RootKeyInBackups(Record, frozen=True, kw_only=True):
    """A root key that was removed, but that backups may still need.

    Those are the snapshots taken between `UsedFromTime` and `UsedUntilTime`, which are in ns.
    """

    key_id: str = ""
    used_from_time: int = 0
    used_until_time: int = 0
    index: int = 0


def variable_stub(variable: Variable) -> VariableStub:
    return VariableStub(**_metadata(variable))


def variable_shown(
    variable: Variable, items: dict[str, str] | None, lock_id: str = ""
) -> VariableShown:
    return VariableShown(**_metadata(variable, lock_id), items=items)


def _metadata(variable: Variable, lock_id: str = "") -> dict[str, Any]:
    fields = {name: getattr(variable, name) for name in VariableStub.__struct_fields__}
    fields["lock"] = _lock_shown(variable.lock, lock_id) if variable.lock else UNSET
    return fields


def _lock_shown(lock: VariableLock, id_: str) -> LockShown:
    return LockShown(
        id=id_,
        ttl=format_duration(lock.ttl_ns),
        lock_delay=format_duration(lock.delay_ns),
        index=lock.index,
    )
