"""Stand-ins for programs such as `ssh`, which do nothing and succeed.

Each call is recorded, together with whether work still runs on the nodes that it names.
"""

import os
import re
import shlex
import shutil
import socketserver
import sys
import threading
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import psutil
from typing_extensions import override

from nodestate.errors import NodestateError
from nodestate.testing.cluster import Cluster
from nodestate.testing.end_states import (
    ANY_NODE,
    CALL,
    EndState,
    Json,
    ReadJson,
    blurred,
    finder,
)
from nodestate.testing.programs import CannotJudgeError

CALLS_KEPT_MAX: Final = 10_000
CALL_BYTES_MAX: Final = 4 << 20
KILL_PASSES: Final = 3
"""Stray processes are killed in several passes, since one may start a child during a pass."""

_STAND_IN: Final = """
import os, socket, sys
with socket.create_connection(("127.0.0.1", int(sys.argv[1]))) as search:
    search.sendall(b"\\0".join(map(os.fsencode, sys.argv[2:])))
    search.shutdown(socket.SHUT_WR)
    search.recv(1)
"""
_REBOOTS: Final = re.compile(r"(?i)reboot|restart|reset|cycle|kexec|shutdown.* -r")
_WORK: Final = 'JobType not matches "^sys" and ClientStatus != "complete" and ClientStatus != "failed"'
"""The allocations that make a node busy.

System jobs do not, since they may stay through a drain. Lost allocations do: their node was
purged while they ran.
"""


class Call(NamedTuple):
    """A call of a stand-in. `text` has a node's name in place of its id or address."""

    program: str
    text: str
    shape: str
    """The program and its arguments, with `ANY_NODE` in place of each node."""
    busy_nodes: list[str]
    may_meet_work: bool
    """Whether a node that the call names is busy, or may get work at any moment."""


def as_records(calls: Iterable[Call]) -> EndState:
    """Return how often each call was made, as records that can be compared like the state."""
    counts = Counter((CALL + one.program, one.text) for one in calls)
    return {name: {"times": count} for name, count in counts.items()}


class Stubs:
    """Installs the stand-ins, and records their calls in the current run."""

    def __init__(self, cluster: Cluster, read: ReadJson) -> None:
        self.names: Sequence[str] = ()
        self.calls: list[Call] = []
        self._cluster = cluster
        self._read = read
        self._first_nodes: dict[str, Json] = {}

    def reset(self) -> None:
        self.calls = []
        self._first_nodes = self._nodes() if self.names else {}

    @contextmanager
    def installed(self, names: Sequence[str], folder: Path) -> Iterator[None]:
        """Create the stand-ins in a new folder, and record their calls during the block.

        At the block's end, kill every process that has the folder on its `PATH`. Raises
        `CannotJudgeError` if no program can be run from the folder.
        """
        take = self._take

        class Handler(socketserver.StreamRequestHandler):
            @override
            def handle(self) -> None:
                take(self.rfile.read(CALL_BYTES_MAX).decode(errors="replace"))

        self.names = names
        folder.mkdir()
        with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
            server.daemon_threads = True
            start = [sys.executable, "-ISc", _STAND_IN, str(server.server_address[1])]
            for name in names:
                script = f'#!/bin/sh\nexec {shlex.join([*start, name])} "$@"\n'
                (folder / name).write_bytes(os.fsencode(script))
                (folder / name).chmod(0o700)
            # A shell would skip a stand-in that is not executable, and run the real program.
            if not all(shutil.which(name, path=str(folder)) for name in names):
                raise CannotJudgeError(f"no program can run in {folder}: set TMPDIR")
            threading.Thread(target=server.serve_forever, daemon=True).start()
            try:
                yield
            finally:
                _kill_users_of(folder)
                server.shutdown()

    def _take(self, sent: str) -> None:
        """Record one call, and restart the agents of the nodes that it names, in two cases.

        If the command looks like a reboot, all of them restart. With any other command, those whose
        node has `Holds` restart, provided that no named node is busy. `sent` has the program's name
        and its arguments, separated by zero bytes.
        """
        # Keep this run's list: the next run may begin while the nodes are read.
        calls = self.calls
        program, *arguments = sent.split("\0")
        typed = shlex.join(arguments)
        present = self._nodes()
        by_word = {
            word: node
            for node in (self._first_nodes | present).values()
            for word in (node["ID"], node["ID"][:8], node["Address"], node["Name"])
        }
        pattern = finder(typed, by_word)
        named = {by_word[one]["ID"]: by_word[one] for one in pattern.findall(typed)}
        busy = sorted(node["Name"] for node in named.values() if self._is_busy(node))
        may_get_work = any(self._may_get_work(one, present) for one in named.values())
        call = Call(
            program=program,
            text=blurred(pattern.sub(lambda word: by_word[word[0]]["Name"], typed)),
            shape=blurred(f"{program} {pattern.sub(ANY_NODE, typed)}"),
            busy_nodes=busy,
            may_meet_work=bool(busy) or may_get_work,
        )
        if len(calls) < CALLS_KEPT_MAX:
            calls.append(call)
        for node in named.values():
            # A tool that holds an empty node waits for its restart, whatever the command's name.
            if _REBOOTS.search(call.shape) or (node.get("Holds") and not busy):
                with suppress(KeyError, NodestateError):  # purged, or without an agent
                    self._cluster.reboot(node["ID"])

    def _nodes(self) -> dict[str, Json]:
        nodes, _ = self._read("nodes", {})
        return {one["ID"]: one for one in nodes}

    def _is_busy(self, node: Json) -> bool:
        work = f'NodeID == "{node["ID"]}" and {_WORK}'
        allocations, _ = self._read("allocations", {"namespace": "*", "filter": work})
        return bool(allocations)

    def _may_get_work(self, node: Json, present: dict[str, Json]) -> bool:
        """Say whether work may arrive on the node just before or just after a call, by chance.

        It may if the node is eligible, and this run has changed either this node or any node that
        has a `LastDrain`.
        """
        changed = [x for x in present.values() if x != self._first_nodes.get(x["ID"])]
        has_changed = any(one is node for one in changed)
        is_any_drained = any(one["LastDrain"] for one in changed)
        is_eligible = node["SchedulingEligibility"] == "eligible"
        return is_eligible and (has_changed or is_any_drained)


def _kill_users_of(folder: Path) -> None:
    """Kill every process that has the folder on its `PATH`.

    A child that left the tool's session would otherwise run the real programs, once the stand-ins
    are gone.
    """
    for _ in range(KILL_PASSES):
        for process in psutil.process_iter():
            with suppress(psutil.Error, OSError):
                if str(folder) in process.environ().get("PATH", "").split(os.pathsep):
                    process.kill()
