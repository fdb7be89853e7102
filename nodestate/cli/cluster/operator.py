"""The commands `operator`, `server`, `system` and `monitor`, which administer the servers."""

import shlex
from pathlib import Path
from typing import Annotated, Final

import msgspec
from msgspec.structs import asdict, replace

from nodestate.cli.cluster import snapshots
from nodestate.cli.flags import Flag, boolean, duration, switch
from nodestate.cli.named_files import (
    writing_secrets,
)
from nodestate.cli.session import (
    EXIT_FAILED,
    EXIT_OK,
    CommandError,
    Session,
    command,
    error_prefix,
)
from nodestate.cli.terminal import columns, pairs, point_in_time, yes_no
from nodestate.client import Client
from nodestate.errors import NodestateError, system_reason
from nodestate.system.portable import exists
from nodestate.wire.operator import Member
lazy from nodestate.takeover import handing_back, reading

# `server members`: the servers of the cluster, and which of them leads.

_LEFT = "left"


@command(
    "server members",
    "-address http://127.0.0.1:5646",
    does="read",
    asks="server",
    template=True,
    flags=[
        switch("verbose", "show protocol versions and all tags"),
        switch("detailed", "an older name of -verbose"),
    ],
    error_prefix="Error querying servers",
)
async def _members(session: Session, client: Client) -> int:
    """List the servers of the cluster."""
    args, console = session.args, session.console
    listed = await client.status.members()
    if listed.members is None:
        console.output("Agent doesn't know about server members")
        return 0
    members = sorted(listed.members, key=lambda member: member.name)
    leaders, errors = await _leaders(client, members)
    if args.json:
        shown = [
            msgspec.structs.replace(
                member,
                tags={**member.tags, "Leader": yes_no(_is_leader(member, leaders))},
            )
            for member in members
        ]
        session.wrote_json(shown)
        return 0
    without = [] if args.verbose or args.detailed else ["Protocol", "Tags"]
    console.output(columns(_rows(members, leaders), empty="", without=without))
    if errors:
        console.output("")
        text = "; ".join(f'Region "{name}": {error}' for name, error in errors.items())
        # With the cause, one server's "No cluster leader" outranks another's refused connection.
        *_, last = errors.values()
        raise CommandError(f"Error determining leaders: {text}") from last
    return 0


async def _leaders(
    client: Client, members: list[Member]
) -> tuple[dict[str, str], dict[str, NodestateError]]:
    """Return, by region, the leader's address, or else the error of the lookup."""
    regions = {each.tags.get("region", "") for each in members if each.status != _LEFT}
    leaders: dict[str, str] = {}
    errors: dict[str, NodestateError] = {}
    for region in sorted(regions):
        try:
            leaders[region] = await client.status.leader(region)
        except NodestateError as error:
            errors[region] = error
    return leaders, errors


def _is_leader(member: Member, leaders: dict[str, str]) -> bool:
    host = f"[{member.addr}]" if ":" in member.addr else member.addr
    address = f"{host}:{member.tags.get('port', '')}"
    return leaders.get(member.tags.get("region", "")) == address


def _rows(members: list[Member], leaders: dict[str, str]) -> list[list[str]]:
    rows = [["Name", "Address", "Port", "Status", "Leader", "Protocol"]]
    rows[0] += ["Raft Version", "Build", "Datacenter", "Region", "Tags"]
    for member in members:
        row = [member.name, member.addr, str(member.port), member.status]
        row += [yes_no(_is_leader(member, leaders)), str(member.protocol_cur)]
        row += [
            member.tags.get(tag, "") for tag in ("raft_vsn", "build", "dc", "region")
        ]
        row.append(",".join(f"{k}={v}" for k, v in sorted(member.tags.items())))
        rows.append(row)
    return rows


# `monitor`


