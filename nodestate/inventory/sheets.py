"""Splits a text, as people save it, into rows of cells."""

import csv
import re
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from nodestate.errors import TextError
from nodestate.inventory.cells import ERROR_VALUE, trimmed
from nodestate.inventory.machines import (
    CELLS_MAX,
    COLUMNS_MAX,
    LINE_CHARACTERS_MAX,
    ROWS_MAX,
)

SEPARATORS: Final = ",;\t|"
LINE_ENDS: Final = ("\n", "\r")
SPACES: Final = " "
"""Used as a separator, this stands for any run of spaces and tabs."""

_LINE: Final = re.compile(r"[^\r\n]*+(?:\r\n?|\n)|[^\r\n]+")
_IPV4: Final = re.compile(r"\d{1,3}(\.\d{1,3}){3}")
_RULE: Final = re.compile(r"[-=+:| ]*")


class Row(NamedTuple):
    """A row that is not empty, with the number of its first line."""

    line: int
    cells: list[str]
    is_after_gap: bool = False
    error: str = ""
    merged: tuple[int, ...] = ()
    """The positions of a workbook's cells that are merged with the row above."""
    is_whole: bool = False
    """The cells that the row lacks at its end are empty, and not missing, as in a workbook."""
    inner_width: int = 0
    """If a quoted cell spans lines: the most cells that a later line would have as a row."""

    @property
    def filled(self) -> list[str]:
        """Return the cells that are not empty, trimmed."""
        return [*filter(None, map(trimmed, self.cells))]

    def without_comment(self) -> Row:
        for position, cell in enumerate(self.cells):
            found = re.search(r"(^|\s)#", cell)
            if found is None or ERROR_VALUE.fullmatch(cell):
                continue
            following = "".join(self.cells[position + 1 : position + 2]).strip()
            is_numbered = found.start() and cell[found.end() :].isdigit()  # `PC #1`
            if not (is_numbered and _IPV4.fullmatch(following)):
                return self._replace(
                    cells=[*self.cells[:position], cell[: found.start()]]
                )
        return self


def lines_of(text: str) -> list[str]:
    """Return the lines with their ends. `str.splitlines` would also cut at a form feed."""
    check_size(max(text.count("\n"), text.count("\r")), 0, 0)
    lines: list[str] = _LINE.findall(text)
    longest = max(lines, key=len, default="")
    if len(longest) > LINE_CHARACTERS_MAX:
        check_size(0, max(map(longest.count, SEPARATORS)), 0)
        raise TextError(
            f"has a line of more than {LINE_CHARACTERS_MAX} characters (LINE_CHARACTERS_MAX)"
        )
    return lines


def all_rows_of(lines: list[str], separator: str) -> list[Row]:
    if sum(line.count(separator) + 1 for line in lines) > CELLS_MAX:
        # Count first, and keep nothing: that many cells take most of a gigabyte.
        deque(rows_of(lines, separator), maxlen=0)
    return [*rows_of(lines, separator)]


def rows_of(lines: list[str], separator: str) -> Iterator[Row]:
    if separator == SPACES:
        # Spaces cannot show an empty cell, so only a missing line end tells of a cut.
        return without_empty(
            Row(
                number,
                line.split(maxsplit=COLUMNS_MAX),
                is_whole=line.endswith(LINE_ENDS),
            )
            for number, line in enumerate(lines, 1)
        )
    return without_empty(_csv_rows(lines, separator))


def _csv_rows(lines: list[str], separator: str) -> Iterator[Row]:
    reader = csv.reader(lines, delimiter=separator, skipinitialspace=True, strict=True)
    line, is_spaced = 1, False
    try:
        for cells in reader:
            unquoted, _, _ = lines[line - 1].partition('"')
            is_spaced = is_spaced or f"{separator} " in unquoted
            width = 0
            if reader.line_num > line:
                width = _inner_width(cells, separator, is_spaced=is_spaced)
            yield Row(line, cells, inner_width=width)
            line = reader.line_num + 1
    except csv.Error as error:
        raise TextError(
            f"line {line}: is not valid CSV ({error}): look for a quote that is not closed, "
            "or that has a space or text behind it"
        ) from None


def _inner_width(cells: list[str], separator: str, *, is_spaced: bool) -> int:
    """Return `Row.inner_width`. `is_spaced` says that the rows have spaces behind separators."""

    def width_of(line: str) -> int:
        # In a note, a space follows each comma, as in "Berlin, Germany".
        is_note = not (is_spaced or _IPV4.search(line))
        punctuation = line.count(f"{separator} ") if is_note else 0
        return line.count(separator) - punctuation + 1

    widths: list[int] = []
    for position, cell in enumerate(cells):
        _, *later = re.split(r"[\r\n]", cell)
        if later:
            widths += map(width_of, later)
            # The cell's last line goes on with the rest of the row.
            widths[-1] += len(cells) - position - 1
    return max(widths, default=0)


def without_empty(rows: Iterable[Row]) -> Iterator[Row]:
    """Skip empty rows and rules such as `-----`; raise `TextError` if the sheet is over a limit."""
    cell_count = 0
    is_after_gap = False
    for row in rows:
        text = trimmed("".join(row.cells))
        if not _RULE.fullmatch(text):
            cell_count += len(row.cells)
            check_size(row.line, len(row.cells), cell_count)
            yield row._replace(is_after_gap=True) if is_after_gap else row
        is_after_gap = not text


def check_size(rows: int, columns: int, cells: int) -> None:
    if rows > ROWS_MAX:
        raise TextError(f"has more than {ROWS_MAX} rows (ROWS_MAX)")
    if columns > COLUMNS_MAX:
        raise TextError(f"has more than {COLUMNS_MAX} columns (COLUMNS_MAX)")
    if cells > CELLS_MAX:
        raise TextError(f"has more than {CELLS_MAX} cells (CELLS_MAX)")
