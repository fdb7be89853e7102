"""Detect replicas that diverge.

At the same indexes, every server hashes a copy of its tables and reports the digests to the
leader, which sends the majority's digests back as its verdict. A server whose digests differ from
the verdict stops. If no majority of the voters agrees, the right state is unknown: all servers
report a dispute and keep running.

A digest depends only on the index, not on leader or term. Lost reports and verdicts are not
resent; the next round replaces them.
"""

from collections.abc import Callable, Generator, Mapping, Sequence
from hashlib import sha256
from typing import Final, NamedTuple

import structlog

from nodestate.clock import Clock, in_slices
from nodestate.errors import StateDisagreementError
from nodestate.fsm.state import State
from nodestate.ports import Metrics, Spawner
from nodestate.raft.messages import Digests, DigestVerdict, Send, StateDigest

KEPT_MAX: Final = 8
"""Digests, reports and verdicts are kept for this many of the newest indexes."""
SHOWN_LENGTH: Final = 16
"""Hex digits of a digest shown to operators."""

NO_MAJORITY: Final[Digests] = ()

DigestSteps = Callable[[State], Generator[None, None, Digests]]
"""Hashes a copy of the state, yielding often to the event loop."""


class Electorate(NamedTuple):
    """The id of this server, and getters for the current leader, voters and members."""

    server_id: str
    leader_id: Callable[[], str | None]
    voters: Callable[[], Sequence[str]]
    members: Callable[[], Sequence[str]]


def are_comparable(one: Digests, other: Digests) -> bool:
    """Say whether two sets of digests name the same tables; those of two releases may not."""
    return [name for name, _ in one] == [name for name, _ in other]


def first_difference(one: Digests, other: Digests) -> tuple[str, bytes, bytes] | None:
    """Return the name and both digests of the first table that differs, `None` if all match.

    The two sets of digests must be comparable.
    """
    for (name, digest), (_, other_digest) in zip(one, other, strict=True):
        if digest != other_digest:
            return name, digest, other_digest
    return None


def judge(reports: Mapping[str, Digests], voters: Sequence[str]) -> Digests | None:
    """Return the digests that a majority of the voters reported.

    Returns `NO_MAJORITY` if no majority can agree any more. Returns `None`, for undecided, in two
    cases: missing reports could still make a majority; or there is no majority, but the voters run
    different releases that hash different tables.
    """
    cast = [reports[voter] for voter in voters if voter in reports]
    if not cast:
        return None
    quorum = len(voters) // 2 + 1
    leading = max(cast, key=cast.count)
    count = cast.count(leading)
    if count >= quorum:
        return leading
    missing_count = len(voters) - len(cast)
    if count + missing_count >= quorum:
        return None
    if not all(are_comparable(leading, digests) for digests in cast):
        return None
    return NO_MAJORITY


