"""`local log`: print the Raft logs of the local cluster's servers side by side, as a table."""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from typing import Final

from nodestate.cli.session import EXIT_FAILED, EXIT_OK, Session
from nodestate.cli.terminal import fitted, on_one_line, padded
from nodestate.local.cluster import LocalCluster
from nodestate.model import command as commands
from nodestate.model.encoding import encode_json
from nodestate.model.node import NodeStatus
from nodestate.model.secrets import redacted
from nodestate.raft.entries import ELECTION_BOOT_ID, Body, Envelope, Noop
from nodestate.replication.inspection import command_type, readable_command
from nodestate.replication.log_rows import LeftOut, Row, SideBySide, Word
from nodestate.storage.read_only import ReadOnlyDirectory

LINE_WIDTH: Final = 120
COMMAND_WIDTH: Final = 32
EVENTS_WIDTH_MIN: Final = 18
"""The width that is kept for the Events column when long names widen the Command cell.

With five servers, the word from `_asked` may take some of this width; see `_command_cell`.
"""
STEP_S: Final = 0.05
"""The pause between two reads of `-follow`.

It is short because a busy server removes small log segments within a second.
"""
LINES_AT_ONCE: Final = 500
_GAP: Final = "  "


def show_log(session: Session, cluster: LocalCluster, newest_count: int) -> int:
    """Print the rows that the flags ask for; the exit code says whether a file is damaged."""
    keeper = cluster.keeper_pid()
    damages: list[str] = []

    def is_running() -> bool:
        return cluster.keeper_pid() == keeper

    def on_damage(text: str) -> None:
        if is_running():  # at its end, `up` may remove the data directories
            damages.append(text)
            session.console.error(f"Error reading {text}")

    directories = {x.name: ReadOnlyDirectory(x.data_dir) for x in cluster.servers}
    with closing(SideBySide(directories, on_damage)) as logs:
        logs.begin(session.args.first_index, newest_count)
        printer = _Printer(session, list(directories), logs.last_index)
        printer.print(logs.take_rows())
        if session.args.follow:
            with suppress(KeyboardInterrupt):
                _follow(session, logs, printer, is_running)
    return EXIT_FAILED if damages else EXIT_OK


def _follow(
    session: Session,
    logs: SideBySide,
    printer: _Printer,
    is_running: Callable[[], bool],
) -> None:
    while is_running():
        session.console.check_reader()
        time.sleep(STEP_S)  # files give no notice of a change
        now_s = session.clock.monotonic_s()
        logs.read_on(now_s)
        printer.print(logs.take_rows(now_s))
    logs.read_on(session.clock.monotonic_s())
    printer.print(logs.take_rows())


