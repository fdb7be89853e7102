"""`simulate-agents`: run many simulated nodes in one process."""

import argparse
import asyncio
import contextlib
import gc
import signal
import sys
from collections.abc import Sequence
from functools import partial
from typing import Final

import msgspec
import uvloop

from nodestate.agents.fates import Behaviour, Span
from nodestate.agents.fleet import AgentFleet, FleetCounts, connections_needed
from nodestate.agents.identities import NODES_MAX, FleetSpec
from nodestate.agents.rpc import RpcLink
from nodestate.cli.flags import Flag, duration, key_values, switch
from nodestate.cli.node.device_flags import DEVICE_FLAG, read_devices
from nodestate.cli.session import (
    EXIT_FAILED,
    EXIT_OK,
    CommandError,
    Session,
    as_json,
    command,
    error_prefix,
)
from nodestate.cli.terminal import shell_quoted
from nodestate.cli.times import days_as_hours
from nodestate.client import DEFAULT_ADDRESS, Client
from nodestate.client.client import split_addresses
from nodestate.jobspec.agent_support import is_simulated
from nodestate.local.ending import ignoring_closed_output
from nodestate.model.encoding import encode_json
from nodestate.model.node import ADOPTED, DEFAULT_POOL, Node
from nodestate.model.text import NANOSECONDS, format_duration, parse_duration_ns
from nodestate.system.portable import GC_THRESHOLDS, allow_open_files
from nodestate.system.resolving import ResolverMixin

LINE_EVERY_NS: Final = 1 * NANOSECONDS
LINE_EVERY_NS_ELSEWHERE: Final = 10 * NANOSECONDS
"""The interval of status lines when the output is not a terminal."""
PATIENCE_S: Final = 1.0
"""Delay before registration errors are reported."""
FILES_SPARE: Final = 128

_DEFAULT: Final = Behaviour()
_TELLING_FIELDS: Final = (
    *("Name", "NodePool", "External"),
    *("Attributes.nodestate.version", "Attributes.nomad.advertise.address"),
    f"Attributes.{ADOPTED}",
)
"""The fields that are needed to recognize a real node in the simulator's pool."""


