"""Turns the rows of a sheet into machines: a table under its headings, or a plain list."""

import re
from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from nodestate.errors import TextError
from nodestate.inventory.cells import (
    ADDRESS_HEADING,
    ERROR_VALUE,
    NO_ADDRESS,
    NO_NAME,
    NOTE,
    TOTALS,
    from_cell,
    trimmed,
)
from nodestate.inventory.guessing import SAMPLE_ROWS_MAX, Guess, guess_columns
from nodestate.inventory.headings import (
    KNOWN,
    TITLE_ROWS_MAX,
    Chosen,
    Column,
    column_number,
    columns_of,
    find_header,
    is_host_ip,
    is_ip,
    looks_secret,
    plain,
    positions,
)
from nodestate.inventory.machines import ADDRESS, NAME, Machine, MachineList, some_of
from nodestate.inventory.secret_cells import holds_secret
from nodestate.inventory.sheets import Row, check_size, without_empty
from nodestate.model.text import quoted
from nodestate.wire.external_nodes import is_address

_INI_OR_YAML: Final = re.compile(
    r"\[[\w:.-]+\](\s+[#;].*)?|(\S+\s+)?\w+ ?=.*|[a-z_]+:|- .*"
)
_SEPARATOR_LINE: Final = re.compile("sep=.?")
_HEADINGS_OR_HOSTS: Final = ("server", "node", "vm")
_FOREIGN_HEADINGS: Final = (
    "nome",
    "nombre",
    "nom",
    "naam",
    "rechner",
    "servidor",
    "serveur",
)
_COMMENT: Final = re.compile(r"#(?!\d+( |$))")
_AMOUNT: Final = re.compile(r"\W*+(\d[\d\s.,']*+\D*)?")


def read_table(rows: Sequence[Row], chosen: Chosen, told: MachineList) -> None:
    """Add the machines of a sheet to `told`."""
    header = find_header(rows[:TITLE_ROWS_MAX], chosen)
    is_by_number = column_number(chosen.get(NAME, "")) > 0
    if (
        header is None
        or (is_by_number and _is_among_hosts(header.row, rows))
        or ((is_by_number or not chosen) and _is_machine(header.row, rows))
    ):
        _read_without_headings(rows, chosen, told)
        return
    headings = header.row
    title = rows[: rows.index(headings)]
    if len(headings.filled) == 1:
        _refuse_settings([*title, headings])
    if NAME not in chosen and _is_among_hosts(headings, rows):
        raise _heading_or_machine(headings)
    for row in title:
        if len(row.filled) >= len(headings.filled) and any(map(is_ip, row.filled)):
            raise TextError(
                f"line {row.line} looks like a machine, but is above the headings "
                f"in line {headings.line}"
            )
        told.left_out.update(row.filled)
    if title:
        told.remarks.append(
            f"The headings are in line {headings.line}; all above is left out"
        )
    _Table(headings.cells, chosen, told).read(rows[len(title) + 1 :])


def _is_among_hosts(headings: Row, rows: Sequence[Row]) -> bool:
    """Say whether a supposed heading, alone in its row, may be a host in a list of host names."""
    above = (cell for row in rows[: rows.index(headings)] for cell in row.filled)
    first, *others = headings.filled
    return not others and (first in _HEADINGS_OR_HOSTS or any(map(is_address, above)))


def _is_machine(headings: Row, rows: Sequence[Row]) -> bool:
    """Say whether the supposed headings are really a machine, such as `server,dhcp` or `nas,,vm`.

    Such a row has an empty cell, or a word like `dhcp`, where other rows have an IP address.
    """
    cells = [*map(trimmed, headings.cells)]
    names = {cells[position] for position in positions(NAME, cells, {})}
    if names.isdisjoint(_HEADINGS_OR_HOSTS) or positions(ADDRESS, cells, {}):
        return False
    for row in rows[:TITLE_ROWS_MAX]:
        for heading, cell in zip(cells, row.cells, strict=False):
            if is_host_ip(trimmed(cell)):
                return not heading or NO_ADDRESS.fullmatch(heading) is not None
    return False


