"""Sends requests to simulated servers by calling the functions behind the HTTP API.

A client learns what it would over a socket: an answer, an error, or a broken
connection. The sender also checks from inside that every call ends, that a read without a mode
is up to date, and that a blocking read is woken promptly.
"""

import re
from collections.abc import Callable, Coroutine
from contextlib import suppress
from http import HTTPStatus
from types import SimpleNamespace
from typing import Any, Final, override
from zlib import crc32

import msgspec
from msgspec.structs import replace
from multidict import CIMultiDict

from cluster.checkers.log import LINEARIZABLE
from cluster.checkers.raft import ENDINGS, WATCHERS
from cluster.history import (
    ABSENT,
    OWNER,
    Answer,
    VariableVerb,
    Verb,
    list_state,
    node_mark,
    node_state,
)
from cluster.real.relay import CLIENTS
from cluster.simulation.servers import (
    Parked,
    SimulatedCluster,
    SimulatedServer,
    table_index,
)
from cluster.workload.clients import Reply, Request
from cluster.workload.variables import Answered, answer_of
from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.fsm.state import NODES, State
from nodestate.model import command as commands
from nodestate.model.command import Command
from nodestate.model.encoding import MSGPACK
from nodestate.model.node import (
    ELIGIBLE,
    INELIGIBLE,
    DrainStrategy,
    Node,
    NodeEvent,
    NodeKey,
    NodeStatus,
)
from nodestate.model.outcome import NOT_YET, Accepted, IdempotencyKey, RefusalCode
from nodestate.server.api.call import HttpCall, begin_read, contact_lines
from nodestate.server.api.endpoints import variables
from nodestate.server.api.replies import Reply as HttpReply
from nodestate.server.api.request import IDEMPOTENCY_KEY
from nodestate.server.api.routes import ROUTES
from nodestate.server.calls import waiting
from nodestate.server.calls.options import ReadOptions
from nodestate.server.calls.problems import problem_of
from nodestate.system.transports import Ends
from nodestate.testing.simulated.loop import START_NS
from nodestate.watches.watch import record_key, table_key
from nodestate.wire.problems import ProblemError

DATACENTER: Final = "dc1"
SECRET: Final = bytes(32)
DEADLINE_S: Final = 1.5
GRACE_S: Final = 0.1
LATE_S_MAX: Final = 0.05
"""How late a blocking query may answer once its answer is due. It should answer at once; this
leaves room for a busy event loop."""
KEYS_S_MAX: Final = 6.0
"""How much longer than its deadline a request may take for its exchanges of root keys."""
_ROUTES: Final = {route.name: route for route in ROUTES}
_VARIABLE_ROUTES: Final = {
    VariableVerb.PUT: ("PUT", "variable.write"),
    VariableVerb.DELETE: ("DELETE", "variable.delete"),
    VariableVerb.READ: ("GET", "variable.read"),
}
_BROKEN: Final = "the connection broke"
_KNOWS_LEADER: Final = b"X-Nomad-KnownLeader: true"
_INDEX: Final = re.compile(rb"X-Nomad-Index: (\d+)")
_ANSWERS: Final = {
    RefusalCode.NOT_FOUND: Answer.ABSENT,
    RefusalCode.CONFLICT: Answer.DRAINING,
}