class Agreement:
    """Computes this server's digests and, on the leader, compares everyone's."""

    def __init__(
        self,
        electorate: Electorate,
        *,
        digest_steps: DigestSteps,
        send: Send,
        disagree: Callable[[StateDisagreementError], None],
        clock: Clock,
        spawner: Spawner,
        metrics: Metrics,
        logger: structlog.stdlib.BoundLogger,
    ) -> None:
        """`disagree` is called, on the loop, when this server has to stop."""
        self._electorate = electorate
        self._digest_steps = digest_steps
        self._send = send
        self._disagree = disagree
        self._clock = clock
        self._spawner = spawner
        self._logger = logger
        self._is_digesting = False
        self._own: dict[int, Digests] = {}
        self._reports: dict[str, dict[int, Digests]] = {}
        self._verdicts: dict[int, Digests] = {}
        self._agreed_index = 0
        self._majority_index = 0
        self._dispute_index = 0
        self._declare(metrics)

    def is_in_dispute(self) -> bool:
        """Say whether the newest verdict found no majority of voters with the same state."""
        return self._dispute_index > self._majority_index

    def latest(self) -> tuple[int, str]:
        """Return the last hashed index and one short digest of all tables; (0, "") before any."""
        if not self._own:
            return 0, ""
        index = max(self._own)
        digests = b"".join(digest for _, digest in self._own[index])
        return index, sha256(digests).hexdigest()[:SHOWN_LENGTH]

    def on_applied_index(self, index: int, state: State) -> None:
        """Start hashing the state after entry `index`; skip this index if a hash is still running.

        Call at the same indexes on every server. The state is copied before this method returns.
        """
        if self._is_digesting:
            self._skipped.add()
            return
        self._is_digesting = True
        digesting = self._digest(index, state.shallow_copy())
        self._spawner.spawn(digesting, name="state digest")

    def on_digest(self, peer_id: str, report: StateDigest) -> None:
        """Record a member's report if this server leads, and judge the index if possible.

        Only a member's first report for an index counts, until the member reconnects.
        """
        if self._electorate.leader_id() != self._electorate.server_id:
            return
        if peer_id not in self._electorate.members():
            return
        self._take_report(peer_id, report.index, report.digests)

    def on_disconnected(self, peer_id: str) -> None:
        """Forget a peer's reports: it may return with another data directory."""
        self._reports.pop(peer_id, None)

    def on_verdict(self, verdict: DigestVerdict) -> None:
        """Record the leader's verdict, and call `disagree` if this server's digests differ.

        If this server is still hashing that index, the digests are compared when it has finished.
        Digests of different sets of tables, as during an upgrade, are not compared. A verdict of
        `NO_MAJORITY` stops no server: it is logged, and makes `is_in_dispute` true.
        """
        index = verdict.index
        digests = verdict.digests
        self._verdicts[index] = digests
        _keep_newest(self._verdicts)
        if digests == NO_MAJORITY:
            self._dispute(index)
            return
        was_in_dispute = self.is_in_dispute()
        self._majority_index = max(self._majority_index, index)
        if was_in_dispute and not self.is_in_dispute():
            self._logger.info("a majority has the same state again", index=index)
        if index in self._own:
            self._compare(index, self._own[index], digests)

    async def _digest(self, index: int, copy: State) -> None:
        started_s = self._clock.monotonic_s()
        try:
            digests = await in_slices(self._digest_steps(copy), self._clock)
        finally:
            self._is_digesting = False
        self._timing.observe(self._clock.monotonic_s() - started_s)
        self._own[index] = digests
        _keep_newest(self._own)
        self._report(index, digests)
        # A majority may have finished first, so the verdict may be here already.
        verdict = self._verdicts.get(index, NO_MAJORITY)
        if verdict != NO_MAJORITY:
            self._compare(index, digests, verdict)

    def _report(self, index: int, digests: Digests) -> None:
        leader_id = self._electorate.leader_id()
        if leader_id == self._electorate.server_id:
            self._take_report(leader_id, index, digests)
        elif leader_id is not None:
            self._send(leader_id, StateDigest(index, digests))

    def _take_report(self, server_id: str, index: int, digests: Digests) -> None:
        reports = self._reports.setdefault(server_id, {})
        if index in reports:
            return
        reports[index] = digests
        _keep_newest(reports)
        if index not in self._verdicts:
            self._judge(index)
        elif self._verdicts[index] != digests:
            # Send the verdict again: the server may have been disconnected the first time.
            self._send_verdict(server_id, index, self._verdicts[index])

    def _judge(self, index: int) -> None:
        """Send every member the verdict for `index`, if the reports so far decide it."""
        reports = {
            server_id: by_index[index]
            for server_id, by_index in self._reports.items()
            if index in by_index
        }
        digests = judge(reports, self._electorate.voters())
        if digests is None:
            return
        for member in self._electorate.members():
            self._send_verdict(member, index, digests)
        self.on_verdict(DigestVerdict(index, digests))

    def _send_verdict(self, server_id: str, index: int, digests: Digests) -> None:
        if server_id != self._electorate.server_id:
            self._send(server_id, DigestVerdict(index, digests))

    def _dispute(self, index: int) -> None:
        self._dispute_index = max(self._dispute_index, index)
        self._logger.error("no majority has the same state", index=index)

    def _compare(self, index: int, own: Digests, majority: Digests) -> None:
        if not are_comparable(own, majority):
            # The majority is of another version, in the middle of an upgrade.
            return
        difference = first_difference(own, majority)
        if difference is None:
            self._agreed_index = max(self._agreed_index, index)
        else:
            self._disagree(_disagreement(index, difference))

    def _declare(self, metrics: Metrics) -> None:
        self._timing = metrics.timing(
            "nodestate_replication_digest_seconds",
            "Time to hash the state for comparison with other servers, including pauses.",
        )
        self._skipped = metrics.counter(
            "nodestate_replication_digests_skipped_total",
            "Hashes of the state that were skipped because the previous hash was not finished.",
        )
        metrics.gauge(
            "nodestate_replication_agreed_index",
            "The last log index at which this server's state matched a majority of the servers.",
            lambda: float(self._agreed_index),
        )
        metrics.gauge(
            "nodestate_replication_in_dispute",
            "1 if no majority of servers has the same state.",
            lambda: float(self.is_in_dispute()),
        )


def _disagreement(
    index: int, difference: tuple[str, bytes, bytes]
) -> StateDisagreementError:
    table, own, majority = difference
    return StateDisagreementError(
        f"state after entry {index} is not the majority's: table {table} has digest"
        f" {own.hex()} here, {majority.hex()} there; keep this server's data for whoever"
        " looks into it, and replace it with an empty one"
    )


def _keep_newest(by_index: dict[int, Digests]) -> None:
    while len(by_index) > KEPT_MAX:
        del by_index[min(by_index)]
