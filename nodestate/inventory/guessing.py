"""Guesses the columns of names and addresses from their values, in a table without known headings.

A column *tells the rows apart* if it has more than half as many distinct values as there are rows.
The address column is the first column of IP addresses that tells the rows apart. The name column
must tell them apart too, and be right beside the address column.

Many lists have a user and a password to the right of the address. So a column on that side is taken
only if its heading says that it has names. No message quotes a cell of a machine's row.
"""

import re
import shlex
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from nodestate.inventory.cells import NO_ADDRESS, trimmed
from nodestate.inventory.headings import (
    KNOWN,
    is_host_ip,
    is_ip,
    looks_secret,
    plain,
    positions,
    words_of,
)
from nodestate.inventory.machines import ADDRESS
from nodestate.inventory.sheets import Row
from nodestate.wire.external_nodes import is_address

SAMPLE_ROWS_MAX: Final = 1000
"""The guess uses at most this many rows from the top of the table."""

_MAC_ADDRESS: Final = re.compile(r"(?i)[0-9a-f]{2}([:.-]?[0-9a-f]{2}){5}")
_NOT_OF_NAMES: Final = re.compile("user|nutzer|login|type|platform|vendor")
"""Headings of columns that hold no names, although in a short list each row may have a different
value."""
_ABOVE_ADDRESSES: Final = re.compile(
    r"(?<![a-z])(([a-z]{3,}|v)?ip(s|v[46])?\d*|[a-z]{,20}(addr|adre)[a-z]*\d*|(ip)?adr"
    r"|host(name)?|server|serveur|servidor|target|destination|endpoint|interface|loopback\d*"
    r"|mgmt|management|oob|bmc|ipmi|[lw]an|net[wz][a-z]*|rede?|reseau"
    r"|cim|endereco|direccion|indirizzo|osoite|alamat|naslov|đia_chi)(?![a-z\d])"
    r"|адрес|хост|διε.+θυνση|כתובת|عنوان|آدرس|पता|ที่อยู่|地址|位址|主机|アドレス|ホスト|주소|아이피"
)
"""Words that suggest a heading of addresses, in the form that `words_of` returns. Only whole words
match, since `fileserver` is a host."""
_LACK_OF_ADDRESS: Final = re.compile(
    r"^((no|without|keine?|ohne|sans|pas|sem|sin|senza|geen|нет|без|needs?|via|vo)_|无)"
    r"|(^|_)(not|only|down|offline|unknown|unreachable|missing|pending|tbd|dynamic|dhcp)(_|$)"
)
"""Words for a missing address. `No IP` and `VoIP` are written in place of an address, but `IP No`
is a heading."""
_USUAL_HEADING: Final = re.compile(
    r".*name|nom(e|bre)?|.*naam|namn|navn|nazwa|nazev|nimi|nama|имя|.*(名|名称|名前|名字)|이름"
    r"|название|نام|ชื่อ|asset|label|alias|id|gerat|bezeichnung|устройство|设备|機器"
    r"|ip(v[46])?(ad+res+e?)?|user|port|type|model|location|description"
)
_LETTER: Final = re.compile(r"[^\W\d_]")


class Guess(NamedTuple):
    """The likeliest columns of names and addresses, counted from 0.

    `doubt` says why the guess is uncertain. If it is set, the columns are only suggested to the
    user.
    """

    name: int
    address: int
    headings: Row | None = None
    doubt: str = ""

    @property
    def flags(self) -> str:
        """Return the flags that choose these columns, and skip the row of headings."""
        name = str(self.name + 1)
        address = str(self.address + 1)
        if self.headings is not None:
            heading = _cell(self.headings, self.address)
            if len(self.headings.filled) == 1:
                name = heading
                address = heading
            elif plain(heading) not in KNOWN[ADDRESS]:
                address = heading
        return (
            f"-column name={shlex.quote(name)} -column address={shlex.quote(address)}"
        )


def guess_columns(top: Sequence[Row], *, is_cut_at_spaces: bool) -> Guess | None:
    """Return the guess for a sheet's first rows; `None` if they have no IP address."""
    rows = [row for row in map(Row.without_comment, top) if row.filled]
    starts = (n for n, row in enumerate(rows) if any(map(is_host_ip, row.filled)))
    start = next(starts, None)
    if start is None:
        return None
    columns = _Columns(
        [row for row in rows[start:] if not start or row.cells != rows[start - 1].cells]
    )
    addresses = columns.telling_apart(is_host_ip)
    address = (addresses or columns.having(is_host_ip))[0]
    above = [row for row in top if row.line < rows[start].line]
    texts = [row for row in above if row.without_comment().filled]
    headings = None
    if texts and _has_headings(texts[-1], address, columns):
        # Cut at spaces, the heading `IP Address` would shift all that follow.
        is_shifted = is_cut_at_spaces and len(texts[-1].filled) != columns.first_width
        headings = None if is_shifted else texts.pop()
    if headings:  # `IP` wins over a `Gateway` to its left
        known = positions(ADDRESS, headings.cells, {})
        address = next((one for one in known if one in addresses), address)

    name, doubt = _choose_names(columns, address, headings, above)
    if texts:
        doubt = f"line {texts[0].line} is above the first IP address"
        if headings is None:
            doubt += (
                " (begin it with # if it is no machine, or give -column address=HEADING "
                "in place of the number if it has headings)"
            )
    elif not addresses or columns.row_count == 1:
        doubt = "too few rows differ in their addresses to guess from"
    return Guess(name, address, headings, doubt)


