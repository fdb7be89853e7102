"""Reads the sheets of an `.xlsx` file as rows of the texts that a spreadsheet shows.

openpyxl is slow to import, so import this module only for such a file.
"""

import io
import re
import warnings
import zipfile
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from itertools import islice
from operator import attrgetter
from typing import Any, Final

from openpyxl.cell.read_only import ReadOnlyCell
from openpyxl.cell.text import Text
from openpyxl.reader.excel import ExcelReader
from openpyxl.styles.stylesheet import apply_stylesheet
from openpyxl.utils.cell import range_boundaries
from openpyxl.worksheet._reader import FORMULA_TAG, VALUE_TAG, WorkSheetParser
from openpyxl.xml.constants import SHARED_STRINGS
from openpyxl.xml.functions import iterparse

from nodestate.errors import TextError
from nodestate.inventory.machines import UNPACKED_BYTES_MAX, MachineList, some_of
from nodestate.inventory.sheets import Row, check_size, without_empty
from nodestate.inventory.workbook_cells import is_understood, shown_text

_UNCALCULATED: Final = "#UNCALCULATED!"
"""Stands for a formula's result that is not known, and is then treated like `#REF!`."""
_OPEN_AND_SAVE: Final = "open the file in a spreadsheet, and save it"
_CALCULATES_ON_LOAD: Final = re.compile(rb"""fullCalcOnLoad=["'](1|true)""")
_PREFIX: Final = re.compile(rb"<(\w+:|)sheetData")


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


class _SheetParser(WorkSheetParser):  # type: ignore[misc]  # openpyxl has no types
    """openpyxl's parser of a sheet, extended to say which values are the results of formulas."""

    def parse_cell(self, element: Any) -> tuple[dict[str, Any], bool]:
        fields = super().parse_cell(element)
        # openpyxl gives `None` both for no result, and for an empty text as the result.
        if fields["data_type"] == "str" and element.findtext(VALUE_TAG) == "":
            fields["value"] = ""
        return fields, element.find(FORMULA_TAG) is not None


class Workbook:
    """An open workbook. Each method raises `TextError` for a damaged file."""

    def __init__(self, content: bytes) -> None:
        with _reading():
            # The declared sizes can be trusted: `zipfile` unpacks no more of a part than its
            # `file_size`.
            parts = zipfile.ZipFile(io.BytesIO(content)).infolist()
            if sum(part.file_size for part in parts) > UNPACKED_BYTES_MAX:
                raise TextError(
                    f"unpacks to more than {UNPACKED_BYTES_MAX} bytes (UNPACKED_BYTES_MAX)"
                )
            # Avoid `reader.read()`, which may parse whole sheets before their sizes are checked.
            reader = ExcelReader(io.BytesIO(content), keep_links=False)
            reader.read_manifest()
            reader.read_workbook()
            apply_stylesheet(reader.archive, reader.wb)
            self._sheets = {
                sheet.name: (sheet.state, relation.target)
                for sheet, relation in reader.parser.find_sheets()
                if relation.target in reader.valid_files
                and "chartsheet" not in relation.Type
            }
            # Look for `fullCalcOnLoad` in the XML: openpyxl would say that every workbook has this
            # flag.
            settings = reader.archive.read(reader.parser.workbook_part_name)
            self._was_never_calculated = (
                _CALCULATES_ON_LOAD.search(settings) is not None
            )
        self._reader = reader
        self._sources: dict[str, bytes] = {}
        self.titles: list[str] = [*self._sheets]

    def is_hidden(self, title: str) -> bool:
        return bool(self._sheets[title][0] != "visible")

    def first_rows(self, title: str, count: int) -> list[Row]:
        with _reading():
            rows = self._rows(self._parser(title), _Doubts())
            return [*islice(without_empty(rows), count)]

    def rows(self, title: str, told: MachineList) -> list[Row]:
        """Return all rows of a sheet, padded to equal length as in a CSV saved by a spreadsheet."""
        with _reading():
            parser = self._parser(title)
            doubts = _Doubts()
            rows = [*without_empty(self._rows(parser, doubts))]
            doubts.tell(told)
            width = max((len(row.cells) for row in rows), default=0)
            check_size(0, 0, width * len(rows))
            for row in rows:
                row.cells.extend([""] * (width - len(row.cells)))
            filled_count = 0
            for merged in parser.merged_cells.mergeCell if parser.merged_cells else ():
                filled_count += _fill_down(rows, merged.ref)
                check_size(0, 0, filled_count)
            return rows

    @cached_property
    def _strings(self) -> list[str]:
        """Read the shared strings with their escapes intact; openpyxl would partly undo them."""
        part = self._reader.package.find(SHARED_STRINGS)
        if part is None:
            return []
        strings = []
        with self._reader.archive.open(part.PartName[1:]) as source:
            for _, element in iterparse(source):
                if element.tag.endswith("}si"):
                    strings.append(Text.from_tree(element).content)
                    element.clear()
                    check_size(0, 0, len(strings))
        return strings

    def _parser(self, title: str) -> Any:
        if title not in self._sources:
            self._sources[title] = _checked(
                self._reader.archive.read(self._sheets[title][1])
            )
        book = self._reader.wb
        return _SheetParser(
            io.BytesIO(self._sources[title]),
            self._strings,
            data_only=True,
            epoch=book.epoch,
            date_formats=book._date_formats,  # noqa: SLF001  as openpyxl's own sheets do
            timedelta_formats=book._timedelta_formats,  # noqa: SLF001  likewise
        )

    def _rows(self, parser: Any, doubts: _Doubts) -> Iterator[Row]:
        # openpyxl's cells look up their format through a sheet, so give them an empty one.
        sheet = self._reader.wb.create_sheet()
        last_line = 0
        for line, parsed in parser.parse():
            texts = {}
            for fields, is_formula in parsed:
                cell = ReadOnlyCell(sheet, **fields)
                if text := self._text_of(cell, doubts, is_formula=is_formula):
                    texts[cell.column] = text
            cells = [texts.get(n, "") for n in range(1, max(texts, default=0) + 1)]
            yield Row(line, cells, is_after_gap=line > last_line + 1, is_whole=True)
            last_line = line

    def _text_of(self, cell: Any, doubts: _Doubts, *, is_formula: bool) -> str:
        value = cell.value
        if is_formula and value is None and cell.data_type == "n":
            doubts.valueless.append(cell.coordinate)
        elif is_formula and (
            value is None
            or (self._was_never_calculated and value is not False and not value)
        ):
            # Libraries that do not calculate a formula write 0 as its result.
            doubts.uncalculated.append(cell.coordinate)
            return _UNCALCULATED
        number_format = cell.number_format or ""
        if not is_understood(value, number_format):
            doubts.unformatted.append(cell.coordinate)
        return shown_text(value, number_format)


