"""The catalogue of faults: what the lab can do to a cluster, as data for both engines.

The simulation (`sim`) does them to servers in one process, the other engine (`real`) to
real ones. What an engine cannot do has its reason here, so that no report passes over it.
"""

from enum import StrEnum
from typing import Final

import msgspec


class Engine(StrEnum):
    """Who plays a scenario."""

    SIM = "sim"
    REAL = "real"


class Rung(msgspec.Struct, frozen=True):
    """A step of the ladder of what a machine allows."""

    number: int
    needs: str


RUNGS: Final = (
    Rung(0, "Python alone"),
    Rung(1, "strace"),
    Rung(2, "user namespaces without root"),
    Rung(3, "root"),
)


class Parameter(msgspec.Struct, frozen=True):
    """One more thing that a step may say about its fault.

    Its default has its type; with `choices`, it is one of them.
    """

    name: str
    default: int | float | bool | str
    meaning: str
    choices: tuple[str, ...] = ()


class Fault(msgspec.Struct, frozen=True, kw_only=True):
    """One kind of fault.

    `number` is that of its row in the catalogue (several kinds can share one). `rung` is
    the lowest at which real processes can have it. `absent` says why an engine has not.
    """

    number: int
    name: str
    meaning: str
    parameters: tuple[Parameter, ...] = ()
    is_simulated: bool = True
    rung: int | None = 0
    absent: str = ""

    def engines(self) -> tuple[Engine, ...]:
        """Return who can do it."""
        sim = (Engine.SIM,) if self.is_simulated else ()
        return sim if self.rung is None else (*sim, Engine.REAL)


_OTHER: Final = Parameter("other", "", "the other server; none: every other")
_BY_MS: Final = Parameter("by_ms", 100, "by how much")
_EVERY_MS: Final = Parameter("every_ms", 200, "how long each turn takes")
_PLACE: Final = Parameter("place", 0, "which bit or byte of what was written, modulo")
_PACKETS: Final = "the simulation has streams, as TCP makes them of packets"
_HTTP_ONLY: Final = "clients of the simulation have no sockets"