class _Columns:
    """The distinct values in each column of a table's machine rows."""

    def __init__(self, rows: Sequence[Row]) -> None:
        self._rows = rows
        self.row_count = len(rows)
        self.first_width = len(rows[0].filled)
        self.values: defaultdict[int, set[str]] = defaultdict(set)
        for row in rows:
            for position, cell in enumerate(map(trimmed, row.cells)):
                if cell and not NO_ADDRESS.fullmatch(cell):
                    self.values[position].add(cell)

    def would_merge_machines(self, name: int, address: int) -> bool:
        """Say whether these columns would lose over a tenth of the machines to duplicate names."""
        pairs = {(_cell(row, name), _cell(row, address)) for row in self._rows}
        names = [one for one, _ in pairs if one]
        return 10 * (len(names) - len({*names})) > len(names)

    def having(self, fits: Callable[[str], bool]) -> list[int]:
        return sorted(n for n, values in self.values.items() if any(map(fits, values)))

    def telling_apart(self, fits: Callable[[str], bool]) -> list[int]:
        return sorted(
            position
            for position, values in self.values.items()
            if 2 * len([*filter(fits, values)]) > self.row_count
        )


def _has_headings(row: Row, address: int, columns: _Columns) -> bool:
    """Say whether a row has headings, and is not a title or a machine without an IP address."""
    heading = _cell(row, address)
    if len(row.filled) < columns.first_width or not heading.isprintable():
        return False
    if plain(heading) in KNOWN[ADDRESS]:
        return True
    is_value = NO_ADDRESS.fullmatch(heading) or re.search(r"\w[.:]\w\w|^\d", heading)
    if is_value or not heading:
        return False
    cells = [*map(trimmed, row.cells)]
    if any(cell in columns.values.get(n, ()) for n, cell in enumerate(cells)):
        return False
    if any(cell == heading or cell[-1:].isdigit() for cell in cells[:address]):
        return False  # machines, as in `target,target` and `web1,YOUR_IP`
    # Only their words tell the headings `Switch,Mgmt` from the machine `NAS,Offline`.
    words = words_of(heading)
    if _ABOVE_ADDRESSES.search(words) and not _LACK_OF_ADDRESS.search(words):
        return True
    if re.search(r"\d", "".join(cells[: address + 1])):
        return False
    return any(_USUAL_HEADING.fullmatch(plain(cell)) for cell in cells)


def _choose_names(
    columns: _Columns, address: int, headings: Row | None, above: Sequence[Row]
) -> tuple[int, str]:
    """Return the column of names, and the reason to doubt that choice or `""`.

    If no column seems to have names, the column of addresses is returned.
    """

    def is_ruled_out(position: int) -> bool:
        labels = (_cell(row, position) for row in above)  # headings may be in a comment
        return any(looks_secret(x) or _NOT_OF_NAMES.search(plain(x)) for x in labels)

    def is_called_name(position: int) -> bool:
        return bool(
            headings and re.search("name|host", plain(_cell(headings, position)))
        )

    texts = [one for one in columns.telling_apart(_is_text) if not is_ruled_out(one)]
    with_hosts = {*columns.telling_apart(lambda one: _is_text(one) and is_address(one))}
    hosts = [one for one in texts if one in with_hosts]
    # In `name,user,password,address`, the column beside the address is not the only candidate.
    candidates = [one for one in texts if one < address or is_called_name(one)]
    if candidates:
        first = candidates[0]
        if len(candidates) > 1:
            return (
                first,
                f"columns {first + 1} and {candidates[1] + 1} may both have the names",
            )
        if (
            not headings and columns.having(_is_text)[0] < first
        ):  # `root,PASSWORD,address`
            return first, f"column {first + 1} may have the names, or passwords"
        is_beside = abs(first - address) == 1
        if (
            not is_beside
            or first not in hosts
            or columns.would_merge_machines(first, address)
        ):
            return first, f"column {first + 1} may have the names, or something else"
        return first, ""
    if not hosts:
        return address, ""
    advised = hosts[0] if hosts[0] == address + 1 else address
    return advised, f"column {hosts[0] + 1} may have the names, or passwords"


def _cell(row: Row, position: int) -> str:
    return trimmed(row.cells[position]) if position < len(row.cells) else ""


def _is_text(value: str) -> bool:
    return bool(_LETTER.search(value)) and not (
        _MAC_ADDRESS.fullmatch(value) or is_ip(value)
    )
