"""Serves `/v1/operator/…` and `/v1/system/…`: Raft members, settings and garbage collection.

Any server takes these requests, and forwards to the leader the work that only the leader can do. As
in Nomad, answers about members have no index header, because no blocking query can wait on them.
"""

import contextlib
from collections.abc import Awaitable, Callable
from typing import Final, Literal

import msgspec
from msgspec.structs import asdict, replace

from nodestate.config.settings import SETTINGS, ServerConfig, allowed, split_address
from nodestate.errors import (
    NodestateError,
    NoLeaderError,
    OutcomeUnknownError,
    RequestError,
)
from nodestate.interfaces import UNKNOWN_RELEASE, Member, MemberHealth, ServerAddress
from nodestate.model.command import ANONYMOUS, AskOfMember, UpdateSetting
from nodestate.model.outcome import CollectedAnswer, CollectNow, NotAnswered
from nodestate.model.settings import (
    BINPACK,
    SPREAD,
    VOTERS_KEPT_MIN,
    AutopilotSettings,
    ChosenSetting,
    Preemption,
    SchedulerSettings,
)
from nodestate.model.text import (
    NANOSECONDS,
    SHOWN_MAX,
    Timestamp,
    excerpt,
    format_duration,
    parse_duration_ns,
)
from nodestate.server.api.call import HttpBackend, HttpCall, index_line, no_effect
from nodestate.server.api.endpoints.status import (
    ALIVE,
    FAILED,
    RAFT_PROTOCOL,
    LeaderReport,
    ask_health,
    member_name,
)
from nodestate.server.api.replies import Body, Reply
from nodestate.server.api.request import read_cas
from nodestate.server.api.route import (
    DELETES,
    NOTHING,
    OF_WRITE,
    PROPOSING,
    PUTS,
    READING,
    READS,
    WITH_BODY,
    WRITES,
    WRITING,
    Operation,
    Parameter,
    Route,
    indexless_read,
    integer,
)
from nodestate.server.calls.caller import ask_leader
from nodestate.server.calls.options import Query
from nodestate.server.calls.permissions import MANAGEMENT, OPERATOR_READ, OPERATOR_WRITE
from nodestate.server.calls.waiting import wait_until_fresh, wait_until_linearizable
from nodestate.wire import ABSENT
from nodestate.wire.operator import (
    AutopilotConfiguration,
    AutopilotSent,
    ClusterHealth,
    LeadershipTransferred,
    Peer,
    PeerAdded,
    PreemptionConfig,
    RaftConfiguration,
    RaftServer,
    SchedulerConfiguration,
    SchedulerConfigurationSet,
    SchedulerConfigurationShown,
    ServerHealth,
    ServiceTrouble,
)
from nodestate.wire.problems import (
    NO_LEADER,
    OUTCOME_IS_UNKNOWN,
    OUTCOME_UNKNOWN,
    Problem,
    ProblemError,
)

WORD_SHOWN_MAX: Final = 128

NO_PEER_NAMED: Final = (
    "Must specify either ?id with the server's ID or ?address with IP:port of peer "
    "to remove"
)
TWO_PEERS_NAMED: Final = "Must specify only one of ?id or ?address"
CHANGE_UNKNOWN: Final = (
    "outcome unknown: not done before the deadline, and it may still happen; "
    "list the peers to find out"
)


# Members


async def read_configuration(call: HttpCall) -> Reply:
    """Answer `GET /v1/operator/raft/configuration`; this needs a leader unless `?stale` is set."""
    backend = call.backend
    if not call.read_options().is_stale:
        await wait_until_linearizable(call, deadline_s=call.remaining_s())
    membership = backend.admin.membership()
    region = backend.config.region
    return call.json(
        RaftConfiguration(
            index=membership.index,
            servers=tuple(
                RaftServer(
                    address=member.peer_address,
                    id=member.server_id,
                    leader=member.is_leader,
                    node=member_name(member.server_id, region),
                    raft_protocol=RAFT_PROTOCOL,
                    voter=member.is_voter,
                )
                for member in membership.members
            ),
        )
    )


