"""Hosts files: on each line an IP address, a name, and perhaps further names of the machine."""

import re
from collections.abc import Sequence
from itertools import islice
from typing import Final

from nodestate.calls.external_nodes import is_address
from nodestate.inventory.guessing import SAMPLE_ROWS_MAX
from nodestate.inventory.headings import is_ip, looks_secret
from nodestate.inventory.machines import MachineList, some_of

_STOCK_LINE: Final = re.compile(
    r"(?i)\s*(?:127\.\S+|255\.255\.255\.255|[0:]+1|f[ef]\w\w::\S*)\s+"
    r"(localhost[46]?(?:\.localdomain[46]?)?|broadcasthost|loopback|ipv?6-\w+)(?![\w.-])"
)
"""What systems put into the file by themselves. Any other name on loopback is a machine."""
_USUAL_NAME: Final = re.compile(r"[a-z]+\d*|[a-z\d]+([_.-][a-z\d]+)+")


class HostsFile:
    """A text, seen as a hosts file. `lines` are without their comments."""

    def __init__(self, lines: Sequence[str]) -> None:
        self.lines = [line.partition("#")[0] for line in lines]
        self._top = [*islice(filter(str.strip, self.lines), SAMPLE_ROWS_MAX)]

    def has_the_form(self) -> bool:
        entries = [line.split() for line in self._top]
        if not entries or not is_ip(entries[0][0]):
            return False
        right = [x for x in entries if len(x) > 1 and is_ip(x[0]) and is_address(x[1])]
        return 2 * len(right) > len(entries)

    def has_stock_line(self) -> bool:
        return any(map(_STOCK_LINE.match, self.lines))

    def has_only_usual_names(self) -> bool:
        """Tell a part of a hosts file from a list of logins, as far as its words can."""
        names = [word for line in self._top for word in line.split()[1:]]
        if len(self._top) < 2 or len({*names}) < len(names):
            return False
        # Tabs also separate the cells of a table.
        if any("\t" in line for line in self._top) and not any("." in x for x in names):
            return False
        return all(
            _USUAL_NAME.fullmatch(x) and not (is_ip(x) or looks_secret(x))
            for x in names
        )

    def leave_out_stock_lines(self, told: MachineList) -> None:
        numbers = []
        for position, line in enumerate(self.lines):
            if stock := _STOCK_LINE.match(line):
                self.lines[position] = ""
                told.left_out.add(stock[1])
                numbers.append(str(position + 1))
        if numbers:
            told.remarks.append(
                f"The stock lines of a hosts file, such as localhost, are left out: {some_of(numbers)}"
            )
