"""How every server gets the root keys, with which `storage.encryption` encrypts variables.

The keys are in the file `keyring` of each data directory, and never in the log or the state:
a journal or a snapshot alone decrypts no variable. Servers send the keys to each other over
their peer connections.

- Before each write a majority of the voters confirms that it has the key on disk, so an
  acknowledged variable is as durable as its entry. Writes that arrive together share one
  exchange, which begins after the last of them has arrived. A server that reaches no majority
  has the leader run the exchange.
- Before a member gets a vote or is removed, the leader distributes every key, including the keys
  that only old snapshots need. A key that no server has does not block the change.
- A server whose state names a key that it lacks asks its peers until it has the key.
- A key's id is its digest, so a damaged key is never taken for the right one.
- The file is read again at each exchange and every `CHECK_S`: an operator may add keys to it,
  and keys that have vanished from it are written again.
- A key counts as stored only once this process has synced both the file that holds the key and the
  file's directory entry. Being able to read the key from the file does not prove that it would
  survive a power cut.
- The file is written and synced on a thread. All servers store or erase a key at the same moment,
  so a slow disk under their event loops would stop all heartbeats and cause an election.
- A key leaves the file only if the cluster's current state says that the key was removed. A replica
  that lags, or replays its log, may show a removal that a restore has undone since.

In an exchange a server offers keys, and each peer answers with all the keys that it knows. An
answer means that the offered keys are on the peer's disk. An empty offer only fetches keys.
"""

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Collection, Iterable
from functools import partial
from typing import Final, NamedTuple

import msgspec
from structlog.stdlib import BoundLogger

from nodestate.clock import Clock, give_way
from nodestate.errors import (
    JournalError,
    NodestateError,
    NoLeaderError,
    OutcomeUnknownError,
    RequestError,
    UnsyncedNameError,
)
from nodestate.formats.texts import key_words
from nodestate.fsm.state import State
from nodestate.fsm.variables import newest_root_key
from nodestate.interfaces import StateView
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from nodestate.model.variable import Variable
from nodestate.ports import Disk
from nodestate.storage.encryption import KEY_BYTES, KEYRING_FILE, Cipher, ciphers_in
from nodestate.watches.watch import Watch, table_key
from nodestate.wire.problems import NO_LEADER, Problem, ProblemError
from nodestate.wire.variables import WITHOUT_KEY

EXCHANGE_S_MAX: Final = 1.5
"""How long a peer may take to answer with its keys."""
LEADER_EXCHANGE_S_MAX: Final = 2 * EXCHANGE_S_MAX
"""How long the leader may take to run an exchange for another server, and to answer."""
CHECK_S: Final = 1.0
"""How often a server reads its file, and asks its peers for keys that it lacks."""
RETRY_S: Final = 0.1
"""The pause before repeating an exchange that reached no majority."""
ROUNDS_MAX: Final = 3
"""The most times that `hand_on` distributes the keys for one change of members, if new keys keep
appearing."""

KEY_MISSING: Final = (
    f"{WITHOUT_KEY} {{}}, which no server within reach has: add the "
    f"backup of the file '{KEYRING_FILE}' to that file in one server's data directory"
)
NOT_STORED: Final = "the keys of variables cannot be stored"
NOT_ERASED: Final = "removed root keys cannot be erased"
NOT_REACHED: Final = "no answer"

AskPeer = Callable[..., Awaitable[bytes]]
"""Takes a peer's id, the offered keys and `deadline_s`; returns the peer's keys."""
AskLeader = Callable[..., Awaitable[bytes]]
"""Takes the offered keys and `deadline_s`; returns the leader's `Keyring.exchange_for_peer`."""

_LEADERS_ANSWER: Final = msgpack_decoder(tuple[set[str], dict[str, str], bytes])


class Members(NamedTuple):
    """The members in effect, and the index of the entry that set them."""

    entry_index: int = 0
    ids: tuple[str, ...] = ()
    voters: tuple[str, ...] = ()


