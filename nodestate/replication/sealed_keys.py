"""Collects and seals the root keys that a backup of a snapshot needs.

Scheduled backups and downloads both use this, so they agree on when a backup is whole.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from nodestate.config.settings import ServerConfig
from nodestate.formats.sealing import seal
from nodestate.fsm.state import State
from nodestate.fsm.variables import open_keys_in_use
from nodestate.interfaces import SavedSnapshot, StateView
from nodestate.replication.keyring import Keyring
from nodestate.storage.encryption import Cipher

ROTATION_S_MAX: Final = 20.0
"""How long a backup waits for a rotation. A variable that cannot be decrypted keeps its old key for
ever, and must not prevent all backups."""


class SnapshotWithKeys(NamedTuple):
    """A saved snapshot, and the root keys for its header: sealed, open, or neither."""

    saved: SavedSnapshot
    sealed_keys: bytes
    open_keys: bytes
    missing_key_ids: list[str]
    """The keys that variables need, and that the header lacks."""


def rotates_open_keys(config: ServerConfig, state: State) -> bool:
    """Say whether this server rotates a key that has left the servers unsealed."""
    if config.backup_public_keys is None:
        return config.has_acls(has_tokens=state.has_tokens)
    return bool(config.backup_public_keys)


async def wait_for_rotation(view: StateView, config: ServerConfig) -> None:
    """If this server rotates open keys, wait until none would open a snapshot's variables."""
    if rotates_open_keys(config, view.state()):
        await wait_while(view, open_keys_in_use)


async def wait_while(view: StateView, holds: Callable[[State], object]) -> None:
    """Wait while a rotation's condition `holds`, for at most `ROTATION_S_MAX`."""
    with suppress(TimeoutError):
        async with asyncio.timeout(ROTATION_S_MAX):
            while holds(view.state()):
                next_index = view.applied_index() + 1
                await view.wait_until_applied(next_index, deadline_s=ROTATION_S_MAX)


async def save_with_keys(
    save: Callable[[], Awaitable[SavedSnapshot]],
    state: Callable[[], State],
    keyring: Keyring,
    public_keys: Sequence[str] | None,
    may_be_open: Callable[[], bool] = lambda: False,
) -> SnapshotWithKeys:
    """Save a snapshot, and seal the root keys for `public_keys`. A missing key raises nothing.

    Without a public key, the keys are open if variables need them, and `may_be_open` says so.
    """
    needed: set[str] = set()
    ciphers: dict[str, Cipher] = {}

    async def collect() -> None:
        now = state()
        needed.update(filter(now.variables_by_root_key.count, now.root_keys))
        if public_keys or (needed and may_be_open()):
            await keyring.fetch(now.root_keys)
            # A key that the state does not name yet cannot be marked as open.
            ciphers.update(
                (one.key_id, one)
                for one in keyring.ciphers()
                if public_keys or one.key_id in now.root_keys
            )

    # Collect both before and after: keys may be added or removed while the snapshot is taken.
    await collect()
    saved = await save()
    await collect()
    lines = b"".join(one.line for one in ciphers.values())
    missing = sorted(needed - ciphers.keys())
    if public_keys:
        return SnapshotWithKeys(saved, seal(lines, public_keys), b"", missing)
    if may_be_open():  # ACLs may have been turned on meanwhile
        return SnapshotWithKeys(saved, b"", lines, missing)
    return SnapshotWithKeys(saved, b"", b"", sorted(needed))
