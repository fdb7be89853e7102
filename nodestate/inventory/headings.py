"""Finds the row of a table's headings, and the field that each column sets."""

import re
import unicodedata
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import lru_cache
from ipaddress import ip_interface
from typing import Final, NamedTuple

from nodestate.errors import TextError
from nodestate.inventory.cells import from_cell, trimmed
from nodestate.inventory.machines import (
    ADDRESS,
    COLUMNS_MAX,
    DATACENTER,
    NAME,
    TTL,
    MachineList,
    some_of,
)
from nodestate.inventory.sheets import Row
from nodestate.model.text import quoted

TITLE_ROWS_MAX: Final = 50
"""The headings are looked for in this many rows at the top, not counting empty rows."""
HEADINGS_SHOWN_MAX: Final = 100

Chosen = Mapping[str, str]
"""The user's `-column` flags: for each field, a heading or a column's number."""

KNOWN: Final = {
    NAME: (
        "name", "hostname", "servername", "instancename", "vm", "vmname", "devicename",
        "machinename", "computername", "nodename",
    ),
    # Beside a column of IP addresses, `Address` is often that of a building.
    ADDRESS: (
        "ipaddress", "primaryipaddress", "primaryip", "ip", "ipaddr", "ipv4", "ipv4address",
        "primaryipv4", "v4address", "ipaddresses", "managementip", "mgmtip", "address",
        "privateip", "privateipaddress", "internalip", "publicip", "publicipaddress",
        "ansiblehost", "ipv6", "ipv6address",
    ),
    DATACENTER: ("datacenter", "datacentre"),
}  # fmt: skip
"""The known headings of each field, as `plain` returns them, best first: the first one that a table
has is used."""
_NAME_IF_FIRST: Final = re.compile(
    r"(host|server|machine|device|computer|node|fqdn)s?|(host)?names"
)
"""Headings that mean the name only in the first column with a heading. Further right they mean
another machine: in a list of VMs, `Host` is the hypervisor."""
_AS_EXPORTED: Final = re.compile(rf"({TTL}|NodeClass|NodePool)\Z|(Meta|Attributes)\.")
_SECRET: Final = re.compile(
    r"pass_?(w|phrase|code)|pwd|pswd|secret(?!ar)|token|credential|community"
    r"|(api|access|account|auth|priv|private|ssh|licen[sc]e|product|recovery|shared|encryption)_?key"
    r"|((?<!by)pass|pw|(^|_)(psk|pin|key|creds?|t?otp|claves?|mdp))\d*($|_)"
    # Network gear: the password of privileged mode, and SNMP's strings.
    r"|^(meta_)?enable$|snmp\w{0,9}(r[ow]|read|write|string|auth|priv)$|^r[ow]_string"
    r"|kennwort|zugangsdaten|senha|contrasen|mot_?de_?passe|wachtwoord|parola|has[lł]o|heslo"
    r"|jelszo|salasana|losenord|adgangskode|passord|sifre"
    r"|парол|密[码碼]|口令|パスワード|비밀번호"
)


class Column(NamedTuple):
    """A column that sets a field. `position` counts from 0."""

    position: int
    heading: str


def plain(heading: str) -> str:
    """Return a heading without what people vary: case, accents, spaces and punctuation."""
    return re.sub(r"[\s_.:#*-]", "", _folded(trimmed(heading)))


def _folded(text: str) -> str:
    """Return a text in lower case, and its Latin letters without accents."""
    apart = unicodedata.normalize("NFKD", text).casefold()
    return unicodedata.normalize("NFC", re.sub("(?<=[a-z])[\u0300-\u036f]+", "", apart))


def meta_key(heading: str) -> str:
    """Return a heading's metadata key, such as `serial_number`; "" if it has no letter or digit."""
    kept = (one if f"a{one}".isidentifier() else " " for one in _folded(heading))
    key = "_".join("".join(kept).split()).strip("_")
    return key if not key or key.isidentifier() else f"column_{key}"


def words_of(heading: str) -> str:
    """Return a heading's `meta_key`, but with camel case split too: `apiKey` gives `api_key`."""
    return meta_key(re.sub("(?<=[a-z])(?=[A-Z])", " ", heading))


@lru_cache(maxsize=COLUMNS_MAX)
def looks_secret(heading: str) -> bool:
    return _SECRET.search(words_of(heading)) is not None


def is_ip(text: str) -> bool:
    """Say whether the text is an IP address, with or without the length of a prefix."""
    if "." not in text and ":" not in text:
        return False
    try:
        ip_interface(text)
    except ValueError:
        return False
    return True


def is_host_ip(value: str) -> bool:
    """Say whether the value is a machine's IP address, and no subnet or netmask."""
    if not is_ip(value) or value.startswith("255."):
        return False
    address = ip_interface(value)
    network = address.network
    return network.num_addresses <= 2 or address.ip != network.network_address


