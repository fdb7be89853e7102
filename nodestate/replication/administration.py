"""Membership changes, leadership transfer and autopilot.

Any server accepts a request and forwards it to the leader, which makes one change at a time. The
leader's autopilot also demotes a member that returns with an empty data directory, promotes
learners that have caught up, records new addresses and, if configured, removes dead servers. A
promotion or a removal waits until the root keys of variables are on the servers that need them
(`keyring`).
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

import msgspec
import structlog
from msgspec.msgpack import Decoder
from msgspec.structs import replace

from nodestate.clock import Clock
from nodestate.config.settings import ServerConfig, is_loopback, split_address
from nodestate.errors import (
    NodestateError,
    NoLeaderError,
    OutcomeUnknownError,
    RequestError,
)
from nodestate.interfaces import (
    LogEnds,
    Member,
    MemberHealth,
    Membership,
    SavedSnapshot,
    ServerAddress,
)
from nodestate.model.encoding import MSGPACK
from nodestate.model.settings import VOTERS_KEPT_MIN
from nodestate.model.text import NANOSECONDS
from nodestate.raft.core import NO_LEADER, Engine
from nodestate.raft.members import VOTERS_MAX, Configuration, MemberEntry, check_change
from nodestate.raft.rules import quorum_size
from nodestate.replication.leader_calls import ADMINISTRATION
from nodestate.replication.replica import Replica

# A member is healthy if the leader has recent contact with it, and it lags little. Health is not
# replicated, so the API's `StableSince` starts again with each term.

DEAD_AFTER_S: Final = 600.0
"""How long a member must be silent before autopilot may remove it: longer than any restart."""


class Measure(msgspec.Struct, frozen=True):
    """The leader's log position and the thresholds for a healthy member.

    A healthy member is silent for at most `contact_s_max`, and lacks at most `lag_entries_max`
    committed entries. `term_at` returns 0 for a compacted entry.
    """

    term: int
    last_index: int
    commit_index: int
    contact_s_max: float
    lag_entries_max: int
    term_at: Callable[[int], int]


class _Since(NamedTuple):
    """A member's health, and when that last changed.

    `at_ns` is wall-clock time, for display. Durations use the monotonic `at_s`.
    """

    is_healthy: bool
    at_ns: int
    at_s: float


class HealthBook:
    """Tracks when each member's health last changed, within one term."""

    def __init__(self) -> None:
        self._term = 0
        self._since: dict[str, _Since] = {}

    def assess(
        self, members: Sequence[Member], measure: Measure, *, now_ns: int, now_s: float
    ) -> tuple[MemberHealth, ...]:
        """Return each member's health, and record the time if the health has changed."""
        before = self._since if self._term == measure.term else {}
        self._term = measure.term
        self._since = {}
        healths = []
        for member in members:
            is_healthy = is_member_healthy(member, measure)
            since = before.get(member.server_id)
            if since is None or since.is_healthy != is_healthy:
                since = _Since(is_healthy, now_ns, now_s)
            self._since[member.server_id] = since
            healths.append(_describe(member, measure, since))
        return tuple(healths)

    def healthy_for_s(self, server_id: str, now_s: float) -> float:
        """Return for how many seconds a member has been healthy; 0 if it is not healthy."""
        since = self._since.get(server_id)
        return now_s - since.at_s if since is not None and since.is_healthy else 0.0


def is_member_healthy(member: Member, measure: Measure) -> bool:
    """Say whether a member is within the thresholds of `measure`; the leader always is.

    A member that has acknowledged no entry to this leader is unhealthy, however short the log.
    """
    if member.is_leader:
        return True
    if member.contact_s is None or member.contact_s > measure.contact_s_max:
        return False
    match_index = member.match_index or 0
    # Uncommitted entries do not count as lag.
    is_caught_up = match_index + measure.lag_entries_max >= measure.commit_index
    return match_index > 0 and is_caught_up


