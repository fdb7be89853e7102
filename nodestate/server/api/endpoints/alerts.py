"""Serves Alertmanager's webhook, which turns alerts into conditions of the nodes that they name.

Alertmanager sends a whole group of alerts again until it gets a 200. So an alert that cannot be
used is skipped and does not fail the request, and the request is safe to repeat.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Iterator
from hashlib import sha256
from typing import Final

from nodestate.clock import Pace, in_slices
from nodestate.errors import NodestateError, OutcomeUnknownError, RequestError
from nodestate.fsm.conditions import TOO_MANY, decide_set_conditions, is_overruled
from nodestate.fsm.nodes import UNKNOWN_NODE
from nodestate.fsm.state import State
from nodestate.model.command import ConditionReport, SetConditions
from nodestate.model.conditions import (
    ALERTS_MAX,
    OVERRULED,
    RESERVED_NAME,
    UNREACHABLE,
    as_condition_name,
    is_condition_name,
)
from nodestate.model.decoding import misfit_text
from nodestate.model.node import NodeKey
from nodestate.model.node_id import typed_digits
from nodestate.model.outcome import Refused
from nodestate.model.steps import RUN_RECORDS, Steps
from nodestate.model.text import SHOWN_MAX, excerpt
from nodestate.server.api.call import HttpCall, index_line
from nodestate.server.api.replies import Reply
from nodestate.server.api.request import check_region
from nodestate.server.api.route import (
    BATCH_LIMIT,
    INDEX,
    WITH_BODY,
    WRITES,
    WRITING,
    Operation,
    Route,
)
from nodestate.server.api.shapes import encode
from nodestate.server.calls.authorization import make_fresh
from nodestate.server.calls.permissions import NODE_WRITE
from nodestate.wire.alerts import AlertSent, AlertSkipped, AlertsSent, AlertsTaken
from nodestate.wire.problems import OUTCOME_UNKNOWN, ProblemError

VERSION: Final = "4"
SOURCE: Final = "alertmanager"
FIRING: Final = "firing"
RESOLVED: Final = "resolved"
CONDITION_LABEL: Final = "nodestate_condition"
"""The label that names the condition in place of `alertname`, so that several alerts can feed one
node rule."""
ALERT_CHARACTERS_MAX: Final = 200
"""An alert's message is cut to this length, because a node's record keeps the messages of many
alerts, and is in every list of nodes."""
SKIPPED_SHOWN_MAX: Final = 20
WRITES_AT_ONCE_MAX: Final = 32

Alerts = dict[str, str | None]
"""Maps each alert's key to its message, or to `None` if the alert is resolved."""


def _readings(text: str) -> tuple[str, ...]:
    """Return the ids, names or addresses that a label's value may stand for."""
    host, colon, port = text.rpartition(":")
    return (text, host.strip("[]")) if colon and port.isdigit() else (text,)


class _Nodes:
    """Finds the nodes that an alert's node label names by id, name or address.

    Call `search` first, with every value of the label that will be looked up.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        self._by_name: dict[str, list[NodeKey]] = defaultdict(list)
        self._by_address: dict[str, list[NodeKey]] = defaultdict(list)
        self._by_agents_host: dict[str, list[NodeKey]] = defaultdict(list)

    def search(self, texts: Iterable[str]) -> Steps[None]:
        """Index the nodes whose name or address is among `texts`, in one pass over the nodes."""
        wanted = {one for text in texts for one in _readings(text)}
        for number, (key, node) in enumerate(self._state.nodes.copy().items(), 1):
            if node.name in wanted and not node.external:
                self._by_name[node.name].append(key)
            if node.host and node.host in wanted:
                by_host = self._by_address if node.external else self._by_agents_host
                by_host[node.host].append(key)
            if number % RUN_RECORDS == 0:
                yield

    def for_firing(self, text: str) -> list[NodeKey]:
        """Return the nodes that best match the label of a firing alert.

        An ordinary node's name wins over an external node's.
        """
        keys = next(filter(None, self._matches(text)), [])
        # Prefer live nodes: a reinstalled machine has a new id, and its old node is down or
        # disconnected.
        nodes = ((key, self._state.ordinary_nodes.get(key)) for key in keys)
        return [key for key, node in nodes if node and not node.is_silent] or keys

    def for_resolved(self, text: str) -> list[NodeKey]:
        """Return all nodes that match the label of a resolved alert.

        The best match is not enough: a better one may have appeared since the alert fired.
        """
        return [key for keys in self._matches(text) for key in keys]

    def _matches(self, text: str) -> Iterator[list[NodeKey]]:
        """Yield the matching nodes for each interpretation of a label's value, the best first."""
        state = self._state
        for one in _readings(text):
            key = NodeKey(typed_digits(one) or "")
            if key in state.nodes:
                yield [key]
            yield self._by_name.get(one, [])
        for one in _readings(text):
            if one in state.external_keys_by_name:
                yield [state.external_keys_by_name[one]]
            yield self._by_address.get(one, [])
        # The addresses of ordinary nodes come last, since node rules act on these nodes, and
        # several machines may share an address.
        for one in _readings(text):
            yield self._by_agents_host.get(one, [])