class _Doubts:
    """Collects the cells, such as `B7`, whose text in a spreadsheet may differ from ours."""

    def __init__(self) -> None:
        self.valueless: list[str] = []
        self.uncalculated: list[str] = []
        self.unformatted: list[str] = []

    def tell(self, told: MachineList) -> None:
        if self.valueless:
            raise TextError(
                f"the formula in {self.valueless[0]} has no value yet: {_OPEN_AND_SAVE}"
            )
        if self.uncalculated:
            told.warn(
                f"the formula in {some_of(self.uncalculated)} has no value yet: {_OPEN_AND_SAVE}"
            )
        if self.unformatted:
            told.warn(
                f"the format of {some_of(self.unformatted)} is not understood, so the bare value "
                "is taken; a CSV file has what the spreadsheet shows"
            )


def _checked(source: bytes) -> bytes:
    """Return a sheet's XML without its empty cells and rows; refuse one that is over a limit.

    openpyxl needs 400 bytes for each cell of a row, and seconds for a million empty rows.
    """
    found = _PREFIX.search(source)
    prefix = found[1] if found else b""
    cell = prefix + b"c"
    row = prefix + b"row"
    rows_end = max(source.rfind(b"</%bsheetData>" % prefix), 0)
    last_value = max(
        source.rfind(b"<" + prefix + tag, 0, rows_end) for tag in (b"v", b"is", b"f")
    )
    filled_end = source.find(b"<" + row, max(last_value, 0), rows_end)
    if filled_end > 0:
        source = source[:filled_end] + source[rows_end:]
    for tag in cell, row:
        # An element without its position `r` must stay, or it would shift the next ones.
        empty = rb'<%b(?=[^<>]*? r=")\s[^<>]*+(?:(?<=/)>|>\s*</%b>)\s*' % (tag, tag)
        source = re.sub(b"%b(?:%b)*+" % (empty, empty), b"", source)
    starts = [b"<%b%b" % (cell, end) for end in (b" ", b">", b"/")]
    check_size(source.count(b"</%b>" % row), 0, sum(map(source.count, starts)))
    begin = 0
    for end in re.finditer(rb"</%b>" % row, source):
        check_size(0, sum(source.count(one, begin, end.end()) for one in starts), 0)
        begin = end.end()
    return source


def _fill_down(rows: list[Row], merged: str) -> int:
    """Copy a merged cell's value into each of its rows, and return how many rows that is."""
    column, top, _, bottom = range_boundaries(merged)
    start = bisect_left(rows, top, key=attrgetter("line"))
    end = bisect_left(rows, bottom + 1, key=attrgetter("line"))
    for position in range(start + 1, end):
        row = rows[position]
        if column <= len(row.cells):
            row.cells[column - 1] = rows[start].cells[column - 1]
            rows[position] = row._replace(merged=(*row.merged, column - 1))
    return end - start
