"""The faults of servers: one table of kinds, and pure functions over a list of faults.

`nodestate local`, the pytest fixtures and the control port each keep such a list. What a server is
to suffer, whether it can still take part, and what the user is told all follow from the list.
"""

import errno
import math
import re
from collections.abc import Collection, Mapping, Sequence, Sized
from typing import Final, Literal, NamedTuple

import msgspec

from nodestate.model.text import NANOSECONDS, format_duration
from nodestate.wire.doctor import FaultShown, LinkShown

LEADER: Final = "leader"
FOLLOWER: Final = "follower"
"""In place of a server's name, a user may give one of these two roles."""

KILL: Final = "kill"
PAUSE: Final = "pause"
ISOLATE: Final = "isolate"
PARTITION: Final = "partition"
SLOW_LINK: Final = "slow_link"
SLOW_DISK: Final = "slow_disk"
FILL_DISK: Final = "fill_disk"
FAIL_DISK: Final = "fail_disk"
SKEW_CLOCK: Final = "skew_clock"
WIPE: Final = "wipe"
HIDDEN_BY_MAJORITY: Final = frozenset({SLOW_DISK, SKEW_CLOCK})
"""The kinds that no client notices until a majority of the servers has them."""

CUT: Final = math.inf
"""The delay of a link that is cut."""
DELAY_S_MIN: Final = 0.001
DELAY_S_MAX: Final = 600
SKEW_S_MAX: Final = 10 * 365 * 86_400

Direction = tuple[str, str]
"""One direction between two servers: the names of the sender and of the receiver."""


class ServerFaultKind(NamedTuple):
    """A kind of fault.

    - `state` completes the sentence "server1 is …".
    - `options` are what the user may give besides the server.
    - `takes_out` says that the server can neither lead nor vote, unless the fault is limited to the
      links to one other server.
    - `disk_errno` is the error with which the journal's next write fails.
    """

    state: str
    hits: Literal["process", "links", "disk", "clock", "data"]
    options: tuple[Literal["other", "one_way", "delay_s", "skew_s"], ...] = ()
    takes_out: bool = False
    disk_errno: int = 0
    servers_min: int = 1


KINDS: Final[Mapping[str, ServerFaultKind]] = {
    KILL: ServerFaultKind("down", "process", takes_out=True),
    PAUSE: ServerFaultKind("paused", "process", takes_out=True),
    ISOLATE: ServerFaultKind("isolated", "links", takes_out=True, servers_min=2),
    PARTITION: ServerFaultKind(
        "cut off from {other}",
        "links",
        ("other", "one_way"),
        takes_out=True,
        servers_min=2,
    ),
    SLOW_LINK: ServerFaultKind(
        "slow to send to {other} ({by})", "links", ("other", "delay_s"), servers_min=2
    ),
    SLOW_DISK: ServerFaultKind("on a slow disk ({by})", "disk", ("delay_s",)),
    FILL_DISK: ServerFaultKind("on a full disk", "disk", disk_errno=errno.ENOSPC),
    FAIL_DISK: ServerFaultKind("on a failing disk", "disk", disk_errno=errno.EIO),
    SKEW_CLOCK: ServerFaultKind("on a wrong clock ({by})", "clock", ("skew_s",)),
    WIPE: ServerFaultKind("being wiped", "data", takes_out=True, servers_min=3),
}
"""Every kind of fault, by the name of its method in the fixtures. Its command has dashes."""
_ONE_WAY_STATE: Final = "unable to send to {other}"


