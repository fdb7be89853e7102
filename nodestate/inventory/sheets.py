"""Decodes a text file as people save it, and splits it into rows of cells."""

import codecs
import csv
import re
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from nodestate.errors import TextError
from nodestate.inventory.cells import ERROR_VALUE, trimmed
from nodestate.inventory.machines import (
    CELLS_MAX,
    COLUMNS_MAX,
    LINE_CHARACTERS_MAX,
    ROWS_MAX,
)
from nodestate.texts import BYTE_ORDER_MARK, is_utf16

SEPARATORS: Final = ",;\t|"
SPACES: Final = " "
"""Used as a separator, this stands for any run of spaces and tabs."""
WINDOWS: Final = "Windows-1252"
STRAY_QUOTES_MAX: Final = 100
"""The limit on lines with an unclosed quote: each may cost a pass over the rest of the file."""

_OTHER_ALPHABET: Final = re.compile(rb"[\x80-\xff]{4}|[\x81\x8d\x8f\x90\x9d]")
"""Matches bytes that are not text in Windows-1252: no Western word has four accented letters in a
row, and that encoding lacks the five listed bytes."""
_LINE: Final = re.compile(r"[^\r\n]*+(?:\r\n?|\n)|[^\r\n]+")
_IPV4: Final = re.compile(r"\d{1,3}(\.\d{1,3}){3}")
_OPEN_QUOTE: Final = "a quote opens a cell, and none closes it"
_RULE: Final = re.compile(r"[-=+:| ]*")


class Swallowed(NamedTuple):
    """The lines of a multi-line CSV row that look as if they were meant as separate rows.

    Two stray quotes, such as ditto marks, are valid CSV for one cell of several lines. The lines
    are still read as one row, since a line of an exported note must not become a machine.
    """

    lines: list[str]
    separator: str

    def column(self, position: int) -> Iterator[str]:
        """Yield the cell at `position` in each line, as if each line were a row.

        Only one line is split at a time, because `CELLS_MAX` does not count these cells.
        """
        for line in self.lines:
            cells = line.replace('"', "").split(self.separator, position + 1)
            if position < len(cells):
                yield trimmed(cells[position])


class Row(NamedTuple):
    """A row that is not empty, with the number of its first line."""

    line: int
    cells: list[str]
    is_after_gap: bool = False
    error: str = ""
    merged: tuple[int, ...] = ()
    """The positions of a workbook's cells that are merged with the row above."""
    swallowed: Swallowed | None = None

    @property
    def filled(self) -> list[str]:
        """Return the cells that are not empty, trimmed."""
        return [*filter(None, map(trimmed, self.cells))]

    def without_comment(self) -> "Row":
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


def decoded(content: bytes) -> tuple[str, str]:
    """Return the text of a file, and its encoding."""
    encoding = "UTF-8"
    if content.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        encoding = "UTF-32"
    elif is_utf16(content):
        encoding = "UTF-16BE" if content[0] in {0, 0xFE} else "UTF-16LE"
    try:
        return content.decode(encoding).lstrip(BYTE_ORDER_MARK), encoding
    except UnicodeDecodeError as error:
        # Nearly any bytes pass for Windows-1252, and would give wrong names without an error.
        has_some_utf8 = not content.decode(errors="ignore").isascii()
        if encoding != "UTF-8" or has_some_utf8 or _OTHER_ALPHABET.search(content):
            line = content.count(b"\n", 0, error.start) + 1
            raise TextError(
                f"line {line}: is not {encoding}, and the file is not {WINDOWS}: "
                "save it as UTF-8"
            ) from None
    return content.decode(WINDOWS), WINDOWS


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
        words = (line.split(maxsplit=COLUMNS_MAX) for line in lines)
        return without_empty(Row(*one) for one in enumerate(words, 1))
    return without_empty(_csv_rows(lines, separator))


