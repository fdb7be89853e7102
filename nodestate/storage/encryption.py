"""Encrypts variables with a root key, and reads the file that has those keys.

`replication.keyring` brings the keys to every server.
"""

import base64
import hmac
import secrets
from collections.abc import Iterable
from contextlib import suppress
from hashlib import sha256
from typing import Final
from uuid import UUID

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from nodestate.formats.texts import key_words
from nodestate.model.variable import Variable, VariableKey, variable_text
from nodestate.wire.problems import Problem, ProblemError
from nodestate.wire.variables import UNDECRYPTABLE

KEYRING_FILE: Final = "keyring"
"""The file has one key on each line, in base64. Peers exchange keys in the same format."""
ALGORITHM: Final = "aes256-gcm"
KEY_BYTES: Final = 32
NONCE_BYTES: Final = 12
DAMAGED: Final = f"{UNDECRYPTABLE}: it was changed outside of the servers"

_ITEMS: Final = msgspec.json.Decoder(dict[str, str])


class Cipher:
    """One root key. A ciphertext decrypts only under its variable's namespace and path."""

    def __init__(self, key: bytes) -> None:
        self.key_id = str(UUID(bytes=sha256(b"id\0" + key).digest()[:16]))
        self.line = base64.b64encode(key) + b"\n"
        self._aead = AESGCM(key)
        self._digest_key = sha256(b"digest\0" + key).digest()

    def encrypt(self, key: VariableKey, items: dict[str, str]) -> Variable:
        nonce = secrets.token_bytes(NONCE_BYTES)
        associated_data = variable_text(key).encode()
        plain = msgspec.json.encode(items)
        ciphertext = nonce + self._aead.encrypt(nonce, plain, associated_data)
        namespace, path = key
        return Variable(
            namespace=namespace, path=path, key_id=self.key_id, ciphertext=ciphertext
        )

    def decrypt(self, variable: Variable) -> dict[str, str]:
        nonce = variable.ciphertext[:NONCE_BYTES]
        encrypted = variable.ciphertext[NONCE_BYTES:]
        associated_data = variable_text(variable.key).encode()
        try:
            plain = self._aead.decrypt(nonce, encrypted, associated_data)
        except InvalidTag, ValueError:
            raise ProblemError(Problem(500, DAMAGED)) from None
        return _ITEMS.decode(plain)

    def digest(self, content: bytes) -> bytes:
        """Return an HMAC of `content`: without the key, nobody can test guesses against it."""
        return hmac.digest(self._digest_key, content, "sha256")


def ciphers_in(content: bytes, known: Iterable[Cipher] = ()) -> dict[str, Cipher]:
    """Return the keys in a keyring's text by key id, skipping words that are not keys.

    The `Cipher` objects in `known` are reused. That saves time, because each write of a
    variable parses every server's keys.
    """
    by_line = {one.line: one for one in known}
    ciphers = []
    for word in key_words(content):
        if cipher := by_line.get(word + b"\n"):
            ciphers.append(cipher)
            continue
        with suppress(ValueError):
            key = base64.b64decode(word, validate=True)
            if len(key) == KEY_BYTES:
                ciphers.append(Cipher(key))
    return {one.key_id: one for one in ciphers}
