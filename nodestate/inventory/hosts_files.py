"""Recognises hosts files, in which each line has an IP address, a name, and perhaps aliases."""

import re
from collections import Counter
from collections.abc import Sequence
from ipaddress import ip_interface
from itertools import islice
from typing import Final

from nodestate.inventory.guessing import SAMPLE_ROWS_MAX
from nodestate.inventory.headings import is_ip
from nodestate.inventory.machines import ADDRESS, Machine, MachineList, some_of
from nodestate.wire.external_nodes import is_address

_WORDS_MAX: Final = 8
"""The maximum number of words that are split off a line, to see whether this is a hosts file."""
_COMMENT: Final = re.compile(r"(?<!\S)#.*|#(?!\d).*")
"""Matches a comment. A `#` inside a word and before a digit begins none: `pc#1` is a name."""
_STOCK_LINE: Final = re.compile(
    r"(?i)\s*(?:127\.\S+|255\.255\.255\.255|[0:]+1|f[ef]\w\w::\S*)\s+"
    r"(localhost[46]?(?:\.localdomain[46]?)?|broadcasthost|loopback|ipv?6-\w+)(?![\w.-])"
)
"""Matches a stock line, which the operating system itself puts into the file, such as
`127.0.0.1 localhost`. Any other name on a loopback address is a machine."""


class HostsFile:
    """A text that may be a hosts file, with tests of whether it is. `lines` have no comments."""

    def __init__(self, lines: Sequence[str]) -> None:
        self.lines = [_COMMENT.sub("", line) for line in lines]
        entries = filter(None, (line.split(maxsplit=_WORDS_MAX) for line in self.lines))
        self._entries = [*islice(entries, SAMPLE_ROWS_MAX)]
        self._begins_with_ip = bool(self._entries) and is_ip(self._entries[0][0])
        # Windows has its stock lines in comments.
        self.has_stock_line = self._begins_with_ip and any(
            _STOCK_LINE.match(line.lstrip("#")) for line in lines
        )

    def has_the_form(self) -> bool:
        """Say whether the text begins with an IP address, and most lines are address and name.

        That is no proof: a list of addresses and passwords has the same form.
        """
        entries = self._entries
        right = [x for x in entries if len(x) > 1 and is_ip(x[0]) and is_address(x[1])]
        return self._begins_with_ip and 2 * len(right) > len(entries)

    def has_common_domain(self) -> bool:
        """Say whether most lines have a name in the same top-level domain.

        A list of addresses and passwords would fail this test. Only a line's first name, and the
        aliases that begin with that name, are considered.
        """
        counts: Counter[str] = Counter()
        for entry in self._entries:
            names = [word.lower() for word in entry[1:]]
            full = (x for x in names if "." in x and x.startswith(names[0]))
            counts.update({name.rpartition(".")[2] for name in full})
        most = max((n for domain, n in counts.items() if domain.isalpha()), default=0)
        return most > 1 and 2 * most > len(self._entries)

    def may_have_cells(self) -> bool:
        """Say whether the text may be a table instead of a hosts file.

        That is so if a line has no IP address in front, or if its names may be a single name with a
        space, such as `Front Desk`.
        """
        return any(
            not is_ip(first) or (len(names) > 1 and "." not in "".join(names))
            for first, *names in self._entries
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


def keep_one_line_of_each_name(told: MachineList) -> None:
    """Leave out a machine's further lines, by which a hosts file gives it several addresses.

    Lines that differ in more than the address are rows of a table, and stay.
    """
    best: dict[object, Machine] = {}
    left_out = []
    for machine in told.machines:
        is_host = is_address(machine.name) and not machine.error
        key = frozendict(machine.fields | {ADDRESS: None}) if is_host else machine.place
        other = best.setdefault(key, machine)
        if other is not machine:
            best[key], worse = sorted((other, machine), key=_address_rank)
            left_out.append(worse.place)
    told.machines = [*best.values()]
    if left_out:
        told.remarks.append(
            f"A name with several addresses gets one, IPv4 first; left out: {some_of(left_out)}"
        )


def _address_rank(machine: Machine) -> tuple[bool, bool, int]:
    """Return a key that sorts first the address that other machines can best reach."""
    text = machine.fields.get(ADDRESS) or ""
    if not is_ip(text):
        return True, True, 0
    ip = ip_interface(text).ip
    is_unreachable = ip.is_loopback or ip.is_unspecified or ip.is_multicast
    return is_unreachable, ip.is_link_local, ip.version