def _heading_or_machine(row: Row) -> TextError:
    word = quoted(row.filled[0])
    return TextError(
        f"line {row.line}: {word} may be a heading or a machine: give -column name={word} "
        "for a heading, or -column name=1 for a list without headings"
    )


def _refuse_settings(rows: Sequence[Row]) -> None:
    for row in rows:
        text = ",".join(row.filled)
        is_other = text.startswith("#") or _SEPARATOR_LINE.fullmatch(text)
        if _INI_OR_YAML.fullmatch(text) and not is_other:
            raise TextError(
                f"line {row.line}: is INI or YAML, and no list of machines; for an inventory "
                "of Ansible, register the output of 'ansible-inventory -i FILE --list'"
            )


def _read_without_headings(
    sheet: Sequence[Row], chosen: Chosen, told: MachineList
) -> None:
    if sheet and _SEPARATOR_LINE.fullmatch("".join(sheet[0].filled)):
        sheet = sheet[1:]
    rows = _without_comments(sheet)
    _refuse_settings(rows)
    if not rows:
        return
    width = max(len(row.cells) for row in rows)
    if not column_number(chosen.get(NAME, "")):
        hosts = [row for row in rows if _is_host(row)]
        if NAME in chosen or len(hosts) * 2 <= len(rows):
            _read_by_values(sheet, chosen, told)
            return
        first, *others = [row.filled[0] for row in hosts]
        if plain(first) in KNOWN[ADDRESS] and others and all(map(is_ip, others)):
            _read_by_values(sheet, chosen, told)
            return
        if plain(first) in {*KNOWN[ADDRESS], *_FOREIGN_HEADINGS} or (
            _is_capital_word(first)
            and others
            and not any(map(_is_capital_word, others))
        ):
            raise _heading_or_machine(hosts[0])
        told.is_one_word = {first} == {first, *others}
        error = "it is not one host name"
        rows = [
            Row(row.line, row.filled, error="" if _is_host(row) else error)
            for row in rows
        ]
        width = 1
        chosen = {NAME: "1", **chosen}
        if all(map(is_ip, [first, *others])):
            chosen = {ADDRESS: "1", **chosen}
    told.remarks.append("The list has no headings, so its first line is a machine")
    _Table([""] * width, chosen, told).read(rows)


def _is_host(row: Row) -> bool:
    filled = row.filled
    return len(filled) == 1 and is_address(filled[0])


def _is_capital_word(text: str) -> bool:
    return text.isalpha() and text[0].isupper()


def _read_by_values(rows: Sequence[Row], chosen: Chosen, told: MachineList) -> None:
    """Guess the columns, or refuse the table with the flags of the likeliest guess."""
    top = rows[:SAMPLE_ROWS_MAX]
    is_cut_at_spaces = all(len(row.without_comment().cells) <= 1 for row in top)
    if is_cut_at_spaces:
        cut = (row._replace(cells=" ".join(row.cells).split()) for row in rows)
        rows = [*without_empty(cut)]
    guess = guess_columns(rows[:SAMPLE_ROWS_MAX], is_cut_at_spaces=is_cut_at_spaces)
    wanted = quoted(chosen[NAME]) if NAME in chosen else "of names"
    if guess is None:
        raise TextError(
            f"has no column {wanted}: give -column name=HEADING; without headings, "
            "give the column's number, as in -column name=1"
        )
    if guess.doubt or chosen:
        lack = f"column {wanted}" if guess.headings or NAME in chosen else "headings"
        doubt = f", and {guess.doubt}" if guess.doubt else ""
        raise TextError(
            f"has no {lack}{doubt}: choose the columns, as in {guess.flags}"
        )
    read_guessed(rows, guess, told)


