"""Switches by which a test isolates a running server, or skews its clock."""

import mmap
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from typing_extensions import override

from nodestate.local.processes import ServerFiles, ServerProcess

SWITCHES_VARIABLE: Final = "TESTING_SWITCHES"
"""The environment variable that tells a server where its switches are."""
_BYTES: Final = 16


class Switches:
    """Two numbers in a file that test and server both map, so changes apply at once."""

    def __init__(self, path: Path) -> None:
        with path.open("a+b") as file:
            file.truncate(_BYTES)
            self._numbers = memoryview(mmap.mmap(file.fileno(), _BYTES)).cast("q")

    def set(self, *, is_isolated: bool, skew_ns: int) -> None:
        self._numbers[0], self._numbers[1] = is_isolated, skew_ns

    @property
    def is_isolated(self) -> bool:
        return bool(self._numbers[0])

    @property
    def skew_ns(self) -> int:
        return self._numbers[1]


class SwitchedProcess(ServerProcess):
    """Listens for HTTP at `back`; the address in its files is its proxy's."""

    def __init__(
        self, files: ServerFiles, back: str, environment: Mapping[str, str]
    ) -> None:
        path = files.config_path.with_suffix(".switches")
        own = {"NODESTATE_HTTP": back, SWITCHES_VARIABLE: str(path)}
        super().__init__(files, {**environment, **own})
        self.back = back
        self.switches = Switches(path)

    @override
    def start(
        self,
        environment: Mapping[str, str] | None = None,
        *,
        command: Sequence[str] = (),
    ) -> None:
        _, _, _, *arguments = self.files.command
        own = [sys.executable, "-m", "nodestate.testing.switched_server", *arguments]
        super().start(environment, command=command or own)
