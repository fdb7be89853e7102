"""Serves `/v1/metrics`, in Nomad's JSON or Prometheus' text, and the metrics of all servers."""

import asyncio
from typing import Final

import msgspec

from nodestate.acl.permissions import (
    MANAGEMENT as MANAGEMENT_PERMISSIONS,
    NOTHING as NOTHING_PERMITTED,
    Identity,
)
from nodestate.clock import in_slices
from nodestate.errors import (
    NoLeaderError,
    OutcomeUnknownError,
    RequestError,
)
from nodestate.server.api.call import HttpBackend, HttpCall
from nodestate.server.api.endpoints.metrics.gauges import (
    AUTOPILOT_HEALTHY,
    GaugeTable,
    condition_gauges,
    job_gauges,
    json_parts,
    missing_gauges,
    node_gauges,
    prometheus_parts,
    rule_gauges,
    service_gauges,
)
from nodestate.server.api.endpoints.status import ask_health
from nodestate.server.api.replies import Body, Reply
from nodestate.server.api.route import (
    PRETTY,
    READS,
    TEXT,
    Operation,
    Parameter,
    Route,
)
from nodestate.server.calls.permissions import OPEN
from nodestate.system.metrics import (
    PROMETHEUS_CONTENT_TYPE,
    MetricsSummary,
    ServerMetrics,
)
from nodestate.wire.doctor import states_of

PEER_METRICS_S_MAX: Final = 1.0


async def read_metrics(call: HttpCall) -> Reply:
    """Answer `GET /v1/metrics`."""
    backend = call.backend
    wanted = call.query.get("format", "")
    if wanted not in {"", "json", "prometheus"}:
        raise RequestError("`format` must be json or prometheus")
    of_leader = await _state_gauges(call) + await _health_gauges(call)
    if wanted == "prometheus":
        header = f"Content-Type: {PROMETHEUS_CONTENT_TYPE}\r\n".encode("ascii")
        declared = backend.metrics.to_prometheus().encode()
        text = await in_slices(prometheus_parts(of_leader), backend.clock)
        return Reply(200, header, Body(b"".join([declared, *text])))
    summary = backend.metrics.summary(backend.clock.now_ns())
    parts = await in_slices(json_parts(of_leader), backend.clock)
    return call.json(msgspec.structs.replace(summary, gauges=[*summary.gauges, *parts]))


async def _state_gauges(call: HttpCall) -> list[GaugeTable]:
    """Return the gauges that are read from the state; only the leader has any.

    The route needs no token, so a series whose labels have names, such as a job's, is included only
    if the caller's token may read those names.
    """
    backend = call.backend
    if not backend.leadership.status().is_leader:
        return []
    state, permissions = backend.view.state(), MANAGEMENT_PERMISSIONS
    if backend.has_acls:
        found = backend.resolver.resolve(state, call.token(), backend.clock.now_ns())
        permissions = (
            found.permissions if isinstance(found, Identity) else NOTHING_PERMITTED
        )
    has_dead_children = backend.config.metrics_of_dead_children
    of_jobs = job_gauges(state, permissions, has_dead_children=has_dead_children)
    gauges = await in_slices(of_jobs, backend.clock)
    lack, unserved = await in_slices(missing_gauges(state, permissions), backend.clock)
    of_services = service_gauges(state, unserved, permissions)
    gauges.append(lack)
    gauges.append(await in_slices(node_gauges(state), backend.clock))
    gauges.append(await in_slices(of_services, backend.clock))
    if permissions.allows_node_read:
        gauges.append(await in_slices(condition_gauges(state), backend.clock))
        work = rule_gauges(backend.view.state(), backend.clock.now_ns())
        gauges.append(await in_slices(work, backend.clock))
    return gauges


async def _health_gauges(call: HttpCall) -> list[GaugeTable]:
    """Return the verdict of `operator autopilot health` as a gauge.

    As in Nomad, only the leader has this gauge.
    """
    if not call.backend.leadership.status().is_leader:
        return []
    try:
        health = await ask_health(call.backend, PEER_METRICS_S_MAX)
    except NoLeaderError, OutcomeUnknownError:
        return []
    return [GaugeTable([AUTOPILOT_HEALTHY], [{}], [[int(health.is_healthy)]])]


async def list_server_metrics(call: HttpCall) -> Reply:
    """Answer `GET /v1/metrics/servers`; it needs no leader."""
    backend = call.backend

    async def gather() -> list[ServerMetrics]:
        members = backend.admin.membership().members
        found = await asyncio.gather(
            *(metrics_of(backend, member.server_id) for member in members)
        )
        faults = backend.injected_faults()
        return [
            ServerMetrics(
                name=member.server_id,
                voter=member.is_voter,
                metrics=metrics,
                fault=states_of(member.server_id, faults) or msgspec.UNSET,
            )
            for member, metrics in zip(members, found, strict=True)
        ]

    # This route needs no token and uses Raft's connections. So concurrent requests share one round
    # of questions, whatever their prefix, and each peer gets one call at a time.
    servers = await backend.shared_work.result(ServerMetrics, gather)
    prefix = call.query.get("prefix", "")
    return call.json([_under_prefix(server, prefix) for server in servers])


async def metrics_of(backend: HttpBackend, server_id: str) -> MetricsSummary | None:
    if server_id == backend.leadership.status().server_id:
        return backend.metrics.summary(backend.clock.now_ns())
    try:
        encoded = await backend.leader_calls.ask_metrics(
            server_id, deadline_s=PEER_METRICS_S_MAX
        )
        return msgspec.json.decode(encoded, type=MetricsSummary)
    except NoLeaderError, OutcomeUnknownError, msgspec.DecodeError:
        return None


def _under_prefix(server: ServerMetrics, prefix: str) -> ServerMetrics:
    metrics = server.metrics
    if metrics is None:
        return server
    wanted = msgspec.structs.replace(
        metrics,
        gauges=[one for one in metrics.gauges if one.name.startswith(prefix)],
        counters=[one for one in metrics.counters if one.name.startswith(prefix)],
        samples=[one for one in metrics.samples if one.name.startswith(prefix)],
    )
    return msgspec.structs.replace(server, metrics=wanted)


ROUTES: Final = (
    Route(
        READS,
        "/v1/metrics",
        "metrics",
        read_metrics,
        OPEN,
        Operation(
            summary="Read this server's metrics",
            parameters=(
                PRETTY,
                Parameter("format", "`prometheus` for the text format.", TEXT),
            ),
            answer=MetricsSummary,
            has_text=True,
        ),
    ),
    Route(
        READS,
        "/v1/metrics/servers",
        "metrics.servers",
        list_server_metrics,
        OPEN,
        Operation(
            summary="Read the metrics of all servers",
            parameters=(PRETTY, Parameter("prefix", "Only names with this prefix.")),
            answer=list[ServerMetrics],
        ),
    ),
)
