"""Reads a list of machines in any supported format, detected by content and not by file name."""

import re
from contextlib import suppress
from itertools import count, islice
from typing import Any, Final

import msgspec

from nodestate.errors import TextError
from nodestate.formats.texts import parse_json, text_of
from nodestate.inventory import ansible
from nodestate.inventory.guessing import Guess
from nodestate.inventory.headings import (
    TITLE_ROWS_MAX,
    Chosen,
    column_number,
    find_header,
    is_ip,
    listed,
    positions,
)
from nodestate.inventory.hosts_files import HostsFile, keep_one_line_of_each_name
from nodestate.inventory.machines import (
    ADDRESS,
    LIST_BYTES_MAX,
    NAME,
    Machine,
    MachineList,
)
from nodestate.inventory.sheets import (
    LINE_ENDS,
    SEPARATORS,
    SPACES,
    Row,
    all_rows_of,
    check_size,
    lines_of,
    rows_of,
)
from nodestate.inventory.tables import read_guessed, read_table
from nodestate.model.decoding import value_at
from nodestate.model.text import quoted
from nodestate.wire.external_nodes import is_address
lazy from nodestate.inventory.workbooks import Workbook

_ZIP: Final = b"PK\x03\x04"
_OLD_OFFICE: Final = b"\xd0\xcf\x11\xe0"
_JSON: Final = re.compile(r"""\s*(\{|/[/*]|\[\s*([]{["'/#]|$)|(null|true|false)\s*$)""")
"""Matches the start of JSON, even if the JSON is broken further on. `[web]` does not match: it
begins an INI file."""
_ANY_SEPARATOR: Final = re.compile(f"[{SEPARATORS}]")
_PARTS_MAX: Final = 8
_DECIMAL: Final = re.compile(r"-?\d+,\d+")
_HOSTS_COLUMNS: Final = {NAME: "2", ADDRESS: "1"}
_HOSTS_LINE: Final = re.compile(r"(\d+(\.\d+){3}|::1)(\t+[a-z0-9.-]+)*\t* +[a-z]")
"""Matches a line of a hosts file, which may mix tabs and spaces between address and names."""


def read_machines(
    content: bytes, chosen: Chosen, sheet: str = "", *, will_prune: bool = False
) -> MachineList:
    """Return the machines of a file, and remarks. `sheet` names the sheet to read in a workbook.

    Raises `TextError` if the file is ambiguous, over a limit, or not a list of machines.
    """
    if len(content) > LIST_BYTES_MAX:
        raise TextError(f"is larger than {LIST_BYTES_MAX} bytes (LIST_BYTES_MAX)")
    if content.startswith(_OLD_OFFICE):
        raise TextError(
            "is an .xls workbook, or has a password: save it as .xlsx or CSV"
        )
    told = MachineList(will_prune=will_prune)
    if content.startswith(_ZIP):
        read_table(_rows_of_workbook(content, chosen, sheet, told), chosen, told)
    elif sheet:
        raise TextError("is no workbook, so it takes no -sheet")
    else:
        _read_text(content, chosen, told)
    if not told.machines:
        raise TextError("has no machines")
    return told


def _read_text(content: bytes, chosen: Chosen, told: MachineList) -> None:
    text = text_of(content, 'save it as UTF-8; in Excel, as "CSV UTF-8" or .xlsx')
    if not text.strip():
        raise TextError("is empty")
    if not is_json(text):
        told.is_unended = not text.endswith(LINE_ENDS)
        lines = lines_of(text)
        hosts = HostsFile(lines)
        _read_lines(lines, hosts, chosen, told)
        if hosts.has_stock_line or hosts.has_the_form():
            keep_one_line_of_each_name(told)
        return
    if chosen:
        raise TextError("is JSON, so it takes no -column")
    document = parse_nodes(text)
    if ansible.is_inventory(document):
        ansible.read_inventory(document, told)
    else:
        read_nodes(document, told)


def _read_lines(
    lines: list[str], hosts: HostsFile, chosen: Chosen, told: MachineList
) -> None:
    separator = _separator(lines, chosen)
    if hosts.has_stock_line or (
        hosts.has_the_form() and not _has_headings(lines, separator, chosen)
    ):
        separator = _separator(hosts.lines, chosen)
        is_by_domain = chosen in ({}, _HOSTS_COLUMNS) and hosts.has_common_domain()
        is_table = separator == "\t" and hosts.may_have_cells()
        if hosts.has_stock_line or (is_by_domain and not is_table):
            _read_hosts_file(hosts, lines, chosen, told)
            return
        if chosen in ({}, _HOSTS_COLUMNS) and _joins_names(hosts.lines, separator):
            separator = SPACES
        if separator != "\t":  # between tabs, a cell may have a `#`
            lines = hosts.lines
    if separator == SPACES and not _has_headings(lines, separator, chosen):
        # The words of a comment are no headings.
        lines = ["" if re.match(r"\s*#+\s", line) else line for line in lines]
    read_table(all_rows_of(lines, separator), chosen, told)


