"""Keeps a root key that may have left the servers unsealed from opening later backups.

A server with neither ACLs nor a public key puts the root keys into the snapshots that it saves,
unsealed. Such a server marks the keys as open in the state. A server that has ACLs or a public key,
and finds an open key in use, starts a full rotation. No other rotation happens by itself, since it
would outdate a saved keyring in silence. With `backup_public_keys = []` a saved keyring is the only
copy, so `doctor` advises the rotation instead.

Every server does this, not only the leader, because servers get new settings one at a time, and a
follower saves backups too. The new key has `is_open = False`. A server that still has the old
settings marks that key only when it really hands the key out, so the servers do not take turns.
"""

from collections.abc import Collection, Iterable
from typing import Final

from nodestate.errors import NodestateError
from nodestate.fsm.state import State
from nodestate.fsm.variables import needs_rotation, newest_root_key
from nodestate.model.command import SERVER, Command, MarkOpenKeys, RotateRootKey
from nodestate.model.versions import OPEN_KEYS_VERSION
from nodestate.replication.sealed_keys import rotates_open_keys, wait_while
from nodestate.server.calls.caller import Backend
from nodestate.storage.encryption import Cipher
from nodestate.watches.watch import table_key

RETRY_S: Final = 1.0
FOLLOWER_WAIT_S: Final = 1.0
"""How long a follower leaves the work to the leader, since each server would create a key."""
ROTATED: Final = "root key rotated, since a snapshot may have the old one unsealed: save the keyring again"

_TABLES: Final = (State.root_keys, State.acl_tokens, State.settings)


def may_hand_out(backend: Backend) -> bool:
    """Say whether this server puts the root keys into a saved snapshot unsealed."""
    has_setting = backend.config.backup_public_keys is not None or backend.has_key_file
    return not (has_setting or backend.has_acls)


async def note_open(backend: Backend, key_ids: Iterable[str]) -> None:
    """Mark keys that a file has unsealed; raises as a proposal does."""
    state = backend.view.state()
    known = filter(None, map(state.root_keys.get, key_ids))
    ids = [x.key_id for x in known if not x.is_open]
    if ids and state.version >= OPEN_KEYS_VERSION:
        await _propose(backend, _mark(backend, ids))


async def after_old_restore(backend: Backend, key_ids: Collection[str]) -> None:
    """Rotate if a restored state, too old for marks, uses a key that its file has unsealed.

    Raises as a proposal does.
    """
    state = backend.view.state()
    active = newest_root_key(state)
    if active and active.key_id in key_ids and rotates_open_keys(backend.config, state):
        await _rotate(backend, backend.keyring.create(), is_marked=False)
        # No backup knows that it must wait, so the restore does.
        old_id = active.key_id
        await wait_while(backend.view, lambda x: x.variables_by_root_key.count(old_id))


async def run(backend: Backend) -> None:
    """Loop for ever: mark the keys that this server may hand out, or rotate the open ones."""
    view, clock = backend.view, backend.clock
    # Every try offers the same new key, or a failing disk would cause a key each second.
    cipher = None
    with backend.watch.waiter(*(table_key(one.name) for one in _TABLES)) as waiter:
        while True:
            waiter.rearm()
            if not (_unmarked_ids(backend) or _must_rotate(backend)):
                cipher = None
                await waiter.wait_until_woken()
                continue
            try:
                # A replica that replays its log may not have reached the first token yet.
                await view.wait_until_linearizable(deadline_s=RETRY_S)
                if not backend.leadership.status().is_leader:
                    await clock.sleep(FOLLOWER_WAIT_S)
                if ids := _unmarked_ids(backend):
                    await _propose(backend, _mark(backend, ids))
                elif _must_rotate(backend):
                    if cipher is None or cipher.key_id in view.state().root_keys:
                        cipher = backend.keyring.create()
                    await _rotate(backend, cipher, is_marked=True)
            except NodestateError as error:
                backend.logger.debug("open root keys not handled", error=str(error))
            await clock.sleep(RETRY_S)


def _unmarked_ids(backend: Backend) -> list[str]:
    state = backend.view.state()
    if state.version < OPEN_KEYS_VERSION or not may_hand_out(backend):
        return []
    return [id_ for id_, key in state.root_keys.items() if key.is_open is None]


def _must_rotate(backend: Backend) -> bool:
    state = backend.view.state()
    return rotates_open_keys(backend.config, state) and needs_rotation(state)


def _mark(backend: Backend, key_ids: list[str]) -> MarkOpenKeys:
    at_ns = backend.clock.now_ns()
    return MarkOpenKeys(at_ns=at_ns, asked_by=SERVER, key_ids=tuple(key_ids))


async def _rotate(backend: Backend, cipher: Cipher, *, is_marked: bool) -> None:
    keyring, deadline_s = backend.keyring, backend.config.propose_timeout_s
    await keyring.store_on_majority([cipher], deadline_s)
    command = RotateRootKey(
        at_ns=backend.clock.now_ns(),
        asked_by=SERVER,
        key_id=cipher.key_id,
        is_full=True,
        is_for_open_keys=is_marked,
    )
    await _propose(backend, command)
    if cipher.key_id in backend.view.state().root_keys:
        backend.logger.warning(ROTATED, key_id=cipher.key_id)
        await keyring.confirm(cipher, deadline_s)


async def _propose(backend: Backend, command: Command) -> None:
    await backend.proposer.propose(command, deadline_s=backend.config.propose_timeout_s)
