"""Lists the faults of `nodestate test`, and plans their trials from the runs without faults."""

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple

from nodestate.testing.cluster import Cluster
from nodestate.testing.servers import READY_S_MAX
from nodestate.testing.trials import (
    SLOW_DRAIN_S,
    Closed,
    Crash,
    Cut,
    Down,
    FailedRead,
    First,
    HeldForMeanwhile,
    Injector,
    KilledLeader,
    Late,
    LostAnswer,
    LostRequest,
    NewCluster,
    NewIndex,
    Purge,
    ReadPlace,
    Refusal,
    RequestKind,
    SlowDrain,
    Stall,
    Trial,
    UnknownOutcome,
    kind_of,
)
from nodestate.testing.trouble_trials import (
    LAG_S,
    NO_LEADER_S,
    AtKind,
    FailoverTest,
    Lag,
    NoLeader,
    Pause,
    TornAnswer,
)

STALL_S: Final = 90.0
"""The default time limit under the fault `stall`. It is long, because a daemon notices a silent
watch only once the watch's `wait` has passed."""
ELECTION_S: Final = 2.0
NEW_CLUSTER_S: Final = 5.0
RETRY_S: Final = 0.5
REQUEST_LIMIT_S: Final = 10.0
"""A guess of how long a tool waits for an answer."""
PAUSE: Final = "pause"
FAILOVER_TEST: Final = "failover"
"""The name of a trial that only prepares one of `pause`, and gets no verdict."""


# Which trials a fault has


class CleanRuns(NamedTuple):
    """What the tool did in the runs without faults, from which each fault's trials are planned."""

    write_count: int
    meanwhile_write_count: int
    reads: Counter[ReadPlace]
    drain_writes: set[int]
    has_drained: bool
    stale_writes: list[int]
    """The writes before which a follower is cut off; for a daemon, those of `-meanwhile`."""
    firsts: Sequence[First]
    answered: Collection[RequestKind]
    """The kinds of request that got an answer, or in a stream an event."""
    node_writes: list[int]
    hold_writes: set[int]
    has_reopened: bool
    has_blocking_query: bool


def _each_write(fault: str, clean: CleanRuns) -> list[Trial]:
    return [Trial(fault, number + 1) for number in range(clean.write_count)]


def _each_meanwhile_write(fault: str, clean: CleanRuns) -> list[Trial]:
    return [Trial(fault, number + 1) for number in range(clean.meanwhile_write_count)]


def _once(fault: str, _: CleanRuns) -> list[Trial]:
    return [Trial(fault, 1)]


def _once_if_drained(fault: str, clean: CleanRuns) -> list[Trial]:
    return [Trial(fault, 1)] if clean.has_drained else []


def _each_write_before_stale_read(fault: str, clean: CleanRuns) -> list[Trial]:
    return [Trial(fault, write) for write in clean.stale_writes]


def _each_kind(fault: str, clean: CleanRuns) -> list[Trial]:
    injector = FAULTS[fault].injector
    assert issubclass(injector, AtKind)
    firsts = (one for one in clean.firsts if injector.can_hit(one.exchange))
    return [one.aim._replace(fault=fault) for one in firsts]


def _each_kind_of_answered_read(fault: str, clean: CleanRuns) -> list[Trial]:
    reads = [
        one
        for one in clean.firsts
        if one.aim.read and kind_of(one.exchange) in clean.answered
    ]
    return _each_kind(fault, clean._replace(firsts=reads))


def _once_if_reopened(fault: str, clean: CleanRuns) -> list[Trial]:
    return [Trial(fault, 1)] if clean.has_reopened else []


def _once_if_blocking(fault: str, clean: CleanRuns) -> list[Trial]:
    return [Trial(fault, 1)] if clean.has_blocking_query else []


def _node_writes_and_waits(fault: str, clean: CleanRuns) -> list[Trial]:
    """Return a trial for each write to a node, and for the reads that may begin a wait for a node.

    Those reads are the first one after the first write to a node, and the first one after the first
    drain. In choosing them, a write that places a hold is skipped, because the servers would then
    refuse the purge.
    """
    writes = [one for one in clean.node_writes if one <= clean.write_count]
    trials = [Trial(fault, write) for write in writes]
    unheld = [write for write in writes if write not in clean.hold_writes]
    drains = [write for write in unheld if write in clean.drain_writes]
    for write in sorted({*unheld[:1], *drains[:1]}):
        paths = [path for after, path in clean.reads if after == write]
        if paths:
            trials.append(Trial(fault, write, 1, paths[0]))
    return trials