def _csv_rows(lines: list[str], separator: str) -> Iterator[Row]:
    skipped = 0
    for _ in range(STRAY_QUOTES_MAX):
        reader = csv.reader(
            lines[skipped:], delimiter=separator, skipinitialspace=True, strict=True
        )
        while True:
            line = skipped + reader.line_num + 1
            try:
                cells = next(reader)
            except StopIteration:
                return
            except csv.Error:
                if skipped + reader.line_num > line:
                    break
                yield _loosely_quoted(line, lines[line - 1], separator)
            else:
                spanned = lines[line - 1 : skipped + reader.line_num]
                yield Row(line, cells, swallowed=_swallowed(spanned, cells, separator))
        last = lines[skipped + reader.line_num - 1]
        if re.match(rf'[^"]*[^"{separator} ]" +([{separator}\r\n]|$)', last):
            # The cell does end here, so its lines are no rows.
            raise TextError(
                f"line {line}: a quoted cell of several lines has a space behind it"
            )
        yield _with_stray_quote(lines, line, separator)
        skipped = line
    raise TextError(
        f"has {STRAY_QUOTES_MAX} or more lines in which {_OPEN_QUOTE} (STRAY_QUOTES_MAX)"
    )


def _swallowed(
    spanned: list[str], cells: list[str], separator: str
) -> Swallowed | None:
    """Return a row's lines as `Swallowed` if a line after the first has cells for a whole row."""
    for line in spanned[1:]:
        if line.count(separator) >= max(len(cells) - 1, 1):
            return Swallowed(spanned, separator)
    return None


def _with_stray_quote(lines: list[str], line: int, separator: str) -> Row:
    """Read a line with an unclosed quote as a row of its own.

    Raises `TextError` if the line is not valid alone, and the next line may be the rest of the open
    cell.
    """
    text = lines[line - 1]
    row = _loosely_quoted(line, text, separator)
    if not row.error:
        return row
    following = next(filter(str.strip, lines[line:]), text)
    counts = {one.count(separator) for one in (lines[0], text)}
    has_address = any(
        _IPV4.fullmatch(x.strip(' "\r\n')) for x in following.split(separator)
    )
    if following.count(separator) not in counts and not has_address:
        raise TextError(f"line {line}: {_OPEN_QUOTE}")
    return row._replace(error=_OPEN_QUOTE)


def _loosely_quoted(line: int, text: str, separator: str) -> Row:
    """Parse a line that was not valid CSV, tolerating misplaced spaces around quotes.

    Spaces may follow a closing quote, or come before a stray quote. If the line still does not
    parse, the row has an `error`.
    """
    tight = re.sub(rf'" +(?=[{separator}\r\n]|$)', '"', text)
    reader = csv.reader(
        [tight], delimiter=separator, skipinitialspace=True, strict=True
    )
    try:
        return Row(line, next(reader))
    except csv.Error as error:
        if text.count('"') % 2:
            with suppress(csv.Error):
                return Row(
                    line, next(csv.reader([text], delimiter=separator, strict=True))
                )
        return Row(line, [], error=f"it is not valid CSV: {error}")


def without_empty(rows: Iterable[Row]) -> Iterator[Row]:
    """Skip empty rows and rules such as `-----`; raise `TextError` if the sheet is over a limit."""
    cell_count = 0
    is_after_gap = False
    for row in rows:
        text = trimmed("".join(row.cells))
        if row.error or not _RULE.fullmatch(text):
            cell_count += len(row.cells)
            check_size(row.line, len(row.cells), cell_count)
            yield row._replace(is_after_gap=True) if is_after_gap else row
        is_after_gap = not text and not row.error


def check_size(rows: int, columns: int, cells: int) -> None:
    if rows > ROWS_MAX:
        raise TextError(f"has more than {ROWS_MAX} rows (ROWS_MAX)")
    if columns > COLUMNS_MAX:
        raise TextError(f"has more than {COLUMNS_MAX} columns (COLUMNS_MAX)")
    if cells > CELLS_MAX:
        raise TextError(f"has more than {CELLS_MAX} cells (CELLS_MAX)")
