"""Reads the public keys for backups from the file `backup.pub` beside a server's settings.

The file is used if `backup_public_keys` is unset. `cluster init` writes this file instead of the
setting. Otherwise a script that appends the setting would define it twice, which TOML refuses. A
damaged file causes a warning but does not stop the server: a file of that name may have been put
there for another purpose.
"""

from pathlib import Path
from typing import Final, NamedTuple

from nodestate.config.settings import ServerConfig
from nodestate.formats.sealing import PUBLIC_KEY_ADVICE, is_public_key
from nodestate.formats.texts import FILE_BYTES_MAX, ascii_of

BACKUP_PUBLIC_KEY: Final = "backup.pub"
NO_PUBLIC_KEY: Final = (
    "the backups cannot restore variables: give a public key of age in backup_public_keys, or in "
    f"the file {BACKUP_PUBLIC_KEY} beside the settings; to do without, add backup_public_keys = []"
)


class KeyFile(NamedTuple):
    """The usable keys in `backup.pub`. A missing file has no keys, and is not damaged."""

    keys: tuple[str, ...]
    damage: str = ""
    """What is wrong with the file, or "". It quotes nothing: the file may hold a private key."""


def read_key_file(settings: Path) -> KeyFile:
    """Read `backup.pub` in the folder of `settings`: one key per line, comments after `#`.

    A missing file gives no keys. An unreadable file or an invalid line raises nothing: it is
    described in `damage`, and the valid lines still count.
    """
    path = settings.with_name(BACKUP_PUBLIC_KEY)
    try:
        with path.open("rb") as file:
            text = ascii_of(file.read(FILE_BYTES_MAX)).decode("ascii", "replace")
    except FileNotFoundError:
        return KeyFile(())
    except OSError as error:
        return KeyFile((), f"{path}: cannot be read: {error.strerror}")
    keys = []
    damage = ""
    for number, line in enumerate(text.splitlines(), 1):
        key = line.partition("#")[0].strip()
        if is_public_key(key):
            keys.append(key)
        elif key and not damage:
            damage = f"{path}: line {number} is no public key of age, and is left out: {PUBLIC_KEY_ADVICE}"
    return KeyFile(tuple(keys), damage)


def key_file_content(keys: tuple[str, ...]) -> bytes:
    return "".join(f"{key}\n" for key in keys).encode()


def lacks_public_key(config: ServerConfig) -> bool:
    """Say whether the server saves backups without keys, although its settings do not ask for that.

    `agent -check` then fails. The server starts all the same: a script that copies its files by
    name may have left `backup.pub` behind, and that must not keep a cluster down.
    """
    return bool(config.backup_dir) and config.backup_public_keys is None


def warnings_about_backup_keys(
    config: ServerConfig, settings: Path | None
) -> list[str]:
    """Return warnings about a damaged key file, and about backups without keys.

    `settings` is the path of the server's TOML file, if it has one.
    """
    found = KeyFile(()) if settings is None else read_key_file(settings)
    warnings = []
    # The damage matters only if the keys in use are the file's, and not a setting's.
    if found.damage and (found.keys or None) == config.backup_public_keys:
        warnings.append(found.damage)
    if lacks_public_key(config):
        warnings.append(NO_PUBLIC_KEY)
    return warnings
