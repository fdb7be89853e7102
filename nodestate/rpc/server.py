"""Answers the calls on an agent's streams: dispatch, errors, audit and metrics."""

import asyncio
from http import HTTPStatus
from typing import Final

from nodestate.calls.audit import Audit, Entry
from nodestate.calls.caller import Backend
from nodestate.calls.options import NO_SUCH_REGION
from nodestate.calls.problems import (
    INTERNAL,
    NO_LEADER,
    Problem,
    ProblemError,
    problem_of,
)
from nodestate.calls.waiting import is_fresh
from nodestate.errors import FrameError, NodestateError, NoLeaderError, RequestError
from nodestate.model.command import AGENT_PREFIX, ANONYMOUS
from nodestate.rpc.call import RpcCall
from nodestate.rpc.codec import CALLS, STREAMING, Message, MessageStream, encode
from nodestate.rpc.connection import Stream
from nodestate.rpc.endpoints import ENDPOINTS, WRITES
from nodestate.rpc.reports import ReportBatcher
from nodestate.rpc.router import Router

FRESHNESS_INTERVAL_S: Final = 0.5
METHOD_CHARACTERS_MAX: Final = 128
UNKNOWN_METHOD: Final = (
    'Unknown rpc method: "{}"; this port serves what agents need to run work, '
    "so point commands at a server's HTTP address"
)
_NO_BODY: Final = encode({})
"""The body of an error reply: without a body the agent would wait for ever."""


class RpcServer:
    """Serves the streams of all connections."""

    def __init__(self, backend: Backend, router: Router) -> None:
        self.router = router
        self._backend = backend
        self._reports = ReportBatcher()
        self._streams: set[Stream] = set()
        self._latency = backend.metrics.timing(
            "nodestate_rpc_call_seconds",
            "Time from an agent's call to its answer, with the wait of a blocking one.",
            "method",
        )
        self._errors = backend.metrics.counter(
            "nodestate_rpc_errors_total",
            "Agents' calls that were answered with an error.",
            "method",
        )

    async def watch_freshness(self) -> None:
        """Wake blocking calls when this server loses the leader, so that they fail.

        Otherwise their agents would hear of no new work for minutes, although their
        heartbeats already go to another server.
        """
        while True:
            await self._backend.clock.sleep(FRESHNESS_INTERVAL_S)
            if not is_fresh(self._backend):
                for stream in self._streams:
                    if stream.on_end is not None:
                        stream.on_end()

    async def serve(self, stream: Stream) -> None:
        messages = MessageStream(stream)
        self._streams.add(stream)
        try:
            kind = await stream.read(1)
            if kind == CALLS:
                while True:
                    await self._serve_call(stream, messages)
                    if messages.has_more():
                        # Pipelined calls must not hold up the event loop.
                        await asyncio.sleep(0)
            elif kind == STREAMING:
                method = _method((await messages.expect()).get("Method"))
                await messages.send({"Error": UNKNOWN_METHOD.format(method)})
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
            self._streams.remove(stream)
            stream.close()

    async def _serve_call(self, stream: Stream, messages: MessageStream) -> None:
        header = await messages.expect()
        method, sequence = _method(header.get("ServiceMethod")), header.get("Seq", 0)
        if not isinstance(sequence, int):
            raise FrameError("a call has no sequence number")
        header = {"Error": "", "Seq": sequence, "ServiceMethod": method}
        body = await messages.expect()
        if method in ENDPOINTS:
            header["Error"], reply = await self._answer(stream, method, body)
        else:
            header["Error"], reply = UNKNOWN_METHOD.format(method), _NO_BODY
        await stream.write(encode(header) + reply)

    async def _answer(
        self, stream: Stream, method: str, body: Message
    ) -> tuple[str, bytes]:
        """Return the error, "" for none, and the encoded reply."""
        backend, is_write = self._backend, method in WRITES
        call = RpcCall(
            backend, self.router, self._reports, stream, body, is_write=is_write
        )
        problem, encoded, index = None, _NO_BODY, 0
        try:
            self._admit(body, is_write=is_write)
            reply = await ENDPOINTS[method](call)
            encoded, index = encode(reply), reply.get("Index", 0)
        except ConnectionError:
            # A blocking call was abandoned: see `RpcCall.is_gone`.
            problem = Problem(HTTPStatus.SERVICE_UNAVAILABLE, NO_LEADER)
        except Exception as error:
            problem = (
                problem_of(error) if isinstance(error, NodestateError) else INTERNAL
            )
            if problem is INTERNAL:
                backend.logger.exception("call failed", method=method)
        status = HTTPStatus.OK if problem is None else problem.status
        audit = backend.audit
        if audit is not None and audit.takes(Audit.WRITES, status, is_write=is_write):
            audit.take(_audit_entry(call, method, status, index))
            if audit.is_enforced and is_write:
                await audit.wait_until_written()
        self._latency.observe(backend.clock.monotonic_s() - call.started_at_s, method)
        if problem is None:
            return "", encoded
        self._errors.add(1.0, method)
        return problem.text, encoded

    def _admit(self, body: Message, *, is_write: bool) -> None:
        backend = self._backend
        if backend.is_stopping:
            # Blocking calls return at once during shutdown, so the agent would spin.
            raise NoLeaderError(NO_LEADER)
        if body.get("Region") not in (None, "", backend.config.region):
            raise RequestError(NO_SUCH_REGION)
        if is_write and backend.audit and (problem := backend.audit.problem()):
            raise ProblemError(problem)


def _method(name: object) -> str:
    if not isinstance(name, str) or len(name) > METHOD_CHARACTERS_MAX:
        raise FrameError("a call names no method")
    return name


def _audit_entry(call: RpcCall, method: str, status: int, index: int) -> Entry:
    # Log only an authenticated id: any other text may be a secret sent by mistake.
    node_id = call.id_text if call.is_proven else ""
    return Entry(
        who=AGENT_PREFIX + node_id if node_id else ANONYMOUS,
        source=call.host("peername"),
        method="RPC",
        route=method,
        id=node_id,
        namespace="",
        status=status,
        index=index,
        idempotency_key="",
        request_id="",
    )