class DirectSender:
    """The clients' `Sender` for simulated servers; it runs each request in the server's process."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._judge = cluster.judge

    def node_id(self, node: str) -> str:
        return node

    async def send(self, server: str, request: Request) -> Reply:
        asked = self._cluster.running(server)
        if asked is None:
            return Reply(Answer.FAILED)
        try:
            if request.after_index:
                return await ask_blocking(asked, self._block(asked, request))
            if request.verb is Verb.READ:
                limit_s = asked.config.propose_timeout_s
                reading = self._read(asked, request)
                return await self.ask_once(request.op, asked, reading, limit_s)
            return await self.ask_once(request.op, asked, _write(asked, request))
        except NoLeaderError:
            return Reply(Answer.FAILED)
        except OutcomeUnknownError:
            return Reply(Answer.UNKNOWN)

    async def send_variable(
        self, server: str, verb: VariableVerb, path: str, body: bytes
    ) -> Answered:
        """Call the handler of a variable's route."""
        asked = self._cluster.running(server)
        if asked is None:
            return Answered(Answer.FAILED)
        method, route = _VARIABLE_ROUTES[verb]
        call = DirectCall(asked, path, "", f"/v1/var/{path}", method, body)
        limit_s = asked.config.propose_timeout_s + KEYS_S_MAX
        mark = self._cluster.keys.mark()

        async def serve() -> tuple[int, HttpReply]:
            reply = await serve_route(route, call)
            found = _INDEX.search(reply.headers)
            assert found is not None
            index = int(found[1])
            if verb is VariableVerb.PUT:
                command = getattr(self._judge.body_at(index), "command", None)
                assert isinstance(command, commands.PutVariable)
                self._judge_key(asked, command.variable.key_id, index, mark)
            return index, reply

        try:
            index, reply = await self.ask_once(
                f"{verb} {path}", asked, serve(), limit_s
            )
        except (NoLeaderError, OutcomeUnknownError, ProblemError) as error:
            problem = problem_of(error)
            answer = answer_of(problem.status, problem.outcome.decode())
            return Answered(answer, body=problem.text.encode())
        return Answered(answer_of(reply.status, ""), index, reply.body.plain)

    def _judge_key(
        self, asked: SimulatedServer, key_id: str, index: int, mark: int
    ) -> None:
        """Check the key of the entry at `index`, which `asked` is acknowledging.

        A server that lags may do so after a later entry has removed the key. The state machine
        allows that only once no variable needs the key.
        """
        for server in self._cluster.running_servers():
            removed = server.replica.state().removed_root_keys.get(key_id)
            if removed is not None and removed.modify_index > index:
                return
        members = asked.administration.membership().members
        voters = [one.server_id for one in members if one.is_voter]
        self._cluster.keys.on_acknowledged(key_id, voters, mark)

    async def send_lock(
        self, server: str, path: str, query: str, body: bytes, key: str
    ) -> tuple[int, int, bytes]:
        """Pass a lock request to the variable handler; return the status, index and body."""
        asked = self._cluster.running(server)
        if asked is None:
            return HTTPStatus.SERVICE_UNAVAILABLE, 0, b""
        call = DirectCall(asked, path, query, f"/v1/var/{path}", "PUT", body, key=key)
        limit_s = asked.config.propose_timeout_s + KEYS_S_MAX
        try:
            writing = serve_route("variable.write", call)
            reply = await self.ask_once(f"{path}?{query}", asked, writing, limit_s)
        except (NoLeaderError, OutcomeUnknownError, ProblemError) as error:
            problem = problem_of(error)
            return problem.status, 0, problem.text.encode()
        found = _INDEX.search(reply.headers)
        assert found is not None
        return reply.status, int(found[1]), reply.body.plain

    async def rotate_key(self, asked: SimulatedServer, *, is_full: bool) -> None:
        """Rotate the root key through the route's handler; check that a majority has the key."""
        path, query = "/v1/operator/keyring/rotate", "full" if is_full else ""
        call = DirectCall(asked, "", query, path, "PUT", b"")
        mark = self._cluster.keys.mark()

        async def serve() -> None:
            reply = await variables.rotate_root_key(call)
            key = msgspec.json.decode(reply.body.plain)["Key"]
            self._judge_key(asked, key["KeyID"], key["CreateIndex"], mark)
            self._judge.count("root keys rotated")

        limit_s = asked.config.propose_timeout_s + KEYS_S_MAX
        with suppress(NoLeaderError, OutcomeUnknownError, ProblemError):
            await self.ask_once("a rotation", asked, serve(), limit_s)

    async def remove_key(self, asked: SimulatedServer, key_id: str) -> None:
        """Remove a root key through the route's handler, which refuses a key that is needed."""
        path = f"/v1/operator/keyring/key/{key_id}"
        call = DirectCall(asked, key_id, "", path, "DELETE", b"")
        removing, limit_s = (
            variables.remove_root_key(call),
            asked.config.propose_timeout_s,
        )
        with suppress(NoLeaderError, OutcomeUnknownError, ProblemError):
            await self.ask_once("a key's removal", asked, removing, limit_s)
            self._judge.count("root keys removed")

    async def ask_once[T](
        self,
        what: str,
        server: SimulatedServer,
        asked: Coroutine[Any, Any, T],
        deadline_s: float = DEADLINE_S,
    ) -> T:
        """Run a request on a server; raise `OutcomeUnknownError` if the server dies.

        A request that outlasts its deadline is also reported as a violation.
        """
        process, name, network = server.process, server.server_id, self._cluster.network
        if network.is_cut(CLIENTS, name):
            asked.close()
            raise NoLeaderError(_BROKEN)
        task = process.spawn(asked)
        give_up_at_s = process.active_s() + deadline_s + GRACE_S
        while not (task.done() or process.is_dead):
            remaining_s = give_up_at_s - process.active_s()
            if remaining_s <= 0:
                self._judge.blame(ENDINGS, f"{what} on {name} has no end")
                break
            await server.wait_for(task, max(remaining_s, 0.001))
        if not task.done() or network.is_cut(name, CLIENTS):
            raise OutcomeUnknownError(_BROKEN)
        return task.result()

    async def _read(self, server: SimulatedServer, request: Request) -> Reply:
        await self._begin_read(server, request)
        return _show(server.replica.state(), request.node)

    async def _begin_read(
        self, server: SimulatedServer, request: Request
    ) -> tuple[HttpCall, ReadOptions]:
        """Wait as a route does before it reads. The server chooses the mode, unless it is stale."""
        call = DirectCall(server, query="stale" if request.is_stale else "")
        if request.is_stale:
            _refuse_unless_recovered(server)
        newest = max(self._judge.entries, default=0)
        options = await begin_read(call)
        applied = server.replica.applied_index()
        if applied < newest and not request.is_stale:
            self._judge.blame(
                LINEARIZABLE,
                f"{request.op} read {server.server_id} at {applied},"
                f" and {newest} was applied elsewhere before it was called",
            )
        return call, options

    async def _block(self, server: SimulatedServer, request: Request) -> Reply:
        call, options = await self._begin_read(server, request)
        key, index = NodeKey(request.node) or None, request.after_index
        watched = table_key(NODES) if key is None else record_key(NODES, key)
        options = replace(options, index=index, wait_s=request.wait_ms / 1000)
        read = Parked(key, index)
        server.parked.append(read)
        try:
            await waiting.wait_until_past(
                call, options, watched, lambda state: table_index(state, key)
            )
        finally:
            server.parked.remove(read)
            late_s = server.process.active_s() - read.due_s
            # Any other read asks the leader once more after it is woken, which a fault may delay.
            if request.is_stale and late_s > LATE_S_MAX:
                self._judge.blame(
                    WATCHERS,
                    f"{request.op} on {server.server_id}, watching {key or 'all nodes'}"
                    f" behind {index}, slept {late_s:.3f} s",
                )
        headers = contact_lines(call.backend, options)
        reply = _show(server.replica.state(), request.node)
        return reply._replace(knows_leader=_KNOWS_LEADER in headers)


