"""`operator journal`: print the entries of one server's log, as lines of JSON."""

from pathlib import Path
from typing import Annotated

from nodestate.cli.flags import Flag, UsageError, switch
from nodestate.cli.session import CommandError, Session, command, error_prefix
from nodestate.model.encoding import encode_json
lazy from nodestate.replication.inspection import read_entries
lazy from nodestate.storage.journal_reader import FaultFound
lazy from nodestate.storage.read_only import ReadOnlyDirectory


def from_flag(text: str) -> Flag:
    """Return the flag `-from`, whose value is in `args.first_index`."""

    def index(typed: str) -> int:
        if not (typed.isascii() and typed.isdigit()):
            raise UsageError(f'-from takes an index of the log, not "{typed}"')
        return int(typed)

    return Flag("from", "<index>", text, kind=index, stored_as="first_index")


@command(
    "operator journal",
    "/var/lib/nodestate/data",
    does="read",
    asks="nobody",
    flags=[
        from_flag("leave out the entries before this index"),
        switch("events", "replay the applied entries, and add their events"),
    ],
)
def _journal(session: Session, directory: Annotated[str, "<data directory>"]) -> None:
    """Print a server's log entries as JSON Lines.

    The server may be running: its files are only read.
    """
    console = session.console
    path = Path(directory)
    damages: list[str] = []
    lines = read_entries(
        ReadOnlyDirectory(path),
        first_index=session.args.first_index,
        has_events=session.args.events,
        warn=lambda text: console.error(f"Warning: {text}"),
        on_damage=damages.append,
    )
    with error_prefix(f"Error reading {path}"):
        for count, found in enumerate(lines, start=1):
            console.output(encode_json(found).decode())
            console.count(count, "entries")
            if isinstance(found, FaultFound) and found.was_durable:
                damages.append(found.as_damage())
    if damages:
        raise CommandError("\n".join(damages))
