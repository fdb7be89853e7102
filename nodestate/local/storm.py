"""`local storm`: injects faults that are drawn from a seed, one after another, and then heals.

The storm draws *blows*. A blow is one fault, or the same fault on a majority if the majority would
hide a single one. A storm never wipes: that takes a time of its own, and may be refused.
A storm with a command is in `aimed_storm`.
"""

import itertools
import random  # noqa: TID251  always seeded
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

from nodestate.clock import SystemClock
from nodestate.local.breaking import inject
from nodestate.local.cluster import LocalCluster
from nodestate.local.comparing import NoTokenError, compare_data
from nodestate.local.ending import ClusterError, interrupted_at_end
from nodestate.local.fault_list import try_to_lock
from nodestate.local.faults import (
    FOLLOWER,
    HIDDEN_BY_MAJORITY,
    KILL,
    KINDS,
    LEADER,
    PARTITION,
    SLOW_DISK,
    SLOW_LINK,
    WIPE,
    ServerFault,
    duration_text,
)
from nodestate.local.healing import heal, wait_for_agreement
from nodestate.local.reporter import with_time

BLOW_S: Final = (3, 4, 5, 6)
"""How long a blow may last. Each is longer than an election timeout, or it might go unnoticed."""
CALM_S: Final = 2.0
"""How long the cluster serves between two blows, so that the user's tool gets on."""
DELAYS_S: Final = (0.1, 0.2, 0.5)
SKEWS_S: Final = (60.0, -60.0)
"""Small skews, because what expires under a clock that is ahead does not come back."""


_DISAGREEMENT: Final = "the servers do not agree"


class Blow(NamedTuple):
    """Faults that begin together, and last `for_s`."""

    faults: Sequence[ServerFault]
    for_s: int


def draw_blows(seed: int, server_count: int) -> Iterator[Blow]:
    """Yield blows without end. Their servers are roles, so a seed gives the same blows each time.

    No kind comes again before all others have come, so that a short storm has many kinds.
    """
    rng = random.Random(seed)  # noqa: S311  no secrets
    kinds = [
        name
        for name, kind in KINDS.items()
        if name != WIPE and server_count >= kind.servers_min
    ]
    while True:
        for kind in rng.sample(kinds, len(kinds)):
            yield Blow(_draw_faults(kind, rng, server_count), rng.choice(BLOW_S))


