"""`local …`: the commands that break and heal the servers of `nodestate up`.

The commands cannot be made in a loop over the kinds of fault, because `cli.catalog` finds commands
by searching the source. A test keeps the two in step.
"""

from typing import Annotated, Final

from nodestate.cli.cluster.local import ADDRESS_FLAG, found_cluster
from nodestate.cli.flags import Flag, duration, switch
from nodestate.cli.session import (
    EXIT_FAILED,
    EXIT_OK,
    CommandError,
    Session,
    command,
    duration_flag,
)
from nodestate.cli.times import days_as_hours
from nodestate.local import breaking, faults, healing
from nodestate.local.aimed_storm import EXIT_NOT_TESTED, CannotRunError, run_aimed_storm
from nodestate.local.ending import ignoring_closed_output
from nodestate.local.faults import FOLLOWER, LEADER, ServerFault
from nodestate.local.storm import Storm, run_storm
from nodestate.model.text import NANOSECONDS, parse_duration_ns

STORM_DEFAULT: Final = "1m"
SEEDS_DRAWN: Final = 10_000
"""Without `-seed`, a storm's seed is below this number, and so is easy to type."""
_Server = Annotated[str, f"<server|{LEADER}|{FOLLOWER}>"]
_AnyServer = Annotated[str, f"[<server|{LEADER}|{FOLLOWER}>]"]
_LASTING: Final = (
    duration("for", "return at once, and end the fault later"),
    ADDRESS_FLAG,
)


def _signed_days_as_hours(text: str) -> str:
    unsigned = text.lstrip("+-")
    return text.removesuffix(unsigned) + days_as_hours(unsigned)


def _by(text: str) -> Flag:
    return Flag("by", "<duration>", f"{text}; required", kind=_signed_days_as_hours)


def _inject(session: Session, kind: str, server: str, other: str = "") -> None:
    args = vars(session.args)
    by_s = _by_seconds(session) if "by" in args else 0.0
    try:
        wanted = ServerFault(kind, server, other, by_s, args.get("one_way", False))
    except ValueError as error:
        raise session.refuse(f"-by is {error}") from error
    for_s = duration_flag(session, "for") / NANOSECONDS or None
    with found_cluster(session) as cluster:
        breaking.inject(cluster, wanted, for_s)


def _by_seconds(session: Session) -> float:
    text = session.args.by
    if text is None:
        raise session.refuse("-by is required: give a duration, such as 200ms or 1h")
    try:
        by_s = parse_duration_ns(text) / NANOSECONDS
    except ValueError as error:
        raise session.refuse(f'Failed to parse -by "{text}": {error}') from error
    if abs(by_s) < faults.DELAY_S_MIN:
        raise session.refuse("-by must be at least 1ms")
    return by_s


@command("local kill", LEADER, does="destroy", asks="nobody", flags=_LASTING)
def _kill(session: Session, server: _Server) -> None:
    """Crash a server, with SIGKILL."""
    _inject(session, faults.KILL, server)


@command(
    "local pause", "leader -for 10s", does="destroy", asks="nobody", flags=_LASTING
)
def _pause(session: Session, server: _Server) -> None:
    """Freeze a server, with SIGSTOP."""
    _inject(session, faults.PAUSE, server)


@command("local isolate", LEADER, does="destroy", asks="nobody", flags=_LASTING)
def _isolate(session: Session, server: _Server) -> None:
    """Reset a server's connections to its peers.

    The peers notice at once, unlike with 'local partition'. Clients still reach
    the server.
    """
    _inject(session, faults.ISOLATE, server)


@command(
    "local partition",
    "leader follower -one-way -for 10s",
    does="destroy",
    asks="nobody",
    flags=[switch("one-way", "cut only what the first server sends"), *_LASTING],
)
def _partition(session: Session, server: _Server, other: _AnyServer = "") -> None:
    """Silently cut a server off from one peer, or all.

    Messages wait, as in TCP, and connections break after 5 s. Clients still
    reach the server.
    """
    _inject(session, faults.PARTITION, server, other)


@command(
    "local slow-link",
    "leader -by 200ms",
    does="destroy",
    asks="nobody",
    flags=[_by("how much later each message arrives"), *_LASTING],
)
def _slow_link(session: Session, server: _Server, other: _AnyServer = "") -> None:
    """Delay what a server sends to one peer, or all."""
    _inject(session, faults.SLOW_LINK, server, other)


@command(
    "local slow-disk",
    "follower -by 200ms",
    does="destroy",
    asks="nobody",
    flags=[_by("how much longer each sync of the journal takes"), *_LASTING],
)
def _slow_disk(session: Session, server: _Server) -> None:
    """Delay the writes to a server's journal.

    The majority hides one slow disk, also the leader's: writes become slow only
    if no majority has fast disks.
    """
    _inject(session, faults.SLOW_DISK, server)