async def remove_peer(call: HttpCall) -> Reply:
    """Answer `DELETE /v1/operator/raft/peer`."""
    named = _named_peer(call.query)
    if named is None:
        raise RequestError(NO_PEER_NAMED)
    await call.prepare_write()
    member = _find_member(call, *named)
    admin, server_id = call.backend.admin, member.server_id
    await _tell_history(call, server_id, "remove")
    await _administer(
        call, lambda seconds: admin.remove_server(server_id, deadline_s=seconds)
    )
    return Reply(200, b"", Body(b""))


async def add_peer(call: HttpCall) -> Reply:
    """Answer `PUT /v1/operator/raft/peer`: add a learner, or change a member's addresses."""
    server = _server_sent(call.query)
    await call.prepare_write()
    admin = call.backend.admin
    await _tell_history(call, server.server_id, "add")
    index = await _administer(
        call, lambda seconds: admin.add_server(server, deadline_s=seconds)
    )
    return call.json(PeerAdded(index=index))


async def transfer_leadership(call: HttpCall) -> Reply:
    """Answer `PUT /v1/operator/raft/transfer-leadership`; the target is optional."""
    named = _named_peer(call.query)
    await call.prepare_write()
    member = None if named is None else _find_member(call, *named)
    backend = call.backend
    admin = backend.admin
    before = _peer(backend, backend.leadership.status().leader_id or "")
    wanted = None if member is None else member.server_id
    if member is not None and member.is_leader:
        server_id = member.server_id
    else:
        await _tell_history(call, wanted or "any", "lead")
        server_id = await _administer(
            call, lambda seconds: admin.transfer_leadership(wanted, deadline_s=seconds)
        )
    return call.json(
        LeadershipTransferred(
            noop=before.id == server_id,
            from_=before,
            to=_peer(backend, server_id),
        )
    )


def _named_peer(query: Query) -> tuple[str, str] | None:
    """Return the parameter that names a peer and its value, or `None`."""
    named = [(key, query[key]) for key in ("id", "address") if query.get(key)]
    if len(named) > 1:
        raise RequestError(TWO_PEERS_NAMED)
    return named[0] if named else None


def _find_member(call: HttpCall, parameter: str, text: str) -> Member:
    for member in call.backend.admin.membership().members:
        if text == (member.server_id if parameter == "id" else member.peer_address):
            return member
    shown = text[:WORD_SHOWN_MAX]
    raise ProblemError(
        Problem(404, f'{parameter} "{shown}" was not found in the Raft configuration')
    )


def _peer(backend: HttpBackend, server_id: str) -> Peer:
    for member in backend.admin.membership().members:
        if member.server_id == server_id:
            return Peer(address=member.peer_address, id=server_id)
    return Peer(address="", id=server_id)


def _server_sent(query: Query) -> ServerAddress:
    """Validate the name and addresses of a server to add."""
    for name in ("id", "address", "http"):
        if not query.get(name):
            raise RequestError(
                "Must specify ?id with the server's name, ?address with the host:port "
                f"of its peer port and ?http with that of its HTTP port: no {name}"
            )
    server_id, peer, http = query["id"], query["address"], query["http"]
    try:
        msgspec.convert(server_id, SETTINGS["name"].type)
    except msgspec.ValidationError:
        raise _invalid("id", server_id, f"must be {allowed('name')}") from None
    for name, address in (("address", peer), ("http", http)):
        try:
            _, port = split_address(address)
        except ValueError as error:
            raise _invalid(name, address, str(error)) from None
        if port == 0:
            raise _invalid(name, address, "port 0 cannot be reached by other servers")
    return ServerAddress(server_id, peer, http)


def _invalid(name: str, text: str, rule: str) -> RequestError:
    return RequestError(f'{name} "{text[:WORD_SHOWN_MAX]}": {rule}')