def _read_hosts_file(
    hosts: HostsFile, commented: list[str], chosen: Chosen, told: MachineList
) -> None:
    hosts.leave_out_stock_lines(told)
    rows = all_rows_of(hosts.lines, SPACES)
    # Drop the aliases, so that they cause no warning about columns without headings. Under headings
    # such as `#ip name rack`, further words may be real columns, and are kept.
    if chosen == _HOSTS_COLUMNS and not _has_headings(commented, SPACES, chosen):
        rows = [row._replace(cells=row.cells[:2]) for row in rows]
    if chosen:
        read_table(rows, chosen, told)
    else:
        read_guessed(rows, Guess(name=1, address=0), told)


def _top(lines: list[str], separator: str) -> list[Row]:
    top: list[Row] = []
    with suppress(TextError):  # quotes make no sense with the wrong separator
        top.extend(islice(rows_of(lines, separator), TITLE_ROWS_MAX))
    return top


def _joins_names(lines: list[str], separator: str) -> bool:
    """Say whether the separator leaves address and name in one cell, in at least half the top rows.

    A second address or a remark such as `(old)` does not count as a name. Requiring half of the
    rows keeps one odd row from deciding.
    """
    cells = [row.filled[0].split() for row in _top(lines, separator) if row.filled]
    joined = [x for x in cells if len(x) > 1 and is_address(x[1]) and not is_ip(x[1])]
    return bool(joined) and 2 * len(joined) >= len(cells)


def _has_headings(lines: list[str], separator: str, chosen: Chosen) -> bool:
    """Say whether lines split at spaces or tabs have headings, such as `#ip name`.

    Unlike the words of a comment, headings stand above their columns.
    """
    if separator not in (SPACES, "\t"):
        return False
    header = find_header(_top(lines, separator), chosen)
    if header is None:
        return False
    is_by_heading = not column_number(chosen.get(NAME, ""))
    address = column_number(chosen.get(ADDRESS, "")) or 1
    return is_by_heading or positions(ADDRESS, header.row.cells, {}) == [address - 1]


def _separator(lines: list[str], chosen: Chosen) -> str:
    """Return the separator that gives the best headings, or else the one that splits most rows."""
    ranks = {}
    cut_counts = {}
    for separator in SEPARATORS:
        top = _top(lines, separator)
        cut = [row for row in top if len(row.without_comment().cells) > 1]
        cut_counts[separator] = len(cut)
        header = find_header(top, chosen)
        if header and len(header.row.filled) > 1:
            ranks[separator] = header.rank
    if ranks:
        return max(ranks, key=ranks.__getitem__)
    tied = [one for one in SEPARATORS if cut_counts[one] == max(cut_counts.values())]
    best = min(tied, key=lambda one: _misfit_counts(_top(lines, one), chosen))
    if best == "," and cut_counts[best] and _has_only_decimal_commas(lines):
        return SPACES
    if best == "\t" and _is_aligned_by_eye(lines, chosen):
        return SPACES
    has_columns = column_number(chosen.get(NAME, "")) and (
        set(chosen.values()) != {"1"} or (ADDRESS in chosen and _follows_ip(lines))
    )
    is_hosts_file = best == "\t" and any(map(_HOSTS_LINE.match, lines))
    # A name may contain spaces, so spaces separate only if the user's column numbers imply several
    # columns.
    return SPACES if has_columns and (is_hosts_file or not cut_counts[best]) else best


def _misfit_counts(rows: list[Row], chosen: Chosen) -> tuple[int, int]:
    """Count the signs that rows were cut at the wrong separator, such as `kiln;192.0.2.1;12`.

    The first count is of cells in which another separator joins an IP address to something else.
    The second is of cells with another separator, up to the column of names.
    """
    name_number = column_number(chosen.get(NAME, "")) or 1
    joined = uncut = 0
    for row in rows:
        for number, cell in enumerate(row.without_comment().cells, 1):
            parts = _ANY_SEPARATOR.split(cell.strip(), maxsplit=_PARTS_MAX)
            if len(parts) > 1 and not _DECIMAL.fullmatch(cell.strip()):
                joined += len({is_ip(one.strip()) for one in parts}) > 1
                uncut += number <= name_number
    return joined, uncut


