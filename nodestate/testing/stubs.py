"""Replaces programs such as `ssh` with stubs that do nothing and succeed, and records their calls.

Each call is recorded together with whether work still runs on the nodes that it is aimed at. A call
is aimed at the nodes that its arguments name, or else at the node that the tool last wrote to.
"""

import fcntl
import os
import re
import shlex
import shutil
import socketserver
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from enum import IntEnum, auto
from pathlib import Path
from typing import Final, NamedTuple, override

import psutil

from nodestate.errors import NodestateError
from nodestate.testing import stand_in
from nodestate.testing.cluster import Cluster
from nodestate.testing.end_states import (
    ANY_NODE,
    CALL,
    EndState,
    Json,
    Name,
    ReadJson,
    blurred,
    finder,
    without_numbers,
)
from nodestate.testing.power_commands import THIS_MACHINE, machine_ended_by
from nodestate.testing.programs import CannotJudgeError
from nodestate.testing.trials import Injector

CALLS_KEPT_MAX: Final = 10_000
CALL_BYTES_MAX: Final = 4 << 20
KILL_PASSES: Final = 3
"""The number of passes that kill stray processes; a process may start a child during a pass."""
SLEEP: Final = "sleep"
SLEEP_S_MAX: Final = 1.0
"""The maximum time for which the stub of `sleep` waits.

It is longer than a usual drain, and shorter than a slow drain.
"""
ON_NODE_STUBS: Final = (
    "reboot",
    "shutdown",
    "poweroff",
    "halt",
    "systemctl",
    "service",
    "sudo",
)
"""The programs that `-self` always stubs. A tool that runs on a node may well take its machine
down, and in a test that would be the user's machine."""

_TAKE_DOWN: Final = frozenset({
    "reboot", "shutdown", "poweroff", "halt", "kexec", "restart", "stop", "kill", "off",
    "reboot-instances", "stop-instances", "terminate-instances",
})  # fmt: skip
_SEND_MESSAGE: Final = frozenset({
    "echo", "logger", "wall", "mail", "sendmail", "notify", "notify-send", "systemd-cat",
    "systemd-notify", "publish", "put-metric-data", "record-lifecycle-action-heartbeat",
})  # fmt: skip
_ASKS_FOR_STATUS: Final = re.compile(r"status|show|cat|(is|list)-[a-z-]+")
_REBOOTS: Final = re.compile(r"(?i)reboot|restart|reset|cycle|kexec|shutdown.* -r")
_WORK: Final = 'JobType not matches "^sys" and ClientStatus != "complete" and ClientStatus != "failed"'
"""A filter for the allocations that make a node busy.

System jobs do not count, since they may stay through a drain. Lost allocations do: their node was
purged while they ran.
"""


class Effect(IntEnum):
    """What a stub's call would do to its machine, judged by its words; the gravest is last."""

    MESSAGE = auto()
    UNKNOWN = auto()
    TAKES_DOWN = auto()


class Call(NamedTuple):
    """One call of a stub, and the state of the nodes that it was aimed at.

    `text` has the arguments, with a node's name in place of its id or address. `busy_nodes` names
    the nodes that the call was aimed at, and on which work ran.
    """

    program: str
    text: str
    shape: str
    """The program and its arguments, with `ANY_NODE` in place of each node."""
    busy_nodes: list[str]
    may_meet_work: bool
    """Whether a node that the call is aimed at is busy, or may get work at any moment."""
    names_node: bool = True
    is_during_drain: bool = False
    effect: Effect = Effect.UNKNOWN
    is_implied: bool = False
    """Whether the program is stubbed only by `-self`, and not by the user."""
    request_count: int = 0
    """How many requests the tool had sent before this call."""
    ends_machine_now: bool = False
    interrupted_node: str = ""
    """The name of the node that the call reboots or halts at once, if that node is ineligible,
    ready and busy."""

    @property
    def takes_machine_down(self) -> bool:
        return self.effect is Effect.TAKES_DOWN

    @property
    def key(self) -> Name:
        return without_numbers((CALL + self.program, self.text))


def effect_of(program: str, arguments: Sequence[str]) -> Effect:
    commands = [[program, *arguments]]
    if program in ("ssh", "sudo"):  # an argument may be a whole command line
        lines = re.split(r"[;&|\n]+", " ".join(arguments))
        commands = [re.findall(r"[\w/-]+", one) for one in lines]
    return max(map(_effect_of_command, commands))