class _Notification:
    """Collects one request's alerts by node and condition, and writes the conditions.

    `skipped` lists the alerts that could not be used, each with the reason.
    """

    def __init__(self, call: HttpCall, sent: AlertsSent, nodes: _Nodes) -> None:
        self._call = call
        # The group key alone is not unique: the Alertmanagers of two sites use the same key for
        # groups with different alerts.
        group = sent.external_url, sent.receiver, sent.group_key
        self._group = _hash(group) if sent.group_key else ""
        self._is_complete = bool(sent.alerts) and not sent.truncated_alerts
        self._resolved: set[str] = set()
        self._unresolved: set[str] = set()
        self._label = call.backend.config.alertmanager_node_label
        self._nodes = nodes
        self.alerts: dict[tuple[NodeKey, str], Alerts] = defaultdict(dict)
        self._missing: dict[tuple[NodeKey, str], list[str]] = defaultdict(list)
        self.skipped: list[AlertSkipped] = []
        self._named_as: dict[NodeKey, str] = {}

    def add(self, alert: AlertSent) -> None:
        labels = alert.labels or {}
        alert_key = _hash(sorted(labels.items()))
        if alert.status == RESOLVED:
            self._resolved.add(alert_key)
        else:
            self._unresolved.add(alert_key)
        name = labels.get(CONDITION_LABEL) or labels.get("alertname", "")
        name, node = as_condition_name(name), labels.get(self._label, "")
        if alert.status == FIRING:
            keys = self._nodes.for_firing(node)
        else:
            keys = self._nodes.for_resolved(node)
        if alert.status not in {FIRING, RESOLVED}:
            self._skip(name, node, "its status is neither firing nor resolved")
        elif not is_condition_name(name):
            self._skip(name, node, "it has no alertname")
        elif not node:
            self._skip(name, node, f"it has no label {self._label}")
        elif not keys:
            self._skip(name, node, "no node has this id or name")
        elif len(keys) > 1 and alert.status == FIRING:
            self._skip(name, node, f"{len(keys)} nodes have this name or address")
        else:
            message = _message(alert) if alert.status == FIRING else None
            for key in keys:
                self.alerts[key, name][alert_key] = message
                self._named_as[key] = node

    def compare(self, key: NodeKey) -> None:
        """Find the node's stored alerts that the notification resolves or lacks.

        A resolved alert is found by its labels' hash, since its node or its condition may go by
        another name now. A missing alert is not resolved: Alertmanager leaves out alerts that are
        silenced or inhibited, and those that it has lost in a crash.
        """
        node = self._call.backend.view.state().node(key)
        if node is None:
            return
        for name, condition in (node.conditions or {}).items():
            for alert_key in condition.alerts or ():
                group = (condition.alert_groups or {}).get(alert_key)
                if alert_key in self._unresolved:
                    continue
                if alert_key in self._resolved:
                    self.alerts[key, name][alert_key] = None
                elif self._is_complete and group == self._group:
                    self.alerts.setdefault((key, name), {})
                    self._missing[key, name].append(alert_key)
                self._named_as.setdefault(key, node.name)

    def _skip(self, name: str, node: str, reason: str) -> None:
        one = AlertSkipped(condition=name, node=node[:SHOWN_MAX], reason=reason)
        self.skipped.append(one)

    async def write(self, key: NodeKey, name: str) -> int:
        """Write one condition if that changes it; return the log entry's index, or 0 if none."""
        backend = self._call.backend
        state = backend.view.state()
        node = state.node(key)
        if node is not None and is_overruled(state, node, name):
            self._skip(name, self._named_as[key], OVERRULED)
            return 0
        known = node and node.condition(name)
        alerts = _bounded(self.alerts[key, name], (known and known.alerts) or ())
        report = ConditionReport(
            name,
            source=SOURCE,
            alerts=alerts,
            alert_group=self._group,
            missing_alerts=tuple(self._missing[key, name]),
        )
        command = SetConditions(
            key=key,
            reports=(report,),
            at_ns=backend.clock.now_ns(),
        )
        decided = decide_set_conditions(state, command, 0)
        if not isinstance(decided, Refused):
            try:
                return (await self._call.propose(command)).index if decided else 0
            except ProblemError as error:
                if str(error) not in {UNKNOWN_NODE.reason, TOO_MANY.reason}:
                    raise
                reason = str(error)
        else:
            reason = decided.reason
        self._skip(name, self._named_as[key], reason)
        return 0