@command("local fill-disk", LEADER, does="destroy", asks="nobody", flags=_LASTING)
def _fill_disk(session: Session, server: _Server) -> None:
    """Make a server's disk seem full.

    The next write to the journal fails with ENOSPC, and the server stops. The end
    of the fault starts it again. No real space is taken, and the history and
    snapshots are not hit.
    """
    _inject(session, faults.FILL_DISK, server)


@command("local fail-disk", LEADER, does="destroy", asks="nobody", flags=_LASTING)
def _fail_disk(session: Session, server: _Server) -> None:
    """Make a server's disk fail.

    The next write to the journal fails with EIO, and the server stops. The end of
    the fault starts it again. The history and snapshots are not hit.
    """
    _inject(session, faults.FAIL_DISK, server)


@command(
    "local skew-clock",
    "leader -by -1h",
    does="destroy",
    asks="nobody",
    flags=[_by("how far the clock is ahead, or with a minus behind"), *_LASTING],
)
def _skew_clock(session: Session, server: _Server) -> None:
    """Give a server the wrong time of day.

    The majority hides one wrong clock, also the leader's: the cluster's time
    moves only if a majority is wrong the same way. A hold or token whose end
    is set meanwhile keeps that wrong end.
    """
    _inject(session, faults.SKEW_CLOCK, server)


@command("local wipe", FOLLOWER, does="destroy", asks="nobody", flags=[ADDRESS_FLAG])
def _wipe(session: Session, server: _Server) -> None:
    """Restart a server with an empty data directory.

    The command waits until the server has fetched the state, and votes again. So
    that no write is lost, it is refused unless there are at least two other
    servers, and all of them serve, vote and have no fault.
    """
    with found_cluster(session) as cluster:
        breaking.wipe(cluster, server)


@command(
    "local storm",
    "-for 2m -seed 7",
    does="destroy",
    asks="nobody",
    program="behind --",
    takes="no arguments; a command to run goes behind --",
    flags=[
        duration("for", "how long faults are injected", STORM_DEFAULT),
        Flag(
            "seed", "<n>", "the same seed draws the same faults; else random", kind=int
        ),
        ADDRESS_FLAG,
    ],
)
def _storm(session: Session) -> int:
    """Inject random faults, one after another.

    Each fault is printed as a command. At its end or at Ctrl-C, the storm heals
    the cluster, and compares the servers' data.

    Without a command, it first kills the first server, never wipes, and spares
    disks while nothing writes. It exits with 1 if the servers disagree.

    With a command, it pauses, kills or cuts off the server that the command uses.
    It ends with the command, and has its exit code; or 125 if the storm fails, the
    servers disagree, or the command succeeds but met no fault.
    """
    args = session.args
    for_s = duration_flag(session, "for") / NANOSECONDS
    seed = int(session.ids.jitter() * SEEDS_DRAWN) if args.seed is None else args.seed
    say = ignoring_closed_output(session.console.output)
    try:
        # The storm prints only its own lines, and not those of each fault and each healing.
        with found_cluster(session, say=lambda _: None) as cluster:
            if args.address:
                flags = f"-address={cluster.servers[0].url}"
                cluster.wording = cluster.wording._replace(control_flags=flags)
            storm = Storm(cluster, seed, for_s, say, session.setting("token", "TOKEN"))
            if args.program:
                return run_aimed_storm(storm, args.program, session.environment)
            run_storm(storm)
            return EXIT_OK
    except CommandError as error:
        if isinstance(error.__cause__, CannotRunError):
            error.exit_code = error.__cause__.exit_code
        elif args.program:
            error.exit_code = EXIT_NOT_TESTED
        raise
    except OSError as error:
        # As from a full disk. The usual exit code 1 would seem to be the command's.
        code = EXIT_NOT_TESTED if args.program else EXIT_FAILED
        raise CommandError(f"Error: {error}", code) from error


@command("local resume", LEADER, does="write", asks="nobody", flags=[ADDRESS_FLAG])
def _resume(session: Session, server: _Server) -> None:
    """Unfreeze a paused server."""
    with found_cluster(session) as cluster:
        healing.resume(cluster, server)


@command("local restart", LEADER, does="destroy", asks="nobody", flags=[ADDRESS_FLAG])
def _restart(session: Session, server: _Server) -> None:
    """Restart a server, or start a killed one."""
    with found_cluster(session) as cluster:
        healing.restart(cluster, server)


@command("local heal", does="write", asks="nobody", flags=[ADDRESS_FLAG])
def _heal(session: Session, server: _AnyServer = "") -> None:
    """End the faults of one server, or of all.

    A server that 'operator raft remove-peer' has removed is added again.
    """
    with found_cluster(session) as cluster:
        healing.heal(cluster, server)