async def _tell_history(
    call: HttpCall, server_id: str, asked: Literal["add", "remove", "lead"]
) -> None:
    """Record in the log who asks for a change of members or leader, and why, for the history.

    A failure to write that entry is ignored, so the change goes on.
    """
    backend = call.backend
    if not call.reason and call.asked_by() == ANONYMOUS:
        return
    command = AskOfMember(
        at_ns=backend.clock.now_ns(),
        asked_by=call.asked_by(),
        note=call.reason,
        server_id=server_id,
        asked=asked,
    )
    with contextlib.suppress(NodestateError):
        await backend.proposer.propose(command, deadline_s=call.remaining_s() / 4)
    call.permit_again()


async def _administer[T](call: HttpCall, change: Callable[[float], Awaitable[T]]) -> T:
    """Run a membership change, retrying while there is no leader.

    `change` gets the remaining seconds. An unknown outcome is never retried.
    """
    while True:
        try:
            return await change(call.remaining_s())
        except OutcomeUnknownError:
            problem = Problem(504, CHANGE_UNKNOWN, outcome=OUTCOME_IS_UNKNOWN)
            raise ProblemError(problem) from None
        except NoLeaderError:
            if call.is_out_of_time():
                raise
        await call.pause()


# Cluster settings are written whole, optionally by check-and-set. Some of Nomad's settings have no
# effect here. Tools write back what they read, so the fixed values of those settings are accepted.
# Any other value is refused, with an error that names the setting.

NOT_IMPLEMENTED: Final = 501


async def update_setting(
    call: HttpCall, setting: ChosenSetting, cas: int | None
) -> int | None:
    """Write a setting and return the index, or `None` if `cas` did not match."""
    accepted = await call.propose(
        UpdateSetting(
            at_ns=call.backend.clock.now_ns(),
            setting=setting,
            is_index_enforced=cas is not None,
            enforced_index=cas or 0,
        )
    )
    return accepted.index or None


def check_unchanged(what: str, sent: msgspec.Struct, fixed: msgspec.Struct) -> None:
    """Refuse with 501 any field in which `sent` differs from `fixed`."""
    values = msgspec.to_builtins(sent)
    for name, value in msgspec.to_builtins(fixed).items():
        if values[name] != value:
            shown = msgspec.json.encode(value).decode()[:SHOWN_MAX]
            text = f"{name} of {what} cannot be changed here: it is {shown}"
            raise ProblemError(Problem(NOT_IMPLEMENTED, text))


# Autopilot promotes learners that have caught up, and optionally removes dead servers.
# Nomad Enterprise's redundancy zones and upgrade migration are unsupported.

UNHEALTHY: Final = 429
MILLISECOND_NS: Final = 1_000_000


# Configuration


async def read_autopilot(call: HttpCall) -> Reply:
    """Answer `GET /v1/operator/autopilot/configuration`."""
    await wait_until_fresh(call, call.read_options())
    settings = call.backend.view.state().autopilot
    threshold_ns = settings.last_contact_threshold or round(
        call.backend.config.election_timeout_s_min * NANOSECONDS
    )
    shown = AutopilotConfiguration(
        cleanup_dead_servers=settings.cleanup_dead_servers,
        last_contact_threshold=format_duration(threshold_ns),
        max_trailing_logs=settings.max_trailing_logs,
        server_stabilization_time=format_duration(settings.server_stabilization_time),
        create_index=settings.create_index,
        modify_index=settings.modify_index,
    )
    return call.json(shown)


async def write_autopilot(call: HttpCall) -> Reply:
    """Answer `PUT /v1/operator/autopilot/configuration`: false if `cas` does not match."""
    cas = read_cas(call.query)
    try:
        sent = call.decoded(AutopilotSent)
        settings = _settings_from(sent)
    except RequestError as error:
        if isinstance(error, ProblemError) and error.problem.status != 400:
            raise
        raise RequestError(f"Error parsing autopilot config: {error}") from None
    await call.prepare_write()
    fixed = replace(
        sent,
        enable_redundancy_zones=False,
        disable_upgrade_migration=False,
        enable_custom_upgrades=False,
    )
    check_unchanged("the autopilot configuration", sent, fixed)
    index = await update_setting(call, settings, cas)
    current_index = call.backend.view.state().autopilot.modify_index
    return call.json(index is not None, headers=index_line(index or current_index))


