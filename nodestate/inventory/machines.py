"""The records that a list of machines is read into, and the limits on a list's size."""

from collections.abc import Sequence
from typing import Any, Final

import msgspec

LIST_BYTES_MAX: Final = 64 << 20
"""The largest file; enough for 100,000 machines with their metadata."""
UNPACKED_BYTES_MAX: Final = 256 << 20
"""The largest unpacked size of all parts of a workbook, which is a ZIP archive."""
ROWS_MAX: Final = 1 << 20
"""As many rows as a spreadsheet can have."""
COLUMNS_MAX: Final = 1 << 14
"""As many columns as a spreadsheet can have."""
CELLS_MAX: Final = 10_000_000
LINE_CHARACTERS_MAX: Final = 4 << 20
"""The longest line of a table; this is many times what a node can hold."""
NAMED_MAX: Final = 10
"""How many lines or names one remark lists."""

NAME: Final = "Name"
ADDRESS: Final = "Address"
DATACENTER: Final = "Datacenter"
TTL: Final = "TTL"


class Machine(msgspec.Struct, frozen=True, kw_only=True):
    """One entry of a list. `place` says where in the file, such as `line 7`."""

    place: str
    name: str
    fields: dict[str, str | None] = {}
    """The fields that the machine's row gives. `None` is an empty cell, which clears the field."""
    whole: dict[str, Any] | None = None
    """In place of `fields`: a node in JSON, which replaces all that was registered before."""
    error: str = ""


class MachineList(msgspec.Struct, kw_only=True):
    """The result of reading a file: its machines in order, and remarks for the user."""

    machines: list[Machine] = []
    remarks: list[str] = []
    left_out: set[str] = set()
    """The names in rows that were judged not to be machines. That may be wrong, so `-prune` spares
    the nodes with these names."""
    is_single: bool = False
    """The file has one node in JSON, and not a list."""
    confirming_flags: str = ""
    """If the columns were guessed, the flags that choose them."""
    is_one_word: bool = False
    """The file has only one word, so it may be the error of a failed download, such as
    `Unauthorized`."""
    is_unended: bool = False
    """The file's last line has no line end, so the file may be cut off."""
    will_prune: bool = False
    """The list is read for `-prune`, so a row that lacks cells is a bad row."""

    def warn(self, text: str) -> None:
        self.remarks.append(f"Warning: {text}")


def some_of(texts: Sequence[str], count_max: int = NAMED_MAX) -> str:
    """Join the first `count_max` texts with commas, and say how many more there are."""
    listed = ", ".join(texts[:count_max])
    if len(texts) <= count_max:
        return listed
    return f"{listed} and {len(texts) - count_max} more"
