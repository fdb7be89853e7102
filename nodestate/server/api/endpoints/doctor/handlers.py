"""Serves `/v1/status/doctor`, and gathers the facts that `findings` judges.

The route needs neither a leader nor a token: without a leader, a server may not know a token just
when the diagnosis is needed. Anybody may learn what the public metrics show. All other facts need
`agent:read`, `node:read` or, for jobs, `list-jobs`.
"""

import asyncio
import math
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from nodestate import __version__
from nodestate.acl.permissions import Identity
from nodestate.acl.policies import REGISTER_JOB
from nodestate.clock import in_slices
from nodestate.config.settings import is_loopback, split_address
from nodestate.errors import NoLeaderError, OutcomeUnknownError, PermissionDeniedError
from nodestate.fsm.variables import needs_rotation
from nodestate.interfaces import UNKNOWN_RELEASE, Member, MemberHealth
from nodestate.model.text import NANOSECONDS
from nodestate.planning.node_rules import pinned
from nodestate.server.api.call import HttpBackend, HttpCall
from nodestate.server.api.endpoints.doctor.findings import Facts, ServerFacts, diagnose
from nodestate.server.api.endpoints.doctor.rule_findings import (
    JOBS_NEED_TOKEN,
    NODES_NEED_TOKEN,
    RULES_TOO_SLOW,
    find_about_nodes,
    find_notes,
    has_duplicate_agent,
)
from nodestate.server.api.replies import Reply
from nodestate.server.api.request import check_region
from nodestate.server.api.route import PRETTY, READS, REGION, Route, indexless_read
from nodestate.server.calls.authorization import authorize
from nodestate.server.calls.checkups import Checkup
from nodestate.server.calls.open_keys import may_hand_out
from nodestate.server.calls.own_health import own_role
from nodestate.server.calls.permissions import (
    AGENT_READ,
    ANY_TOKEN,
    NODE_READ,
    OPEN,
    Need,
)
from nodestate.server.calls.waiting import is_fresh
from nodestate.system.metrics import MetricsSummary
from nodestate.wire.doctor import NOTE, Diagnosis, Finding
from nodestate.wire.problems import ProblemError

PEER_S_MAX: Final = 2.0
TOKEN_S_MAX: Final = 2.0
"""How long to wait for the leader when checking a token that this server does not know."""
NODES_S_MAX: Final = 3.0
"""How long the check of nodes and node rules may take; `nodestate doctor` waits 8 s in all."""
SILENCE_S_MIN: Final = 5.0
"""The shortest silence of a follower that `doctor` reports. Autopilot's threshold would not do,
because a machine that is merely busy exceeds it."""

_NO_ANSWER: Final = (NoLeaderError, OutcomeUnknownError, msgspec.DecodeError)


async def read_diagnosis(call: HttpCall) -> Reply:
    """Answer `GET /v1/status/doctor`."""
    backend = call.backend
    check_region(call.query, backend.config)

    # The route needs no token and uses Raft's connections, so concurrent requests share one round
    # of questions to the servers.
    servers: tuple[ServerFacts, ...] = await backend.shared_work.result(
        ServerFacts, lambda: _ask_servers(backend)
    )
    is_permitted = await _is_permitted(call, AGENT_READ)
    if not is_permitted:
        servers = tuple(
            replace(one, release=UNKNOWN_RELEASE, checkup=None) for one in servers
        )
    facts = _facts(backend, servers, is_permitted=is_permitted)
    if backend.view.is_caught_up():  # otherwise the diagnosis has `no-leader`
        found = await _about_nodes(call, has_agent_read=is_permitted)
        facts = replace(facts, about_nodes=found + await _notes(call))
    return call.json(diagnose(facts))


async def _notes(call: HttpCall) -> tuple[Finding, ...]:
    if not await _is_permitted(call, ANY_TOKEN, may_wait=False):
        return (JOBS_NEED_TOKEN,)
    state, clock = call.backend.view.state(), call.backend.clock
    notes = find_notes(state, call.identity().permissions, clock.now_ns())
    return tuple(await in_slices(notes, clock))


