"""Frees space for a write that finds the disk full, by removing files that a server can lose."""

import errno
import threading
from collections.abc import Callable
from typing import Final

NO_ROOM: Final = frozenset({errno.ENOSPC, errno.EDQUOT})

MakeRoom = Callable[[], None]


class Room:
    """The ways to make room on one disk, in the order in which they are tried."""

    def __init__(self, *ways: MakeRoom) -> None:
        self._ways = ways
        self.lock = threading.Lock()
        """Held while a write makes room and is retried. The event file is written only under this
        lock, or it could take the freed space before the retry does."""

    def write[T](self, work: Callable[..., T], *arguments: object) -> T:
        """Call `work`; while the disk is full, make room in the next way and call `work` again.

        Room is made on the calling thread. `work` must be safe to repeat. A sync alone is not:
        after a failed sync the data may be gone.
        """
        try:
            return work(*arguments)
        except OSError as error:
            if error.errno not in NO_ROOM:
                raise
            failure = error
        with self.lock:
            for make_room in self._ways:
                make_room()
                try:
                    return work(*arguments)
                except OSError as error:
                    if error.errno not in NO_ROOM:
                        raise
                    failure = error
        raise failure