class ServerFault(msgspec.Struct, frozen=True, omit_defaults=True):
    """One fault of one server. Making one raises `ValueError` for a value that is out of range.

    A fault of links hits the links to `other`, or without it to all other servers. `by_s` is the
    delay or the skew. The last two fields are only for `nodestate local`.
    """

    kind: str
    server: str
    other: str = ""
    by_s: float = 0.0
    is_one_way: bool = False
    ends_at_s: float | None = None
    """When `up` ends the fault, by the monotonic clock that all processes of a machine share."""
    typed: tuple[str, str] = ("", "")
    """The names or roles by which the user chose `server` and `other`."""

    def __post_init__(self) -> None:
        options = self.traits.options
        if "delay_s" in options and not DELAY_S_MIN <= self.by_s <= DELAY_S_MAX:
            raise ValueError(
                f"a delay of {self.by_s:g} seconds: must be "
                f"{duration_text(DELAY_S_MIN)} to {duration_text(DELAY_S_MAX)}"
            )
        if "skew_s" in options and not abs(self.by_s) <= SKEW_S_MAX:
            raise ValueError(f"a skew of {self.by_s:g} seconds: at most ten years")
        if not isinstance(self.is_one_way, bool):
            raise TypeError(f"one_way={self.is_one_way!r}: must be true or false")

    @property
    def traits(self) -> ServerFaultKind:
        return KINDS[self.kind]

    @property
    def takes_out(self) -> bool:
        return self.traits.takes_out and not self.other

    def involves(self, name: str) -> bool:
        return name in (self.server, self.other)

    def replaces(self, earlier: ServerFault) -> bool:
        """Say whether this is `earlier` once more, perhaps with other options."""
        if self.kind != earlier.kind:
            return False
        if self.kind == PARTITION and self.other and not self.is_one_way:
            return {self.server, self.other} == {earlier.server, earlier.other}
        return (self.server, self.other) == (earlier.server, earlier.other)

    def links(self, names: Sequence[str]) -> dict[Direction, float]:
        """Return the delay that this fault gives to each link that it hits, or `CUT`."""
        if self.traits.hits != "links":
            return {}
        others = [self.other] if self.other else [x for x in names if x != self.server]
        sent = [(self.server, other) for other in others]
        if self.kind == SLOW_LINK:
            return dict.fromkeys(sent, self.by_s)
        received = [] if self.is_one_way else [(other, self.server) for other in others]
        return dict.fromkeys([*sent, *received], CUT)

    @property
    def state(self) -> str:
        template = _ONE_WAY_STATE if self.is_one_way else self.traits.state
        return template.format(
            other=self.other or "the other servers", by=duration_text(self.by_s)
        )

    def shown(self, names: Sequence[str], now_s: float) -> FaultShown:
        time_left = ""
        if self.ends_at_s is not None:
            time_left = duration_text(max(0, math.ceil(self.ends_at_s - now_s)))
        links = tuple(
            LinkShown(sender=sender, receiver=receiver, cut=True)
            if delay_s == CUT
            else LinkShown(
                sender=sender, receiver=receiver, delay=duration_text(delay_s)
            )
            for (sender, receiver), delay_s in self.links(names).items()
        )
        return FaultShown(
            kind=self.kind,
            server=self.server,
            state=self.state,
            takes_out=self.takes_out,
            time_left=time_left,
            links=links,
        )


def duration_text(seconds: float) -> str:
    """Return a duration as a user would type it, such as `200ms`, `1m30s` or `-1h`."""
    text = format_duration(round(abs(seconds) * NANOSECONDS))
    text = re.sub(r"(?<=h)0m0s$|(?<=m)0s$", "", text)
    return f"-{text}" if seconds < 0 else text


def check_size(kind: str, server_count: int) -> None:
    """Raise `ValueError` if a cluster of this size cannot have a fault of this kind."""
    if server_count >= KINDS[kind].servers_min:
        return
    if kind == WIPE:
        raise ValueError(
            "a wipe needs two other servers, or acknowledged writes could be lost"
        )
    raise ValueError("a single server has no peers, and so no links to break")


# What each server is to suffer


class Positions(NamedTuple):
    """The positions of one server's switches; the defaults mean that it has no fault."""

    is_isolated: bool = False
    skew_s: float = 0.0
    sync_delay_s: float = 0.0
    disk_errno: int = 0
    link_delays_s: Mapping[str, float] = {}
    """By the receiver's name, how long the server holds back what it sends."""


def positions_of(
    name: str, faults: Sequence[ServerFault], names: Sequence[str]
) -> Positions:
    """Return the positions of a server's switches. Several delays or skews add up."""
    own = [one for one in faults if one.server == name]
    # An isolated server resets its connections, so nothing is held back for it.
    delays_s = _link_delays([one for one in faults if one.kind != ISOLATE], names)
    return Positions(
        is_isolated=any(one.kind == ISOLATE for one in own),
        skew_s=sum(one.by_s for one in own if one.kind == SKEW_CLOCK),
        sync_delay_s=sum(one.by_s for one in own if one.kind == SLOW_DISK),
        disk_errno=max((one.traits.disk_errno for one in own), default=0),
        link_delays_s={
            receiver: delay_s
            for (sender, receiver), delay_s in delays_s.items()
            if sender == name
        },
    )


