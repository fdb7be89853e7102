"""Conditions of nodes: reported, cleared, and marked unknown once their TTL is over."""

from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from nodestate.fsm.nodes import (
    UNKNOWN_NODE,
    add_node_events,
    availability,
    refuse_agent,
)
from nodestate.fsm.registry import decides
from nodestate.fsm.state import State
from nodestate.model.command import ConditionReport, ExpireConditions, SetConditions
from nodestate.model.conditions import (
    ALERT_HEARD_NS,
    ALERTS_MAX,
    SERVERS_SOURCE,
    SUBSYSTEM,
    TTL_NS_MAX,
    UNREACHABLE,
)
from nodestate.model.event import Event, NodeConditionsUpdated
from nodestate.model.node import (
    CONDITIONS_MAX,
    Condition,
    ConditionStatus,
    Node,
    NodeEvent,
    NodeKey,
)
from nodestate.model.outcome import RefusalCode, Refused
from nodestate.model.text import NANOSECONDS, Timestamp
from nodestate.model.versions import (
    LIVENESS_VERSION,
    OWN_VERDICTS_VERSION,
    PROTECTED_CONDITIONS_VERSION,
    UNHEARD_ALERTS_VERSION,
    without_newer_fields,
)

TOO_MANY: Final = Refused(
    RefusalCode.CONFLICT, f"node has {CONDITIONS_MAX} conditions (CONDITIONS_MAX)"
)
PROTECTED: Final = Refused(
    RefusalCode.FORBIDDEN,
    "the node did not write this condition: changing or clearing it needs node:write",
)
BAD_TTL: Final = Refused(RefusalCode.INVALID, "a TTL is out of range (TTL_NS_MAX)")
HEARD_SLACK_NS: Final = 3600 * NANOSECONDS
"""Added to `ALERT_HEARD_NS`, so that a repeated alert costs at most one log entry an hour."""


@decides(SetConditions)
def decide_set_conditions(
    state: State, command: SetConditions, index: int
) -> list[Event] | Refused:
    """Apply all of the reports about one node, or none if any is refused.

    A report with neither `healthy` nor `alerts` clears its condition. If no condition changes,
    there is no event. A report is ignored, not refused, if it would overwrite the servers'
    `unreachable` (`is_overruled`), or if the command has `spares_other_sources` and another source
    wrote the condition.

    The command is refused for an unknown node, a wrong secret, a TTL out of range, too many
    conditions, or a node's own report about a protected condition (`_is_protected`).
    """
    node = state.node(command.key)
    if node is None:
        return UNKNOWN_NODE
    secret = command.secret_sha256
    if secret is not None:
        refused = refuse_agent(state, command.key, secret)
        if refused:
            return refused
    if not all(0 <= report.ttl <= TTL_NS_MAX for report in command.reports):
        # With a larger TTL, the condition's end might be too large for a snapshot to encode.
        return BAD_TTL
    conditions = dict(node.conditions or {})
    spares_protected = (
        secret is not None and state.version >= PROTECTED_CONDITIONS_VERSION
    )
    # Routes also call this function, to learn whether a report needs an entry at all. Their
    # command still has the newer fields that the log would drop, so drop them here too.
    for report in without_newer_fields(command, state.version).reports:
        known = conditions.pop(report.name, None)
        if known and spares_protected and _is_protected(state, known):
            return PROTECTED
        if known and (
            is_overruled(state, node, report.name)
            or (command.spares_other_sources and known.source != report.source)
        ):
            conditions[report.name] = known  # the report is ignored
        elif report.alerts is not None:
            alerted = _alerted(known, report, command.at_ns)
            if alerted and state.version >= UNHEARD_ALERTS_VERSION:
                alerted = _with_heard_times(alerted, known, report, command.at_ns)
            if alerted:
                conditions[report.name] = alerted
        elif report.healthy is not None:
            conditions[report.name] = _reported(known, report, command.at_ns)
    # The servers write their condition `unreachable` even if the node has no room for it, so it
    # does not count against the limit.
    count_max = CONDITIONS_MAX
    if (
        state.version >= LIVENESS_VERSION
        and UNREACHABLE in conditions
        and conditions[UNREACHABLE].source == SERVERS_SOURCE
    ):
        count_max += 1
    while len(conditions) > count_max:
        # Nobody clears a condition whose alerts are all resolved. Drop the oldest such
        # condition, so that it does not keep a new one out.
        resolved = [(c.since.ns, c.name) for c in conditions.values() if c.alerts == {}]
        if spares_protected or not resolved:
            return TOO_MANY
        _, oldest_name = min(resolved)
        del conditions[oldest_name]
    return decide_written(command.key, node, conditions, command.at_ns, index)


