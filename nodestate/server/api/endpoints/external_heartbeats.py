"""Serves `PUT /v1/nodes/heartbeat`, which keeps many external nodes alive, or reports them down.

The server that gets the request looks up the nodes, and tells the leader which are alive, so that
the leader restarts their timers. The server then proposes only the changes of status. Like any
write, these carry the caller's permission and reason.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from nodestate.clock import give_way, in_slices
from nodestate.errors import (
    NoLeaderError,
    OutcomeUnknownError,
)
from nodestate.fsm.state import State
from nodestate.model.command import ReportExternalNodes
from nodestate.model.decoding import list_at
from nodestate.model.node import NodeKey
from nodestate.model.node_id import ID_LENGTH
from nodestate.model.outcome import ExternalAnswer, HearExternal
from nodestate.model.steps import STEP_RECORDS, Steps, filtered
from nodestate.planning.drains import in_batches
from nodestate.server.api.call import HttpCall, index_line
from nodestate.server.api.replies import Reply
from nodestate.server.api.route import BATCH_LIMIT, WRITES, Route, write_of
from nodestate.server.calls.audit import Audit
from nodestate.server.calls.caller import ask_leader
from nodestate.server.calls.permissions import NODE_WRITE
from nodestate.server.calls.problems import too_large, writing_batch
from nodestate.wire.nodes import ExternalHeard, ExternalHeartbeatsSent
from nodestate.wire.problems import NO_LEADER

ENTRIES_PER_CALL_MAX: Final = 200_000
NODES_PER_QUESTION_MAX: Final = 2048
NODES_PER_COMMAND_MAX: Final = 256
QUESTION_S_MAX: Final = 2.0
"""After this long without an answer, heartbeats are sent again, perhaps to a new leader."""
NOT_A_TEXT: Final = "an entry must be a name or an id, as a string"
IN_BOTH: Final = "the node is in both Ready and Down"


@dataclass
class _Entries:
    """The names and ids that a request lists, without duplicates, grouped by what was found.

    `ready` and `down` map each entry of those lists to its node's key. `unknown` is an ordered set
    of the entries that name no external node, and `errors` says why an entry was refused.
    """

    ready: dict[str, NodeKey] = field(default_factory=dict)
    down: dict[str, NodeKey] = field(default_factory=dict)
    unknown: dict[str, None] = field(default_factory=dict)
    errors: dict[str, str] = field(default_factory=dict)


async def heartbeat_external_nodes(call: HttpCall) -> Reply:
    """Answer `PUT /v1/nodes/heartbeat`.

    The idempotency key is ignored: a repeated request is a new heartbeat.
    """
    backend = call.backend
    sent = call.decoded(ExternalHeartbeatsSent, _check_count)
    await call.prepare_write()
    state = backend.view.state()
    entries = await in_slices(_find_nodes(state, sent), backend.clock)

    # The leader gets all heartbeats before any change is written, so that no timer runs out while
    # the writes are under way.
    returned: list[NodeKey] = []
    for batch in in_batches(entries.ready.values(), NODES_PER_QUESTION_MAX):
        returned += await _tell_leader(call, batch)
        await give_way(backend.clock)
    finding = filtered(
        lambda key: key in state.nodes and not state.nodes[key].is_silent,
        list(entries.down.values()),
    )
    fallen = await in_slices(finding, backend.clock)
    index, changed = await _write_changes(call, returned, fallen)

    answer = ExternalHeard(
        index=index,
        changed=await in_slices(_entries_of(changed, entries), backend.clock),
        unknown=tuple(entries.unknown),
        errors=entries.errors,
    )
    return call.json(answer, headers=index_line(index))


def _check_count(body: object) -> None:
    if len(list_at(body, "Ready")) + len(list_at(body, "Down")) > ENTRIES_PER_CALL_MAX:
        raise too_large(
            "the length of Ready and Down", "heartbeats per call", ENTRIES_PER_CALL_MAX
        )


def _find_nodes(state: State, sent: ExternalHeartbeatsSent) -> Steps[_Entries]:
    entries = _Entries()
    first_list: dict[NodeKey, str] = {}
    in_both: set[NodeKey] = set()
    lists = (("Ready", sent.ready, entries.ready), ("Down", sent.down, entries.down))
    for list_name, listed, found in lists:
        for number, entry in enumerate(listed or ()):
            if number % STEP_RECORDS == 0:
                yield
            if not isinstance(entry, str):
                entries.errors[f"{list_name}[{number}]"] = NOT_A_TEXT
                continue
            key = _external_key(state, entry)
            if key is None:
                entries.unknown[entry] = None
                continue
            found[entry] = key
            if first_list.setdefault(key, list_name) != list_name:
                in_both.add(key)
    for entry in (yield from _entries_of(in_both, entries)):
        entries.errors[entry] = IN_BOTH
        entries.ready.pop(entry, None)
        entries.down.pop(entry, None)
    return entries


def _external_key(state: State, entry: str) -> NodeKey | None:
    """Return the key of the external node with this id, or else with this name."""
    if len(entry) == ID_LENGTH:
        key = NodeKey(entry.replace("-", "").lower())
        if key in state.nodes and state.nodes[key].external:
            return key
    return state.external_keys_by_name.get(entry)


def _entries_of(keys: set[NodeKey], entries: _Entries) -> Steps[tuple[str, ...]]:
    """Return the request's entries that name these nodes, in the order in which they were sent."""
    if not keys:
        return ()
    found = entries.ready | entries.down
    named = yield from filtered(lambda entry: found[entry] in keys, list(found))
    return tuple(named)


async def _tell_leader(
    call: HttpCall, keys: tuple[NodeKey, ...]
) -> tuple[NodeKey, ...]:
    """Have the leader restart the nodes' TTLs; return those that are down or being marked down."""
    call.restart_clock()
    while True:
        if await call.is_withdrawn():
            raise ConnectionResetError("the client has gone")
        deadline_s = min(call.remaining_s(), QUESTION_S_MAX)
        try:
            answer = await ask_leader(
                call.backend, HearExternal(keys), deadline_s=deadline_s
            )
        except NoLeaderError, OutcomeUnknownError:  # a retry is safe: no write
            answer = None
        if isinstance(answer, ExternalAnswer):
            return answer.down
        if call.is_out_of_time():
            raise NoLeaderError(NO_LEADER)
        await call.pause()


async def _write_changes(
    call: HttpCall, ready: Sequence[NodeKey], down: Sequence[NodeKey]
) -> tuple[int, set[NodeKey]]:
    """Propose the new statuses; return the index of the last change, and the changed nodes."""
    index = 0
    changed: set[NodeKey] = set()
    for keys, is_down in ((ready, False), (down, True)):
        for batch in in_batches(keys, NODES_PER_COMMAND_MAX):
            if await call.has_given_up():
                return index, changed
            at_ns = call.backend.clock.now_ns()
            command = ReportExternalNodes(at_ns=at_ns, keys=batch, is_down=is_down)
            with writing_batch(is_partly_written=bool(changed)):
                accepted = await call.propose_without_key(command)
            index = max(index, accepted.index)
            changed.update(map(NodeKey, accepted.written_ids))
    return index, changed


ROUTES: Final = (
    Route(
        WRITES,
        "/v1/nodes/heartbeat",
        "nodes.heartbeat",
        heartbeat_external_nodes,
        NODE_WRITE,
        write_of(
            "Keep external nodes alive, or report them down",
            ExternalHeard,
            body=ExternalHeartbeatsSent,
            body_limit=BATCH_LIMIT,
        ),
        audit=Audit.HARMLESS,
    ),
)