def find_dead(members: Sequence[Member]) -> str | None:
    """Return the id of a member that autopilot may remove as dead, or `None`.

    The member has been silent for `DEAD_AFTER_S`. If it is a voter, `VOTERS_KEPT_MIN` others must
    remain.
    """
    voter_count = sum(1 for member in members if member.is_voter)
    for member in members:
        is_silent = member.contact_s is not None and member.contact_s > DEAD_AFTER_S
        is_needed = member.is_voter and voter_count <= VOTERS_KEPT_MIN
        if is_silent and not is_needed:
            return member.server_id
    return None


def _describe(member: Member, measure: Measure, since: _Since) -> MemberHealth:
    last_index = measure.last_index if member.is_leader else member.match_index or 0
    return MemberHealth(
        server_id=member.server_id,
        peer_address=member.peer_address,
        is_leader=member.is_leader,
        is_voter=member.is_voter,
        last_index=last_index,
        last_term=measure.term_at(last_index),
        contact_s=0.0 if member.is_leader else member.contact_s,
        is_healthy=since.is_healthy,
        since_ns=since.at_ns,
    )


# Membership changes

AUTOPILOT_PAUSE_S: Final = 0.5
"""The longest pause between two passes of autopilot."""
POLL_S: Final = 0.05
TRIAL_HELLO_S_MAX: Final = 1.0
"""Timeout for probing a new server, which need not be running yet."""
PROMOTION_ENTRIES_MAX: Final = 100
"""A learner within this many entries of the commit index can be promoted."""
UNKNOWN: Final = "outcome unknown: the change of members was not committed in time"
NO_MAJORITY: Final = "that could leave the cluster without a majority"
SILENT_VOTERS: Final = (
    "the leader does not reach {}; first start, replace or remove what is down"
)
NOT_THERE: Final = "the leader has no answer from that server at that address"
KEYS_WOULD_BE_AT_RISK: Final = "{!r} is not removed, as no majority of the other voters has the keys of variables: {}"


class AddServer(msgspec.Struct, frozen=True, tag=1, array_like=True):
    """A request to add a learner, or to change a member's addresses."""

    server: ServerAddress


class RemoveServer(msgspec.Struct, frozen=True, tag=2, array_like=True):
    """A request to remove a member."""

    server_id: str


class Transfer(msgspec.Struct, frozen=True, tag=3, array_like=True):
    """A request to transfer the leadership; with `None`, to the most up-to-date voter."""

    server_id: str | None


class ReadHealth(msgspec.Struct, frozen=True, tag=4, array_like=True):
    """A request for the members' health."""


Errand = AddServer | RemoveServer | Transfer | ReadHealth
"""A request that only the leader can carry out."""


class Done(msgspec.Struct, frozen=True, tag=1, array_like=True):
    """The answer to a request that succeeded: the change's log index, or the new leader's id."""

    index: int = 0
    leader_id: str = ""


class Declined(msgspec.Struct, frozen=True, tag=2, array_like=True):
    """The answer to a request that the leader refused; nothing was changed."""

    reason: str


class Healths(msgspec.Struct, frozen=True, tag=3, array_like=True):
    """The answer to `ReadHealth`."""

    members: tuple[MemberHealth, ...]


class _Change(NamedTuple):
    """A change that autopilot wants: the member, the new configuration, and the message to log.

    If `key_holders` names any servers, a majority of them must first have every root key.
    """

    server_id: str
    configuration: Configuration
    reason: str
    key_holders: tuple[str, ...] = ()


_errand_decoder: Final[Decoder[Errand]] = Decoder(Errand)
_answer_decoder: Final[Decoder[Done | Declined | Healths]] = Decoder(
    Done | Declined | Healths
)


