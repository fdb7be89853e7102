"""Reads and writes the files of a backup: atomically, and readable only by their owner."""

import contextlib
import os
import re
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from nodestate.errors import TextError
from nodestate.formats.texts import ascii_of, key_words
from nodestate.system.portable import is_file, writing_whole

KEYRING_BYTES_MAX: Final = 1 << 20
NO_KEYS: Final = b"# This cluster has no keys yet.\n"
"""The keyring file of a cluster that never had a variable. An empty file counts as damaged."""

_KEY: Final = re.compile(rb"[A-Za-z0-9+/]{43}=")


def read_keyring(path: Path) -> bytes:
    """Return a keyring file's keys, one per line; `TextError` if unreadable or no keyring.

    Words that are no keys are dropped. A file with only the text `NO_KEYS` gives `b""`; any
    other file without a key counts as no keyring.
    """
    try:
        content = _beginning(path)
    except OSError as error:
        raise TextError(f"{path}: cannot be read: {error.strerror}") from error
    keys = _keys_in(content)
    if not keys and not says_no_keys(content):
        raise TextError(
            f"{path}: is no keyring: it has no key; a private key goes with -identity"
        )
    return keys


def add_to_keyring(path: Path, keys: bytes) -> None:
    """Add keys to a keyring file, and keep its existing keys, which older snapshots may need.

    A missing file is created, and gets the text `NO_KEYS` if there are no keys. Raises
    `TextError`, and leaves the file alone, if it is too long or has a line with anything but
    keys or that text. Such a line may be a mistyped key, which would otherwise be lost. An
    `OSError` is raised as `TextError` too.
    """
    try:
        content = _keyring_with(path, keys)
        with writing(path) as write:
            write(content)
    except OSError as error:
        raise TextError(f"{path}: cannot be written: {error.strerror}") from error


def keyring_of(keys: bytes) -> bytes:
    """Return the content of a keyring file that has these keys."""
    return _keys_in(keys) or NO_KEYS


def _keyring_with(path: Path, keys: bytes) -> bytes:
    """Return what `add_to_keyring` writes to the file; raises `TextError` or `OSError`."""
    before = _beginning(path) if is_file(path) else b""
    if len(before) == KEYRING_BYTES_MAX:
        raise TextError(f"{path}: is not replaced: it is too long for a keyring")
    for number, line in enumerate(ascii_of(before).splitlines(), 1):
        has_only_keys = all(map(_KEY.fullmatch, key_words(line)))
        if not has_only_keys and not says_no_keys(line):
            raise TextError(f"{path}: is not replaced: line {number} is no key")
    return keyring_of(before + b"\n" + keys)


def says_no_keys(content: bytes) -> bool:
    """Say whether the content is the text `NO_KEYS`, apart from white space."""
    return key_words(content) == NO_KEYS.split()


def _beginning(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(KEYRING_BYTES_MAX)


def _keys_in(content: bytes) -> bytes:
    """Return the distinct keys in the content, one per line; all other words are dropped."""
    keys = dict.fromkeys(filter(_KEY.fullmatch, key_words(content)))
    return b"".join(key + b"\n" for key in keys)


@contextlib.contextmanager
def writing(path: Path) -> Iterator[Callable[[bytes], int]]:
    """Yield a write function for `path`; a regular file is replaced atomically, with mode 600.

    Symlinks are followed. Pipes, devices and open files without a name are written in place.
    """
    if _can_be_replaced(path):
        with writing_whole(Path(os.path.realpath(path)), 0o600) as file:
            yield file.write
    else:
        with path.open("wb") as file:
            yield file.write


def _can_be_replaced(path: Path) -> bool:
    """Say whether `path` is a regular file with a name, or missing; `OSError` on a symlink loop."""
    try:
        found = path.stat()
    except FileNotFoundError:
        return True
    # `/dev/fd/3` may lead to a temporary file whose name has been removed.
    return stat.S_ISREG(found.st_mode) and found.st_nlink > 0
