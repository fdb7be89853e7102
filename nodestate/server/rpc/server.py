"""Answers the calls on an agent's streams: dispatch, errors, audit and metrics."""

import asyncio
from collections.abc import Iterable
from http import HTTPStatus
from typing import Final

from nodestate.errors import (
    BehindError,
    FrameError,
    NodestateError,
    NoLeaderError,
    RequestError,
)
from nodestate.model.command import AGENT_PREFIX
from nodestate.rpc.codec import (
    CALL_BYTES_MAX,
    CALLS,
    MESSAGE_BYTES_MAX,
    STREAMING,
    LongList,
    Message,
    MessageStream,
    encode,
    encode_in_pieces,
)
from nodestate.rpc.connection import Stream
from nodestate.server.calls.audit import Audit, Entry
from nodestate.server.calls.caller import Backend, caller_of
from nodestate.server.calls.options import NO_SUCH_REGION
from nodestate.server.calls.problems import INTERNAL, problem_of
from nodestate.server.calls.waiting import is_fresh
from nodestate.server.rpc.call import RpcCall
from nodestate.server.rpc.endpoints import ENDPOINTS, HARMLESS_WRITES, WRITES
from nodestate.server.rpc.reports import ReportBatcher
from nodestate.server.rpc.router import Router
from nodestate.wire.problems import NO_LEADER, Problem

FRESHNESS_INTERVAL_S: Final = 0.5
METHOD_CHARACTERS_MAX: Final = 128
UNKNOWN_METHOD: Final = (
    'Unknown rpc method: "{}"; this port serves what agents need to run work, '
    "so point commands at a server's HTTP address"
)
CALLS_PER_TURN_MAX: Final = 16
"""Calls that begin in one turn of the event loop; a report takes up to a millisecond."""
HEARTBEAT: Final = "Node.UpdateStatus"
UPDATE_ALLOC: Final = "Node.UpdateAlloc"
SEND_AGAIN: Final = (
    f"a report of over {MESSAGE_BYTES_MAX} bytes was the first call of its connection; "
    "send it again"
)
_NO_BODY: Final = (encode({}),)
"""The body of an error reply: without a body the agent would wait for ever."""

_Answer = tuple[str, Iterable[bytes]]
"""An answer to a call: its error text (`""` for none), and the pieces of the encoded reply."""


