"""Reads the root keys that encrypt variables, from Nomad's keystore or nodestate's `keyring`.

Nomad stores each root key encrypted under a key-encryption key (KEK), which is in the same file. An
encrypted key and an encrypted variable are both a nonce followed by AES-256-GCM ciphertext.
"""

import secrets
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from msgspec.structs import replace

from nodestate.client.files import says_no_keys
from nodestate.errors import SnapshotError, system_reason
from nodestate.formats.texts import ascii_of
from nodestate.fsm.state import State
from nodestate.model.variable import RootKey, Variable
from nodestate.storage.encryption import (
    KEY_BYTES,
    KEYRING_FILE,
    NONCE_BYTES,
    Cipher,
    ciphers_in,
)

FILE_BYTES_MAX: Final = 1 << 20
SUFFIX: Final = ".nks.json"
_FOLDERS: Final = (".", "keystore", "server/keystore")
"""The folders to search, since the user may give the keystore or a directory above it.

That is the server's directory, or Nomad's data directory.
"""


class _KeyMeta(msgspec.Struct, frozen=True):
    key_id: str = msgspec.field(name="KeyID")


class _Blob(msgspec.Struct, frozen=True):
    ciphertext: bytes = b""


class _KeyFile(msgspec.Struct, frozen=True, rename="upper"):
    """One file of Nomad's keystore: an encrypted root key, and the `kek` that decrypts it.

    The root key is in `dek`, or from Nomad 1.8 on in `wrapped`. There is no `kek` if an external
    KMS holds it.
    """

    meta: _KeyMeta = msgspec.field(name="Meta")
    kek: bytes = b""
    dek: bytes = b""
    wrapped: _Blob = msgspec.field(name="WrappedDEK", default=_Blob())


def decrypt(
    key: bytes, content: bytes, associated: bytes | None = None
) -> bytes | None:
    """Decrypt a nonce and AES-GCM ciphertext; return `None` if the key does not fit."""
    try:
        nonce, text = content[:NONCE_BYTES], content[NONCE_BYTES:]
        return AESGCM(key).decrypt(nonce, text, associated)
    except InvalidTag, ValueError:
        return None


def read_nomad_keys(path: Path) -> dict[str, bytes]:
    """Return Nomad's root keys by their ids; `path` is a key file, keystore or data directory."""
    files = [path]
    if path.is_dir():
        files = [one for name in _FOLDERS for one in _key_files(path / name)]
    if not files:
        raise SnapshotError(
            f"the keystore {path} has no *{SUFFIX}:"
            " they are in server/keystore of a Nomad server's data directory"
        )
    keys = {}
    for file in files:
        try:
            stored = msgspec.json.decode(ascii_of(_read(file)), type=_KeyFile)
        except msgspec.MsgspecError, ValueError, RecursionError:
            raise SnapshotError(f"{file} is no file of Nomad's keystore") from None
        if not stored.kek:
            continue
        key = decrypt(stored.kek, stored.wrapped.ciphertext or stored.dek)
        if key is None:
            raise SnapshotError(f"{file} is damaged: its KEK does not open its key")
        keys[stored.meta.key_id] = key
    if not keys:
        raise SnapshotError(f"only an outside KMS opens the keys in {path}")
    return keys


def read_keyring(path: Path) -> dict[str, Cipher]:
    """Return nodestate's root keys by id; `path` is the file `keyring`, or its data directory."""
    file = path / KEYRING_FILE if path.is_dir() else path
    content = _read(file)
    ciphers = ciphers_in(content)
    if not ciphers and not says_no_keys(content):
        raise SnapshotError(
            f"{file} has no key: a snapshot of nodestate needs the file"
            f" {KEYRING_FILE!r} of one of its servers, or a private key as -identity"
        )
    return ciphers


def put_encrypted(
    state: State,
    plain: Iterable[tuple[Variable, dict[str, str]]],
    index: int,
    at_ns: int,
) -> tuple[Cipher, ...]:
    """Encrypt each variable's items under a new root key, and put both into the state.

    Return a tuple of that key's cipher. If the state has no variables, no key is stored, and the
    tuple is empty.
    """
    cipher = Cipher(secrets.token_bytes(KEY_BYTES))
    for variable, items in plain:
        ciphertext = cipher.encrypt(variable.key, items).ciphertext
        encrypted = replace(variable, key_id=cipher.key_id, ciphertext=ciphertext)
        state.put(State.variables, encrypted)
    if not state.variables:
        return ()
    key = RootKey(
        key_id=cipher.key_id, create_time=at_ns, create_index=index, modify_index=index
    )
    state.put(State.root_keys, key)
    return (cipher,)


def _key_files(folder: Path) -> list[Path]:
    # `glob` will not do: it treats a directory that it may not read as empty.
    try:
        return sorted(one for one in folder.iterdir() if one.name.endswith(SUFFIX))
    except FileNotFoundError, NotADirectoryError:
        return []
    except OSError as error:
        raise SnapshotError(f"cannot read {folder}: {system_reason(error)}") from error


def _read(file: Path) -> bytes:
    try:
        with file.open("rb") as opened:
            return opened.read(FILE_BYTES_MAX)
    except OSError as error:
        raise SnapshotError(f"cannot read {file}: {system_reason(error)}") from error