async def _about_nodes(call: HttpCall, *, has_agent_read: bool) -> tuple[Finding, ...]:
    backend, state = call.backend, call.backend.view.state
    if not await _is_permitted(call, NODE_READ, may_wait=False):
        # A monitor with only `agent:read` must get OK for a sound cluster, and for no other. So the
        # unchecked nodes are only a note, unless they may hide a warning. A caller without
        # `agent:read` never gets OK anyway, and must learn nothing about nodes from the severity.
        may_hide_warning = bool(state().node_rules) or (
            has_agent_read
            and await in_slices(has_duplicate_agent(state()), backend.clock)
        )
        if may_hide_warning:
            return (NODES_NEED_TOKEN,)
        return (replace(NODES_NEED_TOKEN, severity=NOTE),)
    if not (state().node_rules or state().unhealthy_keys):
        return ()

    async def find() -> tuple[Finding, ...]:
        work = find_about_nodes(pinned(state()), backend.clock.now_ns())
        findings = [RULES_TOO_SLOW]
        with suppress(TimeoutError):
            async with asyncio.timeout(NODES_S_MAX):
                findings = await in_slices(work, backend.clock)
        return tuple(findings)

    found: tuple[Finding, ...] = await backend.shared_work.result(Finding, find)
    return found


async def _is_permitted(call: HttpCall, need: Need, *, may_wait: bool = True) -> bool:
    backend = call.backend
    if not backend.has_acls:
        return True
    try:
        if (
            may_wait
            and call.token()
            and backend.leadership.status().leader_id is not None
        ):
            # `authorize` may need the leader: the token may be new, or be the cluster's first token
            # in its first use.
            async with asyncio.timeout(TOKEN_S_MAX):
                await authorize(call, need)
        else:
            call.permit(need)
    except ProblemError, PermissionDeniedError, NoLeaderError, TimeoutError:
        return False
    return True


def _facts(
    backend: HttpBackend, servers: tuple[ServerFacts, ...], *, is_permitted: bool
) -> Facts:
    config, state = backend.config, backend.view.state()
    status, members = backend.leadership.status(), backend.admin.membership().members
    faults = backend.injected_faults()
    out = {one.server for one in faults if one.takes_out}
    servers = tuple(replace(one, is_out=one.name in out) for one in servers)
    # While the server replays its log, its state is outdated.
    is_current = backend.view.is_caught_up()
    is_exposed = (
        backend.has_acls
        and is_current
        and not config.http_tls_verify_client
        and not is_loopback(split_address(config.http)[0])
    )
    return Facts(
        now_s=backend.clock.now_ns() / NANOSECONDS,
        asked=config.name,
        leader=(status.leader_id or "") if is_fresh(backend) else "",
        servers=servers,
        is_formed=bool(members),
        is_member=not status.is_removed
        and any(one.server_id == config.name for one in members),
        trailing_entries_max=state.autopilot.max_trailing_logs,
        silence_s_max=max(SILENCE_S_MIN, config.election_timeout_s_max),
        is_paused=is_current and state.scheduler.pause_eval_broker,
        has_acls=backend.has_acls,
        awaits_bootstrap=is_exposed
        and not (state.acl_bootstrap or config.acl_bootstrap_sha256),
        may_anybody_write=is_exposed and _may_anybody_write(backend),
        has_variables=is_current and is_permitted and bool(state.root_keys),
        uses_open_key=is_current
        and is_permitted
        and needs_rotation(state)
        and not may_hand_out(backend),
        is_permitted=is_permitted,
        is_local=backend.is_local,
        faults=faults,
        clock_steps=state.clock_steps if is_current and is_permitted else (),
        scheme="https" if config.has_http_tls else "http",
        configured_addresses=tuple(one.http for one in config.servers if one.http),
    )