def _draw_faults(kind: str, rng: random.Random, server_count: int) -> list[ServerFault]:
    # Mostly the leader: the majority hides a follower's fault from the other servers' clients.
    server = rng.choice((LEADER, LEADER, FOLLOWER)) if server_count > 1 else LEADER
    majority = [LEADER, *itertools.repeat(FOLLOWER, server_count // 2)]
    if kind == PARTITION:
        # Never two followers, which exchange messages only in an election.
        other = rng.choice(("", FOLLOWER if server == LEADER else LEADER))
        return [ServerFault(kind, server, other, is_one_way=rng.choice((False, True)))]
    if kind == SLOW_LINK:
        return [ServerFault(kind, server, by_s=rng.choice(DELAYS_S))]
    if kind in HIDDEN_BY_MAJORITY:
        by_s = rng.choice(DELAYS_S if kind == SLOW_DISK else SKEWS_S)
        return [ServerFault(kind, one, by_s=by_s) for one in majority]
    return [ServerFault(kind, server)]


def command_words(fault: ServerFault, for_s: float) -> str:
    """Return what follows `nodestate local` in the command that injects the fault."""
    words = [fault.kind.replace("_", "-"), fault.server]
    if fault.other:
        words.append(fault.other)
    if fault.is_one_way:
        words.append("-one-way")
    if fault.by_s:
        words += ["-by", duration_text(fault.by_s)]
    return " ".join([*words, "-for", duration_text(for_s)])


class Storm:
    """What storms with and without a command share: their lines, their beginning and their end.

    `say` gets commands, and comments in the syntax of a shell. `token` is for a cluster with ACLs
    whose management token `up` does not keep.
    """

    def __init__(
        self,
        cluster: LocalCluster,
        seed: int,
        for_s: float,
        say: Callable[[str], None],
        token: str = "",
    ) -> None:
        self.cluster = cluster
        self.seed = seed
        self.for_s = for_s
        self.shares_output = False
        """Whether another program prints too. Its last line may lack its end, as with curl."""
        self._say = say
        self._token = token
        self._hits = Counter[str]()
        self._needs_heal_line = False

    def tell(self, text: str, words: str = "") -> None:
        """Print a comment with the time of day, behind the command `local WORDS` if it is given."""
        line = f"# {with_time(text)}".rstrip()
        if words:
            gap = "\n" if self.shares_output else ""
            line = f"{gap}{self.cluster.wording.command(words)}  {line}"
        self._say(line)

    def heal(self) -> None:
        if self._needs_heal_line:
            self.tell("", "heal")
        self._needs_heal_line = False
        heal(self.cluster)

    def inject(self, wanted: ServerFault, for_s: float) -> None:
        # Each fault has its own end, in case this process is killed.
        fault = inject(self.cluster, wanted, for_s)
        self._needs_heal_line = True
        self._hits.update(filter(fault.involves, self.cluster.names))
        self.tell(f"{fault.server} is {fault.state}", command_words(wanted, for_s))

    @contextmanager
    def raging(self) -> Iterator[None]:
        """Let the block inject faults into a sound cluster; then heal it, and compare its servers.

        Raises `ClusterError` unless they agree.
        """
        cluster = self.cluster
        with _alone_on(cluster), interrupted_at_end():
            self.tell(f"a storm of {duration_text(self.for_s)}, with -seed {self.seed}")
            heal(cluster)  # a server may have been removed, or be starting
            wait_for_agreement(cluster, _DISAGREEMENT)
            try:
                yield
            finally:
                self.heal()
            hits = (f"{name} {self._hits[name]}" for name in cluster.names)
            self.tell(f"faults by server: {', '.join(hits)}")
            leader = wait_for_agreement(cluster, _DISAGREEMENT).leader
            try:
                index = compare_data(cluster, cluster.token or self._token)
            except NoTokenError:
                self.tell(
                    "all servers have caught up; comparing their data needs a management token"
                )
            else:
                self.tell(
                    f"all servers agree: {leader} leads, and all have equal data at entry {index}"
                )


def run_storm(storm: Storm) -> None:
    """Play a storm without a command, until its time is over or the user interrupts it."""
    with storm.raging(), suppress(KeyboardInterrupt):
        _play(storm)


@contextmanager
def _alone_on(cluster: LocalCluster) -> Iterator[None]:
    """Refuse a cluster with faults or with another storm: each `heal` would end the other's faults."""
    # Lock a file that is there already, so that nothing is left to remove.
    with cluster.servers[0].config_path.open("rb") as lock:
        if not try_to_lock(lock.fileno()):
            raise ClusterError("another storm is running on this cluster")
        if cluster.faults():
            heal_command = cluster.wording.command("heal")
            raise cluster.refusal(
                f"a storm needs a cluster without faults: run `{heal_command}`"
            )
        yield


def _play(storm: Storm) -> None:
    cluster, now_s = storm.cluster, SystemClock().monotonic_s

    def wait(seconds: float) -> bool:
        """Wait, but not beyond the storm's end; say whether the storm goes on."""
        time.sleep(max(0, min(seconds, end_s - now_s())))
        return now_s() < end_s

    def has_seen_writes() -> bool:
        """Say whether the log has grown by more than the one entry that each new leader adds."""
        now = wait_for_agreement(cluster, _DISAGREEMENT)
        return now.applied_index - first.applied_index > now.term - first.term

    first = wait_for_agreement(cluster, _DISAGREEMENT)
    end_s = now_s() + storm.for_s
    # Most tools know only the first server's address. The drawn roles may spare that server, and
    # only a crash is sure to end its connections. A tool that starts with the storm connects first.
    opening = Blow([ServerFault(KILL, cluster.names[0])], BLOW_S[0])
    wait(min(CALM_S, storm.for_s / 2))
    for blow in itertools.chain([opening], draw_blows(storm.seed, len(cluster.names))):
        # Only a write meets a fault of a disk. Give the user's tool some more time for its first.
        if blow.faults[0].traits.hits == "disk" and not has_seen_writes():
            if not wait(CALM_S):
                return
            if not has_seen_writes():
                words = command_words(blow.faults[0], blow.for_s)
                storm.tell(f"left out, because nothing writes: {words}")
                continue
        for wanted in blow.faults:
            storm.inject(wanted, blow.for_s)
        if not wait(blow.for_s):
            return
        heal(cluster)
        if not wait(CALM_S):
            return