def read_guessed(rows: Sequence[Row], guess: Guess, told: MachineList) -> None:
    """Add the machines to `told`, with only the guessed columns of names and addresses."""
    told.confirming_flags = guess.flags
    told.warn(
        "the columns are guessed from their values; no other column is taken, and nothing is "
        f"pruned, until you confirm the guess with {guess.flags}"
    )
    chosen = {NAME: str(guess.name + 1), ADDRESS: str(guess.address + 1)}
    width = max(guess.name, guess.address) + 1

    def narrowed(row: Row) -> Row:
        """Blank all cells but the name, the address, and a first cell that begins a comment."""
        numbered = enumerate(row.cells[:width])
        kept = (guess.name, guess.address)
        return row._replace(
            cells=[
                x if n in kept or (n == 0 and _COMMENT.match(x)) else ""
                for n, x in numbered
            ]
        )

    if guess.headings is None:
        headings = [""] * width
        rows = _without_comments(rows)
    else:
        told.remarks.append(f"The headings are in line {guess.headings.line}")
        headings = narrowed(guess.headings).cells
        rows = [row for row in rows if row.line > guess.headings.line]
    _Table(headings, chosen, told, is_guess=True).read([*map(narrowed, rows)])


def _without_comments(rows: Sequence[Row]) -> list[Row]:
    return [row for row in map(Row.without_comment, rows) if row.filled]


