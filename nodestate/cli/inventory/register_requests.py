"""Sends the registrations of `node register`, and prints what became of each node."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from http import HTTPStatus
from typing import Any, Final

import msgspec

from nodestate.cli.inventory.register_plan import RegisterPlan, is_external
from nodestate.cli.node.node_lists import node_entries
from nodestate.cli.session import Session, as_json
from nodestate.cli.terminal import bar
from nodestate.client import Client
from nodestate.errors import NodestateError, OutcomeUnknownError, ResponseError
from nodestate.inventory.changes import MachineChange, shown_value
from nodestate.inventory.machines import NAME, TTL, Machine
from nodestate.model.decoding import value_at, with_keys
from nodestate.model.encoding import encode_json
from nodestate.model.text import format_duration, quoted
from nodestate.wire.external_nodes import ttl_ns_of
from nodestate.wire.nodes import NodeRegistered, NodeWritten

_BATCH_NODES: Final = 500  # the default of the servers' `batch_nodes_max`
_BATCH_BYTES: Final = 4 << 20  # and of `batch_body_bytes_max`


class _InDoubt(NodeRegistered, frozen=True, kw_only=True):
    """The result for a node whose registration got no answer.

    The node may be registered all the same, so its id and secret are shown.
    """

    error: str = "outcome unknown"


class Registrations:
    """Sends the registrations of one `RegisterPlan` in batches, and prints the results.

    A node is identified by its position in the plan's `changes`.
    """

    def __init__(
        self,
        session: Session,
        client: Client,
        plan: RegisterPlan,
        secret_id: str,
        *,
        is_single: bool,
    ) -> None:
        self._session = session
        self._client = client
        self._plan = plan
        self._is_single = is_single
        self._results: dict[int, NodeRegistered] = {}
        self._bodies = [one.body for one in plan.changes]
        self._new_secrets: dict[int, str] = {}
        for position, change in enumerate(plan.changes):
            if change.machine.whole is None or is_external(change.body):
                continue
            secret = secret_id or value_at(change.body, "SecretID")
            if not secret:
                secret = self._new_secrets[position] = session.ids.new_id()
            self._bodies[position] = with_keys(change.body, {"SecretID": secret})
        has_given_ids = session.args.id or session.args.file or session.args.external
        # If an id or a secret was generated here, a second run would generate another, and so would
        # not repeat this write. Such a request gets an idempotency key, with which the client
        # reports a lost answer as an unknown outcome.
        self._needs_key = bool(self._new_secrets) or not has_given_ids

    async def run(self) -> bool:
        """Register the nodes, and return whether none was refused."""
        unsent = []
        for position, change in enumerate(self._plan.changes):
            if position in self._plan.repeats:
                continue
            if result := self._result_without_request(change):
                self._results[position] = result
            else:
                unsent.append(position)
        try:
            for start in range(0, len(unsent), _BATCH_NODES):
                if start:
                    self._session.console.progress(
                        f"Registering {bar(start, len(unsent))}"
                    )
                await self._send(unsent[start : start + _BATCH_NODES])
        finally:
            # If a later batch fails, the secrets of the earlier ones must still be shown.
            self._session.console.progress("")
            self._report()
        sent = (position for position in unsent if not self._results[position].error)
        await self._warn_of_shared_names(
            {self._plan.changes[n].machine.name for n in sent}
        )
        return not any(result.error for result in self._results.values())

    def _result_without_request(self, change: MachineChange) -> NodeRegistered | None:
        """Return the result for a row that is invalid or changes nothing; `None` to send it."""
        if change.machine.whole is not None and not change.machine.error:
            return None  # only the servers know which of its keys have no effect
        if change.error:
            return NodeRegistered(error=change.error)
        if change.known and change.is_needless and self._session.args.cas is None:
            return NodeRegistered(
                id=change.known.id,
                node_modify_index=change.known.modify_index,
                heartbeat_ttl=ttl_ns_of(change.wanted.get(TTL, "")),
            )
        return None

    async def _send(self, positions: Sequence[int]) -> None:
        """Send nodes in one request, or in halves if a server or proxy finds it too large."""
        nodes = [self._bodies[n] for n in positions]
        # Check the size first: if a body is far too large, a server may hang up before its refusal
        # can be read.
        if len(nodes) == 1 or len(msgspec.json.encode(nodes)) < _BATCH_BYTES:
            try:
                self._results.update(
                    zip(positions, await self._request(nodes), strict=True)
                )
            except (
                OutcomeUnknownError,
                asyncio.CancelledError,
            ):  # the latter is Ctrl-C
                if self._needs_key:
                    for position, node in zip(positions, nodes, strict=True):
                        self._results[position] = _InDoubt(
                            id=str(value_at(node, "ID") or "")
                        )
                raise
            except ResponseError as error:
                if (
                    error.status != HTTPStatus.REQUEST_ENTITY_TOO_LARGE
                    or self._is_single
                ):
                    raise
                if len(nodes) == 1:
                    self._results[positions[0]] = NodeRegistered(error=str(error))
        if positions[0] not in self._results:
            half = len(positions) // 2
            await self._send(positions[:half])
            await self._send(positions[half:])

    async def _request(self, nodes: list[dict[str, Any]]) -> Sequence[NodeRegistered]:
        client = self._client
        cas = self._session.args.cas
        key = self._session.ids.new_id() if self._needs_key else ""
        self._session.console.begin_changes()
        if not self._is_single:
            return (
                await client.agents.register_batch(nodes, idempotency_key=key)
            ).results
        if cas is not None:
            return [await client.nodes.register_external(nodes[0], cas=cas)]
        written = await client.agents.register(nodes[0], idempotency_key=key)
        return [_as_result(written, nodes[0])]

    def _report(self) -> None:
        session = self._session
        answers = []
        for position, change in enumerate(self._plan.changes):
            counting = position
            if change.machine.whole is not None:
                # Scripts expect a result for each entry of their JSON, also for a repeated name.
                counting = self._plan.repeats.get(position, position)
            result = self._results.get(counting)
            if result is None:
                continue
            secret_id = self._new_secrets.get(position, "")
            if session.args.json:
                answer = msgspec.json.decode(encode_json(result))
                answers.append(
                    {**answer, "SecretID": secret_id} if secret_id else answer
                )
            if result.error and change.machine.whole is None:
                session.console.error(refusal_of(change.machine, result.error))
            elif not session.args.json:
                _report_registration(session, change.body, result, secret_id)
            if result.index and counting == position:
                _warn_of_losses(session, change)
        if answers:
            shown = answers[0] if self._is_single else answers
            session.console.output(as_json(msgspec.json.encode(shown)))

    async def _warn_of_shared_names(self, names: set[str]) -> None:
        if not any(names):
            return
        first, *others = names
        entries = node_entries(
            self._client, [NAME], "" if others else f"Name == {quoted(first)}"
        )
        try:
            counts = Counter([one[NAME] async for one in entries if one[NAME] in names])
        except NodestateError:
            return  # the nodes are registered, and their caller need not have `node:read`
        for name, count in sorted(counts.items()):
            if count > 1:
                self._session.console.error(
                    f"Warning: {count} nodes are named {quoted(name)}. "
                    "Only an external node is updated by its name; others need -id and their secret"
                )


def refusal_of(machine: Machine, why: str) -> str:
    node = f"Node {shown_value(NAME, machine.name)}" if machine.name else "Row"
    return f"{node} refused: {machine.place}: {why}"


def _warn_of_losses(session: Session, change: MachineChange) -> None:
    removed = [
        f"{field} {shown_value(field, old)}"
        for field, old, new in change.differences()
        if new is None
    ]
    if removed:
        name = quoted(change.machine.name)
        session.console.error(f"Warning: removed from {name}: {', '.join(removed)}")


def _as_result(written: NodeWritten, node: dict[str, Any]) -> NodeRegistered:
    fields = {name: getattr(written, name) for name in written.__struct_fields__}
    fields["id"] = written.id or str(node.get("ID", ""))
    return NodeRegistered(**fields)


def _report_registration(
    session: Session, node: dict[str, Any], result: NodeRegistered, secret_id: str
) -> None:
    name = str(value_at(node, "Name") or "")
    if isinstance(result, _InDoubt):
        line = f"Node {quoted(result.id or name)}: {result.error}"
        if session.args.file is None:
            line += "; to repeat, give this -id and the same secret"
        elif secret_id:
            line += "; to repeat, first put this SecretID into the file"
        session.console.output(line)
        if secret_id:
            session.console.output(f"Secret ID     = {secret_id}")
        return
    if result.error:
        session.console.error(
            f"Node {quoted(result.id or name)} refused: {result.error}"
        )
        return
    if is_external(node):
        outcome = "registered" if result.index else "unchanged"
        session.console.output(f'Node "{result.id}" {outcome}: {name}')
        return
    session.console.output(f'Node "{result.id}" registered')
    if secret_id:
        session.console.output(f"Secret ID     = {secret_id}")
    ttl = format_duration(result.heartbeat_ttl)
    session.console.output(f"Heartbeat TTL = {ttl}")