PROCESSES: Final = (
    Fault(
        number=1,
        name="kill",
        meaning="end a server between two instructions",
        parameters=(
            Parameter("callbacks", 0, "let the simulated server do so much more first"),
        ),
    ),
    Fault(number=2, name="pause", meaning="let a server stand still, then go on"),
    Fault(number=3, name="restart", meaning="stop a server and start it at once"),
    Fault(
        number=3,
        name="rolling_restart",
        meaning="restart one server after the other",
        parameters=(_EVERY_MS,),
    ),
    Fault(
        number=3,
        name="crash_loop",
        meaning="kill a server as soon as it runs again",
        parameters=(_EVERY_MS,),
    ),
    Fault(
        number=4,
        name="kill_when",
        meaning="end a server the next time that it is in the middle of something",
        parameters=(
            Parameter(
                "moment",
                "syncing",
                "in the middle of what",
                ("syncing", "leading", "snapshotting"),
            ),
            Parameter("has_power_loss", False, "lose what it had not synced, too"),
        ),
    ),
    Fault(
        number=4,
        name="kill_at_call",
        meaning="end a server as it enters a system call, without its knowing",
        parameters=(
            Parameter("call", "fdatasync", "which"),
            Parameter("count", 3, "only after so many more"),
        ),
        is_simulated=False,
        rung=1,
        absent="simulated servers make no system calls",
    ),
    Fault(
        number=5,
        name="slow_process",
        meaning="let a server run for a part of the time only",
        parameters=(Parameter("percent", 20, "that part"),),
    ),
    Fault(
        number=6,
        name="limit_memory",
        meaning="let a server run out of memory",
        parameters=(Parameter("mib", 300, "what it may have"),),
        is_simulated=False,
        absent="simulated servers share one process",
    ),
    Fault(
        number=7,
        name="limit_files",
        meaning="let a server run out of file descriptors",
        parameters=(Parameter("count", 64, "how many it may have"),),
        is_simulated=False,
        absent="simulated servers have none",
    ),
    Fault(
        number=8,
        name="orphan",
        meaning="let a forked child finish a snapshot after its parent was killed",
        is_simulated=False,
        rung=None,
        absent="a server never forks",
    ),
)
CLOCKS: Final = (
    Fault(
        number=9,
        name="jump_clock",
        meaning="move a server's wall clock",
        parameters=(_BY_MS,),
    ),
    Fault(
        number=9,
        name="drift_clock",
        meaning="let a server's wall clock run at another speed",
        parameters=(Parameter("percent", 110, "of the right speed"),),
    ),
    Fault(
        number=10,
        name="shift_boot_clock",
        meaning="start a server with another monotonic clock, as after a boot",
        parameters=(_BY_MS,),
        rung=2,
    ),
)
LINKS: Final = (
    Fault(
        number=11,
        name="isolate",
        meaning="hold up all between the target, or a side of the cluster, and the rest",
        parameters=(
            Parameter("is_one_way", False, "hold up only what the target sends"),
        ),
    ),
    Fault(
        number=11,
        name="strand",
        meaning="cut a leader off for longer than it may go on leading, and do nothing else",
        is_simulated=False,
        absent="`isolate` is that where faults need not wait for each other",
    ),
    Fault(
        number=12,
        name="bridge",
        meaning="let two halves see each other only through the target",
    ),
    Fault(
        number=12,
        name="ring",
        meaning="let each of five servers see its neighbours only",
    ),
    Fault(
        number=13,
        name="cut",
        meaning="hold up what the target sends to another server",
        parameters=(
            _OTHER,
            Parameter("is_both_ways", False, "and what that one sends to it"),
        ),
    ),
    Fault(
        number=14,
        name="cut_clients",
        meaning="let no client reach a server that its peers do reach",
    ),
    Fault(
        number=15,
        name="break",
        meaning="reset the connections between two servers",
        parameters=(_OTHER,),
    ),
    Fault(
        number=15,
        name="refuse",
        meaning="reset them, and refuse new ones",
        parameters=(_OTHER,),
    ),
    Fault(
        number=16,
        name="slow",
        meaning="let what the target sends take longer",
        parameters=(
            _OTHER,
            _BY_MS,
            Parameter("jitter_ms", 0, "and by up to that much more, each time anew"),
        ),
    ),
    Fault(
        number=17,
        name="lose",
        meaning="lose packets; TCP sends them again, later",
        parameters=(_OTHER, Parameter("percent", 10, "how many")),
        rung=2,
    ),
    Fault(
        number=17,
        name="double",
        meaning="let packets arrive twice; TCP drops the second",
        parameters=(_OTHER, Parameter("percent", 10, "how many")),
        is_simulated=False,
        rung=2,
        absent=_PACKETS,
    ),
    Fault(
        number=17,
        name="overtake",
        meaning="let packets arrive after later ones; TCP puts them in order",
        parameters=(_OTHER, Parameter("percent", 10, "how many")),
        is_simulated=False,
        rung=2,
        absent=_PACKETS,
    ),
    Fault(
        number=18,
        name="limit_bandwidth",
        meaning="let only so much through",
        parameters=(_OTHER, Parameter("bytes_per_s", 20_000, "in each direction")),
    ),
    Fault(
        number=19,
        name="flap",
        meaning="isolate the target and heal it, again and again",
        parameters=(_EVERY_MS,),
    ),
    Fault(
        number=20,
        name="linger",
        meaning="break what the target dialled; the other still gets what was sent, late",
        parameters=(_OTHER, Parameter("lag_ms", 100, "how late")),
    ),
    Fault(
        number=21,
        name="garble",
        meaning="dial the target's peer port and send what is no message",
        parameters=(
            Parameter("kind", "noise", "what", ("noise", "half", "giant")),
            _PLACE,
        ),
    ),
    Fault(
        number=22,
        name="slow_reader",
        meaning="have clients of blocking queries that never read their answers",
        parameters=(Parameter("count", 20, "how many"),),
        is_simulated=False,
        absent=_HTTP_ONLY,
    ),
)
DISKS: Final = (
    Fault(number=23, name="fill_disk", meaning="leave no room on a disk"),
    Fault(
        number=24,
        name="fill_mapped_disk",
        meaning="leave no room under a file that is mapped into memory",
        is_simulated=False,
        rung=None,
        absent="a server maps no file",
    ),
    Fault(
        number=25,
        name="fail_disk",
        meaning="let a kind of disk operation fail",
        parameters=(
            Parameter("action", "sync", "which", ("write", "sync", "create", "remove")),
        ),
    ),
    Fault(
        number=26,
        name="slow_disk",
        meaning="let each sync take longer",
        parameters=(_BY_MS,),
    ),
    Fault(
        number=27,
        name="read_only",
        meaning="let a disk be mounted read-only from now on",
    ),
    Fault(
        number=28,
        name="power_loss",
        meaning="end a server, and lose any part of what it had not synced",
        parameters=(
            Parameter("callbacks", 0, "let the simulated server do so much more first"),
        ),
    ),
    Fault(
        number=29,
        name="tear_write",
        meaning="end a server in a write, of which the first bytes are on disk",
        parameters=(_PLACE,),
    ),
    Fault(
        number=30,
        name="flip_bit",
        meaning="stop a server, let one bit of one file rot, start it again",
        parameters=(_PLACE,),
    ),
    Fault(
        number=30,
        name="cut_file",
        meaning="stop a server, cut one file short, start it again",
        parameters=(_PLACE,),
    ),
    Fault(
        number=31,
        name="lose_file",
        meaning="stop a server, remove one file, start it again",
        parameters=(_PLACE,),
    ),
    Fault(
        number=31,
        name="wipe",
        meaning="stop a server and empty its directory",
    ),
    Fault(
        number=32,
        name="misdirect",
        meaning="stop a server, let one block lie where another was, start it again",
        parameters=(_PLACE,),
    ),
)
MEMBERS: Final = (
    Fault(
        number=33,
        name="chase_leader",
        meaning="isolate whoever leads, and the next one, and the next",
        parameters=(_EVERY_MS,),
    ),
    Fault(
        number=34,
        name="starve",
        meaning="isolate a follower until the others have no log for it any more",
    ),
    Fault(
        number=35,
        name="cut_snapshot",
        meaning="break the connection over which a snapshot is sent, after some pieces",
        parameters=(Parameter("pieces", 1, "after how many"),),
    ),
    Fault(
        number=36,
        name="remove",
        meaning="have the target take a member out of the cluster",
        parameters=(Parameter("member", "", "whom"),),
    ),
    Fault(
        number=36,
        name="add",
        meaning="have the target take a member into the cluster",
        parameters=(Parameter("member", "", "whom"),),
    ),
    Fault(
        number=36,
        name="transfer",
        meaning="have the target hand leadership over",
        parameters=(Parameter("to", "", "to whom; none: whoever is best"),),
    ),
    Fault(
        number=36,
        name="save_snapshot",
        meaning="have the target write a snapshot now",
    ),
    Fault(
        number=37,
        name="mix_versions",
        meaning="run servers of two releases together",
        is_simulated=False,
        rung=None,
        absent="there is one release",
    ),
    Fault(
        number=38,
        name="flood",
        meaning="propose many commands at once",
        parameters=(Parameter("count", 200, "how many"),),
    ),
)
CLIENTS: Final = (
    Fault(
        number=39,
        name="lose_answers",
        meaning="lose the answers to clients, who ask again elsewhere with the same key",
    ),
    Fault(
        number=40,
        name="park_watchers",
        meaning="park many blocking queries, and drop them all at the end",
        parameters=(Parameter("count", 200, "how many"),),
    ),
)
REMEDIES: Final = (
    Fault(number=0, name="start", meaning="start every server that is down"),
    Fault(number=0, name="heal", meaning="let everything through again"),
)

CATALOGUE: Final = {
    fault.name: fault
    for fault in (
        *PROCESSES,
        *CLOCKS,
        *LINKS,
        *DISKS,
        *MEMBERS,
        *CLIENTS,
        *REMEDIES,
    )
}
"""Every kind of fault by its name."""

LEADER: Final = "leader"
FOLLOWER: Final = "follower"
GROUPS: Final = ("all", "minority", "majority")
"""Several servers: all, or a side of the cluster; the leader is in the minority."""
TARGETS: Final = (LEADER, FOLLOWER, *GROUPS)
"""What a step may say in place of a server's name; looked up when it is its turn."""

CONDITIONS: Final = {
    "snapshot_needed": "the others have dropped log that the target lacks",
    "leader_changed": "another server leads than when the fault began",
    "caught_up": "the target has applied all that is committed",
}
"""What ends a fault before its time, for `until`."""