def _effect_of_command(words: Iterable[str]) -> Effect:
    """Return the effect of one command, which its first known word decides.

    So `logger about to reboot` only sends a message.
    """
    for word in words:
        name = word.rpartition("/")[2]
        if name in _TAKE_DOWN:
            return Effect.TAKES_DOWN
        if name in _SEND_MESSAGE:
            return Effect.MESSAGE
    return Effect.UNKNOWN


def shortened_sleep_s(arguments: Sequence[str]) -> float:
    with suppress(ValueError):  # as for `2m`
        seconds = sum(float(one.removesuffix("s")) for one in arguments)
        if 0 <= seconds < SLEEP_S_MAX:
            return seconds
    return SLEEP_S_MAX


def as_records(calls: Iterable[Call]) -> EndState:
    """Return how often each call was made, as records that can be compared like the state."""
    counts = Counter((CALL + one.program, one.text) for one in calls)
    return {name: {"times": count} for name, count in counts.items()}


class Stubs:
    """Installs the stubs that replace programs such as `ssh`, and records their calls in a run."""

    def __init__(self, cluster: Cluster, read: ReadJson) -> None:
        self.names: Sequence[str] = ()
        """The programs that the user has named in `-stub`."""
        self.is_on_node = False
        self.own_node_id = ""
        self.calls: list[Call] = []
        self._sleeps = False
        self._seen = Injector(cluster, None)
        self._first_aim_id = ""
        self._cluster = cluster
        self._read = read
        self._first_nodes: dict[str, Json] = {}

    def reset(self, *, sleeps: bool) -> None:
        self.calls = []
        self._sleeps = sleeps
        self._first_nodes = self._nodes()

    def follow(self, seen: Injector, first_aim_id: str) -> None:
        """Set how to guess which node a call is aimed at, if its arguments name none.

        The guess is the node that the tool last wrote to, as `seen` records it. Before any such
        write, the guess is `first_aim_id`.
        """
        self._seen = seen
        self._first_aim_id = first_aim_id

    def exit_as_call(self) -> Call:
        return self._call("exit", [])[0]

    def work_on(self, node_id: str) -> list[str]:
        """Return the names of the allocations that would die with a node's machine.

        Those include tasks that are still stopping after a forced drain.
        """
        work = self._allocations_on(node_id)
        if work and self._nodes().get(node_id, {}).get("Status") == "ready":
            # A snapshot may have allocations that the node lost long ago.
            work = [one for one in work if one["ClientStatus"] != "lost"]
        return sorted(one["Name"] for one in work)

    @contextmanager
    def installed(
        self, names: Sequence[str], folder: Path, *, is_on_node: bool = False
    ) -> Iterator[None]:
        """Create the stubs in a new folder, and record their calls during the block.

        The folder is left behind, or a process that outlives the search would find the real
        programs. Raises `CannotJudgeError` if no program can be run from the folder.
        """
        take = self._take

        class Handler(socketserver.StreamRequestHandler):
            @override
            def handle(self) -> None:
                take(self.rfile.read(CALL_BYTES_MAX).decode(errors="replace"))

        self.names = names
        self.is_on_node = is_on_node
        if is_on_node:
            names = [*names, *ON_NODE_STUBS]
        folder.mkdir(mode=0o700)
        with (
            socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server,
            _locked(folder),
        ):
            server.daemon_threads = True
            port = str(server.server_address[1])
            place = stand_in.ON_NODE if is_on_node else ""
            start = [sys.executable, "-IS", stand_in.__file__, port, str(folder), place]
            for name in names:
                script = f'#!/bin/sh\nexec {shlex.join([*start, name])} "$@"\n'
                (folder / name).write_bytes(os.fsencode(script))
                (folder / name).chmod(0o700)
            # A shell would skip a stub that is not executable, and run the real program.
            if not all(shutil.which(name, path=str(folder)) for name in names):
                shutil.rmtree(folder)
                raise CannotJudgeError(f"no program can run in {folder}: set TMPDIR")
            threading.Thread(target=server.serve_forever, daemon=True).start()
            try:
                yield
            finally:
                _kill_users_of(folder)
                server.shutdown()

    def _take(self, sent: str) -> None:
        """Record one call; `sent` has the program and its arguments, separated by zero bytes."""
        # Keep this run's list: the next run may begin while the nodes are read.
        calls = self.calls
        program, *arguments = sent.split("\0")
        if program == SLEEP:
            time.sleep(shortened_sleep_s(arguments) if self._sleeps else 0)
            return
        # Do not record questions for a unit's status: a tool may ask before each of its tries.
        is_of_units = program in ("systemctl", "service") and program not in self.names
        if is_of_units and any(map(_ASKS_FOR_STATUS.fullmatch, arguments)):
            return
        call, nodes = self._call(program, arguments)
        if len(calls) < CALLS_KEPT_MAX:
            calls.append(call)
        if not (call.names_node or (self.is_on_node and call.takes_machine_down)):
            return
        for node in nodes:
            # Imitate a reboot. A tool that has a hold on an empty node waits for that node to
            # restart, whatever the command is called.
            if _REBOOTS.search(call.shape) or (
                node.get("Holds") and not call.busy_nodes
            ):
                with suppress(KeyError, NodestateError):  # purged, or without an agent
                    self._cluster.reboot(node["ID"])

    def _call(self, program: str, arguments: list[str]) -> tuple[Call, list[Json]]:
        """Return the record of a call that is being made now, and the nodes that it is aimed at."""
        request_count = self._seen.request_count
        aim_ids = self._seen.last_node_id, self._first_aim_id
        typed = shlex.join(arguments)
        present = self._nodes()
        by_word = {
            word: node
            for node in (self._first_nodes | present).values()
            for word in (node["ID"], node["ID"][:8], node["Address"], node["Name"])
        }
        pattern = finder(typed, by_word)
        named = {by_word[one]["ID"]: by_word[one] for one in pattern.findall(typed)}
        # After a failed read, the tool may have written to a node such as "null".
        guessed = [by_word[one] for one in aim_ids if one and one in by_word][:1]
        nodes = [*named.values()] or guessed
        busy = [one for one in nodes if self._allocations_on(one["ID"])]
        machine = machine_ended_by([program, *arguments])
        if machine != THIS_MACHINE:
            hosts = pattern.findall(machine.rpartition("@")[2])
            ended_ids = [by_word[one]["ID"] for one in hosts]
        elif self.own_node_id:
            ended_ids = [self.own_node_id]
        else:
            ended_ids = [one["ID"] for one in guessed]
        ended = [present[one] for one in ended_ids if one in present]
        interrupted = (one["Name"] for one in ended if self._is_being_emptied(one))
        may_get_work = any(self._may_get_work(one, present) for one in nodes)
        # Without a write, no drain has begun for which the call could be too early.
        precedes_drains = not named and not self._seen.write_count
        is_closed_and_busy = any(x["SchedulingEligibility"] != "eligible" for x in busy)
        call = Call(
            program=program,
            text=blurred(pattern.sub(lambda word: by_word[word[0]]["Name"], typed)),
            shape=blurred(f"{program} {pattern.sub(ANY_NODE, typed)}".rstrip()),
            busy_nodes=sorted(one["Name"] for one in busy),
            may_meet_work=bool(busy) or may_get_work or precedes_drains,
            names_node=bool(named),
            is_during_drain=is_closed_and_busy or any(one["Drain"] for one in nodes),
            effect=effect_of(program, arguments),
            is_implied=program not in self.names,
            request_count=request_count,
            ends_machine_now=bool(machine),
            interrupted_node=next(interrupted, ""),
        )
        return call, nodes

    def _nodes(self) -> dict[str, Json]:
        nodes, _ = self._read("nodes", {})
        return {one["ID"]: one for one in nodes}

    def _is_being_emptied(self, node: Json) -> bool:
        # A node that is not ready may never become empty, and a reboot may be its cure.
        if node["SchedulingEligibility"] == "eligible" or node["Status"] != "ready":
            return False
        return bool(self.work_on(node["ID"]))

    def _allocations_on(self, node_id: str) -> list[Json]:
        work = f'NodeID == "{node_id}" and {_WORK}'
        allocations, _ = self._read("allocations", {"namespace": "*", "filter": work})
        return [*allocations]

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


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Hold the lock that tells the stubs that the search runs; even SIGKILL releases it."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _kill_users_of(folder: Path) -> None:
    """Kill every process that has the folder on its `PATH`.

    That finds children that left the tool's session, except macOS's own programs, whose
    environment is hidden.
    """
    for _ in range(KILL_PASSES):
        for process in psutil.process_iter():
            with suppress(psutil.Error, OSError):
                if str(folder) in process.environ().get("PATH", "").split(os.pathsep):
                    process.kill()