@command(
    "monitor",
    "-log-level debug",
    does="read",
    asks="server",
    flags=[
        Flag(
            "log-level",
            "<debug|info|warn|error>",
            "least important lines to show (default info)",
        ),
        Flag(
            "server-id",
            "<name>",
            "fail unless the asked server has this name; or leader",
        ),
        switch("json", "show each line as JSON"),
    ],
    error_prefix="Error starting monitor",
)
async def _monitor(session: Session, client: Client) -> None:
    """Follow a server's log until interrupted."""
    args, rest = session.args, b""
    log = client.status.log(
        level=args.log_level or "", is_json=args.json, server_id=args.server_id or ""
    )
    async for piece in log:
        *lines, rest = (rest + piece).split(b"\n")
        for line in lines:
            session.console.output(line.decode(errors="replace"))


# `system`


@command(
    "system gc", does="destroy", error_prefix="Error running system garbage-collection"
)
async def _collect_garbage(_session: Session, client: Client) -> None:
    """Run garbage collection now.

    Removes ended jobs, allocations, evaluations and deployments, and empty nodes
    that are down, whatever their age.
    """
    await client.operator.collect_garbage()


@command(
    "system reconcile summaries",
    does="write",
    asks="server",
    error_prefix="Error running system summary reconciliation",
)
async def _reconcile_summaries(_session: Session, client: Client) -> None:
    """Do nothing; exists for Nomad compatibility.

    Job summaries are always up to date.
    """
    await client.operator.reconcile_summaries()


# `operator autopilot`


CHANGED_MEANWHILE: Final = (
    "Configuration could not be atomically updated, please try again"
)


@command(
    "operator autopilot get-config",
    does="read",
    json=True,
    error_prefix="Error querying Autopilot configuration",
)
async def _get_autopilot(session: Session, client: Client) -> None:
    """Show the autopilot settings."""
    read = await client.operator.autopilot_configuration().answer()
    if session.wrote_json(read):
        return
    settings = read.value
    session.console.output(
        pairs(
            [
                ("CleanupDeadServers", yes_no(settings.cleanup_dead_servers)),
                ("LastContactThreshold", settings.last_contact_threshold),
                ("MaxTrailingLogs", str(settings.max_trailing_logs)),
                ("ServerStabilizationTime", settings.server_stabilization_time),
                ("ModifyIndex", str(settings.modify_index)),
            ]
        )
    )


@command(
    "operator autopilot set-config",
    "-cleanup-dead-servers=true",
    does="write",
    flags=[
        boolean("cleanup-dead-servers", "remove dead servers; =false to keep them"),
        duration("last-contact-threshold", "longest silence of a healthy server"),
        Flag(
            "max-trailing-logs",
            "<count>",
            "how many entries a healthy server may be behind",
            kind=int,
        ),
        duration(
            "server-stabilization-time",
            "how long a new server has to be healthy before it votes",
        ),
    ],
    error_prefix="Error setting Autopilot configuration",
)
async def _set_autopilot(session: Session, client: Client) -> int:
    """Change the given autopilot settings."""
    before = await client.operator.autopilot_configuration()
    is_done = await client.operator.set_autopilot_configuration(
        with_flags(before, session), cas=before.modify_index
    )
    return report_update(session, is_done=is_done)


@command(
    "operator autopilot health",
    does="read",
    asks="server",
    json=True,
    error_prefix="Error querying Autopilot health",
)
async def _health(session: Session, client: Client) -> int:
    """Show the health of the servers.

    Fails if a server is unhealthy, or if a service of the leader is failing.
    """
    health = await client.operator.health()
    if not session.wrote_json(health):
        rows = [
            ("Healthy", yes_no(health.healthy)),
            ("FailureTolerance", str(health.failure_tolerance)),
            ("Leader", health.leader),
            ("Voters", ", ".join(health.voters)),
        ]
        heading = ["ID", "Address", "SerfStatus", "LastContact", "LastTerm"]
        table = [[*heading, "LastIndex", "Voter", "Healthy", "StableSince"]]
        table += [
            [
                one.id,
                one.address,
                one.serf_status,
                one.last_contact,
                str(one.last_term),
                str(one.last_index),
                yes_no(one.voter),
                yes_no(one.healthy),
                point_in_time(one.stable_since.ns),
            ]
            for one in health.servers
        ]
        session.console.output(f"{pairs(rows)}\n\n{columns(table)}")
        if health.leader_services:
            troubles = [
                [one.name, one.failure or "no", str(one.set_aside)]
                for one in health.leader_services
            ]
            session.console.heading("Services of the Leader")
            session.console.output(
                columns([["Name", "Failing", "Set Aside"], *troubles])
            )
    return EXIT_OK if health.healthy else EXIT_FAILED


