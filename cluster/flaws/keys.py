"""Planted bugs in the handling of the root keys that encrypt variables."""

from collections.abc import Collection, Iterator
from typing import Any

from cluster.checkers.keys import KEYS_KEPT
from cluster.checkers.variables import DECRYPTS
from cluster.flaws.catalogue import Patches, flaw, instead_of
from cluster.scenarios.generator import VARIABLES
from nodestate.replication import keyring
from nodestate.replication.administration import Administration
from nodestate.replication.keyring import Keyring
from nodestate.replication.leader_calls import KEYRING
from nodestate.replication.replica import Replica
from nodestate.storage.encryption import Cipher


@flaw(KEYS_KEPT, VARIABLES)
@instead_of(Administration, "_promotions")
def promotes_without_keys(real: Any, self: Any, engine: Any) -> Iterator[Any]:
    """A learner gets its vote whether it has the root keys or not."""
    return (one._replace(key_holders=()) for one in real(self, engine))


@flaw(KEYS_KEPT, VARIABLES, 0)
@instead_of(Administration, "_remove")
async def removes_the_holder_of_a_key(_: Any, self: Any, server_id: str) -> Any:
    """A member is removed whether the others have the root keys or not."""
    return await self._change(self._engine().configuration().without(server_id))


@flaw(KEYS_KEPT, VARIABLES, 0)
@instead_of(Administration, "_dead_removal")
def buries_the_holder_of_a_key(real: Any, self: Any, engine: Any) -> Any:
    """Autopilot removes a dead member whether the others have the root keys or not."""
    change = real(self, engine)
    return change and change._replace(key_holders=())


@flaw(KEYS_KEPT, VARIABLES, 0)
@instead_of(Keyring, "fetch")
async def fetches_only_keys_in_use(real: Any, self: Any, key_ids: Any) -> Any:
    """A server does not ask for a key that only old snapshots need."""
    used = {one.key_id for one in self._view.state().variables.values()}
    return await real(self, used.intersection(key_ids))


@flaw(KEYS_KEPT, VARIABLES, 0)
@instead_of(Keyring, "store_on_majority")
async def confirms_a_key_once(
    real: Any, self: Any, ciphers: Collection[Cipher], deadline_s: float
) -> None:
    """A root key that a majority had at an earlier write is assumed to be still on their disks."""
    index = self._members().entry_index
    if any(self._confirmed.get(one.key_id) != index for one in ciphers):
        await real(self, ciphers, deadline_s)


@flaw(KEYS_KEPT, VARIABLES, 0)
@instead_of(keyring._Exchange, "is_majority_of")
def takes_one_disk_for_a_majority(_: Any, self: Any, voters: Collection[str]) -> bool:
    """A variable is written as soon as any voter has its key."""
    return bool(self.holders.intersection(voters))


@flaw(KEYS_KEPT, VARIABLES, 0)
@instead_of(Keyring, "answer")
async def confirms_a_key_in_memory(_: Any, self: Any, offered: bytes) -> Any:
    """A server confirms that it has a root key, although the key was not written to its disk."""
    await self._keep(offered)
    return self.content()


@flaw(KEYS_KEPT, VARIABLES, 0)
@instead_of(Keyring, "confirm")
async def misses_new_members_amid_a_write(*_: Any) -> None:
    """A variable is acknowledged although the members changed after its key was confirmed."""


@flaw(KEYS_KEPT, VARIABLES, 0)
@instead_of(Replica, "_offer_keys")
async def counts_keys_of_emptied_servers(
    _: Any, self: Any, peer_id: str, keys: bytes, *, deadline_s: float
) -> Any:
    """A server whose data directory was wiped counts towards the majority that must have a key."""
    ask = self.peer_requests.ask
    return await ask(peer_id, keys, deadline_s=deadline_s, kind=KEYRING)


@flaw(KEYS_KEPT, VARIABLES, 10)
@instead_of(Keyring, "mend_file")
async def never_looks_at_its_keyring(*_: Any) -> None:
    """A keyring file that has vanished stays missing until the next write."""


# Each of the following flaws switches off all rules that guard against one way to lose a variable.


@flaw(DECRYPTS, VARIABLES, 0)
def trusts_a_keyring_that_is_gone(patch: Patches) -> None:
    """Variables are acknowledged while their key is only in memory."""
    confirms_a_key_once(patch)
    never_looks_at_its_keyring(patch)


@flaw(DECRYPTS, VARIABLES, 0)
def forgets_a_key_that_nothing_uses(patch: Patches) -> None:
    """Emptied servers neither fetch nor are given the key that a saved snapshot needs."""
    promotes_without_keys(patch)
    fetches_only_keys_in_use(patch)


@flaw(DECRYPTS, VARIABLES, 0)
def replaces_a_lone_server_without_its_key(patch: Patches) -> None:
    """A new server may vote, and the old server may be removed, before the new one has the key."""
    promotes_without_keys(patch)
    removes_the_holder_of_a_key(patch)