def _duration(text: str) -> int:
    """Parse a flag's duration into nanoseconds; a negative duration is refused."""
    try:
        duration_ns = parse_duration_ns(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error
    if duration_ns < 0:
        raise argparse.ArgumentTypeError(f'negative duration "{text}"')
    return duration_ns


def _span(text: str) -> Span:
    """Parse a range of durations such as `2s..5s`, or a single duration such as `2s`."""
    least, dots, most = text.partition("..")
    least_ns = _duration(days_as_hours(least))
    most_ns = _duration(days_as_hours(most)) if dots else least_ns
    if most_ns < least_ns:
        raise argparse.ArgumentTypeError(
            f"{format_duration(most_ns)} is less than {format_duration(least_ns)}"
        )
    return Span(least_ns, most_ns)


def _span_flag(name: str, span: Span, text: str) -> Flag:
    times = "..".join(map(format_duration, (span.least_ns, span.most_ns)))
    return Flag(name, "<min..max>", f"{text} (default {times})", span, _span)


@command(
    "simulate-agents",
    "-nodes 500 -seed 7 -lose 20 -lose-after 1m",
    does="write",
    asks="server",
    flags=[
        Flag("nodes", "<count>", "how many nodes", default=10, kind=int),
        Flag(
            "seed",
            "<text>",
            "seed of ids and random choices",
            default="0",
            may_be_empty=True,
        ),
        Flag(
            "rpc",
            "<addresses>",
            "speak Nomad's RPC to these ports: host:port,host:port",
        ),
        switch("rpc-tls", "use TLS, with -ca-cert, -client-cert and -client-key"),
        switch("show-life", "keep a socket for signs of life, as a real agent does"),
        Flag(
            "name-prefix",
            "<text>",
            "prefix of their names",
            default="simulated",
            may_be_empty=True,
        ),
        Flag("datacenter", "<names>", "datacenters, in turn: dc1,dc2", default="dc1"),
        Flag("class", "<names>", "classes, in turn", default="", may_be_empty=True),
        Flag("node-pool", "<name>", "their pool", default=""),
        Flag("cpu", "<MHz>", "their CPU", default=4000, kind=int),
        Flag("memory", "<MiB>", "their memory", default=8192, kind=int),
        Flag("disk", "<MiB>", "their disk", default=102_400, kind=int),
        Flag(
            "driver",
            "<names>",
            "drivers",
            default="docker,exec,raw_exec,mock_driver",
            may_be_empty=True,
        ),
        key_values("attribute", "additional attributes"),
        key_values("meta", "their metadata"),
        DEVICE_FLAG,
        _span_flag("start-time", _DEFAULT.start, "how long tasks take to start"),
        _span_flag("run-time", _DEFAULT.run, "how long tasks of a batch job run"),
        _span_flag("life-time", _DEFAULT.life, "how long tasks run that will fail"),
        _span_flag("kill-time", _DEFAULT.kill, "how long tasks take to stop"),
        duration("healthy-after", "overrides min_healthy_time", kind=_duration),
        Flag(
            "failure-rate",
            "<0..1>",
            "share of allocations that always fail",
            default=0.0,
            kind=float,
        ),
        Flag("crash-rate", "<0..1>", "share that fail once", default=0.0, kind=float),
        Flag("exit-code", "<codes>", "exit codes of failures", default="1"),
        Flag("speed", "<factor>", "how much faster work goes", default=1.0, kind=float),
        duration("latency", "delay of each request", default=0, kind=_duration),
        Flag("lose", "<count>", "disconnect this many nodes", default=0, kind=int),
        duration("lose-after", "when to disconnect them", default=0, kind=_duration),
        duration("lose-for", "bring them back after that long", kind=_duration),
        duration("for", "end after that long", kind=_duration),
        duration(
            "every",
            "how often a line is written (default 1s on a terminal, 10s elsewhere)",
            kind=_duration,
        ),
        switch("leave", "mark the nodes down at the end"),
        switch("purge", "remove the nodes at the end"),
        switch("json", "write a summary as JSON, and the lines to standard error"),
    ],
)
def _simulate(session: Session) -> int:
    """Simulate many nodes and their tasks in one process."""
    _check(session)
    rpc = _rpc_links(session)
    clients = client_for_each_server(session)
    fleet = AgentFleet(
        clients,
        _spec(session),
        _behaviour(session),
        clock=session.clock,
        ids=session.ids,
        latency_s=session.args.latency / NANOSECONDS,
        rpc=rpc,
    )
    fleet.check = partial(refuse_real_nodes, session)
    if session.args.purge and vars(session.args)["for"] == 0:
        return uvloop.run(_only_purge(session, fleet, clients), loop_factory=FleetLoop)
    allow_open_files(connections_needed(fleet.spec) * max(len(rpc), 1) + FILES_SPARE)
    gc.set_threshold(*GC_THRESHOLDS)
    return uvloop.run(_run(session, fleet), loop_factory=FleetLoop)


class FleetLoop(ResolverMixin, uvloop.Loop):  # type: ignore[misc]  # uvloop's own bases differ
    """A uvloop event loop on which a slow DNS lookup delays no connection to another server."""


async def _run(session: Session, fleet: AgentFleet) -> int:
    args = session.args
    started_s = session.clock.monotonic_s()
    with error_prefix("Error simulating agents"):
        async with contextlib.AsyncExitStack() as begun:
            awaiting = asyncio.create_task(_report_registration_errors(session, fleet))
            try:
                await begun.enter_async_context(fleet)
            finally:
                awaiting.cancel()
            async with asyncio.TaskGroup() as group:
                beside = [
                    group.create_task(_show(session, fleet)),
                    group.create_task(_lose(session, fleet)),
                ]
                await _until_told_to_stop(vars(args)["for"])
                for task in beside:
                    task.cancel()
            counts = fleet.counts()
            if args.leave:
                await fleet.leave()
            if args.purge:
                await _purge(fleet)
    if not args.purge:
        ignoring_closed_output(session.console.error)(
            f"The nodes stay registered. To remove them: {_purge_command(session)}"
        )
    _finish(session, counts, session.clock.monotonic_s() - started_s)
    return EXIT_FAILED if counts.nodes_refused else EXIT_OK


def _finish(session: Session, counts: FleetCounts, ran_s: float) -> None:
    _line(session, counts)
    if session.args.json:
        summary = {
            "Seconds": round(ran_s, 3),
            **msgspec.json.decode(encode_json(counts)),
        }
        session.console.output(as_json(msgspec.json.encode(summary)))


async def _only_purge(
    session: Session, fleet: AgentFleet, clients: Sequence[Client]
) -> int:
    """Purge the nodes of an earlier run without registering them, so that they get no work."""
    async with contextlib.AsyncExitStack() as opened:
        for client in clients:
            await opened.enter_async_context(client)
        await _purge(fleet)
    _finish(session, msgspec.structs.replace(fleet.counts(), nodes_up=0), 0)
    return EXIT_OK


async def _purge(fleet: AgentFleet) -> None:
    """Purge the nodes, and fail if some remain, as a node with a hold does."""
    purged, count = await fleet.purge(), len(fleet.agents)
    if purged < count:
        raise CommandError(
            f"Purged only {purged} of {count} nodes: {fleet.counts().last_error}"
        )


async def _report_registration_errors(session: Session, fleet: AgentFleet) -> None:
    """Print why registration is failing, once per reason."""
    said = ""
    while True:
        await session.clock.sleep(PATIENCE_S)
        reason = fleet.counts().last_error
        if reason != said:
            said = reason
            ignoring_closed_output(session.console.error)(
                f"Nodes not registered yet: {reason}"
            )


async def refuse_real_nodes(session: Session, client: Client) -> None:
    """Raise `CommandError` if the pool has real nodes.

    Their work could be placed on simulated nodes, and would only seem to run. A node that is down
    counts too: its work is the first to move.
    """
    if session.args.rpc and not session.setting("address", "ADDR"):
        # The default address may be another cluster's.
        raise session.refuse(
            "-rpc needs -address too, to see that the pool has no real nodes"
        )
    pool = session.args.node_pool or DEFAULT_POOL
    entries = await client.nodes.list_fields(*_TELLING_FIELDS)
    names = sorted(
        node.name
        for node in msgspec.convert(entries, list[Node])
        if (node.node_pool or DEFAULT_POOL) == pool
        and not (node.external or is_simulated(node))
    )
    if names:
        more = f" and {len(names) - 1} more" if names[1:] else ""
        raise CommandError(
            f'The pool "{pool}" has real nodes ({names[0]}{more}), whose work would only seem '
            "to run on simulated ones",
            hint="give -node-pool with another name",
        )


def _purge_command(session: Session) -> str:
    args = session.args
    address = args.address and ",".join(_addresses(session))
    kept = {"address": address, "node-pool": args.node_pool}
    flags = [f"-{name}={shell_quoted(text)}" for name, text in kept.items() if text]
    flags.append(f"-seed={shell_quoted(args.seed)}")
    return f"nodestate simulate-agents {' '.join(flags)} -nodes={args.nodes} -for=0s -purge"


async def _show(session: Session, fleet: AgentFleet) -> None:
    """Print a periodic status line, and the last error if it is new."""
    usual_ns = LINE_EVERY_NS if sys.stdout.isatty() else LINE_EVERY_NS_ELSEWHERE
    every_ns = session.args.every or usual_ns
    error_count = 0
    while True:
        await session.clock.sleep(every_ns / NANOSECONDS)
        counts = fleet.counts()
        _line(session, counts)
        if counts.errors > error_count:
            error_count = counts.errors
            ignoring_closed_output(session.console.error)(
                f"Last error: {counts.last_error}"
            )


async def _lose(session: Session, fleet: AgentFleet) -> None:
    args = session.args
    if args.lose == 0:
        return
    await session.clock.sleep(args.lose_after / NANOSECONDS)
    lost = fleet.lose(args.lose)
    _say(session, f"{session.now()}: {len(lost)} nodes have fallen silent")
    if args.lose_for is None:
        return
    await session.clock.sleep(args.lose_for / NANOSECONDS)
    back_count = fleet.bring_back(lost)
    _say(session, f"{session.now()}: {back_count} nodes are back")


async def _until_told_to_stop(for_ns: int | None) -> None:
    """Wait for the duration or a signal. A second signal ends the process."""
    told = asyncio.Event()
    loop = asyncio.get_running_loop()
    signals = (signal.SIGINT, signal.SIGTERM)
    for number in signals:
        # Only the main thread may have handlers.
        with contextlib.suppress(ValueError, RuntimeError):
            loop.add_signal_handler(number, told.set)
    try:
        async with asyncio.timeout(None if for_ns is None else for_ns / NANOSECONDS):
            await told.wait()
    except TimeoutError:
        return
    finally:
        for number in signals:
            with contextlib.suppress(ValueError, RuntimeError):
                loop.remove_signal_handler(number)


def _line(session: Session, counts: FleetCounts) -> None:
    allocations = ", ".join(
        f"{count} {status}"
        for status, count in counts.allocations.items()
        if status != "lost"
    )
    silent = f" {counts.nodes_silent} silent," if counts.nodes_silent else ""
    refused = f" {counts.nodes_refused} refused," if counts.nodes_refused else ""
    _say(
        session,
        f"{session.now()}: nodes {counts.nodes_up} up,{silent}{refused} "
        f"allocations {allocations}, reports {counts.reports}, "
        f"heartbeats {counts.heartbeats}, late {counts.heartbeats_late}, "
        f"errors {counts.errors}",
    )


def _say(session: Session, text: str) -> None:
    console = session.console
    ignoring_closed_output(console.error if session.args.json else console.output)(text)


# From flags to a fleet


def client_for_each_server(session: Session) -> list[Client]:
    """Return one client for each of the comma-separated addresses."""
    return [session.with_args(address=one).client() for one in _addresses(session)]


def _addresses(session: Session) -> tuple[str, ...]:
    """Return the servers' addresses, without a user or password."""
    text = session.setting("address", "ADDR", DEFAULT_ADDRESS)
    with error_prefix("Error initializing client"):
        return split_addresses(_names(text) or (text,))


def _rpc_links(session: Session) -> list[RpcLink]:
    args = session.args
    if args.rpc is None:
        return []
    with error_prefix("Error initializing client"):
        tls = session.tls() if args.rpc_tls else None
        region = session.setting("region", "REGION", "global")
        return [
            RpcLink(one.strip(), tls=tls, region=region) for one in args.rpc.split(",")
        ]


def _spec(session: Session) -> FleetSpec:
    args = session.args
    return FleetSpec(
        node_count=args.nodes,
        seed=args.seed,
        name_prefix=args.name_prefix,
        datacenters=_names(args.datacenter),
        classes=tuple(vars(args)["class"].split(",")),
        node_pool=args.node_pool,
        cpu_mhz=args.cpu,
        memory_mb=args.memory,
        disk_mb=args.disk,
        drivers=_names(args.driver),
        attributes=dict(args.attribute),
        meta=dict(args.meta),
        devices=read_devices(session),
        shows_life=args.show_life,
    )


def _behaviour(session: Session) -> Behaviour:
    args = session.args
    return Behaviour(
        start=args.start_time,
        run=args.run_time,
        life=args.life_time,
        kill=args.kill_time,
        healthy_after_ns=args.healthy_after,
        failure_rate=args.failure_rate,
        crash_rate=args.crash_rate,
        exit_codes=_exit_codes(session),
        speed=args.speed,
    )


def _check(session: Session) -> None:
    args = session.args
    rates = (args.failure_rate, args.crash_rate)
    rules = (
        (0 < args.nodes <= NODES_MAX, f"-nodes must be 1 to {NODES_MAX}"),
        (min(args.cpu, args.memory, args.disk) >= 0, "-cpu, -memory, -disk: below 0"),
        (bool(_names(args.datacenter)), "-datacenter must name one"),
        (
            min(rates) >= 0 and sum(rates) <= 1,
            "-failure-rate and -crash-rate must be 0 to 1, together as well",
        ),
        (0 < args.speed < float("inf"), "-speed must be above 0"),
        (0 <= args.lose <= args.nodes, "-lose must be at most the number of nodes"),
        (
            args.lose > 0 or (args.lose_after == 0 and args.lose_for is None),
            "-lose-after and -lose-for need -lose",
        ),
        (args.rpc is not None or not args.rpc_tls, "-rpc-tls needs -rpc"),
        (not (args.leave and args.purge), "Either -leave or -purge, not both"),
    )
    for is_kept, text in rules:
        if not is_kept:
            raise session.refuse(text)


def _exit_codes(session: Session) -> tuple[int, ...]:
    names = _names(session.args.exit_code)
    codes = [int(name) for name in names if name.isascii() and name.isdigit()]
    if (
        not codes
        or len(codes) < len(names)
        or not all(0 < code < 256 for code in codes)
    ):
        raise session.refuse("-exit-code must be numbers from 1 to 255")
    return tuple(codes)


def _names(text: str) -> tuple[str, ...]:
    return tuple(name.strip() for name in text.split(",") if name.strip())