def _link_delays(
    faults: Sequence[ServerFault], names: Sequence[str]
) -> dict[Direction, float]:
    delays_s: dict[Direction, float] = {}
    for fault in faults:
        for link, delay_s in fault.links(names).items():
            delays_s[link] = delays_s.get(link, 0.0) + delay_s
    return delays_s


# Which servers can still work together


def is_majority(some: Sized, servers: Sized) -> bool:
    return 2 * len(some) > len(servers)


def taken_out(faults: Sequence[ServerFault]) -> set[str]:
    return {one.server for one in faults if one.takes_out}


def possible_leaders(faults: Sequence[ServerFault], names: Sequence[str]) -> list[str]:
    """Return the servers that reach a majority in both directions, however slowly."""
    return [
        name
        for name in names
        if is_majority(_reached_by(name, faults, names, slow_too=True), names)
    ]


def keeping_up_with(
    leader: str, faults: Sequence[ServerFault], names: Sequence[str]
) -> list[str]:
    """Return `leader`, and the servers that no fault keeps from following it at once."""
    on_slow_disks = {one.server for one in faults if one.kind == SLOW_DISK}
    return [
        name
        for name in _reached_by(leader, faults, names, slow_too=False)
        if name == leader or name not in on_slow_disks
    ]


def _reached_by(
    name: str, faults: Sequence[ServerFault], names: Sequence[str], *, slow_too: bool
) -> list[str]:
    """Return `name` and the servers that it exchanges messages with; none if it is taken out."""
    out = taken_out(faults)
    if name in out:
        return []
    delays_s = _link_delays(faults, names)
    reached = []
    for other in names:
        both_ways_s = delays_s.get((name, other), 0) + delays_s.get((other, name), 0)
        is_usable = both_ways_s < CUT if slow_too else both_ways_s == 0
        if is_usable and other not in out:
            reached.append(other)
    return reached


def prefer_unharmed(
    candidates: Sequence[str], faults: Collection[ServerFault]
) -> Sequence[str]:
    """Return the candidates without a fault, or else all: `follower` twice then means two."""
    unharmed = [x for x in candidates if not any(one.involves(x) for one in faults)]
    return unharmed or candidates


# What the user is told


def what_to_expect(
    fault: ServerFault, faults: Sequence[ServerFault], names: Sequence[str], leader: str
) -> str:
    """Return why a new fault shows little or nothing at first, or "" if clients will notice it.

    `faults` includes `fault`. `leader` is "" if none is known.
    """
    quorum = len(names) // 2 + 1
    if fault.traits.disk_errno:
        return (
            f"{fault.server} stops at the next write to its journal. "
            "Its history and snapshots are not hit."
        )
    alike = {
        one.server
        for one in faults
        if one.kind == fault.kind and one.by_s * fault.by_s > 0
    }
    if fault.kind == SKEW_CLOCK and len(alike) < quorum:
        return (
            f"The majority hides this: the time is what {quorum} of {len(names)} clocks "
            f"say. To move the time, skew {quorum - len(alike)} more the same way."
        )
    if not leader:
        return ""
    # A write is fast while a majority has both a fast link to the leader, and a fast disk.
    fast = set(_reached_by(leader, faults, names, slow_too=False))
    fast -= {one.server for one in faults if one.kind == SLOW_DISK}
    if len(fast) < quorum:
        return ""
    if fault.kind == SLOW_DISK:
        return (
            f"The majority hides this: a write waits only for {quorum} of {len(names)} "
            f"disks. To delay writes, slow down {len(fast) - quorum + 1} more."
        )
    if "other" not in fault.traits.options:
        return ""
    ends = {end for link in fault.links(names) if leader in link for end in link}
    if not ends:
        return "The majority hides this until an election: neither server leads."
    (follower,) = ends - {leader}
    return f"The majority hides this, except from the clients of {follower}."