def _settings_from(sent: AutopilotSent) -> AutopilotSettings:
    if sent.max_trailing_logs < 0:
        raise RequestError(f"negative MaxTrailingLogs {sent.max_trailing_logs}")
    if sent.min_quorum > VOTERS_KEPT_MIN:
        raise RequestError(
            f"MinQuorum cannot be over {VOTERS_KEPT_MIN}:"
            " to keep more servers, turn CleanupDeadServers off"
        )
    return AutopilotSettings(
        cleanup_dead_servers=sent.cleanup_dead_servers,
        last_contact_threshold=_parse_ns(sent.last_contact_threshold),
        max_trailing_logs=sent.max_trailing_logs,
        server_stabilization_time=_parse_ns(sent.server_stabilization_time),
    )


def _parse_ns(text: str) -> int:
    """Parse a duration, rounded up to whole milliseconds; "" is 0."""
    try:
        duration_ns = parse_duration_ns(text or "0")
    except ValueError as error:
        raise RequestError(str(error)) from None
    if duration_ns < 0:
        raise RequestError(f"negative duration {text!r}")
    return -(-duration_ns // MILLISECOND_NS) * MILLISECOND_NS


# Health


async def read_health(call: HttpCall) -> Reply:
    """Answer `GET /v1/operator/autopilot/health`: 429, with the same JSON, if unhealthy."""
    call.read_options()
    await call.wait_for_leader()
    report = await _ask_health(call)
    known = call.backend.admin.membership().members
    releases = {member.server_id: member.release for member in known}
    health = summarize(report, releases, call.backend.config)
    return call.json(health, status=200 if health.healthy else UNHEALTHY)


async def _ask_health(call: HttpCall) -> LeaderReport:
    """Ask the leader for the members' health, retrying through an election."""
    backend = call.backend
    while True:
        try:
            return await ask_health(backend, call.remaining_s())
        except NoLeaderError, OutcomeUnknownError:
            # This is a read, so it has no unknown outcome.
            if call.is_out_of_time():
                raise NoLeaderError("no leader said how the servers do") from None
        await call.pause()


def summarize(
    report: LeaderReport, releases: dict[str, str], config: ServerConfig
) -> ClusterHealth:
    members = report.members
    troubles = tuple(
        ServiceTrouble(
            name=one.name, failure=one.failure, set_aside=one.set_aside_count
        )
        for one in report.troubles
    )
    voters = [member for member in members if member.is_voter]
    quorum = len(voters) // 2 + 1
    healthy_count = sum(member.is_healthy for member in voters)
    leader = next((member.server_id for member in members if member.is_leader), "")
    return ClusterHealth(
        healthy=report.is_healthy,
        failure_tolerance=max(healthy_count - quorum, 0),
        servers=tuple(_server_health(member, releases, config) for member in members),
        leader=leader,
        voters=tuple(member.server_id for member in voters),
        min_quorum=quorum,
        leader_services=troubles or ABSENT,
    )


def _server_health(
    member: MemberHealth, releases: dict[str, str], config: ServerConfig
) -> ServerHealth:
    contact_s = member.contact_s
    is_heard = contact_s is not None and contact_s <= config.election_timeout_s_min
    contact_ns = None if contact_s is None else round(contact_s * NANOSECONDS)
    return ServerHealth(
        id=member.server_id,
        name=member_name(member.server_id, config.region),
        address=member.peer_address,
        serf_status=ALIVE if is_heard else FAILED,
        version=releases.get(member.server_id, UNKNOWN_RELEASE),
        leader=member.is_leader,
        last_contact="" if contact_ns is None else format_duration(contact_ns),
        last_term=member.last_term,
        last_index=member.last_index,
        healthy=member.is_healthy,
        voter=member.is_voter,
        stable_since=Timestamp(member.since_ns),
    )


# Scheduler settings. Nothing is ever preempted. The preemption settings are stored all the same,
# because tools compare what they read with what they wrote.

ALGORITHMS: Final = (BINPACK, SPREAD)


async def read_scheduler(call: HttpCall) -> Reply:
    """Answer `GET /v1/operator/scheduler/configuration`."""
    await wait_until_fresh(call, call.read_options())
    settings = call.backend.view.state().scheduler
    status = call.backend.leadership.status()
    shown = SchedulerConfigurationShown(
        scheduler_config=SchedulerConfiguration(
            scheduler_algorithm=settings.scheduler_algorithm,
            preemption_config=PreemptionConfig(**asdict(settings.preemption_config)),
            memory_oversubscription_enabled=settings.memory_oversubscription_enabled,
            reject_job_registration=settings.reject_job_registration,
            pause_eval_broker=settings.pause_eval_broker,
            create_index=settings.create_index,
            modify_index=settings.modify_index,
        ),
        index=settings.modify_index,
        last_contact=round((status.last_contact_s or 0.0) * NANOSECONDS),
        known_leader=status.leader_id is not None,
    )
    return call.json(shown)


async def write_scheduler(call: HttpCall) -> Reply:
    """Answer `PUT /v1/operator/scheduler/configuration`."""
    cas = read_cas(call.query)
    sent = call.decoded(SchedulerConfiguration)
    algorithm = sent.scheduler_algorithm or BINPACK
    if algorithm not in ALGORITHMS:
        raise RequestError(f"invalid scheduler algorithm: {excerpt(algorithm)}")
    await call.prepare_write()
    preemption = Preemption(**asdict(sent.preemption_config))
    if preemption != Preemption():
        call.warn(no_effect("field", "PreemptionConfig"))
    settings = SchedulerSettings(
        preemption_config=preemption,
        scheduler_algorithm=algorithm,
        memory_oversubscription_enabled=sent.memory_oversubscription_enabled,
        reject_job_registration=sent.reject_job_registration,
        pause_eval_broker=sent.pause_eval_broker,
    )
    index = await update_setting(call, settings, cas)
    current_index = call.backend.view.state().scheduler.modify_index
    answer = SchedulerConfigurationSet(
        updated=index is not None, index=index or current_index
    )
    return call.json(answer, headers=index_line(answer.index))


# Garbage collection. As in Nomad, the answers are empty and have no index.


async def collect_garbage(call: HttpCall) -> Reply:
    """Answer `PUT /v1/system/gc` when it is done, or at the deadline.

    Collection is idempotent, so it is retried across leaders.
    """
    await call.prepare_write()
    while (failure := await _try_collect(call)) is not None:
        if call.is_out_of_time():
            raise failure
        await call.pause()
    return Reply(200, b"", Body(b""))


async def _try_collect(call: HttpCall) -> NoLeaderError | OutcomeUnknownError | None:
    """Ask the leader to collect; return the error, or `None` on success."""
    question = CollectNow(asked_by=call.asked_by(), reason=call.reason)
    try:
        answer = await ask_leader(call.backend, question, deadline_s=call.remaining_s())
    except (NoLeaderError, OutcomeUnknownError) as error:
        return error
    match answer:
        case CollectedAnswer():
            return None
        case NotAnswered(may_apply=False):
            return NoLeaderError(NO_LEADER)
        case _:
            return OutcomeUnknownError(OUTCOME_UNKNOWN)


async def reconcile_summaries(call: HttpCall) -> Reply:
    """Answer `PUT /v1/system/reconcile/summaries` without a write: summaries are always current."""
    await call.prepare_write()
    return Reply(200, b"", Body(b""))


CAS: Final = Parameter(
    "cas",
    "Write only if the settings' `ModifyIndex` equals this.",
    integer(minimum=0),
)

PEER_ID: Final = Parameter("id", "The server's name.")
PEER_ADDRESS: Final = Parameter("address", "The server's peer address, `host:port`.")

ROUTES: Final = (
    Route(
        READS,
        "/v1/operator/autopilot/configuration",
        "operator.autopilot",
        read_autopilot,
        OPERATOR_READ,
        indexless_read(
            "Read the settings of autopilot", AutopilotConfiguration, *READING
        ),
    ),
    Route(
        PUTS,
        "/v1/operator/autopilot/configuration",
        "operator.set_autopilot",
        write_autopilot,
        OPERATOR_WRITE,
        Operation(
            summary="Write the settings of autopilot",
            parameters=(*WRITING, CAS),
            body=AutopilotSent,
            answer=bool,
            answer_headers=OF_WRITE,
            errors=(*WITH_BODY, *PROPOSING, 501),
        ),
    ),
    Route(
        READS,
        "/v1/operator/autopilot/health",
        "operator.autopilot_health",
        read_health,
        OPERATOR_READ,
        Operation(
            summary="Read the servers' health",
            parameters=READING,
            answer=ClusterHealth,
            errors=(503,),
            errors_in_json=(429,),
        ),
    ),
    Route(
        READS,
        "/v1/operator/scheduler/configuration",
        "operator.scheduler",
        read_scheduler,
        OPERATOR_READ,
        indexless_read(
            "Read the settings of the scheduler", SchedulerConfigurationShown, *READING
        ),
    ),
    Route(
        WRITES,
        "/v1/operator/scheduler/configuration",
        "operator.set_scheduler",
        write_scheduler,
        OPERATOR_WRITE,
        Operation(
            summary="Write the settings of the scheduler",
            parameters=(*WRITING, CAS),
            body=SchedulerConfiguration,
            answer=SchedulerConfigurationSet,
            answer_headers=OF_WRITE,
            errors=(*WITH_BODY, *PROPOSING, 501),
        ),
    ),
    Route(
        READS,
        "/v1/operator/raft/configuration",
        "operator.raft_configuration",
        read_configuration,
        MANAGEMENT,
        indexless_read("List the members of the cluster", RaftConfiguration, *READING),
    ),
    Route(
        DELETES,
        "/v1/operator/raft/peer",
        "operator.remove_peer",
        remove_peer,
        MANAGEMENT,
        Operation(
            summary="Remove a server from the cluster",
            parameters=(*WRITING, PEER_ID, PEER_ADDRESS),
            answer=NOTHING,
            errors=(404, *PROPOSING),
        ),
    ),
    Route(
        WRITES,
        "/v1/operator/raft/peer",
        "operator.add_peer",
        add_peer,
        MANAGEMENT,
        Operation(
            summary="Add a server to the cluster, or change its addresses",
            parameters=(
                *WRITING,
                replace(PEER_ID, is_required=True),
                replace(PEER_ADDRESS, is_required=True),
                Parameter(
                    "http", "The server's HTTP address, `host:port`.", is_required=True
                ),
            ),
            answer=PeerAdded,
            errors=PROPOSING,
        ),
    ),
    Route(
        WRITES,
        "/v1/operator/raft/transfer-leadership",
        "operator.transfer_leadership",
        transfer_leadership,
        MANAGEMENT,
        Operation(
            summary="Transfer leadership",
            parameters=(*WRITING, PEER_ID, PEER_ADDRESS),
            answer=LeadershipTransferred,
            errors=(404, *PROPOSING),
        ),
    ),
    Route(
        PUTS,
        "/v1/system/gc",
        "system.gc",
        collect_garbage,
        MANAGEMENT,
        Operation(
            summary="Run garbage collection",
            parameters=WRITING,
            answer=NOTHING,
            errors=PROPOSING,
        ),
    ),
    Route(
        PUTS,
        "/v1/system/reconcile/summaries",
        "system.reconcile_summaries",
        reconcile_summaries,
        MANAGEMENT,
        Operation(
            summary="Do nothing: job summaries are always current",
            parameters=WRITING,
            answer=NOTHING,
            errors=PROPOSING,
        ),
    ),
)
