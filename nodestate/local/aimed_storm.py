"""`local storm -- COMMAND`: runs a command, and aims each fault at the server that it uses.

The command reaches the servers through `relays`. When a fault is due, they hold the command's next
request until its server has the fault, so that the request cannot miss it. If the command only
waits, as on an event stream, the fault goes to the server on which it waits.
"""

import asyncio
import random  # noqa: TID251  always seeded
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final

import psutil

from nodestate.errors import system_reason
from nodestate.local.ending import ClusterError, call_at_end
from nodestate.local.faults import ISOLATE, KILL, KINDS, PARTITION, PAUSE, ServerFault
from nodestate.local.probe import POLL_S
from nodestate.local.relays import Relays, Request, relaying
from nodestate.local.storm import BLOW_S, CALM_S, Storm
from nodestate.system.tool_environment import cluster_variables, past_proxies

EXIT_NOT_TESTED: Final = 125
"""The storm's own failures have this code, which commands hardly use, as in `timeout` and `env`."""
EXIT_CANNOT_RUN: Final = 126
EXIT_NOT_FOUND: Final = 127
EXIT_SIGNALLED: Final = 128

FIRST_CALM_S: Final = 1.0
"""How long the command is left alone after its first request, to get past its start."""
AIM_S: Final = 1.0
"""How long a fault waits for a new request, before it goes to one that is open."""
PAUSE_S_MAX: Final = 30
"""How long a pause waits for the command to give its request up."""
END_S: Final = 3.0
"""After Ctrl-C, how long the command gets before SIGTERM, and then before SIGKILL."""


class CannotRunError(ClusterError):
    """The command cannot be started; `exit_code` is what a shell would give."""

    def __init__(self, program: str, error: OSError) -> None:
        super().__init__(f"cannot run {program}: {system_reason(error)}")
        is_missing = isinstance(error, FileNotFoundError)
        self.exit_code = EXIT_NOT_FOUND if is_missing else EXIT_CANNOT_RUN


def draw_kinds(seed: int, server_count: int) -> Iterator[tuple[str, int]]:
    """Yield without end the kinds of fault that a server's clients notice, each with its seconds.

    A pause and a kill come first: they show most bugs, and a command may end soon.
    """
    rng = random.Random(seed)  # noqa: S311  no secrets
    kinds = [
        one
        for one in (PAUSE, KILL, ISOLATE, PARTITION)
        if server_count >= KINDS[one].servers_min
    ]
    while True:
        for kind in kinds:
            yield kind, rng.choice(BLOW_S)
        rng.shuffle(kinds)


def run_aimed_storm(
    storm: Storm, words: Sequence[str], environment: Mapping[str, str]
) -> int:
    """Run a command under faults until it ends, heal the cluster, and return the command's code.

    Raises `ClusterError` if the servers disagree, or the command succeeds but has met no fault.
    """
    storm.shares_output = True
    with storm.raging():
        run = _Run(storm)
        code = asyncio.run(run.play(words, environment))
        faults = f"{run.met_count or 'no'} fault{'s' * (run.met_count > 1)}"
        storm.tell(f"the command met {faults}, and exited with {code}")
        if not run.has_asked:
            storm.tell(
                "the command sent no request to its NOMAD_ADDR or NODESTATE_ADDR"
            )
    if code == 0 and not run.met_count:
        raise ClusterError(
            "the command met no fault, so nothing was tested. Faults begin "
            f"{FIRST_CALM_S:g} s after its first request; for a short command, use `nodestate test`"
        )
    return code


