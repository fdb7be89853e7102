"""Encrypts variables again with the active root key, after a full rotation."""

from collections.abc import Sequence
from functools import partial
from hashlib import sha256
from typing import Final, override

from nodestate.errors import NodestateError, NoLeaderError
from nodestate.fsm.state import VARIABLES, State
from nodestate.model.command import SERVER, Rekeyed, RekeyVariables
from nodestate.model.outcome import Accepted
from nodestate.model.variable import Variable
from nodestate.replication.keyring import KEY_MISSING, Keyring
from nodestate.server.leader.term import IDLE_S_MAX, LeaderService, LeaderTerm
from nodestate.storage.encryption import Cipher
from nodestate.wire.problems import ProblemError

VARIABLES_PER_COMMAND_MAX: Final = 128
BYTES_PER_COMMAND_MAX: Final = 256 << 10
"""A command takes no more variables once it has this many bytes of ciphertext."""
NOT_REKEYED: Final = "variables not encrypted again"

_ROOT_KEYS: Final = State.root_keys.name


class Rekeyer(LeaderService):
    """Moves the variables of each root key that is marked `is_rekeying` to the active key.

    The mark is in the replicated state, so a new leader continues the work. A variable that
    cannot be decrypted is set aside, and so is a root key that the keyring cannot fetch.
    """

    name = "rekeying"
    tables: tuple[str, ...] = (_ROOT_KEYS,)

    def __init__(self, term: LeaderTerm, keyring: Keyring) -> None:
        super().__init__(term)
        self._keyring = keyring

    @override
    async def look(self) -> float | None:
        term = self._term
        keyring = self._keyring
        key_ids = [
            key_id
            for key_id, key in sorted(term.view.state().root_keys.items())
            if key.is_rekeying and not self._guard.skips((_ROOT_KEYS, key_id))
        ]
        missing_ids = await keyring.fetch(key_ids)
        for key_id in sorted(missing_ids):
            missing = NodestateError(KEY_MISSING.format(key_id))
            self._guard.blame((_ROOT_KEYS, key_id), missing, NOT_REKEYED)
            key_ids.remove(key_id)
        batch = self._next_batch(key_ids)
        if not batch:
            return IDLE_S_MAX
        try:
            cipher = await keyring.cipher_for_writing(term.config.propose_timeout_s)
        except (NoLeaderError, ProblemError) as error:
            self._logger.warning(NOT_REKEYED, error=str(error))
            return None
        rekeyed = []
        for variable in batch:
            with self._guard.around((VARIABLES, variable.key)):
                try:
                    items = await keyring.decrypt(variable)
                except ProblemError as error:
                    self._guard.blame((VARIABLES, variable.key), error, NOT_REKEYED)
                    continue
                ciphertext = cipher.encrypt(variable.key, items).ciphertext
                digest = sha256(variable.ciphertext).digest()
                rekeyed.append(Rekeyed(variable.key, ciphertext, digest))
        if not rekeyed:
            return 0.0
        is_written = await self._guard.each(
            rekeyed, lambda one: (VARIABLES, one.key), partial(self._write, cipher)
        )
        return 0.0 if is_written else None

    def _next_batch(self, key_ids: Sequence[str]) -> list[Variable]:
        """Return the next variables that are encrypted with these root keys, and not set aside.

        The batch ends at `VARIABLES_PER_COMMAND_MAX` variables, or with the one that brings its
        ciphertexts to `BYTES_PER_COMMAND_MAX` or more.
        """
        state = self._term.view.state()
        byte_count = 0
        batch: list[Variable] = []
        for key_id in key_ids:
            for key in state.variables_by_root_key.group(key_id):
                if self._guard.skips((VARIABLES, key)):
                    continue
                batch.append(state.variables[key])
                byte_count += len(batch[-1].ciphertext)
                is_full = len(batch) == VARIABLES_PER_COMMAND_MAX
                if is_full or byte_count >= BYTES_PER_COMMAND_MAX:
                    return batch
        return batch

    async def _write(self, cipher: Cipher, rekeyed: Sequence[Rekeyed]) -> bool:
        command = RekeyVariables(
            at_ns=self._term.clock.now_ns(),
            asked_by=SERVER,
            key_id=cipher.key_id,
            variables=tuple(rekeyed),
        )
        return isinstance(await self.try_to_propose(command, NOT_REKEYED), Accepted)