def with_flags[S: msgspec.Struct](settings: S, session: Session) -> S:
    """Return the settings with the given flags applied."""
    given = {
        name: value
        for name in asdict(settings)
        if (value := getattr(session.args, name.removesuffix("_enabled"), None))
        is not None
    }
    return replace(settings, **given)


def report_update(session: Session, *, is_done: bool) -> int:
    """Report the result of a check-and-set."""
    if not is_done:
        raise CommandError(CHANGED_MEANWHILE)
    session.console.output("Configuration updated!")
    return EXIT_OK


# `operator hand-back`: the way back from `operator import`.


@command(
    "operator hand-back",
    "-latest latest.snap backup.snap back.snap",
    does="write",
    asks="nobody",
    flags=[
        Flag(
            "latest",
            "<file>",
            "this cluster's last snapshot, which says what has ended",
        )
    ],
)
def _hand_back(
    session: Session,
    imported: Annotated[str, "<imported file>"],
    copy: Annotated[str, "<new file>"],
) -> None:
    """Prepare a snapshot for going back to Nomad.

    Copies the Nomad snapshot that was imported, so that Nomad can take over
    again.
    """
    args, console = session.args, session.console
    if exists(Path(copy), follow_symlinks=False):
        raise CommandError(f"{copy} exists: the copy must be a new file")
    snapshots.refuse_pipe(imported)
    with error_prefix(f"Error reading {args.latest}"):
        latest = reading.read_snapshot(Path(args.latest)) if args.latest else None
    try:
        with (
            error_prefix(f"Error copying {imported}"),
            Path(imported).open("rb") as file,
        ):
            back = handing_back.HandBack(file, latest, session.ids.new_id)
            with writing_secrets(session, copy) as write:
                for piece in back.pieces():
                    write(piece)
    except OSError as error:
        raise CommandError(
            f"Error reading {imported}: {system_reason(error)}"
        ) from error
    console.output(f"Wrote {copy}, at index {back.index}.")
    if latest is None:
        console.output(
            "Without -latest, Nomad shows as running what has ended since the import."
        )
    else:
        rows = [
            ("Allocations stopped since the import", str(back.stopped_count)),
            ("Allocations placed since, which agents will kill", str(back.new_count)),
        ]
        console.output(pairs(rows))
    console.output(
        "Stop these servers, start Nomad's, and run:\n"
        f"  nomad operator snapshot restore {shlex.quote(copy)}"
    )


# `operator raft`: the members of the cluster, and which of them leads.


@command(
    "operator raft list-peers",
    "-stale",
    does="read",
    asks="server",
    flags=[
        switch("stale", "answer even without a leader"),
        switch("json", "write the server's answer"),
    ],
    error_prefix="Failed to retrieve raft configuration",
    lists="operator",
)
async def _list_peers(session: Session, client: Client) -> None:
    """List the members of the cluster."""
    args, console = session.args, session.console
    listed = await client.operator.raft_configuration(stale=args.stale)
    if session.wrote_json(listed):
        return
    rows = [["Node", "ID", "Address", "State", "Voter", "RaftProtocol"]]
    for server in listed.servers:
        state = "leader" if server.leader else "follower"
        row = [server.node, server.id, server.address, state]
        rows.append([*row, yes_no(server.voter), server.raft_protocol])
    console.output(columns(rows))


@command(
    "operator raft add-peer",
    "-peer-id server4 -peer-address 10.0.0.4:4647 -peer-http 10.0.0.4:4646",
    does="write",
    flags=[
        Flag("peer-id", "<name>", "the name that the server has in its settings"),
        Flag("peer-address", "<host:port>", "where the other servers reach it"),
        Flag("peer-http", "<host:port>", "where clients reach it"),
    ],
    error_prefix="Error adding peer",
)
async def _add_peer(session: Session, client: Client) -> None:
    """Add a server, or change its addresses."""
    args = session.args
    if not (args.peer_id and args.peer_address and args.peer_http):
        raise session.refuse("-peer-id, -peer-address and -peer-http are all required")
    await client.operator.add_peer(
        args.peer_id, address=args.peer_address, http=args.peer_http
    )
    session.console.output(
        f'Added peer with id "{args.peer_id}": it votes once it has caught up'
    )


