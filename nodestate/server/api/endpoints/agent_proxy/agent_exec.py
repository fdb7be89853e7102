"""Relays an `alloc exec` session between a client's WebSocket and the stream to an agent."""

import asyncio
from contextlib import closing, suppress
from typing import Annotated, Any, Final

import msgspec
from aiohttp import WSCloseCode, WSMsgType, web

from nodestate.errors import FrameError, NodestateError, RequestError, RpcError
from nodestate.interfaces import AgentStream
from nodestate.server.api.call import HttpCall
from nodestate.server.api.replies import UpgradeReply
from nodestate.server.api.route import WARNING
from nodestate.server.api.warnings import shown_warnings
from nodestate.server.calls.problems import problem_of
from nodestate.wire.agent_proxy import HEARTBEAT_S

INPUT_BYTES_MAX: Final = 1 << 20
HANDSHAKE_S_MAX: Final = 10.0
CLOSE_S_MAX: Final = 2.0
CLOSE_TEXT_BYTES_MAX: Final = 123
"""The longest reason that fits into a WebSocket's close frame."""
CTRL_C: Final = b"\x03"

_Size = Annotated[int, msgspec.Meta(ge=0, le=65_535)]


class Stdin(msgspec.Struct):
    """Bytes for the command's standard input, or the end of input. `data` is base64 in JSON."""

    data: bytes | None = None
    close: bool = False


class TtySize(msgspec.Struct):
    """The size of the terminal, in characters."""

    height: _Size = 0
    width: _Size = 0


class Input(msgspec.Struct):
    """A message from the client. An empty message only keeps the connection alive."""

    stdin: Stdin | None = None
    tty_size: TtySize | None = None


class Handshake(Input):
    """The client's first message if the request has `ws_handshake`; it brings the ACL token.

    The message may also be ordinary input, so it has the fields of `Input`.
    """

    auth_token: str | None = None


def parse_command(text: str) -> list[str]:
    with suppress(msgspec.DecodeError):
        if command := msgspec.json.decode(text, type=list[str]):
            return command
    raise RequestError('command must be a list in JSON, such as ["ls", "-l"]')


def new_socket(call: HttpCall) -> web.WebSocketResponse:
    socket = web.WebSocketResponse(
        max_msg_size=INPUT_BYTES_MAX, timeout=CLOSE_S_MAX, compress=False
    )
    if not socket.can_prepare(call.request):
        raise RequestError("exec needs a WebSocket: the request asks for none")
    for warning in shown_warnings(call.warnings):
        socket.headers.add(WARNING.name, warning)
    return socket


async def read_handshake(socket: web.WebSocketResponse) -> Handshake | None:
    """Return the first message, or `None` if the client is silent."""
    try:
        async with asyncio.timeout(HANDSHAKE_S_MAX):
            frame = await socket.receive()
    except TimeoutError:
        return None
    if frame.type in {WSMsgType.TEXT, WSMsgType.BINARY}:
        with suppress(msgspec.DecodeError, UnicodeDecodeError):
            return msgspec.json.decode(frame.data, type=Handshake)
    raise RequestError('ws_handshake: send {"version": 1, "auth_token": "..."} first')


def refusal(socket: web.WebSocketResponse, error: NodestateError) -> UpgradeReply:
    """Return a reply that refuses the request by closing its open WebSocket with the error.

    The reply's HTTP status is only for the audit log.
    """
    problem = problem_of(error)
    is_ours = problem.status >= 500
    code = WSCloseCode.INTERNAL_ERROR if is_ours else WSCloseCode.POLICY_VIOLATION
    reply = UpgradeReply(socket, lambda: _close(socket, code, problem.text))
    reply.status = problem.status
    return reply


async def relay(
    call: HttpCall,
    socket: web.WebSocketResponse,
    stream: AgentStream,
    first: Input | None,
    *,
    has_tty: bool,
) -> None:
    """Relay until the command ends, or the client leaves or loses permission.

    `first` is a message that has been read from the socket already.
    """
    with closing(stream):
        await socket.prepare(call.request)
        output = asyncio.create_task(_send_output(call, socket, stream))
        tasks = (
            output,
            asyncio.create_task(_send_input(call, socket, stream, first)),
            asyncio.create_task(_watch_client(call, socket)),
        )
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        error = (output if output in done else done.pop()).exception()
        if has_tty and (error or output.cancelled()):
            # Closing the stream does not end the command, so send Ctrl-C. That does not end a
            # shell, so close the command's input too.
            with suppress(ConnectionError, TimeoutError):
                async with asyncio.timeout(CLOSE_S_MAX):
                    await stream.send(
                        {"Stdin": {"Data": CTRL_C}}, {"Stdin": {"Close": True}}
                    )
    await _close(socket, *_ending(error))


async def _close(socket: web.WebSocketResponse, code: WSCloseCode, text: str) -> None:
    shortened = text.encode()[:CLOSE_TEXT_BYTES_MAX].decode(errors="ignore")
    await socket.close(code=code, message=shortened.encode())


def _ending(error: BaseException | None) -> tuple[WSCloseCode, str]:
    match error:
        case None:
            return WSCloseCode.OK, ""
        case RpcError(status=500):
            return WSCloseCode.INTERNAL_ERROR, str(error)
        case RpcError() | msgspec.DecodeError():
            return WSCloseCode.POLICY_VIOLATION, str(error)
        case NodestateError() if not isinstance(error, FrameError):
            return WSCloseCode.POLICY_VIOLATION, problem_of(error).text
        case _:
            return WSCloseCode.INTERNAL_ERROR, "the stream to the node's agent broke"


async def _send_output(
    call: HttpCall, socket: web.WebSocketResponse, stream: AgentStream
) -> None:
    while (payload := await stream.receive_payload()) is not None:
        call.permit_again()
        if payload:
            await socket.send_frame(payload, WSMsgType.TEXT)


async def _watch_client(call: HttpCall, socket: web.WebSocketResponse) -> None:
    """Raise when the client has gone or lost its permission, even while no message is relayed.

    If the command does not read its input, the end of the connection is queued behind that input,
    and only a write detects it. So this sends pongs: a pong needs no answer, and also keeps a proxy
    from closing a quiet shell.
    """
    while True:
        await call.backend.clock.sleep(HEARTBEAT_S)
        call.permit_again()
        await socket.pong()


async def _send_input(
    call: HttpCall,
    socket: web.WebSocketResponse,
    stream: AgentStream,
    first: Input | None,
) -> None:
    if first is not None:
        await _pass_on(first, stream)
    async for frame in socket:
        if frame.type is WSMsgType.ERROR:
            return
        call.permit_again()
        await _pass_on(msgspec.json.decode(frame.data, type=Input), stream)


async def _pass_on(sent: Input, stream: AgentStream) -> None:
    message: dict[str, Any] = {}
    if sent.stdin is not None:
        message["Stdin"] = {"Data": sent.stdin.data, "Close": sent.stdin.close}
    if (size := sent.tty_size) is not None:
        message["TtySize"] = {"Height": size.height, "Width": size.width}
    # The command may have ended; the output task reports that.
    with suppress(ConnectionError):
        await stream.send(message)