class _Printer:
    """Prints log rows as they arrive, as a table or as lines of JSON.

    Later rows are not known yet, so the column widths are fixed at the start.
    """

    def __init__(self, session: Session, names: Sequence[str], last_index: int) -> None:
        self._console = session.console
        self._is_json = session.args.json
        first_index = session.args.first_index
        self._next_index = None if first_index is None else max(first_index, 1)
        headings = ["Index", "Term", *names]
        widest = [str(last_index), "", *(Word.COMPACTED for _ in names)]
        self._widths = [max(map(len, x)) for x in zip(headings, widest, strict=True)]
        self._room = LINE_WIDTH - sum(self._widths) - len(_GAP) * len(headings)
        self._command_width = min(COMMAND_WIDTH, self._room // 2)
        if not self._is_json:
            self._console.output(self._line(headings, "Command", "Events"))

    def print(self, rows: Iterable[Row]) -> None:
        """Print the rows in batches: one write per line would double the time for a long log."""
        lines: list[str] = []
        try:
            for row in rows:
                is_behind_gap = row.index > (self._next_index or row.index)
                if is_behind_gap or row.left_out_before or len(lines) == LINES_AT_ONCE:
                    self._write(lines)
                if row.left_out_before:
                    self._tell_left_out(row.left_out_before)
                elif is_behind_gap:
                    self._console.error(
                        f"Warning: no server has the entries {self._next_index} to "
                        f"{row.index - 1} any more: they were compacted"
                    )
                self._next_index = max(self._next_index or 0, row.index + 1)
                lines.append(_as_json(row) if self._is_json else self._as_line(row))
        finally:
            self._write(lines)

    def _tell_left_out(self, left_out: LeftOut) -> None:
        count, index = left_out
        if count == 1:
            line = f"(1 row is left out here; -from {index} shows it)"
        else:
            line = f"({count} rows are left out here; -from {index} shows them)"
        if self._is_json:
            self._console.error(line)
        else:
            self._console.output(line)

    def _write(self, lines: list[str]) -> None:
        if text := "\n".join(lines):
            lines.clear()
            self._console.output(text)

    def _as_line(self, row: Row) -> str:
        cells = [str(row.index), str(row.term), *row.servers.values()]
        events = _events_cell(row)
        width = self._room - min(len(events), EVENTS_WIDTH_MIN) - len(_GAP)
        return self._line(cells, _command_cell(row, width), events)

    def _line(self, cells: Sequence[str], command: str, events: str) -> str:
        start = _GAP.join(map(str.ljust, cells, self._widths, strict=False))
        line = _GAP.join([start, padded(command, self._command_width), events])
        return fitted(line.rstrip(), LINE_WIDTH)


def _command_cell(row: Row, width: int) -> str:
    """Return the cell of the Command column.

    It has the command's type, the first record that the command is about, the number of further
    records, and the word from `_asked`. Only the type and the record's name are cut to fit.
    """
    cell = "unknown" if row.body is None else command_type(row.body)
    if row.subjects:
        cell += f" {on_one_line(row.subjects[0])}"
    count = f" +{len(row.subjects) - 1}" if len(row.subjects) > 1 else ""
    asked = f" {on_one_line(word)}" if (word := _asked(row.body)) else ""
    # With five servers there is little room. Then the events are cut, rather than a name of
    # ordinary length.
    width = max(width - len(asked), min(width, COMMAND_WIDTH))
    return fitted(cell, width - len(count)) + count + asked


def _asked(body: Body | None) -> str:
    """Return a word that tells opposite commands of one type apart, such as `start` or `cancel`.

    For the entry that a new leader appends, return the leader's id. Otherwise return "".
    """
    if isinstance(body, Noop) and body.origin is not None:
        # Any server may propose a barrier, which is a `Noop` too, so its origin need not be the
        # leader.
        return body.origin.server_id if body.origin.boot_id == ELECTION_BOOT_ID else ""
    if not isinstance(body, Envelope):
        return ""
    word = ""
    match command := body.command:
        case commands.SetEligibility():
            word = command.eligibility
        case commands.SetDrain():
            word = "cancel" if command.strategy is None else "start"
        case commands.SetHold() if command.drain is not None:
            word = "drain"
        case commands.UpdateNodeStatus():
            word = command.status
        case commands.ReportExternalNodes():
            word = NodeStatus.DOWN if command.is_down else NodeStatus.READY
        case commands.SuspectNodes() if not command.keys:
            word = "heard"
        case _:
            pass
    return word


def _events_cell(row: Row) -> str:
    """Return the cell of the Events column: the row's note, then each kind of event once.

    The note comes first, because the end of a long line is cut.
    """
    kinds = [type(event).__name__.removesuffix("Event") for event in row.events]
    if len(kinds) > 1:
        kinds = [
            name if n == 1 else f"{n} {name}" for name, n in Counter(kinds).items()
        ]
    note = f"({on_one_line(row.note)}) " if row.note else ""
    return note + ", ".join(kinds)


def _as_json(row: Row) -> str:
    line = {
        "Index": row.index,
        "Term": row.term,
        "Command": None if row.body is None else readable_command(row.body),
        "Subjects": row.subjects,
        "Events": redacted(row.events),
        "Note": row.note,
        "Servers": row.servers,
    }
    return encode_json(line).decode()