async def ask_blocking[T](server: SimulatedServer, asked: Coroutine[Any, Any, T]) -> T:
    """Run a request without a deadline; cancelling the caller cancels the request."""
    task = server.process.spawn(asked)
    try:
        await server.wait_for(task, None)
        if not task.done():
            raise OutcomeUnknownError(_BROKEN)
        return task.result()
    finally:
        task.cancel()


async def _write(server: SimulatedServer, request: Request) -> Reply:
    op, proposer = request.op, server.proposer
    command = command_of(op, request.verb, request.node, at_ns=server.clock.now_ns())
    if request.verb is Verb.MISS:
        term = server.replica.status().term
        asked = proposer.propose_as_leader(command, term=term, deadline_s=DEADLINE_S)
    else:
        key = IdempotencyKey(op, op.encode())
        asked = proposer.propose(command, deadline_s=DEADLINE_S, idempotency=key)
    outcome = await asked
    if isinstance(outcome, Accepted):
        return Reply(Answer.DONE, outcome.index)
    if outcome.reason == NOT_YET:
        return Reply(Answer.FAILED)
    return Reply(_ANSWERS.get(outcome.code, Answer.REFUSED))


def _refuse_unless_recovered(server: SimulatedServer) -> None:
    if not waiting.is_recovered(server.services):
        raise NoLeaderError("not recovered")


def _show(state: State, name: str) -> Reply:
    """Return the reply to a read of one node, or of the list if `name` is empty."""
    index = max(table_index(state, NodeKey(name) or None), 1)
    if not name:
        nodes = state.nodes.values()
        marks = (node_mark(one.id, state_of(one), one.modify_index) for one in nodes)
        return Reply(Answer.DONE, index, list_state(sum(marks)))
    node = state.node(NodeKey(name))
    digest = "" if node is None else f"{crc32(MSGPACK.encode(node)):x}"
    return Reply(Answer.DONE, index, state_of(node), digest)