def column_number(choice: str) -> int:
    """Return the column number in a `-column` value, counted from 1; 0 for a heading."""
    return int(choice) if re.fullmatch("[0-9]{1,5}", choice) else 0


def positions(field: str, headings: Sequence[str], chosen: Chosen) -> list[int]:
    """Return the positions of the columns that best fit a field; more than one is an ambiguity.

    The user's choice decides if there is one, and otherwise the known headings do.
    """
    choice = chosen.get(field)
    if choice == "":
        return []
    if choice is not None:
        if number := column_number(choice):
            return [number - 1] if number <= len(headings) else []
        if exact := [n for n, one in enumerate(headings) if trimmed(one) == choice]:
            return exact
    found = [*map(plain, headings)]
    for wanted in KNOWN[field] if choice is None else [plain(choice)]:
        if wanted and wanted in found:
            return [n for n, one in enumerate(found) if one == wanted]
    first = next(filter(None, found), "")
    if field == NAME and choice is None and _NAME_IF_FIRST.fullmatch(first):
        return [found.index(first)]
    return []


class HeadingRow(NamedTuple):
    """A candidate for a table's row of headings. The candidate with the highest `rank` wins."""

    rank: tuple[bool, int, int]
    row: Row


def find_header(top: Sequence[Row], chosen: Chosen) -> HeadingRow | None:
    """Return the row of headings among a sheet's first rows, or `None` if there is none.

    A title may contain the word `Name` too, and a machine's row the word `VM`. So the first row
    with headings for both name and address wins. Failing that, the widest row with a heading for
    the name wins, provided that it is wider than every row above it.
    """
    by_heading = {field: one for field, one in chosen.items() if not column_number(one)}
    found = None
    widest = 0
    is_below_ip = False
    for row, below in zip(top, [*top[1:], Row(0, [])], strict=False):
        is_below_ip = is_below_ip or any(map(is_host_ip, row.without_comment().filled))
        # Below an IP address, skip comments. `#` alone is no comment: it may be the heading of a
        # column of numbers.
        if is_below_ip and re.match(r"#.", "".join(row.filled[:1])):
            continue
        width = len(row.filled)
        has_address = width > 1 and positions(ADDRESS, row.cells, by_heading)
        has_name = positions(NAME, row.cells, chosen if has_address else by_heading)
        if has_name and not any(map(is_ip, row.filled)):
            if has_address:
                return HeadingRow((True, -row.line, width), row)
            is_only_column = widest <= 1 and len(below.filled) <= 1
            if width > max(widest, 1) or (is_only_column and found is None):
                found = HeadingRow((False, width, -row.line), row)
        widest = max(widest, width)
    return found


def listed(headings: Sequence[str]) -> str:
    shown = [quoted(one[:HEADINGS_SHOWN_MAX]) for one in headings if one]
    return some_of(shown, HEADINGS_SHOWN_MAX)


def columns_of(
    cells: Sequence[str], chosen: Chosen, told: MachineList
) -> dict[str, Column]:
    """Return the column of each field.

    A column without a heading sets a field only if the user chose that column by its number.
    """
    headings = [from_cell(one) or "" for one in cells]
    columns = {}
    for field in KNOWN:
        found = positions(field, headings, chosen)
        if len(found) > 1:
            raise TextError(
                f"{len(found)} columns are called {quoted(headings[found[0]])}: "
                f"rename one, or give -column {field.lower()}={found[0] + 1}"
            )
        if found:
            columns[field] = Column(found[0], headings[found[0]])
        elif chosen.get(field):
            there = listed(headings) or f"numbered from 1 to {len(headings)}"
            raise TextError(
                f"has no column {quoted(chosen[field])}; the columns are {there}"
            )

    taken = {one.position for one in columns.values()}
    others = [
        Column(n, one) for n, one in enumerate(headings) if one and n not in taken
    ]
    counts: Counter[str] = Counter()
    for column in others:
        field = column.heading
        if not _AS_EXPORTED.match(field):
            key = meta_key(re.sub(r"(?i)^meta\.", "", column.heading))
            field = f"Meta.{key or f'column_{column.position + 1}'}"
            if looks_secret(column.heading):
                told.warn(
                    f"the column {quoted(column.heading)} looks like a secret, and is left out; "
                    f"if it is none, call it {field}"
                )
                continue
            counts[field] += 1
            if counts[field] > 1:
                field += f"_{counts[field]}"
                told.warn(
                    f"the column {quoted(column.heading)} is {field}, since its key is taken"
                )
        if field in columns:
            both = listed([columns[field].heading, column.heading])
            raise TextError(f"the columns {both} both set {field}: rename one")
        columns[field] = column
    return columns
