"""Text as people save it, cut into rows of cells."""

import codecs
import csv
import io
import re
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from nodestate.errors import TextError
from nodestate.inventory.cells import trimmed
from nodestate.inventory.machines import CELLS_MAX, COLUMNS_MAX, ROWS_MAX
from nodestate.texts import BYTE_ORDER_MARK, is_utf16

SEPARATORS: Final = ",;\t|"
SPACES: Final = " "
"""As a separator: any run of spaces and tabs."""
WINDOWS: Final = "Windows-1252"

_OTHER_ALPHABET: Final = re.compile(rb"[\x80-\xff]{4}|[\x81\x8d\x8f\x90\x9d]")
"""No Western word has four accented letters in a row, and Windows-1252 lacks those five bytes."""
_RULE: Final = re.compile(r"[-=+:| ]*")


class Row(NamedTuple):
    """A row that is not empty, with the number of its first line."""

    line: int
    cells: list[str]
    is_after_gap: bool = False
    error: str = ""

    @property
    def filled(self) -> list[str]:
        """Return the cells that are not empty, trimmed."""
        return [*filter(None, map(trimmed, self.cells))]

    def without_comment(self) -> "Row":
        for position, cell in enumerate(self.cells):
            if found := re.search(r"(^|\s)#", cell):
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
    return io.StringIO(text, newline="").readlines()


def rows_of(lines: list[str], separator: str) -> Iterator[Row]:
    if separator == SPACES:
        words = (line.split(maxsplit=COLUMNS_MAX) for line in lines)
        return without_empty(Row(*one) for one in enumerate(words, 1))
    return without_empty(_csv_rows(lines, separator))


def _csv_rows(lines: list[str], separator: str) -> Iterator[Row]:
    reader = csv.reader(lines, delimiter=separator, skipinitialspace=True, strict=True)
    while reader.line_num < len(lines):
        line = reader.line_num + 1
        try:
            yield Row(line, next(reader))
        except csv.Error:
            if reader.line_num > line:
                # The next lines may be rows, or the rest of this row's cell.
                text = f"line {line}: a quote opens a cell, and none closes it"
                raise TextError(text) from None
            yield _loosely_quoted(line, lines[line - 1], separator)


def _loosely_quoted(line: int, text: str, separator: str) -> Row:
    """Read a line again that may only have spaces behind its closing quotes."""
    tight = re.sub(rf'" +(?=[{separator}\r\n]|$)', '"', text)
    reader = csv.reader(
        [tight], delimiter=separator, skipinitialspace=True, strict=True
    )
    try:
        return Row(line, next(reader))
    except csv.Error as error:
        return Row(line, [], error=f"it is not valid CSV: {error}")


def without_empty(rows: Iterable[Row]) -> Iterator[Row]:
    """Leave out empty rows and ruled lines, and refuse a sheet that is over a limit."""
    cell_count = 0
    is_after_gap = False
    for row in rows:
        cell_count += len(row.cells)
        check_size(row.line, len(row.cells), cell_count)
        text = trimmed("".join(row.cells))
        if row.error or not _RULE.fullmatch(text):
            yield row._replace(is_after_gap=True) if is_after_gap else row
        is_after_gap = not text and not row.error


def check_size(rows: int, columns: int, cells: int) -> None:
    if rows > ROWS_MAX:
        raise TextError(f"has more than {ROWS_MAX} rows (ROWS_MAX)")
    if columns > COLUMNS_MAX:
        raise TextError(f"has more than {COLUMNS_MAX} columns (COLUMNS_MAX)")
    if cells > CELLS_MAX:
        raise TextError(f"has more than {CELLS_MAX} cells (CELLS_MAX)")