def _has_only_decimal_commas(lines: list[str]) -> bool:
    """Say whether each line has an IP address between spaces, and commas only as in `12,50`."""
    rows = (row.without_comment().filled for row in _top(lines, SPACES))
    return all(
        any(map(is_ip, words)) and all(_DECIMAL.fullmatch(x) for x in words if "," in x)
        for words in rows
        if words
    )


def _is_aligned_by_eye(lines: list[str], chosen: Chosen) -> bool:
    """Say whether tabs only pad the lines, so that any run of spaces and tabs is one separator.

    That is so if the IP addresses are in one column when the lines are split at such runs, but not
    when they are split at each tab.
    """

    def layout(separator: str) -> tuple[set[int], set[str]]:
        """Return the rows' widths, and the column numbers of each row's first IP address."""
        rows = [x for x in map(Row.without_comment, _top(lines, separator)) if x.filled]
        numbers = {
            next((str(n) for n, x in enumerate(row.cells, 1) if is_ip(x.strip())), "")
            for row in rows
        }
        return {
            len(x.filled if separator == SPACES else x.cells) for x in rows
        }, numbers

    tab_widths, tab_numbers = layout("\t")
    widths, numbers = layout(SPACES)
    if chosen and numbers != {chosen.get(ADDRESS)}:
        return False
    is_ragged = len(tab_widths) > 1 and len(tab_numbers) > 1
    return is_ragged and len(widths) == len(numbers) == 1


def _follows_ip(lines: list[str]) -> bool:
    """Say whether most lines begin with an IP address and have more words after it."""
    top = [
        words for row in _top(lines, SPACES) if (words := row.without_comment().filled)
    ]
    return 2 * len([x for x in top if len(x) > 1 and is_ip(x[0])]) > len(top)


def _rows_of_workbook(
    content: bytes, chosen: Chosen, sheet: str, told: MachineList
) -> list[Row]:
    book = Workbook(content)
    if sheet:
        if sheet not in book.titles:
            raise TextError(f"has no sheet {quoted(sheet)}, but {listed(book.titles)}")
        return book.rows(sheet, told)
    tops = {title: book.first_rows(title, TITLE_ROWS_MAX) for title in book.titles}
    filled = [title for title, top in tops.items() if top]
    shown = [title for title in filled if not book.is_hidden(title)]
    tables = [title for title in shown if find_header(tops[title], chosen)] or shown
    if not tables:
        raise TextError("is empty")
    if len(tables) > 1:
        raise TextError(f"has the sheets {listed(tables)}: choose one with -sheet")
    if others := [title for title in filled if title not in tables]:
        told.warn(f"only the sheet {listed(tables)} is read, and not {listed(others)}")
    return book.rows(tables[0], told)


# Nodes in JSON


def is_json(text: str) -> bool:
    return _JSON.match(text) is not None


def parse_nodes(text: str) -> Any:
    """Parse one JSON document, or a sequence of objects as `jq '.[]'` writes them."""
    _check_node_count(text)
    try:
        return parse_json(text)
    except TextError as error:
        try:
            return msgspec.json.Decoder(dict).decode_lines(text)
        except msgspec.DecodeError, RecursionError:
            raise error from None


def _check_node_count(text: str) -> None:
    """Raise `TextError` if the JSON has too many nodes.

    The nodes are counted without keeping their keys, which would take twenty times the text's
    memory.
    """

    class Counted(msgspec.Struct):
        def __post_init__(self) -> None:
            check_size(next(numbers), 0, 0)

    class Body(Counted):
        nodes: list[Counted] = msgspec.field(name="Nodes", default_factory=list)
        lower_nodes: list[Counted] = msgspec.field(name="nodes", default_factory=list)

    numbers = count(1)
    # Any other error in the text is reported later, with a better message.
    with suppress(msgspec.DecodeError, UnicodeError, RecursionError):
        msgspec.json.Decoder(list[Counted] | Body).decode_lines(text)


def read_nodes(document: Any, told: MachineList) -> None:
    """Add a node, a list of nodes, or the nodes of a request's body to `told`."""
    if isinstance(document, dict):
        wrapped = (value_at(document, "Node"), value_at(document, "Nodes"))
        inner = (one for one in wrapped if isinstance(one, dict | list))
        document = next(inner, document)
    told.is_single = not isinstance(document, list)
    nodes = [document] if told.is_single else document
    check_size(len(nodes), 0, 0)
    if not nodes or not all(isinstance(node, dict) for node in nodes):
        raise TextError("expected the object of a node, or a list of them")
    told.machines += [
        Machine(place=f"entry {number}", name=name_of(node), whole=node)
        for number, node in enumerate(nodes, 1)
    ]


def name_of(node: dict[str, Any]) -> str:
    return str(value_at(node, NAME) or "")
