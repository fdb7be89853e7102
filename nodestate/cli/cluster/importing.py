"""`operator import`: create a new cluster's data from a snapshot of Nomad or of nodestate."""

import asyncio
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from nodestate.cli.cluster import members, snapshots
from nodestate.cli.flags import Flag, switch
from nodestate.cli.session import CommandError, Session, as_json, command, error_prefix
from nodestate.cli.terminal import Console, bar, columns, counted, short_id
from nodestate.config.settings import ServerConfig
from nodestate.config.sources import check_access, load_config
from nodestate.local.ending import interrupted_at_end
from nodestate.model.encoding import encode_json
lazy from nodestate.takeover import reading, report as reports, seeding
lazy from nodestate.takeover.report import Finding, Report

ROWS_MAX: Final = 20
NAMES_MAX: Final = 3
"""The maximum number of names that are shown for one finding of the report, without `-json`.

`ROWS_MAX` limits the number of rows in each of the report's lists.
"""


@command(
    "operator import",
    "-config server1.toml -check backup.snap",
    does="write",
    asks="nobody",
    flags=[
        Flag("config", "<file>", "the settings of any one server of the new cluster"),
        Flag(
            "keystore", "<file or dir>", "Nomad's keystore, which opens its variables"
        ),
        snapshots.KEYRING_FLAG,
        snapshots.IDENTITY_FLAG,
        switch("check", "only say what would come along, and what would not"),
        switch("force", "import although something is lost or at risk"),
        switch("json", "write the whole report as JSON"),
    ],
)
def _import(session: Session, file: str) -> None:
    """Create a new cluster's data directory from a snapshot.

    The snapshot may be Nomad's or nodestate's.
    """
    args, console = session.args, session.console
    path, keyring = Path(file), snapshots.keyring_file(session, file)
    if keyring and args.keystore:
        raise session.refuse("-keyring and -keystore are mutually exclusive")
    if not (args.config or args.check):
        raise session.refuse(
            "-config is required: give the settings of the server whose data directory is to be written"
        )
    config, updated = None, {}
    if args.config:
        with error_prefix("Error in configuration"):
            config = load_config(Path(args.config), session.environment, {})
            check_access(config, Path(args.config))
        if servers := members.servers_around(Path(args.config)):
            entries = tuple(map(members.entry_of, servers.values()))
            config = replace(config, servers=entries)
            updated = members.updated_files(servers, list(servers.values()))
        # Check the other servers' data directories too: two servers with data would lead two
        # separate clusters.
        with error_prefix("Nothing was imported"):
            for one in (config, *servers.values()):
                seeding.check_target(replace(config, data_dir=one.data_dir))
    with error_prefix(f"Error reading {path}"):
        imported = reading.read_snapshot(
            path,
            Path(args.keystore) if args.keystore else keyring,
            identity=snapshots.identity_file(session),
            now_ns=session.clock.now_ns(),
            progress=lambda done, total: console.progress(
                f"Reading {bar(done, total)}"
            ),
        )
    console.progress("")
    report = imported.report
    if config is not None:
        report = reports.with_settings(report, imported.state, config)
    if args.json:
        console.output(as_json(encode_json(report)))
    else:
        _show(console, report)
    if not (report.is_safe or args.force):
        raise CommandError(
            f"{'An import would be refused' if args.check else 'Nothing was imported'}:"
            f" {_objections(report)}",
            hint="settle that first, or accept it with -force",
        )
    say = console.error if args.json else console.heading
    if config is None or args.check:
        say("The snapshot can be imported. Nothing was written.")
        return
    console.progress("Writing …")
    with (
        error_prefix("Nothing was imported"),
        interrupted_at_end(),
        members.replacing(updated),
    ):
        asyncio.run(seeding.seed_directory(config, imported))
    console.progress("")
    if updated:
        say("\n".join(f"Updated the servers in {one}." for one in updated))
    say(
        f"Wrote {Path(config.data_dir).absolute()}; its log begins at {imported.index}."
    )
    (console.error if args.json else console.output)(_next_steps(config, args.config))


def _objections(report: Report) -> str:
    found = ["something would be lost"] if report.losses else []
    if count := len(report.risks):
        verb = "is" if count == 1 else "are"
        found.append(f"{counted(count, 'live allocation')} {verb} at risk")
    return ", and ".join(found)


def _next_steps(config: ServerConfig, file: str) -> str:
    lines = [
        "Stop all servers of the old cluster, then start this one:",
        f"  nodestate agent -config {shlex.quote(file)}",
        "As a service: copy its folder to its machine, for 'nodestate server install FOLDER'.",
    ]
    if others := [one.name for one in config.servers if one.name != config.name]:
        lines.append(
            f"Start {', '.join(others)} with empty data directories, and import nothing there."
            "\nGive each its current settings first: older ones may form an empty cluster."
            f"\nThe cluster is whole once 'nodestate operator raft list-peers' shows"
            f" {len(config.servers)} voters."
        )
    return "\n".join(lines)


def _show(console: Console, report: Report) -> None:
    console.output(f"A snapshot of {report.source} at index {report.snapshot_index}")
    console.heading("Comes along")
    counts = [[noun, str(count)] for noun, count in report.counts.items() if count]
    console.output(columns(counts) or "nothing")
    _show_findings(console, "Would be lost", report.losses)
    risks = [
        [
            short_id(one.id, verbose=False),
            one.namespace,
            one.name,
            one.node_name,
            one.why,
        ]
        for one in report.risks[:ROWS_MAX]
    ]
    if risks:
        console.heading("Live allocations at risk")
        console.output(columns([["ID", "Namespace", "Name", "Node", "Why"], *risks]))
        _show_rest(console, len(report.risks))
    _show_findings(console, "Good to know", report.notes)


def _show_findings(console: Console, title: str, findings: Sequence[Finding]) -> None:
    if findings:
        console.heading(title)
    for one in findings[:ROWS_MAX]:
        count = f" ({one.count})" if one.count > 1 or one.names else ""
        console.output(f"{one.what}{count}: {one.why}")
        if one.names:
            more = ", …" if one.count > NAMES_MAX else ""
            console.output(f"  {', '.join(one.names[:NAMES_MAX])}{more}")
    _show_rest(console, len(findings))


def _show_rest(console: Console, count: int) -> None:
    if count > ROWS_MAX:
        console.output(f"… and {count - ROWS_MAX} more: -json lists them all")
