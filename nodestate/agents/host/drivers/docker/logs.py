"""Copies a container's output from Docker into its task's log files. Every function blocks.

Containers can write to the directory of those files, so a `Tree` opens them.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec

from nodestate.agents.host.directory import replace_file
from nodestate.agents.host.supervisor import Launch, room_in_log
from nodestate.agents.host.tree import LOGS, Tree, UnsafeEntryError
from nodestate.model.text import NANOSECONDS, parse_rfc3339
from nodestate.system.portable import list_directory

OVERLAP_S: Final = 2
"""How far each reading reaches back into the previous one. Docker stamps stdout and stderr
separately, so their lines are not quite in the order of time."""

_STREAMS: Final = {1: "stdout", 2: "stderr"}
_WRITING: Final = os.O_RDWR | os.O_APPEND | os.O_CREAT

_Place = tuple[str, int]
"""A position in a stream: a line's timestamp, and its number among the lines with that
timestamp."""


class _Copied(msgspec.Struct):
    container: str
    places: dict[int, _Place] = {}


class ContainerLog:
    """Writes one container's output to its task's log files.

    Each reading of Docker's output overlaps the previous one, and lines that are already written
    are skipped. The position is saved after the lines are written, so a few lines may be repeated
    after the agent was killed.
    """

    def __init__(self, launch: Launch, container: str) -> None:
        self._launch = launch
        own = Path(launch["directory"])
        self._path = own.with_name(f".{own.name}.copied.json")
        self._tree, self._task = Tree(own.parent), own.name
        self._copied = _Copied(container)
        with suppress(OSError, msgspec.DecodeError):
            saved = msgspec.json.decode(self._path.read_bytes(), type=_Copied)
            if saved.container == container:
                self._copied = saved
        self._numbers: dict[str, int] = {}
        self.rewind()
        for name in _STREAMS.values():
            self._append(name, b"")

    def rewind(self) -> int:
        """Begin a new reading of the output, and return the Unix time in seconds to read from."""
        self._seen: dict[int, _Place] = {}
        latest, _ = max(self._copied.places.values(), default=("", 0))
        return max(_ns(latest) // NANOSECONDS - OVERLAP_S, 0)

    def write(self, frames: Sequence[tuple[int, bytes]], now_ns: int) -> None:
        """Append the lines that are not written yet. Docker also repeats lines on rotation."""
        places = self._copied.places
        for stream, (time, _) in list(places.items()):
            if _ns(time) > now_ns:  # the clock was set back: new lines would look old
                del places[stream]
        new: dict[int, list[bytes]] = {}
        for stream, frame in frames:
            stamp, _, text = frame.partition(b" ")
            time = stamp.decode(errors="replace")  # of fixed width, so ordered as text
            before, count = self._seen.get(stream, ("", 0))
            place = self._seen[stream] = (time, count + 1 if time == before else 1)
            if stream in _STREAMS and place > places.get(stream, ("", 0)):
                places[stream] = place
                new.setdefault(stream, []).append(text)
        for stream, texts in new.items():
            self._append(_STREAMS[stream], b"".join(texts))
        if new:
            with suppress(OSError):
                replace_file(self._path, msgspec.json.encode(self._copied))

    def _append(self, stream: str, content: bytes) -> None:
        stem = f"{self._task}.{stream}"
        # A full disk costs output, and must not end the task.
        with suppress(OSError), self._tree.directory(LOGS) as logs:
            if stem not in self._numbers:
                self._numbers[stem] = max(_numbers(logs, stem), default=0)
            while True:
                with _opened_log(
                    self._tree, logs, f"{stem}.{self._numbers[stem]}"
                ) as file:
                    room = room_in_log(file, content, self._launch["log_bytes_max"])
                    written = os.write(file, content[:room])
                if not (content := content[written:]):
                    return
                if written < room:  # the disk is full, and not the file
                    continue
                self._numbers[stem] += 1
                for number in _numbers(logs, stem):
                    if number <= self._numbers[stem] - self._launch["log_files_max"]:
                        os.unlink(f"{stem}.{number}", dir_fd=logs)


def _ns(time: str) -> int:
    try:
        return parse_rfc3339(time)
    except ValueError:
        return 0


@contextmanager
def _opened_log(tree: Tree, logs: int, name: str) -> Iterator[int]:
    with ExitStack() as opened:
        try:
            file = opened.enter_context(tree.opened((*LOGS, name), _WRITING))
        except UnsafeEntryError, PermissionError:  # a task has put it there
            os.unlink(name, dir_fd=logs)
            file = opened.enter_context(tree.opened((*LOGS, name), _WRITING))
        os.fchmod(file, 0o644)
        yield file


def _numbers(logs: int, stem: str) -> list[int]:
    parts = (name.rpartition(".") for name in list_directory(logs))
    return [
        int(digits)
        for before, _, digits in parts
        if before == stem and digits.isdecimal() and digits == str(int(digits))
    ]
