"""What `node watch` tells: of a node that has changed, or of the servers."""

import errno
from collections.abc import Callable
from typing import Final, Self

from msgspec.structs import replace

from nodestate.cli.terminal import printable
from nodestate.model.encoding import encode_json
from nodestate.model.holds import hold_text, placed_holds
from nodestate.model.node import Hold, Node, Record
from nodestate.model.text import quoted

SERVERS_SILENT: Final = "servers silent"
SERVERS_BACK: Final = "servers back"
WATCH_ENDED: Final = "watch ended"
_PHRASES: Final = {
    "joined": "has joined",
    "purged": "was purged",
    "drain ended": "drains no more",
    SERVERS_SILENT: "No server has answered with the nodes for a minute: changes go untold",
    SERVERS_BACK: "The servers answer again",
    WATCH_ENDED: "The watch has ended, as a server refuses it: see its log, and its token",
}
"""Any other change is what the node now is, such as `down` or `draining`."""


class Notice(Record, frozen=True, kw_only=True):
    """One line. `earlier` has the changes, from `earlier_time` on, that were merged into it."""

    time: str
    changes: tuple[str, ...]
    id: str = ""
    name: str = ""
    address: str = ""
    status: str = ""
    scheduling_eligibility: str = ""
    drain: bool = False
    holds: tuple[Hold, ...] = ()
    earlier: tuple[str, ...] = ()
    earlier_time: str = ""

    @classmethod
    def of(cls, node: Node, changes: list[str], time: str) -> Self:
        return cls(
            time=time,
            changes=tuple(changes),
            id=node.id,
            name=node.name,
            address=node.host,
            status=node.status,
            scheduling_eligibility=node.scheduling_eligibility,
            drain=node.drain,
            holds=tuple(placed_holds(node.holds or ())),
        )

    def after(self, older: "Notice | None") -> Self:
        """Merge an older notice of the same node into this one, so that no outage is hidden."""
        if older is None:
            return self
        latest_first = reversed([*older.earlier, *older.changes, *self.earlier])
        earlier = tuple(reversed(dict.fromkeys(latest_first)))
        return replace(
            self, earlier=earlier, earlier_time=older.earlier_time or older.time
        )

    def line(self, *, is_json: bool) -> str:
        """Return one line, whatever the node's texts: `mail` runs a line that begins with `~!`."""
        if is_json:
            return printable(encode_json(self).decode())
        text = " and ".join(_PHRASES.get(one, f"is {one}") for one in self.changes)
        parts = [f"{quoted(self.name)} {text}" if self.id else text]
        parts += [f"held by {hold_text(one)}" for one in self.holds]
        if self.earlier:
            parts.append(
                f"before that, since {self.earlier_time}: {', '.join(self.earlier)}"
            )
        return printable(f"{self.time} {'; '.join(parts)}")


def log_line(write: Callable[[str], None], line: str) -> None:
    """Write a line, or lose it if the disk is full: alerts and heartbeats must go on."""
    try:
        write(line)
    except OSError as error:
        if error.errno not in {errno.ENOSPC, errno.EDQUOT}:
            raise


def changes_between(old: Node | None, new: Node | None) -> list[str]:
    if new is None:
        return ["purged"]
    if old is None:
        return ["joined", new.status]
    changes: list[str] = []
    if new.status != old.status:
        changes.append(new.status)
    if new.scheduling_eligibility != old.scheduling_eligibility:
        changes.append(new.scheduling_eligibility)
    if new.drain != old.drain:
        changes.append("draining" if new.drain else "drain ended")
    return changes