def _first_two_reads(fault: str, clean: CleanRuns) -> list[Trial]:
    """Return trials that hit the first read of each path after each write, and some second reads.

    The second read gets a trial if the clean runs read the path several times there, or if the
    write before it went to a drain. Reads that come after more writes than `clean.write_count` get
    no trial.
    """
    trials = []
    for (write, path), count in clean.reads.items():
        if write > clean.write_count:
            continue
        trials.append(Trial(fault, write, 1, path))
        # A slow drain makes a tool read again, even if one read was enough in the clean runs.
        if count > 1 or write in clean.drain_writes:
            trials.append(Trial(fault, write, 2, path))
    return trials


# The table


class Limit(NamedTuple):
    """The figures from which the time limit of a run with a fault is computed."""

    usual_s: float
    timeout_s: float | None
    """The flag `-timeout`, if it was given."""
    drained_count: int
    blocking_count: int


def _limit_with_slow_drains(limit: Limit) -> float:
    return limit.usual_s + SLOW_DRAIN_S * limit.drained_count


class Pace(NamedTuple):
    """The figures from which to estimate how much time a fault adds to a daemon's run."""

    limit_s: float
    watch_s: float
    meanwhile_write_count: int


class Needs(NamedTuple):
    """The flags of `nodestate test` that a fault needs, and those that rule it out."""

    text: str = ""
    """The words that complete the error message `The fault "…" needs …`."""
    flags: tuple[str, ...] = ()
    without: tuple[str, ...] = ()
    one_of: tuple[str, ...] = ()

    def are_met(self, given: set[str]) -> bool:
        has_one = not (self.one_of and given.isdisjoint(self.one_of))
        return (
            has_one and given.issuperset(self.flags) and given.isdisjoint(self.without)
        )


_DAEMON: Final = Needs("-daemon and -meanwhile", ("daemon", "meanwhile"))


class Fault(NamedTuple):
    """One row of `FAULTS`: how a fault is injected, which trials it has, and how long they take."""

    text: str
    """The report's description of a run that the fault hit; the injector fills in any `{}`."""
    injector: type[Injector]
    mend: str
    """How the bugs that the fault shows are usually mended, for the report."""
    trials: Callable[[str, CleanRuns], list[Trial]] = _each_write
    limit_s: Callable[[Limit], float] = lambda limit: limit.usual_s
    delay_s: Callable[[int], float] = lambda _: RETRY_S
    """Guesses, from the number of drained nodes, how much longer the fault makes a run."""
    daemon_delay_s: Callable[[Pace], float] = lambda _: 0
    """Guesses how much time the fault adds to a daemon's run, on top of `delay_s`."""
    needs: Needs = Needs()
    hits_writes: bool = True
    """Whether a trial of this fault may name only a write, as `lose_answers@2` does."""
    hits_reads: bool = False
    """Whether a trial of this fault may name a read, as `fail_read@0.1:/v1/nodes` does."""


_ONCE: Final = (
    "check each write's answer, and repeat a write only with an Idempotency-Key"
)
_RESUME: Final = (
    "after a break, go on from the last index that was handled, or list all again"
)