class _Exchange(NamedTuple):
    """An exchange's result: the servers that have the offered keys on disk, and disk errors."""

    holders: set[str]
    errors: dict[str, str]

    def is_majority_of(self, voters: Collection[str]) -> bool:
        return 2 * len(self.holders.intersection(voters)) > len(voters)

    def reasons(self, server_ids: Iterable[str]) -> str:
        """Return a text that lists the servers that did not store the keys, each with why."""
        return "; ".join(
            f"{one}: {self.errors.get(one, NOT_REACHED)}"
            for one in server_ids
            if one not in self.holders
        )


class _SharedExchange:
    """An exchange of root keys with the peers, whose result concurrent callers share.

    The first caller runs the exchange, and the others wait for `ended`. If the first caller is
    cancelled or fails, `result` stays `None`, and another caller runs a new exchange.
    """

    def __init__(self) -> None:
        self.ended = asyncio.Event()
        self.result: _Exchange | None = None


class Keyring:
    """One server's root keys."""

    def __init__(
        self,
        server_id: str,
        *,
        disk: Disk,
        view: StateView,
        members: Callable[[], Members],
        ask_peer: AskPeer,
        ask_leader: AskLeader,
        clock: Clock,
        logger: BoundLogger,
    ) -> None:
        self._server_id = server_id
        self._disk = disk
        self._view = view
        self._members = members
        self._ask_peer = ask_peer
        self._ask_leader = ask_leader
        self._clock = clock
        self._logger = logger
        self._ciphers: dict[str, Cipher] = {}
        self._stored: set[str] = set()
        """The ids of the keys that this process has made durable, and still finds in the file."""
        self._file_lock = asyncio.Lock()
        """Held from reading the file until the change that follows from it is durable."""
        self._is_file_doubtful = False
        """Whether a sync of the present file, or of its name, may have failed."""
        self._disk_error = ""
        self._confirmed: dict[str, int] = {}
        """For each key id, the `Members.entry_index` at which a majority last confirmed it."""
        self._offered: set[str] = set()
        """The ids of the keys that were offered since `erase_removed` began to catch up."""
        self._not_erased: set[str] = set()
        """The ids in the last warning about a failed erasure, so that it is logged once."""
        self._stand_in: Cipher | None = None
        """The key that this server last made because the active one was lost."""
        self._not_begun: dict[bytes, _SharedExchange] = {}
        """The exchanges that callers may still join, by the keys that they offer."""

    # Variables

    async def cipher_for_writing(self, deadline_s: float = 0.0) -> Cipher:
        """Return the key that encrypts a write, once a majority has the key on disk.

        The first write creates the key. A write also creates a key if a majority has answered
        and none of them has the active key: the cluster then accepts variables again, even if
        its old ones are lost. Raises the errors of `store_on_majority`.
        """
        give_up_at_s = self._clock.monotonic_s() + deadline_s
        cipher = self._active_cipher()
        if cipher is None:
            await self._exchange_with_majority((), give_up_at_s)
            if self._active_cipher() is None and self._view.state().root_keys:
                # This replica may lag, and look for a key that has been removed since.
                await self._catch_up()
                await self._exchange_with_majority((), give_up_at_s)
            cipher = self._active_cipher() or self._unused_cipher()
        await self.store_on_majority([cipher], give_up_at_s - self._clock.monotonic_s())
        return cipher

    async def cipher_for_rotation(self, deadline_s: float) -> Cipher:
        """Create a key, and return it once a majority has it on disk.

        Raises the errors of `store_on_majority`.
        """
        give_up_at_s = self._clock.monotonic_s() + deadline_s
        # Reach a majority first, or each failed attempt would leave a new key in the file.
        await self._exchange_with_majority((), give_up_at_s)
        cipher = self.create()
        await self.store_on_majority([cipher], give_up_at_s - self._clock.monotonic_s())
        return cipher

    def ciphers(self) -> list[Cipher]:
        """Return all keys that this server knows."""
        return list(self._ciphers.values())

    async def confirm(self, cipher: Cipher, deadline_s: float) -> None:
        """Store a key on a majority again if the members have changed since it was last stored.

        Call this after a variable is committed and before the write is answered. A failure
        raises `OutcomeUnknownError`.
        """
        if self._confirmed.get(cipher.key_id) == self._members().entry_index:
            return
        try:
            await self.store_on_majority([cipher], deadline_s)
        except NodestateError as error:
            raise OutcomeUnknownError(f"outcome unknown: {error}") from error

    async def store_on_majority(
        self, ciphers: Collection[Cipher], deadline_s: float
    ) -> None:
        """Return once a majority of the voters has the keys on disk.

        Raises `NoLeaderError` if no majority answers in time, and `ProblemError` if the
        majority is missed and a voter's disk has failed.
        """
        give_up_at_s = self._clock.monotonic_s() + deadline_s
        await self._exchange_with_majority(ciphers, give_up_at_s)
        for cipher in ciphers:
            self._confirmed[cipher.key_id] = self._members().entry_index

    async def decrypt(self, variable: Variable) -> dict[str, str]:
        """Return a variable's items; a `ProblemError` says why that is not possible."""
        await self.fetch([variable.key_id])
        cipher = self._ciphers.get(variable.key_id)
        if cipher is None:
            raise ProblemError(Problem(503, KEY_MISSING.format(variable.key_id)))
        return cipher.decrypt(variable)

    async def fetch(self, key_ids: Iterable[str]) -> set[str]:
        """Ask the peers for any of these keys that are missing; return the ids still missing."""
        wanted = set(key_ids)
        if not wanted <= self._ciphers.keys():
            await self._exchange((), lambda _: wanted <= self._ciphers.keys())
        return wanted - self._ciphers.keys()

    def missing_key_ids(self) -> list[str]:
        """Return the ids of the keys that some variable needs and this server lacks."""
        state = self._view.state()
        return [
            key_id
            for key_id in sorted(state.root_keys.keys() - self._ciphers.keys())
            if state.variables_by_root_key.count(key_id)
        ]

    def _active_cipher(self) -> Cipher | None:
        newest = newest_root_key(self._view.state())
        return None if newest is None else self._ciphers.get(newest.key_id)

    def _unused_cipher(self) -> Cipher:
        """Return a key that the state does not name, for a write while the active key is missing.

        For a cluster's first variable, any unused key will do. Otherwise this server creates a
        key, and returns that key until the state names it.
        """
        state = self._view.state()
        unused = (
            self._ciphers.keys()
            - state.root_keys.keys()
            - state.removed_root_keys.keys()
        )
        if unused and not state.root_keys:
            return self._ciphers[min(unused)]  # the same on every server
        # Never fall back to an older key: that key may have been rotated because it leaked.
        if self._stand_in is None or self._stand_in.key_id not in unused:
            self._stand_in = self.create()
        return self._stand_in

    def create(self) -> Cipher:
        """Create a key in memory; the caller must store it before using it."""
        cipher = Cipher(secrets.token_bytes(KEY_BYTES))
        self._ciphers[cipher.key_id] = cipher
        self._logger.info("root key created: back it up", file=KEYRING_FILE)
        return cipher

    # Removed keys

    async def erase_removed(self) -> None:
        """Erase the keys that the state marks as removed from the file and from memory.

        If there is no leader or the disk fails, nothing is erased, and the next call tries
        again.

        A key that a snapshot restore brings back must stay. A restore offers its keys only after
        its first entry is committed. So there are two cases, and the key stays in both. Either the
        state shows the restore once this replica has caught up, or the offer arrives while the
        replica catches up and is recorded in `_offered`. A later offer waits for the erasure, and
        then stores the key again.
        """
        if not self._removed(self._ciphers):
            return
        self._offered.clear()
        try:
            await self._catch_up()
        except NoLeaderError:
            return
        async with self._file_lock:
            if gone := self._removed(self._ciphers) - self._offered:
                await self._erase(gone)

    async def _erase(self, gone: set[str]) -> None:
        try:
            words = key_words(self._disk.read_file(KEYRING_FILE) or b"")
            kept = (one for one in words if gone.isdisjoint(ciphers_in(one)))
            await self._replace_file(b"".join(one + b"\n" for one in kept))
        except JournalError as error:
            if gone != self._not_erased:
                self._logger.warning(NOT_ERASED, key_ids=sorted(gone), error=str(error))
            self._not_erased = gone
            return
        for key_id in gone:
            del self._ciphers[key_id]
        self._stored -= gone
        self._logger.info("root keys erased", key_ids=sorted(gone))

    def _removed(self, key_ids: Iterable[str]) -> set[str]:
        """Return those of `key_ids` that the state marks as removed.

        During a snapshot restore the result is empty, since the restore may bring any key back.
        """
        state = self._view.state()
        if state.restore is not None:
            return set()
        return state.removed_root_keys.keys() & key_ids

    def _without_removed(self, ciphers: dict[str, Cipher]) -> dict[str, Cipher]:
        removed = self._removed(ciphers)
        return {key_id: one for key_id, one in ciphers.items() if key_id not in removed}

    async def _catch_up(self) -> None:
        try:
            await self._view.wait_until_linearizable(deadline_s=EXCHANGE_S_MAX)
        except OutcomeUnknownError:
            raise NoLeaderError(NO_LEADER) from None

    # Members

    async def hand_on(self, voters: Collection[str]) -> None:
        """Return once a majority of `voters` has all keys on disk, except removed or lost keys.

        Raises `RequestError` if that majority is missed, or new keys keep appearing. If this
        server first has to fetch a key, the errors of `store_on_majority` may be raised too.

        The caller must change the members before its next `await`, since a new key may be created
        at any time.
        """
        for _ in range(ROUNDS_MAX):
            await self.mend_file()
            named = set(self._view.state().root_keys)
            if not named <= self._ciphers.keys():
                # Fetch the missing keys. A key that no server of a majority has is lost, and
                # does not block the change of members.
                await self._exchange_with_majority((), 0.0)
            ciphers = self._without_removed(self._ciphers)
            if ciphers:
                exchange = await self._exchange(
                    ciphers.values(), lambda so_far: so_far.is_majority_of(voters)
                )
                if not exchange.is_majority_of(voters):
                    raise RequestError(exchange.reasons(voters))
            # Go round again if the state or this server got a new key during the exchanges.
            state_has_no_new_key = self._view.state().root_keys.keys() <= named
            known_now = self._without_removed(self._ciphers)
            if state_has_no_new_key and known_now.keys() <= ciphers.keys():
                return
        raise RequestError("new keys keep coming")

    # Peers

    async def answer(self, offered: bytes) -> bytes:
        """Store the offered keys, and return all keys that this server knows.

        If an offered key could not be written to disk, raises `NoLeaderError` with the disk's
        error: no other error's text is sent back to the peer. An empty offer never fails. The
        offered keys are noted in `_offered`, so that an `erase_removed` that is under way spares
        them.
        """
        await self._keep(offered)
        key_ids = ciphers_in(offered, self.ciphers()).keys()
        self._offered.update(key_ids)
        if not key_ids <= self._stored:
            raise NoLeaderError(self._disk_error)
        return self.content()

    async def exchange_for_peer(self, offered: bytes) -> bytes:
        """Run an exchange in a peer's place; return its result, and all keys known after it."""
        ciphers = ciphers_in(offered, self.ciphers()).values()
        holders, errors = await self._shared_exchange(ciphers)
        return MSGPACK.encode((sorted(holders), errors, self.content()))

    async def run(self, watch: Watch) -> None:
        """Loop for ever: fetch the state's keys, erase removed keys, and repair the file."""
        reported: list[str] = []
        with watch.waiter(table_key(State.root_keys.name)) as waiter:
            while True:
                waiter.rearm()
                await self.mend_file()
                await self.erase_removed()
                await self.fetch(self._view.state().root_keys)
                missing = self.missing_key_ids()
                if missing and missing != reported:
                    self._logger.warning("root keys are missing", key_ids=missing)
                reported = missing
                if self._ciphers or self._view.state().root_keys:
                    await waiter.wait(self._clock, CHECK_S)
                else:
                    await waiter.wait_until_woken()

    async def _exchange_with_majority(
        self, offered: Collection[Cipher], give_up_at_s: float
    ) -> None:
        """Repeat an exchange until a majority of the voters has answered.

        Each caller judges a shared exchange itself, by the current voters and its own deadline.
        Raises the errors of `store_on_majority`.
        """
        while True:
            exchange = await self._shared_exchange(offered)
            if not exchange.is_majority_of(self._members().voters):
                exchange = (
                    await self._leaders_exchange(offered, give_up_at_s) or exchange
                )
            voters = self._members().voters
            if exchange.is_majority_of(voters):
                return
            if exchange.errors.keys() & set(voters):
                text = f"nothing was changed: {exchange.reasons(voters)}"
                raise ProblemError(Problem(503, text))
            if self._clock.monotonic_s() + RETRY_S >= give_up_at_s:
                raise NoLeaderError(NO_LEADER)
            await self._clock.sleep(RETRY_S)

    async def _leaders_exchange(
        self, offered: Collection[Cipher], give_up_at_s: float
    ) -> _Exchange | None:
        """Have the leader run an exchange; return `None` if it does not answer in time.

        Any other write needs only a link to the leader, and so does a variable. That the key is in
        use already proves nothing: the files may have vanished since the last write.
        """
        left_s = min(give_up_at_s - self._clock.monotonic_s(), LEADER_EXCHANGE_S_MAX)
        if left_s <= 0:
            return None
        try:
            answer = await self._ask_leader(_lines_of(offered), deadline_s=left_s)
            holders, errors, theirs = _LEADERS_ANSWER.decode(answer)
        except NodestateError, msgspec.DecodeError:
            return None
        await self._take(theirs)
        return _Exchange(holders, errors)

    async def _take(self, theirs: bytes) -> None:
        """Store the new keys in a peer's answer, except those that the state marks as removed."""
        wanted = self._without_removed(ciphers_in(theirs, self.ciphers()))
        if not wanted.keys() <= self._ciphers.keys():
            await self._keep(_lines_of(wanted.values()))

    async def _shared_exchange(self, offered: Collection[Cipher]) -> _Exchange:
        """Run one exchange for all callers that come together with the same offer.

        The exchange ends once a majority has answered. With an empty offer, it also waits for
        the remaining peers while a key that the state names is missing.

        No caller joins an exchange that has begun: a peer that has answered already may have lost
        its file since. Nor does a caller wait for such an exchange to end before starting its own,
        because silent peers may hold that exchange up.
        """

        def is_enough(exchange: _Exchange) -> bool:
            named = self._view.state().root_keys.keys()
            is_complete = bool(offered) or named <= self._ciphers.keys()
            return is_complete and exchange.is_majority_of(self._members().voters)

        lines = _lines_of(offered)
        while joined := self._not_begun.get(lines):
            await joined.ended.wait()
            if joined.result is not None:
                return joined.result
        shared = self._not_begun[lines] = _SharedExchange()
        try:
            try:
                await give_way(self._clock)
            finally:
                del self._not_begun[lines]
            shared.result = await self._exchange(offered, is_enough)
            return shared.result
        finally:
            shared.ended.set()

    async def _exchange(
        self, offered: Collection[Cipher], is_enough: Callable[[_Exchange], bool]
    ) -> _Exchange:
        """Offer keys to all members, this server included, and store the keys in their answers.

        Returns when every member has answered or failed, or as soon as `is_enough` holds. A
        member's failure is not raised: that member is missing from the result's `holders`.
        """
        lines = _lines_of(offered)
        exchange = _Exchange(holders=set(), errors={})

        async def ask(server_id: str) -> None:
            try:
                if server_id == self._server_id:
                    await self.answer(lines)
                else:
                    theirs = await self._ask_peer(
                        server_id, lines, deadline_s=EXCHANGE_S_MAX
                    )
                    await self._take(theirs)
            except NodestateError as error:
                if str(error).startswith(NOT_STORED):
                    exchange.errors[server_id] = str(error)
            else:
                exchange.holders.add(server_id)

        await ask(self._server_id)
        peer_ids = (one for one in self._members().ids if one != self._server_id)
        asks = [asyncio.ensure_future(ask(one)) for one in peer_ids]
        try:
            # Every peer is sent the offer, even if its answer is not waited for.
            await asyncio.sleep(0)
            waiting = set(asks)
            while waiting and not is_enough(exchange):
                done, waiting = await asyncio.wait(
                    waiting, return_when=asyncio.FIRST_COMPLETED
                )
                for one in done:
                    one.result()
        finally:
            for one in asks:
                one.cancel()
        return exchange

    # The file

    def content(self) -> bytes:
        """Return all keys that this server knows, in the format of the file."""
        return _lines_of(self._ciphers.values())

    async def mend_file(self) -> None:
        """Load new keys from the file, and write back the keys that have vanished from it."""
        await self._keep(b"")

    async def _keep(self, lines: bytes) -> None:
        """Merge the keys in memory, in the file and in `lines`, and keep them all in both places.

        A disk error is recorded in `_disk_error` and not raised. The keys are then still in
        memory, and decrypt variables.
        """
        async with self._file_lock:
            self._ciphers |= ciphers_in(lines, self.ciphers())
            await self._merge_with_file()

    async def _merge_with_file(self) -> None:
        stored_before = self._stored
        self._stored = set()
        try:
            content = self._disk.read_file(KEYRING_FILE) or b""
            stored = ciphers_in(content, self.ciphers())
            self._ciphers |= stored
            self._stored = stored_before & stored.keys()
            vanished = sorted(stored_before - self._stored)
            if vanished:
                self._logger.warning(
                    "root keys have vanished from their file, and are written again",
                    file=KEYRING_FILE,
                    key_ids=vanished,
                )
            if not self._ciphers.keys() <= self._stored:
                added = [one for id_, one in self._ciphers.items() if id_ not in stored]
                await self._store(content, added)
        except JournalError as error:
            if not self._disk_error:
                self._logger.warning("keyring is unusable", error=str(error))
            self._disk_error = f"{NOT_STORED}: {error}"
        else:
            self._disk_error = ""

    async def _store(self, content: bytes, added: list[Cipher]) -> None:
        """Make the file durable, with its `content` and the `added` keys.

        A key that is found in the file may not be durable: the sync after a rename may have failed,
        or an operator may have added the key. If no key is added, the file is only synced. Unlike a
        rewrite, a sync also works on a full disk, and on a file that is a link or a mount. But
        after a failed sync the file is rewritten, because a second sync may succeed without saving
        anything.
        """
        key_ids = set(self._ciphers)  # without a key that is created during the write
        if added or self._is_file_doubtful:
            # Keep the lines that are not valid keys: one may be a key with a typing error.
            kept = b"".join(line + b"\n" for line in content.splitlines())
            await self._replace_file(kept + _lines_of(added))
        else:
            await self._sync_file()
        self._stored = key_ids

    async def _replace_file(self, content: bytes) -> None:
        replace = partial(self._disk.replace_file, KEYRING_FILE, content)
        try:
            await self._disk.compute(replace)
        except UnsyncedNameError, asyncio.CancelledError:
            # After a cancellation the thread goes on, and nobody learns whether its sync failed.
            self._is_file_doubtful = True
            raise
        self._is_file_doubtful = False

    async def _sync_file(self) -> None:
        try:
            await self._disk.compute(partial(self._disk.sync_file, KEYRING_FILE))
        except JournalError, asyncio.CancelledError:
            self._is_file_doubtful = True
            raise


def _lines_of(ciphers: Iterable[Cipher]) -> bytes:
    return b"".join(one.line for one in ciphers)