class RpcServer:
    """Reads the calls on each stream that an agent opens, and answers them from `ENDPOINTS`."""

    def __init__(self, backend: Backend, router: Router) -> None:
        self.router = router
        self._backend = backend
        self._reports = ReportBatcher()
        self._turn = asyncio.Semaphore(CALLS_PER_TURN_MAX)
        self._latency = backend.metrics.timing(
            "nodestate_rpc_call_seconds",
            "Time from an agent's call to its answer, including the wait of a blocking query.",
            "method",
        )
        self._errors = backend.metrics.counter(
            "nodestate_rpc_errors_total",
            "Agents' calls that were answered with an error.",
            "method",
        )

    async def watch_freshness(self) -> None:
        """Wake all waiting reads, also over HTTP, when this server loses its majority.

        The agents' reads then fail. Otherwise the agents would hear of no new work for minutes,
        although their heartbeats already go to another server.
        """
        is_now_fresh = True
        while True:
            await self._backend.clock.sleep(FRESHNESS_INTERVAL_S)
            was_fresh, is_now_fresh = is_now_fresh, is_fresh(self._backend)
            if was_fresh and not is_now_fresh:
                self._backend.watch.wake_all()

    async def serve(self, stream: Stream) -> None:
        messages = MessageStream(stream)
        try:
            kind = await stream.read(1)
            if kind == CALLS:
                while True:
                    await self._serve_call(stream, messages)
                    if messages.reader.buffer:
                        # Pipelined calls must not hold up the event loop.
                        await asyncio.sleep(0)
            elif kind == STREAMING:
                await stream.write(refuse_streaming(await messages.expect()))
            elif kind:
                stream.connection.abort("a stream is not for RPC")
        except ConnectionError:
            pass  # the agent has closed the stream, or has gone
        except FrameError as error:
            stream.connection.abort(str(error))
        except Exception:
            self._backend.logger.exception("agent stream failed")
            stream.connection.abort()
        finally:
            stream.close()

    async def _serve_call(self, stream: Stream, messages: MessageStream) -> None:
        header = await messages.expect()
        method, sequence = _method(header.get("ServiceMethod")), header.get("Seq", 0)
        if not isinstance(sequence, int):
            raise FrameError("a call has no sequence number")
        if method != HEARTBEAT:
            # A fleet that calls at once would fill one turn of the event loop for seconds,
            # and the leader would lose its majority. A heartbeat is cheap, and must not be late.
            await self._turn.acquire()
            asyncio.get_running_loop().call_soon(self._turn.release)
        if method == UPDATE_ALLOC:
            error, pieces = await self._answer_report(stream, messages)
        else:
            body = await messages.expect_cut()
            was_cut = messages.reader.was_cut
            error, pieces = await self._answer(stream, method, body, was_cut=was_cut)
        start = encode({"Error": error, "Seq": sequence, "ServiceMethod": method})
        for piece in pieces:
            await stream.write(start + piece)
            start = b""

    async def _answer_report(self, stream: Stream, messages: MessageStream) -> _Answer:
        """Answer a `Node.UpdateAlloc` of any length, by treating each part as a call of its own.

        Go sorts the fields of a call, so the secret comes after the allocations, in the last part.
        The earlier parts use the secret that was accepted on this connection before. If there is
        none, they are buffered until the last part comes. Beyond `MESSAGE_BYTES_MAX` of those, the
        agent is told to send its report again.
        """
        reader, secret = messages.reader, stream.connection.proven_secret
        kept: list[tuple[bytes, bool]] = []
        error = ""
        async for encoded, is_last in messages.expect_parts("Alloc", CALL_BYTES_MAX):
            if is_last:
                break
            if secret and not error:
                body = {**messages.decoded(encoded), "AuthToken": secret}
                error, _ = await self._answer(
                    stream, UPDATE_ALLOC, body, was_cut=reader.was_cut
                )
            elif reader.kept_bytes > MESSAGE_BYTES_MAX:
                error = SEND_AGAIN
            elif not error:
                kept.append((encoded, reader.was_cut))
                reader.kept_bytes += len(encoded)
        last = messages.decoded(encoded)
        for encoded, was_cut in kept:
            if not error:
                body = last | messages.decoded(encoded)
                error, _ = await self._answer(
                    stream, UPDATE_ALLOC, body, was_cut=was_cut
                )
        # Handle the last part even after an error: it has the secret, which the connection then
        # remembers for the agent's next attempt.
        answer = await self._answer(stream, UPDATE_ALLOC, last, was_cut=reader.was_cut)
        return (error, _NO_BODY) if error else answer

    async def _answer(
        self, stream: Stream, method: str, body: Message, *, was_cut: bool
    ) -> _Answer:
        if method not in ENDPOINTS:
            return UNKNOWN_METHOD.format(method), _NO_BODY
        backend, is_write = self._backend, method in WRITES
        call = RpcCall(
            backend,
            self.router,
            self._reports,
            stream,
            body,
            is_write=is_write,
            was_cut=was_cut,
        )
        pieces: Iterable[bytes] = _NO_BODY
        problem, index = None, 0
        try:
            self._admit(body)
            if is_write and method not in HARMLESS_WRITES:
                call.check_audit_log()
            reply = await ENDPOINTS[method](call)
            fields = reply if isinstance(reply, dict) else {}
            index = fields.get("Index", 0)
            long = [key for key, one in fields.items() if isinstance(one, LongList)]
            pieces = encode_in_pieces(fields, *long) if long else (encode(reply),)
        except ConnectionError, BehindError:
            # Nomad's agents repeat a call that fails with this text. A `ConnectionError` is a
            # blocking call that was abandoned: see `RpcCall.is_gone`.
            problem = Problem(HTTPStatus.SERVICE_UNAVAILABLE, NO_LEADER)
        except Exception as error:
            problem = (
                problem_of(error) if isinstance(error, NodestateError) else INTERNAL
            )
            if problem is INTERNAL:
                backend.logger.exception("call failed", method=method)
        status = call.status if problem is None else problem.status
        audit = backend.audit
        if audit is not None and audit.takes(Audit.WRITES, status, is_write=is_write):
            audit.take(_audit_entry(call, method, status, index))
            if audit.is_enforced and is_write:
                await audit.wait_until_written()
        self._latency.observe(backend.clock.monotonic_s() - call.started_at_s, method)
        if problem is None:
            return "", pieces
        self._errors.add(1.0, method)
        return problem.text, pieces

    def _admit(self, body: Message) -> None:
        backend = self._backend
        if backend.is_stopping:
            # Blocking calls return at once during shutdown, so the agent would spin.
            raise NoLeaderError(NO_LEADER)
        if body.get("Region") not in (None, "", backend.config.region):
            raise RequestError(NO_SUCH_REGION)


def refuse_streaming(header: object) -> bytes:
    """Return the error reply to a streaming call's header: this port serves no streaming calls."""
    method = _method(header.get("Method") if isinstance(header, dict) else None)
    return encode({"Error": UNKNOWN_METHOD.format(method)})


def _method(name: object) -> str:
    if not isinstance(name, str) or len(name) > METHOD_CHARACTERS_MAX:
        raise FrameError("a call names no method")
    return name


def _audit_entry(call: RpcCall, method: str, status: int, index: int) -> Entry:
    # Log only an id that is a node's: any other text may be a secret sent by mistake.
    is_written = method in WRITES and status == HTTPStatus.OK
    node_id = call.id_text if call.is_proven or is_written else ""
    return Entry(
        who=AGENT_PREFIX + node_id if call.is_proven else caller_of(call),
        source=call.connection.ends.remote_host,
        method="RPC",
        route=method,
        id=node_id,
        namespace="",
        status=status,
        index=index,
        idempotency_key="",
        request_id="",
    )
