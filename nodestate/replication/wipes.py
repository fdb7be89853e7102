"""Lets a server start empty after its whole data directory was removed while it ran.

The running server cannot know whether the removal was intended, so it still saves its state, and
marks the directory with the file `wiped`. A snapshot without a journal would make the next start
fail. So a start that finds the mark moves the saved files aside.
"""

from collections.abc import Collection
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

import structlog

from nodestate.errors import JournalError
from nodestate.history import file as history
from nodestate.ports import Disk
from nodestate.storage.applied import APPLIED_FILE
from nodestate.storage.disk import SystemDisk
from nodestate.storage.encryption import KEYRING_FILE
from nodestate.storage.identity import IDENTITY_FILE
from nodestate.storage.records import DURABLE_FILE, present_segments
from nodestate.storage.snapshot_events import EVENT_FILE_NAME
from nodestate.storage.snapshot_format import parse_name
from nodestate.system.portable import may_exist
from nodestate.wire.doctor import STARTS_EMPTY

WIPED_FILE: Final = "wiped"
RESCUED_FOLDER: Final = "rescued"
STATE_FILES: Final = (
    APPLIED_FILE,
    DURABLE_FILE,
    EVENT_FILE_NAME,
    KEYRING_FILE,
    history.FILE_NAME,
    history.LOG_NAME,
)
ADVICE: Final = (
    "If the removal was a mistake and no majority of the servers has the data, give the newest"
    " snapshot and the keyring in that folder to 'nodestate operator import'. Otherwise delete"
    " the folder."
)


def is_wiped(names: Collection[str]) -> bool:
    """Say whether a directory with these file names is marked as wiped, and has no identity.

    An identity file means that somebody has put the data back. The server may have voted with that
    data, so the directory no longer counts as wiped.
    """
    return WIPED_FILE in names and IDENTITY_FILE not in names


def is_wiped_and_unused(directory: Path) -> bool:
    with suppress(JournalError), closing(SystemDisk(directory)) as disk:
        disk.lock_to_read()
        return is_wiped(disk.names())
    return False


def mark_if_wiped(disk: Disk) -> None:
    """Mark the directory as wiped if it has neither an identity nor a journal.

    Call before a rescue writes its first file.
    """
    names = disk.names()
    if IDENTITY_FILE not in names and not present_segments(names):
        disk.replace_file(WIPED_FILE, b"")


def set_rescue_aside(directory: Path, logger: structlog.stdlib.BoundLogger) -> None:
    """Move the saved state of a wiped directory aside, so that the server starts empty.

    Call before a server opens its files. A directory without the file `wiped` is left alone.
    """
    # If the directory cannot be read, `lock` or `names` says why.
    if not may_exist(directory / WIPED_FILE):
        return
    with closing(SystemDisk(directory)) as disk:
        disk.lock()
        if is_wiped(disk.names()):
            folder = directory / RESCUED_FOLDER
            logger.warning(STARTS_EMPTY, file=str(folder), advice=ADVICE)
        clear_mark(disk)


def clear_mark(disk: SystemDisk) -> None:
    """Move a wiped directory's state into `RESCUED_FOLDER`, and remove the mark."""
    names = disk.names()
    if is_wiped(names):
        disk.move_files(filter(_holds_state, names), RESCUED_FOLDER)
    # Remove the mark last: if this start is interrupted, the next start finishes the move.
    disk.remove_file(WIPED_FILE)


def _holds_state(name: str) -> bool:
    is_numbered = bool(parse_name(name) or present_segments([name]))
    return is_numbered or name in STATE_FILES