def _hash(value: object) -> str:
    return sha256(encode(value)).hexdigest()[:16]


def _message(alert: AlertSent) -> str:
    notes, labels = alert.annotations or {}, alert.labels or {}
    text = notes.get("summary") or notes.get("description") or labels.get("alertname")
    return " ".join((text or "").split())[:ALERT_CHARACTERS_MAX]


def _bounded(alerts: Alerts, known: Iterable[str]) -> Alerts:
    """Return the alerts whose keys are in `known`, and up to `ALERTS_MAX` new ones that fire."""
    kept = {key: alerts[key] for key in known if key in alerts}
    new = [key for key in alerts if key not in kept and alerts[key] is not None]
    return kept | {key: alerts[key] for key in new[:ALERTS_MAX]}


async def take_alerts(call: HttpCall) -> Reply:
    """Answer `POST /v1/nodes/alertmanager`."""
    backend, config = call.backend, call.backend.config
    sent = call.decoded(AlertsSent)
    if sent.version != VERSION:
        raise RequestError(
            misfit_text("version", excerpt(sent.version), f'"{VERSION}"')
        )
    check_region(call.query, config)
    # This server looks up the nodes' names, and skips the alerts that change nothing in its state.
    # So it catches up first: a replica that lags would lose alerts.
    await make_fresh(call)
    call.permit_again()
    label = config.alertmanager_node_label
    texts = {(one.labels or {}).get(label, "") for one in sent.alerts or ()}
    nodes = _Nodes(backend.view.state())
    await in_slices(nodes.search(texts), backend.clock)
    notification, pace = _Notification(call, sent, nodes), Pace(backend.clock)
    for alert in sent.alerts or ():
        notification.add(alert)
        await pace.pause_if_due()
    state = backend.view.state()
    keys = {key for key, _ in notification.alerts}
    if sent.group_key:
        keys.update(state.unhealthy_keys, state.unhealthy_external_keys)
    for key in sorted(keys):
        notification.compare(key)
        await pace.pause_if_due()
    if any(name == UNREACHABLE for _, name in notification.alerts):
        call.warn(RESERVED_NAME)
    indexes = await _write_all(call, notification)
    skipped = notification.skipped
    if skipped or sent.truncated_alerts > 0:
        backend.alerts_skipped.add(len(skipped) + max(sent.truncated_alerts, 0))
        backend.logger.warning(
            "alerts skipped",
            count=len(skipped),
            cut_by_max_alerts=sent.truncated_alerts,
            first=encode(skipped[:1]).decode(),
        )
    taken = AlertsTaken(
        index=max(indexes, default=0),
        changed_count=len(indexes),
        skipped_count=len(skipped),
        skipped=tuple(skipped[:SKIPPED_SHOWN_MAX]),
    )
    return call.json(taken, headers=index_line(taken.index))


async def _write_all(call: HttpCall, notification: _Notification) -> list[int]:
    """Write all conditions of the notification, and return the indexes of the log entries.

    Each condition that changes gets an entry of its own, and can fail independently of the others.
    """
    indexes: list[int] = []
    places = [*notification.alerts]
    for start in range(0, len(places), WRITES_AT_ONCE_MAX):
        call.restart_clock()
        some = places[start : start + WRITES_AT_ONCE_MAX]
        results = await asyncio.gather(
            *(notification.write(*place) for place in some), return_exceptions=True
        )
        indexes += [one for one in results if isinstance(one, int) and one]
        errors = [one for one in results if isinstance(one, BaseException)]
        is_begun = indexes or any(isinstance(e, OutcomeUnknownError) for e in errors)
        if errors and is_begun and all(isinstance(e, NodestateError) for e in errors):
            # Any other error would tell the client that nothing was written.
            raise OutcomeUnknownError(OUTCOME_UNKNOWN)
        if errors:
            raise errors[0]
    return indexes


ROUTES: Final = (
    Route(
        WRITES,
        "/v1/nodes/alertmanager",
        "nodes.alerts",
        take_alerts,
        NODE_WRITE,
        Operation(
            summary="Turn a notification of Alertmanager into conditions of nodes",
            parameters=WRITING,
            body=AlertsSent,
            body_limit=BATCH_LIMIT,
            answer=AlertsTaken,
            answer_headers=(INDEX,),
            errors=(*WITH_BODY, 409, 503, 504),
        ),
    ),
)
