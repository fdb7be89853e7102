"""Advice to an operator on how to recover when servers cannot start from their directories."""

import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

from nodestate.storage.applied import APPLIED_FILE
from nodestate.storage.encryption import KEYRING_FILE
from nodestate.storage.journal_recovery import ShortJournalError
from nodestate.storage.records import DURABLE_FILE
from nodestate.storage.snapshot_format import parse_name


def rescue_advice(
    error: Exception, data_dirs: Sequence[Path], settings: Path | None
) -> str:
    """Return advice on how to recover the most data after `error` has prevented a start."""
    by_import = import_advice(data_dirs, settings)
    saved_index = max((index for (index, _), _ in _snapshots_in(data_dirs)), default=0)
    # A snapshot beyond the journal's end, as `rescue` saves, has the entries that the journal
    # lacks. Do not advise deleting `durable` then: the server would start from that snapshot, but
    # with an old vote.
    if not isinstance(error, ShortJournalError) or error.last_index <= saved_index:
        return by_import
    return (
        "If every server's data directory was put back from a copy that was made while it ran,"
        f" as by tar, and no snapshot or backup is beyond index {error.last_index}: stop all"
        f" servers, delete the files {DURABLE_FILE!r} and {APPLIED_FILE!r} on each, and start"
        " all servers. Writes after the copy are lost. In any other case, keep those files."
        f" {by_import}"
    )


def import_advice(data_dirs: Sequence[Path], settings: Path | None) -> str:
    """Return advice on how to build a new cluster from the newest snapshot in `data_dirs`."""
    found = _snapshots_in(data_dirs)
    if not found:
        return (
            "If no majority is sound, give a backup or another server's newest snapshot"
            " to 'nodestate operator import'. This server has no snapshot."
        )
    _, snapshot = max(found)
    suffix = ".old"
    while any(Path(f"{one}{suffix}").exists() for one in data_dirs):
        suffix += ".old"  # or `mv` would move the data into an earlier rescue's folder
    aside = f"{snapshot.parent}{suffix}"
    # Under `scripts/run`, the program is not on the path.
    words = [sys.executable, "-m", "nodestate"]
    words += ["operator", "import", "-config", str(settings or "SETTINGS")]
    if snapshot.with_name(KEYRING_FILE).exists():
        words += ["-keyring", f"{aside}/{KEYRING_FILE}"]
    words.append(f"{aside}/{snapshot.name}")
    # The settings' `data_dir` may be relative.
    command = f"(cd {shlex.quote(str(Path.cwd()))} && {shlex.join(words)})"
    return (
        f"If no majority is sound: stop all servers, add {suffix} to the name of each data"
        f" directory, run `{command}` for one server only, and start all servers."
        " Writes after that snapshot are lost, so if another server has a snapshot or a"
        " backup with a higher index, import that one."
    )


def _snapshots_in(data_dirs: Sequence[Path]) -> list[tuple[tuple[int, int], Path]]:
    """Return each snapshot's index and term, and its path."""
    return [
        (position, path.absolute())
        for directory in data_dirs
        for path in directory.glob("*")
        if (position := parse_name(path.name))
    ]