def _may_anybody_write(backend: HttpBackend) -> bool:
    state, now_ns = backend.view.state(), backend.clock.now_ns()
    anybody = backend.resolver.resolve(state, "", now_ns)
    return isinstance(anybody, Identity) and (
        anybody.permissions.allows_node_write
        or anybody.permissions.allows_operator_write
        or anybody.permissions.allows_agent_write
        or anybody.permissions.allows_some_namespace(REGISTER_JOB)
    )


async def _ask_servers(backend: HttpBackend) -> tuple[ServerFacts, ...]:
    """Return the facts about every server, asking all at once; the leader reports their lag."""
    name, members = backend.config.name, backend.admin.membership().members
    peers = [one for one in members if one.server_id != name]
    # Read the gauges before the checkup, so that the checkup has the cause of any failure that the
    # gauges show.
    gauges = _gauges(backend.metrics.summary(backend.clock.now_ns()))
    health, checkup, others = await asyncio.gather(
        _ask_leader(backend),
        _checkup(backend, name),
        asyncio.gather(*(_ask_peer(backend, one) for one in peers)),
    )
    own = ServerFacts(
        name=name,
        is_voter=any(one.server_id == name and one.is_voter for one in members),
        answers=True,
        role=own_role(backend),
        has_other_directory=bool(members)
        and all(one.has_other_directory for one in members if one.server_id == name),
        release=__version__,
        gauges=gauges,
        is_lag_unknown=health is None,
        checkup=checkup,
    )
    servers = {one.name: one for one in (own, *others)}
    for address in backend.leadership.servers():
        if address.server_id in servers:
            servers[address.server_id] = replace(
                servers[address.server_id],
                http_address=address.http_address,
                peer_address=address.peer_address,
            )
    health = health or ()
    last_index = max((one.last_index for one in health), default=0)
    for one in health:
        if one.server_id in servers:
            servers[one.server_id] = replace(
                servers[one.server_id],
                trailing_entries=last_index - one.last_index,
                silence_s=math.inf if one.contact_s is None else one.contact_s,
            )
    return tuple(servers[server_id] for server_id in sorted(servers))


async def _ask_leader(backend: HttpBackend) -> tuple[MemberHealth, ...] | None:
    """Return the members' health as the leader sees it, or `None` if the leader does not answer.

    During an election the result is empty, since there is no leader to lag behind.
    """
    leader_id = backend.leadership.status().leader_id
    if leader_id is None:
        return ()
    try:
        return await backend.admin.health(deadline_s=PEER_S_MAX)
    except NoLeaderError:
        return ()
    except _NO_ANSWER:
        return None if backend.leadership.status().leader_id == leader_id else ()


async def _ask_peer(backend: HttpBackend, member: Member) -> ServerFacts:
    gauges, checkup = await asyncio.gather(
        _peers_gauges(backend, member), _checkup(backend, member.server_id)
    )
    return ServerFacts(
        name=member.server_id,
        is_voter=member.is_voter,
        answers=gauges is not None,
        role=checkup.role if checkup else "",
        has_other_directory=member.has_other_directory,
        is_too_old=member.is_too_old,
        release=member.release,
        gauges=gauges or {},
        checkup=checkup,
    )


async def _peers_gauges(
    backend: HttpBackend, member: Member
) -> dict[str, float] | None:
    """Return a peer's gauges by name, or `None` if the peer does not answer."""
    try:
        encoded = await backend.leader_calls.ask_metrics(
            member.server_id, deadline_s=PEER_S_MAX
        )
        return _gauges(msgspec.json.decode(encoded, type=MetricsSummary))
    except _NO_ANSWER:
        return None


async def _checkup(backend: HttpBackend, server_id: str) -> Checkup | None:
    if backend.checkups is None:
        return None
    try:
        return await backend.checkups.ask(server_id, PEER_S_MAX)
    except _NO_ANSWER:
        return None


def _gauges(summary: MetricsSummary) -> dict[str, float]:
    return {one.name: one.value for one in summary.gauges}


ROUTES: Final = (
    Route(
        READS,
        "/v1/status/doctor",
        "status.doctor",
        read_diagnosis,
        OPEN,
        indexless_read("Say what is wrong with the servers", Diagnosis, PRETTY, REGION),
    ),
)
