"""Encrypts ("seals") data for an operator's public key, in age's format (age-encryption.org/v1).

The library pyrage is imported late, as few runs need it. Its errors may quote a key, so none is
passed on.
"""

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

lazy import pyrage

from nodestate.errors import TextError
from nodestate.formats.texts import read_text

PRIVATE_PREFIX: Final = "AGE-SECRET-KEY-"
PUBLIC_KEY_ADVICE: Final = (
    "'age-keygen -y FILE' prints one, if FILE was made without -pq"
)
_PRIVATE_KEY: Final = re.compile(rf"^\s*({PRIVATE_PREFIX}(?!PQ-)\S*)", re.MULTILINE)
"""Matches a classic key. pyrage cannot read a post-quantum key, which the file may have too."""


def is_public_key(text: str) -> bool:
    try:
        pyrage.x25519.Recipient.from_str(text)
    except pyrage.RecipientError, UnicodeError:
        return False
    return True


def new_key_pair() -> tuple[str, bytes]:
    """Return a new public key, and the content of its private key file in `age-keygen`'s format."""
    private = pyrage.x25519.Identity.generate()
    public = str(private.to_public())
    return public, f"# public key: {public}\n{private}\n".encode()


def seal(content: bytes, public_keys: Iterable[str]) -> bytes:
    """Encrypt `content` as ASCII text that the private key of any of `public_keys` can decrypt.

    The text begins with a line break, so that `sed` can find it in a binary file.
    """
    recipients = [pyrage.x25519.Recipient.from_str(one) for one in public_keys]
    sealed: bytes = pyrage.encrypt(content, recipients, armored=True)
    return b"\n" + sealed


def unseal(sealed: bytes, identity: Path) -> bytes:
    """Decrypt with a private key from the `age-keygen` file `identity`, or raise `TextError`."""
    if PRIVATE_PREFIX in str(identity).upper():
        raise TextError("give the name of the private key's file, not the key itself")
    words = _PRIVATE_KEY.findall(read_text(identity))
    try:
        identities = [pyrage.x25519.Identity.from_str(one) for one in words]
    except pyrage.IdentityError:
        raise TextError(f"{identity}: its private key is damaged") from None
    if not identities:
        raise TextError(
            f"{identity}: has no line that begins with {PRIVATE_PREFIX} and was made without"
            " -pq; a keyring goes with -keyring"
        )
    if not sealed:
        raise TextError(
            "the snapshot has no sealed keys: leave out -identity; a keyring goes with -keyring"
        )
    try:
        content: bytes = pyrage.decrypt(sealed.lstrip(), identities)
    except pyrage.DecryptError, OSError:
        raise TextError(
            f"{identity}: does not open the snapshot's keys: they are sealed for another key"
        ) from None
    return content