def is_overruled(state: State, node: Node, name: str) -> bool:
    """Say whether a report is ignored because it would overwrite the servers' `unreachable`.

    That holds from `OWN_VERDICTS_VERSION` on, for a report of that name, while the servers find
    the node unreachable. A tool that pings the machine may still reach it while its agent is
    frozen, and must not end the servers' suspicion.
    """
    if state.version < OWN_VERDICTS_VERSION:
        return False
    return name == UNREACHABLE and node.is_unreachable


def _is_protected(state: State, one: Condition) -> bool:
    """Say whether the condition is protected from reports that use the node's own secret.

    Such a report may neither change nor clear a condition that was last reported by an ACL token,
    Alertmanager or the servers. From `OWN_VERDICTS_VERSION` on, the servers' `unreachable` is not
    protected.
    """
    is_verdict = one.name == UNREACHABLE and one.source == SERVERS_SOURCE
    if is_verdict and state.version >= OWN_VERDICTS_VERSION:
        # The servers' `unreachable` may have replaced the node's own condition of that name. If
        # it were protected, the node's reports would be refused for ever. `is_overruled` keeps
        # those reports from ending a suspicion.
        return False
    return (
        one.protected is True or one.alerts is not UNSET or one.source == SERVERS_SOURCE
    )


def _reported(
    known: Condition | None, report: ConditionReport, at_ns: int
) -> Condition:
    """Return the condition after a report; `known` itself if the report changes nothing.

    The condition's end (`until`) is set to 1.5 times the TTL from now. A repeated report moves the
    end only when less than one TTL is left, so that most reports need no log entry. A condition
    thus becomes unknown between 1 and 1.5 TTLs after its last report; with a TTL of 0, never.
    """
    status = ConditionStatus.HEALTHY if report.healthy else ConditionStatus.UNHEALTHY
    condition = Condition(
        name=report.name,
        healthy=bool(report.healthy),
        status=status,
        message=report.message,
        source=report.source,
        since=known.since if known and known.status is status else Timestamp(at_ns),
        ttl=report.ttl,
        until=Timestamp(at_ns + report.ttl * 3 // 2 if report.ttl else 0),
        protected=report.is_by_token or UNSET,
    )
    if known is None or known != replace(condition, until=known.until):
        return condition
    # Keep the stored end if it is at least one TTL away. But replace an end that lies more than
    # a TTL beyond the new one: a clock that was ahead wrote it.
    is_lasting = at_ns + report.ttl <= known.until.ns <= condition.until.ns + report.ttl
    return known if is_lasting else condition


def _alerted(
    known: Condition | None, report: ConditionReport, at_ns: int
) -> Condition | None:
    """Return the condition after a report of alerts; `None` if there was none and no alert fires.

    The report's alerts are merged into the stored ones, because the alerts of one condition may
    come in several requests, through several servers. An alert whose text is `None` is resolved;
    resolving one that the condition does not have changes nothing. The condition is unhealthy
    while any alert fires, and keeps at most `ALERTS_MAX` of them.
    """
    before = (known.alerts if known else None) or {}
    # Sorted: which alerts are over the limit must not depend on the order of a map.
    merged = before | dict(sorted((report.alerts or {}).items()))
    firing = [(key, text) for key, text in merged.items() if text is not None]
    alerts = dict(sorted(firing[:ALERTS_MAX]))
    groups = (known.alert_groups if known else None) or {}
    groups = groups | dict.fromkeys(report.alerts or (), report.alert_group)
    alert_groups = {key: groups[key] for key in alerts if groups.get(key)} or UNSET
    if alerts == before:
        return None if known is None else replace(known, alert_groups=alert_groups)
    message = min(alerts.values(), default="")
    if len(alerts) > 1:
        message += f" (and {len(alerts) - 1} more)"
    summary = replace(report, healthy=not alerts, message=message)
    return replace(
        _reported(known, summary, at_ns), alerts=alerts, alert_groups=alert_groups
    )


def _with_heard_times(
    alerted: Condition, known: Condition | None, report: ConditionReport, at_ns: int
) -> Condition:
    """Return the condition with the time until which each of its alerts counts as heard of."""
    times: dict[str, Timestamp] = {}
    for key in alerted.alerts or ():
        until_ns = heard_until_ns(known, key) if known else 0
        if key in (report.alerts or ()):
            # As with a TTL, an end that lies too far ahead was written by a wrong clock.
            if not 0 <= until_ns - (at_ns + ALERT_HEARD_NS) <= 2 * HEARD_SLACK_NS:
                until_ns = at_ns + ALERT_HEARD_NS + HEARD_SLACK_NS
        elif key in report.missing_alerts:
            until_ns = min(until_ns, at_ns)
        times[key] = Timestamp(until_ns)
    return replace(alerted, alerts_heard_until=times or UNSET)


def heard_until_ns(condition: Condition, alert_key: str) -> int:
    """Return the time from which an alert of the condition counts as no longer heard of.

    An alert from before `UNHEARD_ALERTS_VERSION` was last heard of at the condition's start, for
    all that the state knows.
    """
    until = (condition.alerts_heard_until or {}).get(alert_key)
    return condition.since.ns + ALERT_HEARD_NS if until is None else until.ns


@decides(ExpireConditions)
def decide_expire_conditions(
    state: State, command: ExpireConditions, index: int
) -> list[Event]:
    """Mark the nodes' conditions whose `until` has passed as unknown.

    A condition that was renewed since the proposal has a later end, and stays as it is.
    """

    def aged(one: Condition) -> Condition:
        if not 0 < one.until.ns <= command.at_ns:
            return one
        unknown = ConditionStatus.UNKNOWN
        return replace(one, status=unknown, since=one.until, until=Timestamp(0))

    decided: list[Event] = []
    for key in dict.fromkeys(command.keys):
        node = state.node(key)
        if node is not None and node.conditions:
            conditions = {name: aged(one) for name, one in node.conditions.items()}
            decided += decide_written(key, node, conditions, command.at_ns, index)
    return decided


def decide_written(
    key: NodeKey, node: Node, conditions: dict[str, Condition], at_ns: int, index: int
) -> list[Event]:
    """Return the event that gives the node these conditions; no event if it has them already."""
    known = node.conditions or {}
    if conditions == known:
        return []
    events = []
    # Only a change of status gets a node event; a new condition gets one unless it is healthy.
    # A node keeps ten events, and changing messages would soon push out all others.
    for name in sorted(known.keys() | conditions.keys()):
        before = known.get(name)
        after = conditions.get(name)
        status = after.status if after else "cleared"
        if status == (before.status if before else ConditionStatus.HEALTHY):
            continue
        details = {"message": after.message, "source": after.source} if after else {}
        event = NodeEvent(
            message=f"Condition {name} is {status}",
            subsystem=SUBSYSTEM,
            details={label: text for label, text in details.items() if text} or None,
            timestamp=Timestamp(at_ns),
            create_index=index,
        )
        events.append(event)
    updated = replace(
        node,
        conditions=dict(sorted(conditions.items())) or UNSET,
        events=add_node_events(node, *events),
        modify_index=index,
    )
    return [NodeConditionsUpdated(key, updated, previous=availability(node))]