class _Run:
    """One run of the command, and the faults that are aimed at it."""

    _relays: Relays
    _process: asyncio.subprocess.Process

    def __init__(self, storm: Storm) -> None:
        self.met_count = 0
        self.has_asked = False
        self._storm = storm
        self._is_interrupted = False
        self._faults_end_s = 0.0

    async def play(self, words: Sequence[str], environment: Mapping[str, str]) -> int:
        """Return the command's exit code, as a shell gives it."""
        self._now_s = asyncio.get_running_loop().time
        call_at_end(lambda: setattr(self, "_is_interrupted", True))
        async with relaying(self._storm.cluster.servers) as self._relays:
            own = cluster_variables(self._relays.urls) | past_proxies(environment)
            try:
                # The command shares our terminal and process group: it may ask questions, and
                # gets Ctrl-C and Ctrl-Z as it would without the storm.
                self._process = await asyncio.create_subprocess_exec(
                    *words, env={**environment, **own}
                )
            except OSError as error:
                raise CannotRunError(words[0], error) from error
            self._exit = asyncio.create_task(self._wait_for_exit())
            try:
                await self._play_faults()
                if not self._is_over():
                    self._storm.tell("the faults have ended; waiting for the command")
                await _until(self._is_over)
            finally:
                self._relays.passing.set()
                await self._end_command()
            self.has_asked |= bool(self._relays.firsts)
        return self._exit.result()[1]

    async def _wait_for_exit(self) -> tuple[float, int]:
        code = await self._process.wait()
        return self._now_s(), code if code >= 0 else EXIT_SIGNALLED - code

    def _is_over(self) -> bool:
        return self._is_interrupted or self._exit.done()

    async def _wait(
        self, until_s: float | None, is_done: Callable[[], object] = bool
    ) -> bool:
        """Wait until a time or a condition, but not beyond the faults' end; say whether they go on."""

        def have_faults_ended() -> bool:
            return self._is_over() or self._now_s() >= self._faults_end_s

        def is_due() -> bool:
            return until_s is not None and self._now_s() >= until_s

        await _until(lambda: have_faults_ended() or is_due() or is_done())
        return not have_faults_ended()

    async def _play_faults(self) -> None:
        storm, relays = self._storm, self._relays
        self._faults_end_s = self._now_s() + storm.for_s
        await self._wait(None, lambda: relays.firsts)
        self.has_asked = bool(relays.firsts)
        await self._wait(self._now_s() + FIRST_CALM_S)
        for kind, for_s in draw_kinds(storm.seed, len(storm.cluster.servers)):
            relays.passing.clear()
            await self._wait(self._now_s() + AIM_S, self._held_requests)
            if not await self._wait(None, relays.open_requests):
                break
            await self._play_fault(kind, for_s)
        relays.passing.set()

    def _held_requests(self) -> list[Request]:
        return [one for one in self._relays.open_requests() if one.is_held]

    async def _play_fault(self, kind: str, for_s: int) -> None:
        """Hit the server of a request that is held or open, heal, and tell what the command did."""
        storm, relays = self._storm, self._relays
        aimed = [*self._held_requests(), *relays.open_requests()]
        server = aimed[0].server
        relays.firsts.clear()
        began_s, for_s_max = self._now_s(), PAUSE_S_MAX if kind == PAUSE else for_s
        await asyncio.to_thread(storm.inject, ServerFault(kind, server), for_s_max)
        if kind == KILL:
            relays.refuse_until_back(server)
        # A request that was open may have got its answer just before the fault.
        waiting = [*aimed, *self._held_requests()]
        hit = next(
            (x for x in waiting if x.server == server and not x.is_answered), None
        )
        self.met_count += hit is not None
        relays.passing.set()

        injected_s = self._now_s()
        await self._wait(injected_s + for_s)
        # A command without a time limit would simply wait a short pause out.
        await self._wait(injected_s + for_s_max, lambda: not (hit and hit.is_open))
        await asyncio.to_thread(storm.heal)
        await self._wait(self._now_s() + CALM_S)
        storm.tell(self._story(hit, server, began_s))

    def _story(self, hit: Request | None, server: str, began_s: float) -> str:
        """Return what became of the request that a fault has hit, and what the command did next."""
        events = [one for one in hit.events if one[0] >= began_s] if hit else []
        for name, request in self._relays.firsts.items():
            if request is not hit:
                # Not "asked": the relay of a dead server refuses requests without seeing them.
                again = " again" if name == server else ""
                events.append((request.sent_s, f"reached {name}{again}"))
        if self._exit.done():
            exited_s, code = self._exit.result()
            events.append((exited_s, f"exited with {code}"))
        parts = [
            f"{what} after {at_s - began_s:.1f} s" for at_s, what in sorted(events)
        ]
        if hit is None:
            parts.insert(0, "missed this fault")
        elif hit.is_open:
            parts.append("still has that connection open")
        elif not (self._exit.done() or set(self._relays.firsts.values()) - {hit}):
            parts.append("has reached no server since")
        return f"the command {', '.join(parts)}"

    async def _end_command(self) -> None:
        """End the command and its descendants, unless it ends by itself, as after Ctrl-C."""
        family: list[psutil.Process] = []
        for end in (psutil.Process.terminate, psutil.Process.kill):
            await asyncio.wait([self._exit], timeout=END_S)
            if not self._exit.done():
                with suppress(psutil.Error):
                    first = psutil.Process(self._process.pid)
                    family += [first, *first.children(recursive=True)]
            for process in family:
                with suppress(psutil.Error):
                    end(process)
        await self._exit


async def _until(is_done: Callable[[], object]) -> None:
    while not is_done():  # noqa: ASYNC110  the conditions have many sources
        await asyncio.sleep(POLL_S)