def state_of(node: Node | None) -> str:
    """Return a node's state as the history records it, such as `ready eligible`."""
    if node is None:
        return ABSENT
    owners = [one.owner for one in node.holds or ()]
    return node_state(
        node.status, node.scheduling_eligibility, drains=node.is_draining, owners=owners
    )


def command_of(op: str, verb: str, node: str, *, at_ns: int) -> Command:
    """Return the command of an operation: the same bytes for the same operation."""
    key, seed = NodeKey(node), op.encode().rjust(16)[-16:]
    origin: dict[str, Any] = {"at_ns": at_ns, "asked_by": op}
    agent = {**origin, "key": key, "secret_sha256": SECRET}
    common = {**origin, "seed": seed}
    match verb:
        case "register":
            return registration(key, **common)
        case "event":
            events = (NodeEvent(message=op, subsystem="Lab"),)
            return commands.EmitNodeEvents(**agent, events=events)
        case "ready" | "down":
            return commands.UpdateNodeStatus(
                **agent, status=NodeStatus(verb), seed=seed
            )
        case "miss":
            return commands.MissHeartbeats(**common, keys=(key,))
        case "open" | "close":
            eligibility = ELIGIBLE if verb == "open" else INELIGIBLE
            return commands.SetEligibility(**common, key=key, eligibility=eligibility)
        case "drain" | "undrain" | "cancel drain":
            strategy = DrainStrategy(deadline=-1) if verb == "drain" else None
            return commands.SetDrain(
                **common, key=key, strategy=strategy, mark_eligible=verb == "undrain"
            )
        case "purge":
            return commands.PurgeNodes(**common, keys=(key,))
        case "hold":
            return commands.SetHold(**common, key=key, owner=OWNER, reason=op)
        case "release":
            return commands.ReleaseHold(**common, key=key, owner=OWNER)
        case other:
            raise AssertionError(f"no such verb: {other}")


def registration(
    key: NodeKey,
    *,
    at_ns: int = START_NS,
    seed: bytes = bytes(16),
    asked_by: str = "anonymous",
) -> Command:
    """Return a command that registers a ready node with that id."""
    node = Node(id=key, name=key, datacenter=DATACENTER, status=NodeStatus.READY)
    registrations = (commands.Registration(key, node, SECRET),)
    return commands.RegisterNodes(
        at_ns=at_ns, asked_by=asked_by, registrations=registrations, seed=seed
    )


class _Request(dict[object, object]):
    """A stand-in for aiohttp's request: an object with attributes that is also a dictionary."""

    def __init__(self, **attributes: object) -> None:
        super().__init__()
        vars(self).update(attributes)


class _ArrivedBody:
    """A stand-in for aiohttp's stream of a request body, for a body that has fully arrived."""

    def __init__(self, body: bytes) -> None:
        self._unread = body

    def is_eof(self) -> bool:
        return True

    def at_eof(self) -> bool:
        return not self._unread

    def read_nowait(self) -> bytes:
        piece = self._unread
        self._unread = b""
        return piece

    async def readany(self) -> bytes:
        return self.read_nowait()


async def serve_route(name: str, call: HttpCall) -> HttpReply:
    """Run the route of this name, with the check that reads the request's body."""
    return await _ROUTES[name].handler(call)


class DirectCall(HttpCall):
    """An HTTP call without a socket or a token, whose client stays unless `is_gone` says so."""

    def __init__(
        self,
        server: SimulatedServer,
        id_text: str = "",
        query: str = "",
        path: str = "",
        method: str = "GET",
        body: bytes = b"",
        *,
        key: str = "",
        is_gone: Callable[[], bool] = lambda: False,
    ) -> None:
        self._connection = SimpleNamespace(
            address="client",
            ends=Ends(remote_host="client", local_host="", certificate=None),
            on_lost=None,
            permitted=None,
            has_fin=False,
            is_long_wait=False,
            is_gone=is_gone,
            begin_long_wait=lambda: None,
        )
        request: Any = _Request(
            protocol=self._connection,
            method=method,
            path=path,
            raw_path=f"{path}?{query}",
            rel_url=SimpleNamespace(raw_path=path),
            body_exists=bool(body),
            content_length=len(body),
            headers=CIMultiDict({IDEMPOTENCY_KEY: key}) if key else {},
            content=_ArrivedBody(body),
            transport=SimpleNamespace(),
        )
        now_s = server.clock.monotonic_s()
        super().__init__(server.services, request, id_text, query, now_s)

    @override
    def connection(self) -> Any:
        return self._connection
