"""The root keys that encrypt variables, and how every server gets them.

The keys are in the file `keyring` of each data directory, and never in the log or the state:
a journal or a snapshot alone opens no variable. Servers hand them to each other over their
peer connections.

- A key encrypts nothing until a majority of the voters has it on disk, so an acknowledged
  variable is as durable as its entry.
- A server whose state names a key that it lacks asks its peers until it has the key.
- A key's id is its digest, so a damaged key is never taken for the right one.
- The file only grows, and is read again at each exchange: an operator may add keys to it.
"""

import asyncio
import base64
import hmac
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from hashlib import sha256
from typing import Final
from uuid import UUID

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from structlog.typing import FilteringBoundLogger

from nodestate.calls.problems import NO_LEADER, Problem, ProblemError
from nodestate.errors import JournalError, NodestateError, NoLeaderError
from nodestate.fsm.state import VARIABLES
from nodestate.fsm.variables import newest_root_key
from nodestate.model.variable import Variable, VariableKey, variable_text
from nodestate.ports import Disk, Membership, StateView
from nodestate.watch import Watch, table_key

KEYRING_FILE: Final = "keyring"
"""One key on each line, in base64. Peers send each other the same."""
ALGORITHM: Final = "aes256-gcm"
KEY_BYTES: Final = 32
NONCE_BYTES: Final = 12
EXCHANGE_S_MAX: Final = 1.5
"""How long a peer may take to answer with its keys."""
RETRY_S: Final = 1.0
"""How often a server asks for keys that it lacks."""

KEY_MISSING: Final = (
    "the variable is encrypted with the key {}, which no server within reach has: add the "
    f"backup of the file '{KEYRING_FILE}' to that file in one server's data directory"
)
DAMAGED: Final = (
    "the variable cannot be decrypted: it was changed outside of the servers"
)

_ITEMS: Final = msgspec.json.Decoder(dict[str, str])

AskPeer = Callable[..., Awaitable[bytes]]
"""Takes a peer's id, this server's keys and `deadline_s`; returns the peer's keys."""


class Cipher:
    """One root key. A ciphertext is bound to its namespace and path."""

    def __init__(self, key: bytes) -> None:
        self.key_id = str(UUID(bytes=sha256(b"id\0" + key).digest()[:16]))
        self.line = base64.b64encode(key) + b"\n"
        self._aead = AESGCM(key)
        self._digest_key = sha256(b"digest\0" + key).digest()

    def encrypt(self, key: VariableKey, items: dict[str, str]) -> Variable:
        nonce, place = secrets.token_bytes(NONCE_BYTES), variable_text(key).encode()
        ciphertext = nonce + self._aead.encrypt(
            nonce, msgspec.json.encode(items), place
        )
        namespace, path = key
        return Variable(
            namespace=namespace, path=path, key_id=self.key_id, ciphertext=ciphertext
        )

    def decrypt(self, variable: Variable) -> dict[str, str]:
        stored, place = variable.ciphertext, variable_text(variable.key).encode()
        try:
            plain = self._aead.decrypt(
                stored[:NONCE_BYTES], stored[NONCE_BYTES:], place
            )
        except (InvalidTag, ValueError):
            raise ProblemError(Problem(500, DAMAGED)) from None
        return _ITEMS.decode(plain)

    def digest(self, content: bytes) -> bytes:
        """Return a digest against which nobody can test guesses without the key."""
        return hmac.digest(self._digest_key, content, "sha256")