class Administration:
    """Implements `interfaces.ClusterAdmin`, and runs autopilot on the leader."""

    def __init__(
        self,
        replica: Replica,
        *,
        config: ServerConfig,
        clock: Clock,
        logger: structlog.stdlib.BoundLogger,
    ) -> None:
        self._replica = replica
        self._config = config
        self._clock = clock
        self._logger = logger
        self._healths = HealthBook()
        self._held_up: dict[str, str] = {}
        """By member id, the last logged reason why the member's change waits for the root keys."""
        replica.peer_requests.answer_with(self._answer, kind=ADMINISTRATION)

    # `ClusterAdmin`

    @property
    def cluster_id(self) -> str:
        return self._replica.cluster_id

    def membership(self) -> Membership:
        """Return the members as this server knows them; none until it is in a cluster.

        Only the leader fills in `match_index` and `contact_s`, and only for the other members.
        """
        engine = self._replica.engine
        if engine is None:
            return Membership(index=0, members=())
        own_id = self._config.name
        leader_id = engine.leader_id()
        members: list[Member] = []
        for entry in engine.configuration().members:
            match_index, contact_s = engine.follower(entry.server_id) or (None, None)
            addresses = self._replica.peers.address_of(entry)
            if entry.server_id == own_id:
                is_other = not engine.has_vote()
            else:
                reached = self._replica.peers.reached_by_dialling(entry.server_id)
                is_other = reached not in {None, entry.incarnation}
            members.append(
                Member(
                    server_id=entry.server_id,
                    incarnation=entry.incarnation,
                    peer_address=addresses.peer_address,
                    http_address=addresses.http_address,
                    is_voter=entry.is_voter,
                    is_leader=entry.server_id == leader_id,
                    is_reached=entry.server_id == own_id
                    or self._replica.peers.is_connected(entry.server_id),
                    has_other_directory=entry.is_voter and is_other,
                    is_too_old=entry.server_id in self._replica.peers.too_old,
                    release=self._replica.peers.release_of(entry.server_id),
                    match_index=match_index,
                    contact_s=contact_s,
                )
            )
        return Membership(
            index=engine.configuration_index(),
            members=tuple(members),
            cluster_id=self._replica.cluster_id,
        )

    def log_ends(self) -> LogEnds:
        """Return the bounds of this server's log, and the latest digest of the state.

        Entries that are not yet synced count as part of the log.
        """
        if self._replica.engine is None:
            return LogEnds()
        index, digest = self._replica.latest_digest()
        ends = self._replica.snapshots.log_ends()
        return replace(ends, digest_index=index, digest=digest)

    async def health(self, *, deadline_s: float) -> tuple[MemberHealth, ...]:
        """Return the members' health as the leader sees it, sorted by id.

        Raises the errors of `_ask`.
        """
        answer = await self._ask(ReadHealth(), deadline_s)
        assert isinstance(answer, Healths), answer
        return answer.members

    async def add_server(self, server: ServerAddress, *, deadline_s: float) -> int:
        """Add a learner, or change a member's addresses; return the entry's index.

        Raises RequestError if the leader refuses the address or the change, and the other errors
        of `_ask`.
        """
        give_up_at_s = self._clock.monotonic_s() + deadline_s
        try:
            done = await self._do(AddServer(server), deadline_s)
        except OutcomeUnknownError:
            # If this server or the leader is the member that moves, the move ends the connection on
            # which the answer would come.
            index = await self._wait_for_member(server, give_up_at_s)
            if index is None:
                raise
            return index
        return done.index

    async def _wait_for_member(
        self, server: ServerAddress, give_up_at_s: float
    ) -> int | None:
        """Wait until the committed configuration lists `server` at its addresses.

        Returns the index of that configuration's entry, or `None` if the wait fails or reaches
        `give_up_at_s`.
        """
        engine = self._replica.engine
        assert engine is not None, "a leader was asked"
        while (left_s := give_up_at_s - self._clock.monotonic_s()) > 0:
            try:
                # A log that lags could show addresses which the server has left since.
                await self._replica.wait_until_linearizable(deadline_s=left_s)
            except NoLeaderError:
                break
            members = [
                ServerAddress(one.server_id, one.peer_address, one.http_address)
                for one in engine.configuration().members
            ]
            if (
                server in members
                and engine.configuration_index() <= engine.commit_index()
            ):
                return engine.configuration_index()
            await self._replica.wait_for_change(POLL_S)
        return None

    async def remove_server(self, server_id: str, *, deadline_s: float) -> int:
        """Remove a member, which may be the leader; return the entry's index.

        Raises RequestError if the leader refuses (see `_remove`), and the other errors of `_ask`.
        """
        done = await self._do(RemoveServer(server_id), deadline_s)
        return done.index

    async def transfer_leadership(
        self, server_id: str | None, *, deadline_s: float
    ) -> str:
        """Transfer the leadership to a voter, and return the new leader's id.

        With `None`, the leader chooses the most up-to-date voter. Naming the leader itself
        changes nothing. Raises RequestError if there is no such voter, or the old leader still
        leads when the transfer ends. Also raises the other errors of `_ask`.
        """
        done = await self._do(Transfer(server_id), deadline_s)
        return done.leader_id

    async def save_snapshot(self, *, deadline_s: float) -> SavedSnapshot:
        """Return a snapshot, new or existing, that covers all that this server has applied.

        Raises NoLeaderError until this server is in a cluster, and SnapshotError if time runs
        out.
        """
        if self._replica.engine is None:
            raise NoLeaderError(NO_LEADER)
        return await self._replica.snapshots.save(deadline_s=deadline_s)

    async def read_snapshot(
        self, snapshot: SavedSnapshot, offset: int, length: int
    ) -> bytes:
        return await self._replica.snapshots.read(snapshot, offset, length)

    async def _do(self, errand: Errand, deadline_s: float) -> Done:
        answer = await self._ask(errand, deadline_s)
        assert isinstance(answer, Done), answer
        return answer

    async def _ask(self, errand: Errand, deadline_s: float) -> Done | Healths:
        """Have the leader carry out a request, and return its answer.

        Raises RequestError if the leader declines, NoLeaderError if no leader took the request,
        and OutcomeUnknownError if it may have been carried out.
        """
        body = await self._replica.peer_requests.ask_leader(
            MSGPACK.encode(errand), deadline_s=deadline_s, kind=ADMINISTRATION
        )
        answer = _answer_decoder.decode(body)
        if isinstance(answer, Declined):
            raise RequestError(answer.reason)
        return answer

    # The leader's side

    async def _answer(self, question: bytes) -> bytes:
        """Carry out an encoded request on the leader, and return the encoded answer.

        A RequestError becomes the answer `Declined`. Raises NoLeaderError if this server does not
        lead, or cannot decode the request. Raises OutcomeUnknownError as `_change` does.
        """
        try:
            errand = _errand_decoder.decode(question)
        except msgspec.MsgspecError as error:
            raise NoLeaderError(f"an errand that cannot be read: {error}") from error
        try:
            return MSGPACK.encode(await self._carry_out(errand))
        except RequestError as error:
            return MSGPACK.encode(Declined(str(error)))

    async def _carry_out(self, errand: Errand) -> Done | Healths:
        match errand:
            case ReadHealth():
                return Healths(self._assess_health(self._engine()))
            case AddServer():
                return await self._add(errand.server)
            case RemoveServer():
                return await self._remove(errand.server_id)
            case Transfer():
                return await self._transfer(errand.server_id)

    async def _add(self, server: ServerAddress) -> Done:
        """Add a learner, or change a member's addresses.

        A wrong address cuts a voter off. So unless the voter itself answers at its new address,
        the other voters must be a majority without it.
        """
        incarnation = await self._check_address(server)
        configuration = self._engine().configuration()
        voters = configuration.voters()
        known = configuration.member(server.server_id)
        if known is not None and known.is_voter and len(voters) > 1:
            old_address = self._replica.peers.address_of(known).peer_address
            if server.peer_address != old_address and incarnation != known.incarnation:
                refusal = f"{server.server_id!r} is not moved to {server.peer_address}"
                await self._require_majority(voters, refusal, lost=server.server_id)
        return await self._change(self._with_server(server))

    async def _remove(self, server_id: str) -> Done:
        """Remove a member, once a majority of the remaining voters has every root key.

        Raises RequestError if there is no such member, it is the last voter, or that majority
        does not answer or cannot be given the keys. Raises NoLeaderError if this server does not
        lead, or the term or members change meanwhile. Also raises the errors of `_change`.
        """
        before = self._engine().configuration()
        if before.member(server_id) is None:
            raise RequestError(
                f'id "{server_id}" was not found in the Raft configuration'
            )
        after = before.without(server_id)
        check_change(before, after)
        await self._require_majority(after.voters(), f"{server_id!r} is not removed")
        try:
            await self._hand_on_keys(after.voters())
        except RequestError as error:
            raise RequestError(KEYS_WOULD_BE_AT_RISK.format(server_id, error)) from None
        return await self._change(after)

    async def _require_majority(
        self, voters: Sequence[str], refusal: str, *, lost: str = ""
    ) -> None:
        """Raise RequestError unless a majority of `voters` answers now; `lost` does not count.

        A new configuration takes effect as soon as it is in the log. Unless a majority of its
        voters answers, the cluster can neither commit the change nor take it back. The members'
        health is too old for this check: a server that has just died still counts as healthy.
        Autopilot needs no such check, since it gives a vote only to a server that answers, and
        takes a vote only from a server that does not.

        Raises NoLeaderError if the leader, the term or the members change meanwhile.
        """
        engine = self._engine()
        before = engine.term(), engine.configuration_index()
        began_s = self._clock.monotonic_s()
        config = self._config
        wait_s = min(config.election_timeout_s_min, config.propose_timeout_s / 2)
        while (self._engine().term(), engine.configuration_index()) == before:
            reached = {one for one in voters if engine.has_answered_since(one, began_s)}
            silent = set(voters) - reached - {config.name, lost}
            if len(set(voters) - silent - {lost}) >= quorum_size(len(voters)):
                return
            if self._clock.monotonic_s() - began_s >= wait_s:
                names = " and ".join(map(repr, sorted(silent)))
                advice = SILENT_VOTERS.format(names) if silent else NOT_THERE
                raise RequestError(f"{refusal}, as {NO_MAJORITY}: {advice}")
            await self._replica.wait_for_change(POLL_S)
        raise NoLeaderError(NO_LEADER)

    async def _hand_on_keys(self, holders: Sequence[str]) -> None:
        """Give a majority of `holders` every root key, or raise `RequestError` with the reason.

        Raises `NoLeaderError` instead if the term or the members have changed meanwhile.
        """
        engine = self._engine()
        before = engine.term(), engine.configuration_index()
        try:
            await self._replica.keyring.hand_on(holders)
        except RequestError:
            # After a RequestError, autopilot tries its next change, which it derived from the old
            # configuration. So if the term or members have changed, raise NoLeaderError instead,
            # which ends autopilot's pass.
            if (engine.term(), engine.configuration_index()) == before:
                raise
        if (engine.term(), engine.configuration_index()) != before:
            raise NoLeaderError(NO_LEADER)

    def _assess_health(self, engine: Engine) -> tuple[MemberHealth, ...]:
        settings = self._replica.state().autopilot
        threshold_s = settings.last_contact_threshold / NANOSECONDS
        measure = Measure(
            term=engine.term(),
            last_index=self.log_ends().last_index,
            commit_index=engine.commit_index(),
            contact_s_max=threshold_s or self._config.election_timeout_s_min,
            lag_entries_max=settings.max_trailing_logs,
            term_at=self._replica.snapshots.term_at,
        )
        members = self.membership().members
        return self._healths.assess(
            members,
            measure,
            now_ns=self._clock.now_ns(),
            now_s=self._clock.monotonic_s(),
        )

    def _engine(self) -> Engine:
        """Return the engine; raises NoLeaderError unless this server leads."""
        engine = self._replica.engine
        if engine is None or not engine.is_leader():
            raise NoLeaderError(NO_LEADER)
        return engine

    async def _check_address(self, server: ServerAddress) -> str:
        """Return the incarnation that answers at a server's peer address, or "".

        Raises RequestError if the address is malformed, is another member's, is not on loopback
        while the servers have no TLS, or if a trial handshake with it finds an objection. An
        address at which no server runs yet is accepted. A member's present address gets no
        handshake.
        """
        address = server.peer_address
        try:
            host, _ = split_address(address)
        except ValueError as error:
            raise RequestError(f"address {address!r}: {error}") from error
        if not (self._config.has_peer_tls or is_loopback(host)):
            raise RequestError(
                f"{address} is on another machine: that takes a cluster key or certificates"
            )
        members = {one.server_id: one.peer_address for one in self.membership().members}
        for server_id, taken in members.items():
            if taken == address and server_id != server.server_id:
                raise RequestError(f"{address} is the address of {server_id!r}")
        if members.get(server.server_id) == address:
            return ""
        objection, incarnation = await self._replica.peers.try_handshake(
            server,
            deadline_s=min(TRIAL_HELLO_S_MAX, self._config.propose_timeout_s / 2),
        )
        if objection:
            raise RequestError(
                f"{server.server_id!r} cannot be at {address}: {objection}"
            )
        return incarnation

    def _with_server(self, server: ServerAddress) -> Configuration:
        """Return the configuration with the server added as a learner, or at its new addresses."""
        configuration = self._engine().configuration()
        known = configuration.member(server.server_id)
        member = MemberEntry(
            server_id=server.server_id,
            incarnation="" if known is None else known.incarnation,
            peer_address=server.peer_address,
            http_address=server.http_address,
            is_voter=known is not None and known.is_voter,
        )
        return configuration.with_member(member)

    async def _change(self, configuration: Configuration) -> Done:
        """Append a configuration, and return once it is applied here.

        Raises OutcomeUnknownError if the entry is not known to be applied in time. Raises the
        errors of `Engine.propose_members` if nothing was appended.
        """
        index, term = self._engine().propose_members(configuration)
        deadline_s = self._config.propose_timeout_s
        is_applied = await self._replica.wait_until_applied(
            index, deadline_s=deadline_s
        )
        # A later leader may have put an entry of its own at this index.
        if is_applied and self._replica.snapshots.term_at(index) == term:
            return Done(index=index)
        raise OutcomeUnknownError(UNKNOWN)

    async def _transfer(self, server_id: str | None) -> Done:
        """Transfer the leadership, and wait up to an election timeout to learn the new leader.

        With `None`, the most up-to-date voter is chosen; this server's own id changes nothing. The
        result names the new leader, which need not be the chosen voter. If no leader is known in
        time, the result names the chosen voter. Raises RequestError if there is no such voter, or
        this server still leads afterwards. Raises NoLeaderError if this server does not lead at the
        start.
        """
        engine = self._engine()
        if server_id is None:
            server_id = engine.best_successor()
            if server_id is None:
                raise RequestError("there is no other server with a vote in contact")
        if server_id == self._config.name:
            return Done(leader_id=server_id)
        engine.begin_transfer(server_id)
        while engine.is_transferring():
            await self._replica.wait_for_change(POLL_S)
        if engine.is_leader():
            raise RequestError(f"{server_id!r} did not take over in time")
        give_up_at_s = self._clock.monotonic_s() + self._config.election_timeout_s_max
        while engine.leader_id() is None and self._clock.monotonic_s() < give_up_at_s:
            await self._replica.wait_for_change(POLL_S)
        return Done(leader_id=engine.leader_id() or server_id)

    # Autopilot

    async def retire(self) -> None:
        """Transfer leadership before shutdown, to save an election timeout.

        Does nothing unless this server leads and another voter is in contact. If a transfer fails,
        as when its target exits, the best successor is chosen again. No voter is asked twice.
        """
        engine = self._replica.engine
        asked: set[str] = set()
        while engine is not None and engine.is_leader():
            successor = engine.best_successor()
            if successor is None or successor in asked:
                return
            asked.add(successor)
            engine.begin_transfer(successor)
            # A transfer has its own timeout.
            while engine.is_transferring():
                await self._replica.wait_for_change(POLL_S)

    async def run(self) -> None:
        """Run autopilot whenever this server leads, until cancelled.

        Any server in a cluster also runs `Peers.forget_strangers` and `Peers.save_settings` here.
        """
        while True:
            await self._replica.wait_for_change(AUTOPILOT_PAUSE_S)
            engine = self._replica.engine
            if engine is None:
                continue
            self._replica.peers.forget_strangers()
            self._replica.peers.save_settings()
            if engine.is_ready_to_lead():
                self._assess_health(engine)
                await self._propose_next_change(engine)

    async def _propose_next_change(self, engine: Engine) -> None:
        """Propose the most urgent autopilot change that does not have to wait for the root keys.

        The order is demotion, promotion, new address, removal of a dead member. Does nothing
        while an earlier change of the members is uncommitted. A refused proposal is logged, not
        raised.
        """
        if engine.configuration_index() > engine.commit_index():
            return
        changes = (
            self._demotion(engine),
            *self._promotions(engine),
            self._address_change(engine),
            self._dead_removal(engine),
        )
        for change in filter(None, changes):
            try:
                if await self._ensure_keys(change):
                    engine.propose_members(change.configuration)
                    self._logger.info(change.reason, member=change.server_id)
                    return
            except NodestateError as error:
                self._logger.debug("member not changed", error=str(error))
                return

    async def _ensure_keys(self, change: _Change) -> bool:
        """Send the root keys to the change's `key_holders`; return whether a majority has them.

        True if the change names no `key_holders`. A failure is logged only if its reason differs
        from the last one for that member. Raises NoLeaderError if the term or the members change
        meanwhile.
        """
        if not change.key_holders:
            return True
        try:
            await self._hand_on_keys(change.key_holders)
        except RequestError as error:
            if self._held_up.get(change.server_id) != str(error):
                self._held_up[change.server_id] = str(error)
                self._logger.warning(
                    "change of a member waits for the root keys",
                    member=change.server_id,
                    error=str(error),
                )
            return False
        self._held_up.pop(change.server_id, None)
        return True

    def _demotion(self, engine: Engine) -> _Change | None:
        """Return a change that demotes a member whose incarnation differs from the log's, if any.

        Such a member has a new data directory. It has lost its votes and the entries that it
        acknowledged, so it must rejoin as a learner. A newly added learner gets its first
        incarnation in the same way.
        """
        configuration = engine.configuration()
        for member in configuration.members:
            if member.server_id == self._config.name:
                continue
            incarnation = self._replica.peers.reached_incarnation(member.server_id)
            if incarnation is not None and incarnation != member.incarnation:
                learner = replace(member, incarnation=incarnation, is_voter=False)
                return _Change(
                    learner.server_id,
                    configuration.with_member(learner),
                    "member taken in as a learner",
                )
        return None

    def _promotions(self, engine: Engine) -> Iterator[_Change]:
        """Yield a promotion for each learner that has caught up and been healthy for long enough.

        The learner must be within `PROMOTION_ENTRIES_MAX` of the commit index, have answered
        within the shortest election timeout, and have been healthy for
        `server_stabilization_time`. While there are `VOTERS_MAX` voters, no learner is promoted.
        """
        configuration = engine.configuration()
        if len(configuration.voters()) >= VOTERS_MAX:
            return
        settings = self._replica.state().autopilot
        stable_s = settings.server_stabilization_time / NANOSECONDS
        now_s = self._clock.monotonic_s()
        for member in configuration.members:
            follower = engine.follower(member.server_id)
            if member.is_voter or not member.incarnation or follower is None:
                continue
            match_index, contact_s = follower
            is_caught_up = match_index + PROMOTION_ENTRIES_MAX >= engine.commit_index()
            is_in_contact = contact_s < self._config.election_timeout_s_min
            is_stable = self._healths.healthy_for_s(member.server_id, now_s) >= stable_s
            if match_index > 0 and is_caught_up and is_in_contact and is_stable:
                voter = replace(member, is_voter=True)
                yield _Change(
                    voter.server_id,
                    configuration.with_member(voter),
                    "learner given a vote",
                    key_holders=(voter.server_id,),
                )

    def _address_change(self, engine: Engine) -> _Change | None:
        """Return a change that records a member's new addresses, if `Peers.moved` has any."""
        configuration = engine.configuration()
        for member in configuration.members:
            moved = self._replica.peers.moved(member)
            if moved is not None:
                changed = configuration.with_member(moved)
                return _Change(member.server_id, changed, "member has moved")
        return None

    def _dead_removal(self, engine: Engine) -> _Change | None:
        """Return a change that removes a dead member, if any and `cleanup_dead_servers` is on."""
        if not self._replica.state().autopilot.cleanup_dead_servers:
            return None
        server_id = find_dead(self.membership().members)
        if server_id is None:
            return None
        configuration = engine.configuration().without(server_id)
        return _Change(
            server_id,
            configuration,
            "dead member removed",
            key_holders=configuration.voters(),
        )
