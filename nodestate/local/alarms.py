"""Finds the lines of a server's log that the user of `up` must see at once."""

import os
from collections.abc import Iterator
from typing import Final

import msgspec

from nodestate.local.processes import ServerFiles
from nodestate.local.stopping import shows_saving
from nodestate.wire.doctor import JOURNAL_LOST, STARTS_EMPTY

_SHOWN_FIELDS: Final = ("event", "error", "file")


class LogAlarms:
    """Follows a server's log from its current end, and picks out the lines that are alarms.

    The file is kept open, so it can still be read if it is deleted: a user who deletes `*.log`
    removes the server's log along with its journal.
    """

    def __init__(self, files: ServerFiles) -> None:
        self._name = files.name
        files.log_path.parent.mkdir(parents=True, exist_ok=True)
        self._log = files.log_path.open("a+b")

    def take(self) -> Iterator[str]:
        """Yield the alarms that were logged since the last call."""
        if os.fstat(self._log.fileno()).st_size < self._log.tell():
            self._log.seek(0)  # somebody has emptied the log
        for line in self._log:
            if not line.endswith(b"\n"):
                self._log.seek(-len(line), os.SEEK_CUR)
                return
            if JOURNAL_LOST.encode() in line:
                yield f"Error: {self._name}: {_for_people(line)}"
            elif STARTS_EMPTY.encode() in line:
                yield f"Warning: {self._name}: {_for_people(line)}"

    def is_saving(self) -> bool:
        return shows_saving(self._log)

    def close(self) -> None:
        self._log.close()


def with_plain_advice(log_tail: str) -> str:
    """Return `log_tail`, with its last line repeated as plain text if that line has advice.

    In a JSON log, the escapes would spoil a command in the advice.
    """
    last_line = log_tail.rpartition("\n")[2]
    if '"advice":' not in last_line:
        return log_tail
    return f"{log_tail}\n{_for_people(last_line.encode())}"


def _for_people(line: bytes) -> str:
    try:
        fields = msgspec.json.decode(line, type=dict[str, str])
    except msgspec.DecodeError:  # `log_format` is `human`
        return line.decode(errors="replace").strip()
    text = ": ".join(fields[name] for name in _SHOWN_FIELDS if name in fields)
    return f"{text}. {fields['advice']}" if "advice" in fields else text