class Keyring:
    """One server's root keys."""

    def __init__(
        self,
        server_id: str,
        *,
        disk: Disk,
        view: StateView,
        membership: Callable[[], Membership],
        ask_peer: AskPeer,
        logger: FilteringBoundLogger,
    ) -> None:
        self._server_id = server_id
        self._disk = disk
        self._view = view
        self._membership = membership
        self._ask_peer = ask_peer
        self._logger = logger
        self._ciphers: dict[str, Cipher] = {}
        self._confirmed: tuple[str, int] | None = None
        """The key that a majority has, and the index of the membership that this holds for."""

    async def cipher_for_writing(self) -> Cipher:
        """Return a key that a majority has; `NoLeaderError` if none can be reached.

        The first write makes the key. So does a write when the key is on no server of a
        majority: the cluster takes variables again, even if its old ones are lost.
        """
        cipher = self._active_cipher()
        if cipher is None:
            await self._exchange_with_majority()
            if not self._ciphers:
                self._keep(base64.b64encode(secrets.token_bytes(KEY_BYTES)))
                self._logger.info("root key created: back it up", file=KEYRING_FILE)
            cipher = self._active_cipher() or self._ciphers[min(self._ciphers)]
        wanted = cipher.key_id, self._membership().index
        if self._confirmed != wanted:
            await self._exchange_with_majority()
            self._confirmed = wanted
        return cipher

    async def decrypt(self, variable: Variable) -> dict[str, str]:
        """Return a variable's items; a `ProblemError` says why that is not possible."""
        if variable.key_id not in self._ciphers:
            await self._exchange()
        cipher = self._ciphers.get(variable.key_id)
        if cipher is None:
            raise ProblemError(Problem(503, KEY_MISSING.format(variable.key_id)))
        return cipher.decrypt(variable)

    def missing_key_ids(self) -> list[str]:
        """Return the keys that some variable needs and this server lacks."""
        state = self._view.state()
        return [
            key_id
            for key_id in sorted(state.root_keys.keys() - self._ciphers.keys())
            if any(one.key_id == key_id for one in state.variables.values())
        ]

    async def answer(self, offered: bytes) -> bytes:
        """Keep a peer's keys durably, and return all that this server has."""
        self._keep(offered)
        return self._lines()

    async def run(self, watch: Watch) -> None:
        """Fetch the keys that the state names, so that they outlive the servers that made them."""
        reported: list[str] = []
        with watch.waiter(table_key(VARIABLES)) as waiter:
            while True:
                waiter.rearm()
                if self.missing_key_ids():
                    try:
                        await self._exchange()
                    except JournalError as error:
                        self._logger.warning("keyring is unusable", error=str(error))
                missing = self.missing_key_ids()
                if missing and missing != reported:
                    self._logger.warning("root keys are missing", key_ids=missing)
                reported = missing
                if missing:
                    waiter.rearm()
                    await waiter.wait(RETRY_S)
                else:
                    await waiter.wait_until_woken()

    def _active_cipher(self) -> Cipher | None:
        newest = newest_root_key(self._view.state())
        return None if newest is None else self._ciphers.get(newest.key_id)

    async def _exchange_with_majority(self) -> None:
        voters = {one.server_id for one in self._membership().members if one.is_voter}
        if 2 * len(voters & await self._exchange()) <= len(voters):
            raise NoLeaderError(NO_LEADER)

    async def _exchange(self) -> set[str]:
        """Give all members this server's keys and keep theirs; return who has taken part."""
        self._keep(b"")
        offered, reached = self._lines(), {self._server_id}

        async def ask(peer_id: str) -> bytes:
            with suppress(NodestateError):
                theirs = await self._ask_peer(
                    peer_id, offered, deadline_s=EXCHANGE_S_MAX
                )
                reached.add(peer_id)
                return theirs
            return b""

        peers = {one.server_id for one in self._membership().members} - reached
        self._keep(b"".join(await asyncio.gather(*map(ask, sorted(peers)))))
        return reached

    def _keep(self, lines: bytes) -> None:
        """Make memory and file both have their own keys, the other's, and these."""
        content = self._disk.read_file(KEYRING_FILE) or b""
        stored = ciphers_in(content)
        ciphers = stored | self._ciphers | ciphers_in(lines)
        if added := [one.line for id_, one in ciphers.items() if id_ not in stored]:
            # What is no key stays too: it may be a key with a typing error.
            kept = [line + b"\n" for line in content.splitlines()]
            self._disk.replace_file(KEYRING_FILE, b"".join(kept + added))
        self._ciphers = ciphers

    def _lines(self) -> bytes:
        return b"".join(one.line for one in self._ciphers.values())


def ciphers_in(content: bytes) -> dict[str, Cipher]:
    """Return the keys among the words of a text, by id."""
    ciphers = []
    for word in content.split():
        with suppress(ValueError):
            key = base64.b64decode(word, validate=True)
            if len(key) == KEY_BYTES:
                ciphers.append(Cipher(key))
    return {one.key_id: one for one in ciphers}
