"""Builds the lines (notices) that `node watch` prints about a changed node or the servers."""

import errno
from collections.abc import Callable, Iterator
from typing import Final, Self

from msgspec.structs import replace

from nodestate.cli.inventory.circumstances import Circumstances
from nodestate.cli.terminal import point_in_time, printable
from nodestate.fsm.outage_causes import REPORTED, TTL
from nodestate.model.encoding import encode_json
from nodestate.model.holds import hold_text, placed_holds
from nodestate.model.node import INELIGIBLE, Hold, Node, NodeStatus, Record
from nodestate.model.text import NANOSECONDS, quoted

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
"""The wording of special changes. Any other change is the node's new state, and is worded like
`is down` or `is draining`."""
_CAUSES: Final = {REPORTED: "reported down", TTL: "not heard of within its TTL"}
SILENT: Final = frozenset({NodeStatus.DOWN, NodeStatus.DISCONNECTED})
_SHORTENINGS: Final = ((256, 4), (64, 2), (16, 1))
"""The stages in which a line that is too long is shortened.

Each stage is a pair: the number of characters to keep of each text, and the number of the node's
holds to keep.
"""


class Notice(Record, frozen=True, kw_only=True):
    """One line of `node watch`: what has changed about a node, or about the servers.

    If older notices were merged into this one, `earlier` has their changes, and `earlier_time` is
    the time of the oldest.
    """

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
    # No JSON key may contain the word "down", since scripts search the whole line for it.
    since: str = ""
    cause: str = ""
    reason: str = ""
    after_seconds: int | None = None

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

    def explained(self, known: Circumstances, *, was_silent: bool) -> Self:
        if self.status in SILENT:
            since = point_in_time(known.down_ns)
            return replace(self, since=since, cause=known.cause, reason=known.reason)
        if not was_silent:
            return replace(self, reason=known.reason)
        # The line for a node that is back has no reason. To scripts, a reason such as "shut down
        # for new disks" would look like an outage.
        if not 0 < known.down_ns <= known.back_ns:
            return self
        seconds = round((known.back_ns - known.down_ns) / NANOSECONDS)
        return replace(self, after_seconds=seconds)

    def after(self, older: Notice | None) -> Self:
        """Merge an older notice of the same node into this one, so that no outage is hidden."""
        if older is None:
            return self
        latest_first = reversed([*older.earlier, *older.changes, *self.earlier])
        earlier = tuple(reversed(dict.fromkeys(latest_first)))
        merged = replace(
            self, earlier=earlier, earlier_time=older.earlier_time or older.time
        )
        if self.status in SILENT or self.after_seconds is not None:
            return merged
        return replace(merged, after_seconds=older.after_seconds)

    def ever_shorter(self) -> Iterator[Self]:
        """Yield the notice, and then ever shorter versions, with cut texts and fewer holds."""
        yield self
        for length, hold_count in _SHORTENINGS:
            holds = (
                Hold(owner=one.owner, reason=_cut(one.reason, length), until=one.until)
                for one in self.holds[:hold_count]
            )
            yield replace(
                self,
                name=_cut(self.name, length),
                address=_cut(self.address, length),
                reason=_cut(self.reason, length),
                holds=tuple(holds),
            )

    def line(self, *, is_json: bool) -> str:
        """Format the notice as exactly one line, even if the node's texts have line breaks.

        A second line would be dangerous: `mail` runs a line that begins with `~!` as a command.
        """
        if is_json:
            return printable(encode_json(self).decode())
        text = " and ".join(_PHRASES.get(one, f"is {one}") for one in self.changes)
        parts = [f"{quoted(self.name)} {text}" if self.id else text]
        parts += [f"held by {hold_text(one)}" for one in self.holds]
        if self.earlier:
            parts.append(
                f"before that, since {self.earlier_time}: {', '.join(self.earlier)}"
            )
        details = self._outage_text()
        if len(parts) == 1 and self.changes[-1] == self.status:
            parts[0] += details
        elif details or self.status in SILENT:
            verb = "was" if "purged" in self.changes else "is"
            parts.append(f"it {verb} {self.status}{details}")
        is_closed = self.scheduling_eligibility == INELIGIBLE and not self.holds
        if self.reason:
            parts.append(f"closed ({' '.join(self.reason.split())})")
        elif is_closed and self.status in SILENT:
            parts.append("closed")
        return printable(f"{self.time} {'; '.join(parts)}")

    def _outage_text(self) -> str:
        """Return the text after `is down` or `is ready`: the outage's start, or its length."""
        if self.after_seconds is not None:
            return f" after {_duration_text(self.after_seconds)}"
        return f" since {self.since} ({_CAUSES[self.cause]})" if self.since else ""


def _cut(text: str, length: int) -> str:
    return text if len(text) <= length else f"{text[:length]}..."


def _duration_text(seconds: int) -> str:
    """Format seconds as a duration such as `5m` or `2d3h10s`."""
    text = ""
    for unit, length in (("d", 86_400), ("h", 3600), ("m", 60), ("s", 1)):
        count, seconds = divmod(seconds, length)
        if count:
            text += f"{count}{unit}"
    return text or "0s"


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