_PEER_FLAGS: Final = [
    Flag("peer-id", "<name>", "the server's id, as list-peers shows it"),
    Flag("peer-address", "<host:port>", "or its address, as list-peers shows it"),
]


@command(
    "operator raft remove-peer",
    "-peer-id server3",
    does="destroy",
    flags=_PEER_FLAGS,
    error_prefix="Error removing peer",
)
async def _remove_peer(session: Session, client: Client) -> None:
    """Remove a server from the cluster."""
    args = session.args
    server_id, address = _named_peer(session)
    if not (server_id or address):
        raise session.refuse("An address or id is required for the peer to remove")
    await client.operator.remove_peer(server_id=server_id, address=address)
    by = f'id "{server_id}"' if server_id else f'address "{args.peer_address}"'
    session.console.output(f"Removed peer with {by}")


@command(
    "operator raft transfer-leadership",
    "-peer-id server2",
    does="write",
    flags=_PEER_FLAGS,
    error_prefix="Error transferring leadership",
)
@command(
    "operator raft transfer",
    "-peer-id server2",
    does="write",
    flags=_PEER_FLAGS,
    error_prefix="Error transferring leadership",
)
async def _transfer(session: Session, client: Client) -> None:
    """Make another server the leader.

    The default is the most up-to-date server.
    """
    server_id, address = _named_peer(session)
    done = await client.operator.transfer_leadership(
        server_id=server_id, address=address
    )
    to = f'"{done.to.id}" ({done.to.address})'
    session.console.output(
        f"Server {to} leads already" if done.noop else f"Leadership transferred to {to}"
    )


def _named_peer(session: Session) -> tuple[str, str]:
    """Return id and address of the peer that the flags name; at most one is given."""
    server_id, address = session.args.peer_id or "", session.args.peer_address or ""
    if server_id and address:
        raise session.refuse("Cannot give both an address and id")
    return server_id, address


# `operator scheduler`


@command(
    "operator scheduler get-config",
    does="read",
    template=True,
    error_prefix="Error querying scheduler configuration",
)
async def _get_scheduler(session: Session, client: Client) -> None:
    """Show the scheduler's settings."""
    settings = await client.operator.scheduler_configuration()
    as_in_go = {"SchedulerConfig": settings}
    if session.wrote_json(as_in_go if session.has_template else settings):
        return
    session.console.output(
        pairs(
            [
                ("Scheduler Algorithm", settings.scheduler_algorithm),
                (
                    "Memory Oversubscription",
                    yes_no(settings.memory_oversubscription_enabled),
                ),
                ("Reject Job Registration", yes_no(settings.reject_job_registration)),
                ("Pause Eval Broker", yes_no(settings.pause_eval_broker)),
                ("Modify Index", str(settings.modify_index)),
            ]
        )
    )


@command(
    "operator scheduler set-config",
    "-scheduler-algorithm spread",
    does="write",
    flags=[
        Flag(
            "scheduler-algorithm",
            "<binpack|spread>",
            "prefer the fullest node, or the emptiest",
        ),
        boolean("memory-oversubscription", "let new tasks use their memory_max"),
        boolean("reject-job-registration", "accept jobs only from management tokens"),
        boolean("pause-eval-broker", "place, move and replace nothing for now"),
        Flag(
            "check-index", "<index>", "only if the Modify Index is still this", kind=int
        ),
    ],
    error_prefix="Error setting scheduler configuration",
)
async def _set_scheduler(session: Session, client: Client) -> int:
    """Change the given scheduler settings."""
    check_index = session.args.check_index
    before = await client.operator.scheduler_configuration()
    is_done = await client.operator.set_scheduler_configuration(
        with_flags(before, session),
        cas=before.modify_index if check_index is None else check_index,
    )
    return report_update(session, is_done=is_done)
