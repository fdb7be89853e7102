"""The sheets of an `.xlsx` file, as rows of the texts that a spreadsheet shows.

openpyxl is slow to import, so import this module only for such a file.
"""

import io
import re
import warnings
import zipfile
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from itertools import islice
from operator import attrgetter
from typing import Any, Final

from openpyxl.reader.excel import ExcelReader
from openpyxl.utils.cell import range_boundaries
from openpyxl.utils.escape import unescape

from nodestate.errors import TextError
from nodestate.inventory.machines import UNPACKED_BYTES_MAX
from nodestate.inventory.sheets import Row, check_size, without_empty

# openpyxl tells of these two only if it keeps a whole sheet in memory, at 400 bytes a cell.
_MERGED: Final = re.compile(rb'mergeCell ref="([A-Z]+\d+:[A-Z]+\d+)"')
_UNCOMPUTED: Final = re.compile(
    rb'<c r="(\w+)"(?: s="\d+")?(?: t="n")?><f>[^<]*</f>(?:<v ?/>|<v></v>)?</c>'
)
_DIGITS: Final = re.compile(r"(0+)(?:\.(0+))?(%?)")
"""The formats of numbers that change which digits are shown."""


@contextmanager
def _reading() -> Iterator[None]:
    try:
        # openpyxl warns of styles and extensions that it could not save again.
        with warnings.catch_warnings(action="ignore"):
            yield
    except TextError:
        raise
    except (
        Exception
    ) as error:  # for a damaged file, openpyxl raises errors of any class
        raise TextError(
            "is damaged, or no .xlsx workbook: save it as .xlsx or CSV"
        ) from error


class Workbook:
    """An open workbook. Each method raises `TextError` for a damaged file."""

    def __init__(self, content: bytes) -> None:
        with _reading():
            # `zipfile` unpacks no more of a part than this size.
            parts = zipfile.ZipFile(io.BytesIO(content)).infolist()
            if sum(part.file_size for part in parts) > UNPACKED_BYTES_MAX:
                raise TextError(
                    f"unpacks to more than {UNPACKED_BYTES_MAX} bytes (UNPACKED_BYTES_MAX)"
                )
            self._reader = ExcelReader(
                io.BytesIO(content), read_only=True, data_only=True, keep_links=False
            )
            self._reader.read()
            found = self._reader.parser.find_sheets()
            self._paths = {sheet.name: relation.target for sheet, relation in found}
        self._sheets = {one.title: one for one in self._reader.wb.worksheets}
        self.titles: list[str] = [*self._sheets]

    def is_hidden(self, title: str) -> bool:
        return bool(self._sheets[title].sheet_state != "visible")

    def first_rows(self, title: str, count: int) -> list[Row]:
        with _reading():
            return [*islice(self._rows(title), count)]

    def rows(self, title: str) -> list[Row]:
        """Return all rows of a sheet, equally long as in the CSV that a spreadsheet saves."""
        with _reading():
            source = self._reader.archive.read(self._paths[title])
            if found := _UNCOMPUTED.search(source):
                raise TextError(
                    f"the formula in {found[1].decode()} has no value yet: "
                    "open the file in a spreadsheet, and save it"
                )
            rows = [*self._rows(title)]
            width = max((len(row.cells) for row in rows), default=0)
            check_size(0, 0, width * len(rows))
            for row in rows:
                row.cells.extend([""] * (width - len(row.cells)))
            filled_count = 0
            for merged in _MERGED.finditer(source):
                filled_count += _fill_down(rows, merged[1].decode())
                check_size(0, 0, filled_count)
            return rows

    def _rows(self, title: str) -> Iterator[Row]:
        sheet = self._sheets[title]
        sheet.reset_dimensions()  # some programs write a wrong size, which would cut rows off
        texts = ([*map(_shown, cells)] for cells in sheet.iter_rows())
        return without_empty(Row(*one) for one in enumerate(texts, 1))


def _fill_down(rows: list[Row], merged: str) -> int:
    """Give a merged cell's value to each of its rows, and return how many those are."""
    column, top, _, bottom = range_boundaries(merged)
    start = bisect_left(rows, top, key=attrgetter("line"))
    spanned = rows[start : bisect_left(rows, bottom + 1, key=attrgetter("line"))]
    for row in spanned:
        if column <= len(row.cells):
            row.cells[column - 1] = spanned[0].cells[column - 1]
    return len(spanned)


def _shown(cell: Any) -> str:
    value = cell.value
    match value:
        case None:
            return ""
        case str():
            text: str = unescape(value)
            return text.encode(errors="replace").decode()
        case bool():
            return str(value).upper()
        case int() | float():
            return _shown_number(value, cell.number_format or "")
        case datetime():
            return value.isoformat(" ", "seconds").removesuffix(" 00:00:00")
        case _:
            return str(value)


def _shown_number(value: float, number_format: str) -> str:
    """Keep the zeros that only the format has, as in the asset tag 00042 or the version 22.10."""
    digits = _DIGITS.fullmatch(number_format)
    if digits is None:
        return str(value) if isinstance(value, int) else f"{value:.15g}"
    whole, decimals, percent = digits.groups("")
    return format(value, f"0{len(whole)}.{len(decimals)}{percent or 'f'}")