class _Table:
    """Reads the rows below one row of headings into machines."""

    def __init__(
        self,
        headings: Sequence[str],
        chosen: Chosen,
        told: MachineList,
        *,
        is_guess: bool = False,
    ) -> None:
        self._told = told
        self._is_guess = is_guess
        self._headings = [*map(trimmed, headings)]
        self._columns = columns_of(headings, chosen, told)
        self._wants_address = chosen.get(ADDRESS) != ""
        self._name = self._columns[NAME]
        self._address = self._columns.get(ADDRESS)
        heading = plain(self._address.heading) if self._address else ""
        self._wants_ip = bool(
            re.search("ip|v4", heading) and not re.search("host|name|dns", heading)
        )
        used = {one.position for one in self._columns.values()}
        self._untitled = [
            n for n, one in enumerate(self._headings) if not one and n not in used
        ]
        titled = {n for n, one in enumerate(self._headings) if one}
        self._full_width = max(used | titled) + 1
        self._has_secrets = any(looks_secret(self._headings[n]) for n in titled - used)
        self._lines_by_warning: defaultdict[str, list[str]] = defaultdict(list)

    def read(self, rows: Sequence[Row]) -> None:
        check_size(0, 0, len(rows) * len(self._headings))
        self._tell_columns()
        for row in rows:
            is_unended = self._told.is_unended and row is rows[-1]
            if machine := self._machine(row, is_unended=is_unended):
                self._add(row, machine)
        for warning, lines in self._lines_by_warning.items():
            noun = "line" if len(lines) == 1 else "lines"
            self._told.warn(f"{noun} {some_of(lines)}: {warning}")

    def _add(self, row: Row, machine: Machine) -> None:
        """Add a machine. Rows that share a merged name cell are combined into one machine."""
        machines = self._told.machines
        is_merged = self._name.position in row.merged and not machine.error
        if not (is_merged and machines and machines[-1].name == machine.name):
            machines.append(machine)
            return
        self._warn(
            row,
            "the name is merged with the row above: in each column the first value counts",
        )
        fields = machines[-1].fields
        for field, value in machine.fields.items():
            if fields.get(field) is None:
                fields[field] = value

    def _tell_columns(self) -> None:
        taken = [
            f"{field}: column {_called(column)}"
            for field, column in self._columns.items()
            if "." not in field
        ]
        if keys := [one[5:] for one in self._columns if one.startswith("Meta.")]:
            taken.append(f"Meta: {some_of(keys)}")
        self._told.remarks.append("; ".join(taken))
        if self._wants_address and self._address is None:
            self._told.warn(
                "no column of addresses was found: give -column address=HEADING, "
                f"or -column address={_called(self._name)} if the names are host names"
            )

    def _warn(self, row: Row, text: str) -> None:
        self._lines_by_warning[text].append(str(row.line))

    def _machine(self, row: Row, *, is_unended: bool) -> Machine | None:
        """Return the row's machine, or `None` for a row that is clearly something else."""
        place = f"line {row.line}"
        if error := row.error or self._why_swallowing(row):
            return Machine(place=place, name="", error=error)
        cells = row.cells + [""] * (len(self._headings) - len(row.cells))
        # The checks below look at the cell as typed, and not at its value, so that a leading
        # apostrophe exempts a name from them.
        typed = trimmed(cells[self._name.position])
        filled = row.filled
        if not filled:  # the row had cells only in the columns that a guess leaves out
            self._warn(row, "neither a name nor an address, so the row is left out")
            return None
        if self._is_header(row, cells, filled):
            return None
        if kind := self._other_kind(row, typed, filled):
            self._warn(row, f"{kind}, which is left out")
            self._told.left_out.add(typed)
            return None
        is_nameless = not typed or NO_NAME.fullmatch(typed)
        error = "it has no name" if is_nameless else self._why_bad(row, typed, filled)
        if error:
            return Machine(place=place, name="", error=error)

        if self._is_guess and not self._fits_guess(row):
            return Machine(
                place=place, name="", error="it does not fit the guessed columns"
            )
        if error := self._why_too_short(row, is_unended=is_unended):
            return Machine(place=place, name="", error=error)

        has_more = len(self._columns.keys() - {ADDRESS}) > 1
        if len(filled) == 1 and (has_more or (self._is_guess and not is_ip(typed))):
            self._warn(
                row,
                "only a name, which is taken for a machine; begin a subheading with #",
            )
        for position in self._untitled:
            if trimmed(cells[position]):
                self._warn(
                    row, f"column {position + 1} has no heading, and is left out"
                )
        fields = self._fields(row, cells if row.is_whole else row.cells)
        return Machine(place=place, name=fields[NAME] or "", fields=fields)

    def _fields(self, row: Row, cells: list[str]) -> dict[str, str | None]:
        """Return the fields that the cells give. A field without a cell stays as it is."""
        fields = {}
        for field, column in self._columns.items():
            if column.position >= len(cells):
                continue
            cell = cells[column.position]
            if ERROR_VALUE.fullmatch(trimmed(cell)):
                self._warn(
                    row,
                    f"an error value such as #REF! is left out, and {field} stays as it is",
                )
            elif field == ADDRESS and self._is_other_word(cell):
                self._warn(row, f"a word is no address, so {field} stays as it is")
            elif field == ADDRESS:
                fields[field] = self._address_in(row, cell)
            elif field not in {NAME, column.heading} and holds_secret(cell):
                self._warn(
                    row,
                    f"a cell with a password is left out, and {field} stays as it is",
                )
            else:
                fields[field] = from_cell(cell, field)
        return fields

    def _why_swallowing(self, row: Row) -> str:
        """Refuse a cell between two stray quotes, such as ditto marks, which are valid CSV."""
        width = min(len(row.cells), self._full_width)
        if row.inner_width < max(width, 2):
            return ""
        return (
            "a quoted cell takes in lines that look like rows: remove the stray quotes; "
            "if the lines are one note, save the list as .xlsx"
        )

    def _why_too_short(self, row: Row, *, is_unended: bool) -> str:
        if row.is_whole or len(row.cells) >= self._full_width:
            return ""
        if is_unended or self._told.will_prune:
            doubt = "the list may be cut off"
        elif self._has_secrets:
            doubt = "a secret may be in the wrong column"
        else:
            return ""
        return (
            f"it has {len(row.cells)} of {self._full_width} cells, so {doubt}: "
            "give it a separator for each column"
        )

    def _fits_guess(self, row: Row) -> bool:
        """Say whether a row fits the guessed columns.

        A row whose cells may have shifted does not fit: a password could be in a guessed column.
        """
        assert self._address is not None
        if len(row.cells) < len(self._headings):
            return False
        address = trimmed(row.cells[self._address.position])
        if is_ip(address):
            return True
        if is_address(address) and "." in address:
            return self._name.position <= self._address.position
        is_missing = not address or NO_ADDRESS.fullmatch(address) is not None
        return is_missing and self._name.position < self._address.position

    def _other_kind(self, row: Row, typed: str, filled: list[str]) -> str:
        """Return "a comment" or "a row of totals" if the row is one, and else `""`."""
        label = filled[0] if not typed or typed.isdigit() else typed
        for start in (label, trimmed(row.cells[0])):
            if _COMMENT.match(start) and not NO_NAME.fullmatch(start):
                return "a comment"
        is_plain_list = len(self._headings) == 1 and not self._name.heading
        if TOTALS.fullmatch(label) and not is_plain_list:
            others = (
                one for one in filled if one != label and not NO_NAME.fullmatch(one)
            )
            if all(_AMOUNT.fullmatch(one) and not is_ip(one) for one in others):
                return "a row of totals"
        return ""

    def _is_header(self, row: Row, cells: list[str], filled: list[str]) -> bool:
        """Say whether the row repeats the headings; raise `TextError` if it has other headings."""
        name = self._name.heading
        if not name:
            return False
        typed = trimmed(cells[self._name.position])
        pairs = zip(map(trimmed, cells), self._headings, strict=False)
        # Alone below the heading `Server`, `server` is a machine.
        if all(
            a == b or (len(filled) > 1 and a.lower() == b.lower()) for a, b in pairs
        ):
            return True
        is_other = typed == name
        if self._address:
            address = trimmed(cells[self._address.position])
            is_reordered = (
                {name, self._address.heading} <= {*filled} <= {*self._headings}
            )
            is_other = bool(
                is_other or is_reordered or ADDRESS_HEADING.fullmatch(address)
            )
        elif plain(typed) in KNOWN[ADDRESS] and any(map(is_ip, filled)):
            raise TextError("has a column for each machine: it needs a row for each")
        if is_other:
            raise TextError(
                f"line {row.line}: has other headings: put each table in its own file"
            )
        return False

    def _why_bad(self, row: Row, typed: str, filled: list[str]) -> str:
        width = len(self._headings)
        # If each line ends with a separator, the last heading is empty, and a surplus cell lands
        # under it.
        end = width - 1 if width - 1 in self._untitled[-1:] else width
        if len(row.cells) > width and any(map(trimmed, row.cells[end:])):
            return "it has more cells than there are headings: put a cell with a separator in quotes"
        is_lone_text = len(filled) == 1 and not is_address(typed) and typed[0] != "'"
        is_apart = row.is_after_gap or len(row.cells) < width
        if is_lone_text and (is_apart or NOTE.search(typed)):
            return "it looks like a note: begin it with #, or fill another cell if it is a machine"
        return ""

    def _is_other_word(self, cell: str) -> bool:
        """Say whether a word such as `same` stands for an IP address, without denying one."""
        text = from_cell(cell, ADDRESS)
        if not (text and self._wants_ip) or NO_ADDRESS.fullmatch(trimmed(cell)):
            return False
        return not re.search(r"\d" if " " in text else r"^\d|[.:]", text)

    def _address_in(self, row: Row, cell: str) -> str | None:
        """Return the address in a cell, or `None`. The address is validated later."""
        text = from_cell(cell, ADDRESS)
        if text is None:
            return None
        if NO_ADDRESS.fullmatch(trimmed(cell)):
            self._warn(row, "a word stands for the address, so the machine has none")
            return None
        if not re.search(r"[\s,;/\[]", text):
            if self._wants_ip and not re.search(r":|\.\d+$", text):
                self._warn(
                    row, "the address is no IP address, and is taken for a host name"
                )
            return text
        addresses = [one.strip("[]") for one in re.findall(r"[^\s,;]+", text)]
        if not addresses or not all(map(is_ip, addresses)):
            return text
        if len(addresses) > 1:
            self._warn(row, "of several addresses, the first counts")
        return str(addresses[0].partition("/")[0])


def _called(column: Column) -> str:
    return quoted(column.heading) if column.heading else str(column.position + 1)
