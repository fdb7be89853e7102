"""Frees space for a write that finds the disk full, by removing files that a server can lose."""

import errno
import threading
from collections.abc import Callable
from typing import Final

NO_ROOM: Final = frozenset({errno.ENOSPC, errno.EDQUOT})


class Room:
    """The way to make room on one disk."""

    def __init__(self, make_room: Callable[[], None] = lambda: None) -> None:
        self._make_room = make_room
        self.lock = threading.Lock()
        """Held while a write makes room and is retried. The event file is written only under this
        lock, or it could take the freed space before the retry does."""

    def write[T](self, work: Callable[..., T], *arguments: object) -> T:
        """Call `work`; if the disk is full, make room and call `work` again.

        Room is made on the calling thread. `work` must be safe to repeat. A sync alone is not:
        after a failed sync the data may be gone.
        """
        try:
            return work(*arguments)
        except OSError as error:
            if error.errno not in NO_ROOM:
                raise
        with self.lock:
            self._make_room()
            return work(*arguments)