FAULTS: Final[dict[str, Fault]] = {
    "lose_answers": Fault("answer lost", LostAnswer, _ONCE),
    "lose_requests": Fault("request lost", LostRequest, _ONCE),
    "503": Fault("answered 503", Refusal, _ONCE),
    "504": Fault("applied but answered 504", UnknownOutcome, _ONCE),
    "kill": Fault(
        "leader killed before its answer",
        KilledLeader,
        _ONCE,
        # On a busy machine, the killed server takes long to come back.
        limit_s=lambda limit: limit.usual_s + READY_S_MAX,
        delay_s=lambda _: ELECTION_S,
    ),
    "slow_drain": Fault(
        "each drain took {:g} s",
        SlowDrain,
        "wait until the drain has ended, not for a fixed time",
        _once_if_drained,
        limit_s=_limit_with_slow_drains,
        delay_s=lambda drained_count: SLOW_DRAIN_S * drained_count,
    ),
    "fail_read": Fault(
        "answered 503",
        FailedRead,
        "repeat a failed read, or exit with an error, as with curl's -f",
        _first_two_reads,
        limit_s=_limit_with_slow_drains,
        delay_s=lambda drained_count: SLOW_DRAIN_S * drained_count / 3,
        hits_writes=False,
        hits_reads=True,
    ),
    "no_leader": Fault(
        "began {} s without a leader",
        NoLeader,
        "keep trying for a minute, with pauses, and then exit with an error",
        _each_kind,
        limit_s=lambda limit: limit.usual_s + NO_LEADER_S + SLOW_DRAIN_S,
        delay_s=lambda _: NO_LEADER_S,
        hits_reads=True,
    ),
    "half_answer": Fault(
        "answer ended in mid-line",
        TornAnswer,
        "use an answer or an event only if it is whole, and ask again; in a shell, set -o pipefail",
        _each_kind_of_answered_read,
        limit_s=lambda limit: limit.usual_s + SLOW_DRAIN_S,
        hits_writes=False,
        hits_reads=True,
    ),
    "crash": Fault(
        "the command killed before its answer",
        Crash,
        "keep the progress in the cluster, as in a hold, and read it at the start",
        needs=Needs("-again", ("again",)),
    ),
    "meanwhile": Fault(
        "held back while -meanwhile ran",
        HeldForMeanwhile,
        "take a lock or a hold, or write with check-and-set",
        needs=Needs("-meanwhile without -daemon", ("meanwhile",), without=("daemon",)),
    ),
    "cut": Fault(
        "connections cut from write {} of -meanwhile to its end",
        Cut,
        _RESUME,
        _each_meanwhile_write,
        needs=_DAEMON,
    ),
    "stall": Fault(
        "open watches fell silent before write {} of -meanwhile",
        Stall,
        "give each watch a time limit, a little above its wait",
        _each_meanwhile_write,
        limit_s=lambda limit: limit.timeout_s or STALL_S,
        daemon_delay_s=lambda pace: min(pace.watch_s, pace.limit_s),
        needs=_DAEMON,
    ),
    "new_index": Fault(
        "indexes began anew before write {} of -meanwhile",
        NewIndex,
        "begin anew when the index falls",
        _each_meanwhile_write,
        needs=_DAEMON,
    ),
    "down": Fault(
        "the command was dead from write {} of -meanwhile to its end",
        Down,
        _RESUME,
        _each_meanwhile_write,
        needs=Needs("-daemon, -meanwhile and -again", ("daemon", "meanwhile", "again")),
    ),
    "new_cluster": Fault(
        "the command was stopped, and started again against a new cluster",
        NewCluster,
        "store the cluster's id beside an index, and begin anew if it differs",
        _once,
        delay_s=lambda _: NEW_CLUSTER_S,
        needs=Needs("-daemon or -again", one_of=("daemon", "again")),
    ),
    "stale": Fault(
        "answered by a server that lacks write {}",
        Lag,
        "read without stale before you act, or ignore an answer with a lower X-Nomad-Index",
        _each_write_before_stale_read,
        limit_s=_limit_with_slow_drains,
        delay_s=lambda _: LAG_S,
    ),
    PAUSE: Fault(
        "its server paused",
        Pause,
        "give each request a time limit, such as curl's -m 10 or `timeout 60 nomad …`, and then ask the next server, if there is one",
        _each_kind,
        delay_s=lambda _: REQUEST_LIMIT_S,
        hits_reads=True,
    ),
    "late": Fault(
        "blocking queries learnt of each change {:g} s late",
        Late,
        "wait for the state that you need, not for the first answer",
        _once_if_blocking,
        limit_s=lambda limit: limit.usual_s + Late.lag_s * (limit.blocking_count + 1),
        delay_s=lambda drained_count: Late.lag_s * max(1, drained_count),
        daemon_delay_s=lambda pace: Late.lag_s * pace.meanwhile_write_count,
    ),
    "closed": Fault(
        "somebody had closed node {} before the run",
        Closed,
        "open only the nodes that you have closed, or use a hold",
        _once_if_reopened,
        # Only time shows that the node stays closed.
        daemon_delay_s=lambda pace: pace.limit_s,
    ),
    "purge": Fault(
        "node {} purged just before",
        Purge,
        "take 404 for a node that is gone, and go on with the others",
        _node_writes_and_waits,
        hits_reads=True,
    ),
}
"""All faults by name, in the order in which they are tried. Among the faults of a write, those that
find the most bugs come first."""


def injector_for(cluster: Cluster, trial: Trial | None) -> Injector:
    """Return the injector of one run; without a trial, it only records the requests."""
    if trial is None:
        return Injector(cluster, None)
    if trial.fault == FAILOVER_TEST:
        return FailoverTest(cluster, trial)
    fault = FAULTS[trial.fault]
    return fault.injector(cluster, trial, fault.text)
