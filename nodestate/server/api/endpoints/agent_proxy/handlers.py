"""Serves `/v1/client/…`: the requests that any server forwards to a node's agent.

Permissions are checked here, because an agent checks them only if ACLs are on in its own
configuration.
"""

import asyncio
import re
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing
from functools import partial
from http import HTTPStatus
from typing import Any, Final, NoReturn

import msgspec
from aiohttp.web import WebSocketResponse

from nodestate.acl.policies import (
    ALLOC_LIFECYCLE,
    ALLOC_NODE_EXEC,
    READ_JOB,
    Capability,
)
from nodestate.errors import (
    FrameError,
    MessageTooLargeError,
    NodestateError,
    NoPathError,
    PermissionDeniedError,
    RequestError,
    RpcError,
)
from nodestate.interfaces import AgentCalls, AgentStream
from nodestate.jobspec.agent_support import is_simulated
from nodestate.jobspec.drivers import traits_of
from nodestate.model.allocation import Allocation
from nodestate.model.job import Task
from nodestate.model.node import NodeKey, NodeStatus
from nodestate.model.node_id import KEY_LENGTH, hyphenated, typed_digits
from nodestate.model.text import parse_bool
from nodestate.server.api.call import HttpCall, begin_read, no_effect
from nodestate.server.api.endpoints.agent_proxy import agent_exec
from nodestate.server.api.endpoints.agent_proxy.merged_logs import (
    HEARTBEAT,
    MERGED_LOGS_MAX,
    Log,
    MergedLogs,
)
from nodestate.server.api.endpoints.agent_proxy.simulated_agents import SimulatedAgents
from nodestate.server.api.endpoints.jobs.paths import key_of
from nodestate.server.api.problems import no_such_path
from nodestate.server.api.replies import (
    JSON_TYPE,
    TEXT_TYPE,
    EndlessReply,
    Reply,
    UpgradeReply,
)
from nodestate.server.api.request import read_flag
from nodestate.server.api.route import (
    NAMESPACE,
    NEVER,
    READING,
    READS,
    WITH_BODY,
    WRITES,
    Operation,
    Parameter,
    Route,
    flag,
    integer,
)
from nodestate.server.calls.admissions import takes_callers_tokens
from nodestate.server.calls.audit import Audit
from nodestate.server.calls.authorization import (
    authorize,
    authorize_if,
    make_current,
    make_fresh,
)
from nodestate.server.calls.permissions import (
    ALLOCATION_READ,
    ANY_TOKEN,
    NODE_READ,
    NODE_WRITE,
    need_name,
)
from nodestate.wire.agent_proxy import RestartSent, SignalSent
from nodestate.wire.problems import OUTCOME_IS_UNKNOWN, Problem, ProblemError

ANSWER_S_MAX: Final = 120.0
"""How long an agent may take to answer. It answers a restart only when the task has ended."""
SHOWN_MAX: Final = 128
NO_PATH: Final = Problem(404, "No path to node")
NO_ANSWER: Final = Problem(
    504, "the node's agent did not answer", outcome=OUTCOME_IS_UNKNOWN
)
NO_NODE_NAMED: Final = "No local Node and node_id not provided"
MISSING_ID: Final = "missing allocation ID"

READ_FS: Final = Capability("read-fs")
READ_LOGS: Final = Capability("read-logs")
ALLOC_EXEC: Final = Capability("alloc-exec")
GC_ALLOCATION: Final = Capability("gc-allocation")

_OF_LOGS: Final = ("task", "type", "origin", "offset", "follow")
_FILE_PARAMETERS: Final = {
    "ls": ("path",),
    "stat": ("path",),
    "cat": ("path", "plain"),
    "readat": ("path", "plain", "offset", "limit"),
    "stream": ("path", "origin", "offset", "follow"),
    "logs": (*_OF_LOGS, "plain"),
    "merged-logs": _OF_LOGS,
}
"""The parameters that each request below `/v1/client/fs/` obeys. The requests share one route,
which declares the parameters of all."""

_BYTE_COUNT: Final = re.compile("-1|[0-9]{1,18}")


# Calling an agent


@asynccontextmanager
async def _agents(call: HttpCall, key: NodeKey) -> AsyncIterator[AgentCalls]:
    """Yield the `AgentCalls` that reach the node's agent, or that simulate the agent.

    The `with` block may take `ANSWER_S_MAX`. A failure of the agent, or a failure to reach it,
    becomes a `ProblemError` with an HTTP status.
    """
    state = call.backend.view.state()
    node = state.node(key)
    agents: AgentCalls | None = call.backend.agents
    if node is not None and node.status == NodeStatus.READY and is_simulated(node):
        agents = SimulatedAgents(state, call.backend.clock)
    if agents is None:
        raise ProblemError(NO_PATH)
    try:
        async with asyncio.timeout(ANSWER_S_MAX):
            yield agents
    except NoPathError:
        raise ProblemError(NO_PATH) from None
    except RpcError as error:
        raise ProblemError(Problem(error.status, str(error))) from None
    except MessageTooLargeError as error:
        text = f"the answer of the node's agent is too large: {error}"
        raise ProblemError(Problem(502, text, outcome=OUTCOME_IS_UNKNOWN)) from None
    except ConnectionError, FrameError, TimeoutError:
        raise ProblemError(NO_ANSWER) from None


async def _arguments(
    call: HttpCall, target: NodeKey | Allocation
) -> tuple[NodeKey, dict[str, Any]]:
    """Return the key of the node to ask, and the fields that every call to an agent has."""
    config = call.backend.config
    fields = {"AllowStale": True, "Namespace": "default", "Region": config.region}
    if isinstance(target, Allocation):
        fields |= {"AllocID": target.id, "Namespace": target.namespace}
        target = target.node_key
    if call.backend.has_acls:
        # This call bypasses the log, so nothing else would catch a revoked token that
        # this server has not seen yet.
        await make_current(call)
        if takes_callers_tokens(call.backend.view.state(), target):
            fields["AuthToken"] = call.token()
    return target, {**fields, "NodeID": hyphenated(target)}


async def ask_agent(
    call: HttpCall, target: NodeKey | Allocation, method: str, **fields: Any
) -> dict[str, Any]:
    key, common = await _arguments(call, target)
    async with _agents(call, key) as agents:
        return await agents.call(key, method, common | fields)


async def _stream(
    call: HttpCall, target: NodeKey | Allocation, method: str, **fields: Any
) -> Reply:
    """Answer with the agent's stream; an error in the first message sets the HTTP status."""
    key, common = await _arguments(call, target)
    with ExitStack() as stack:
        async with _agents(call, key) as agents:
            stream = await agents.open(key, method, common | fields)
            stack.callback(stream.close)
            call.call_when_gone(stream.close)
            first = await stream.receive_payload()
        return EndlessReply(
            TEXT_TYPE if fields["PlainText"] else JSON_TYPE,
            _payloads(call, stream, first),
            last_words=lambda: _cut_off(call),
            release=stack.pop_all().close,
        )


async def _payloads(
    call: HttpCall, stream: AgentStream | MergedLogs, payload: bytes | None
) -> AsyncGenerator[bytes]:
    """Yield `payload` and then the stream's payloads, for as long as the caller may read them.

    A quiet agent sends empty payloads, so the permission is checked even if there is no output.
    """
    try:
        while payload is not None:
            call.permit_again()
            if call.backend.is_stopping or call.is_gone():
                _cut_off(call)
            yield payload
            payload = await stream.receive_payload()
    except ConnectionError, NodestateError:
        _cut_off(call)


def _cut_off(call: HttpCall) -> NoReturn:
    """Abort without the final chunk, so that the client sees the truncation."""
    if call.request.transport is not None:
        call.request.transport.close()
    raise ConnectionResetError("the stream of an agent broke")


def _key(text: str) -> NodeKey:
    """Return the hex digits of a whole node or allocation id, or "" for any other text."""
    digits = typed_digits(text) or ""
    return NodeKey(digits if len(digits) == KEY_LENGTH else "")


def _check_as_write(call: HttpCall) -> None:
    """Apply the checks of a write to a GET that changes something."""
    headers = call.request.headers
    # Any web site could trigger such a GET with a link or an image. A WebSocket's origin has been
    # checked already.
    if "Sec-Fetch-Site" in headers and "Upgrade" not in headers:
        raise ProblemError(Problem(403, "a browser may change nothing by GET"))
    if call.request.method == "HEAD":
        raise RequestError("HEAD changes nothing: ask with GET")
    if call.backend.audit and (problem := call.backend.audit.problem()):
        raise ProblemError(problem)


# Nodes


async def named_node(
    call: HttpCall, in_body: str = "", *, catches_up: bool = False
) -> NodeKey:
    """Return the key of the node named by `?node_id`, or else by `in_body`; 404 if unknown.

    With `catches_up`, this server catches up with the leader before it answers 404. That finds a
    node which has just been registered at another server.
    """
    named = call.query.get("node_id", "") or in_body
    if not named:
        raise RequestError(NO_NODE_NAMED)
    if in_body and _key(in_body) != _key(named):
        raise RequestError("NodeID in the body is not the node in `node_id`")
    await begin_read(call)
    if catches_up and _key(named) not in call.backend.view.state().nodes:
        await make_fresh(call)
    if _key(named) not in call.backend.view.state().nodes:
        raise ProblemError(Problem(404, f'Unknown node "{named[:SHOWN_MAX]}"'))
    return _key(named)


async def read_stats(call: HttpCall) -> Reply:
    reply = await ask_agent(call, await named_node(call), "ClientStats.Stats")
    return call.json(reply.get("HostStats"))


async def collect_garbage(call: HttpCall) -> Reply:
    key = await named_node(call)
    _check_as_write(call)
    await ask_agent(call, key, "Allocations.GarbageCollectAll")
    return call.json(None)


async def stream_agent_log(
    call: HttpCall, level: str, *, is_json: bool, is_plain: bool
) -> Reply:
    """Answer `GET /v1/agent/monitor?node_id=`."""
    return await _stream(
        call,
        await named_node(call),
        "Agent.Monitor",
        LogLevel=level,
        LogJSON=is_json,
        PlainText=is_plain,
    )


# Allocations


async def _allocation(call: HttpCall, id_text: str, *one_of: Capability) -> Allocation:
    """Return an allocation if the caller has one of the capabilities in its namespace.

    If the caller has none of them, and may not even read the allocation, the error is a 404.
    """
    if not id_text:
        raise RequestError(MISSING_ID)
    await begin_read(call)
    unknown = Problem(404, f'Unknown allocation "{id_text[:SHOWN_MAX]}"')
    found = call.backend.view.state().allocations.get(hyphenated(_key(id_text)))
    if found is None:
        raise ProblemError(unknown)

    def check(_: HttpCall) -> None:
        if any(call.may(capability, found.namespace) for capability in one_of):
            return
        if call.may(READ_JOB, found.namespace):
            raise PermissionDeniedError(need_name(one_of[0]))
        raise ProblemError(unknown)

    await authorize_if(call, check)
    return found


async def read_checks(call: HttpCall) -> Reply:
    """Answer `GET /v1/allocation/:id/checks`, and the same below `/v1/client`."""
    allocation = await _allocation(call, call.id_text.partition("/")[0], READ_JOB)
    reply = await ask_agent(call, allocation, "Allocations.Checks")
    return call.json(reply.get("Results") or {})


async def ask_allocation(call: HttpCall) -> Reply:
    """Answer `/v1/client/allocation/:id/:what`."""
    id_text, _, what = call.id_text.partition("/")
    match what:
        case "stats":
            allocation = await _allocation(call, id_text, READ_JOB)
            reply = await ask_agent(
                call, allocation, "Allocations.Stats", Task=_text(call, "task")
            )
            return call.json(reply.get("Stats"))
        case "checks":
            if call.query.get("task"):
                raise RequestError("checks takes no `task`")
            return await read_checks(call)
        case "pause" | "snapshot":  # agents do not implement these
            await _allocation(call, id_text, READ_JOB)
            raise ProblemError(NO_PATH)
        case _:
            raise ProblemError(no_such_path(call.request.path))


async def restart_tasks(call: HttpCall) -> Reply:
    """Answer `PUT /v1/client/allocation/:id/restart`."""
    allocation = await _allocation(call, call.id_text, ALLOC_LIFECYCLE)
    sent = call.optional_body(RestartSent)
    if sent.task_name and sent.all_tasks:
        raise RequestError("TaskName and AllTasks exclude each other")
    reply = await ask_agent(
        call,
        allocation,
        "Allocations.Restart",
        TaskName=sent.task_name,
        AllTasks=sent.all_tasks,
    )
    return call.json(reply)


async def signal_tasks(call: HttpCall) -> Reply:
    """Answer `PUT /v1/client/allocation/:id/signal`."""
    allocation = await _allocation(call, call.id_text, ALLOC_LIFECYCLE)
    sent = call.optional_body(SignalSent)
    node = call.backend.view.state().node(allocation.node_key)
    known = ((node and node.attributes) or {}).get("os.signals", "")
    signal = sent.signal.upper()
    # An agent treats an unknown signal name as SIGINT, which ends most tasks.
    if signal and known and signal not in known.split(","):
        raise RequestError(
            f'unknown signal "{sent.signal[:SHOWN_MAX]}": the node has {", ".join(sorted(known.split(",")))}'
        )
    reply = await ask_agent(
        call, allocation, "Allocations.Signal", Task=sent.task, Signal=signal
    )
    return call.json(reply)


async def collect_allocation(call: HttpCall) -> Reply:
    allocation = await _allocation(call, call.id_text, GC_ALLOCATION)
    _check_as_write(call)
    await ask_agent(call, allocation, "Allocations.GarbageCollect")
    return call.json(None)


async def execute(call: HttpCall, *, is_action: bool = False) -> Reply:
    """Run a command in a task over a WebSocket; with `is_action`, run one of the task's actions."""
    headers = call.request.headers
    if not (read_flag(call.query, "ws_handshake") and "Upgrade" in headers):
        return await _execute(call, is_action=is_action)
    lacks_token = call.backend.has_acls and not call.token()
    # A script in a browser cannot see the HTTP status of a failed upgrade. So a browser's socket is
    # opened even for a refusal, which is then sent in the close frame.
    if not lacks_token and "Origin" not in headers:
        return await _execute(call, is_action=is_action)
    socket = agent_exec.new_socket(call)
    await socket.prepare(call.request)
    try:
        first = await agent_exec.read_handshake(socket) if lacks_token else None
        call.restart_clock()
        if first is not None:
            call.socket_token = (first.auth_token or "").strip()
            await authorize(call, ANY_TOKEN)
        return await _execute(call, socket, first, is_action=is_action)
    except NodestateError as error:
        return agent_exec.refusal(socket, error)


async def _execute(
    call: HttpCall,
    opened: WebSocketResponse | None = None,
    first: agent_exec.Input | None = None,
    *,
    is_action: bool,
) -> Reply:
    id_text = _text(call, "allocID") if is_action else call.id_text
    allocation = await _allocation(call, id_text, ALLOC_EXEC)
    name = _text(call, "task")
    job = call.backend.view.state().job_of(allocation)
    group = None if job is None else job.group(allocation.task_group)
    tasks = {task.name: task for task in group.tasks} if group else {}
    if name not in tasks:
        raise RequestError(f'unknown task name "{name[:SHOWN_MAX]}"')
    if not traits_of(tasks[name].driver).isolates:
        await _allocation(call, id_text, ALLOC_NODE_EXEC)
    _check_as_write(call)
    has_tty = read_flag(call.query, "tty")
    if is_action:
        command = _action_command(call, allocation, tasks[name])
    else:
        command = agent_exec.parse_command(_text(call, "command"))
    socket = agent_exec.new_socket(call) if opened is None else opened
    key, common = await _arguments(call, allocation)
    async with _agents(call, key) as agents:
        stream = await agents.open(
            key,
            "Allocations.Exec",
            {**common, "Task": name, "Cmd": command, "Tty": has_tty},
        )
    return UpgradeReply(
        socket, lambda: agent_exec.relay(call, socket, stream, first, has_tty=has_tty)
    )


def _action_command(call: HttpCall, allocation: Allocation, task: Task) -> list[str]:
    """Return an action's command; `task` is of the job version that the allocation runs."""
    if allocation.job_key != key_of(call):
        raise RequestError("the allocation is of another job or namespace")
    if _text(call, "group") not in {"", allocation.task_group}:
        raise RequestError("the allocation is of another group")
    name = _text(call, "action")
    action = next((one for one in task.actions or () if one.name == name), None)
    if action is None:
        text = f'version {allocation.job_version} of the task has no action "{name[:SHOWN_MAX]}"'
        raise ProblemError(Problem(404, text))
    if not action.command:
        raise RequestError(f'the action "{name[:SHOWN_MAX]}" has no command')
    return [action.command, *(action.args or ())]


# Files


def _text(call: HttpCall, name: str, default: str = "") -> str:
    text = call.query.get(name, "") or default
    try:
        text.encode()
    except UnicodeEncodeError:
        raise RequestError(f"{name} must be UTF-8") from None
    return text


def _byte_count(call: HttpCall, name: str) -> int:
    """Return an offset or a limit; Nomad's command line sends -1 for no limit."""
    text = _text(call, name, "0")
    if not _BYTE_COUNT.fullmatch(text):
        raise RequestError(f"error parsing {name}: expected a number of bytes")
    return int(text)


def _position(call: HttpCall, *, follows: bool) -> dict[str, Any]:
    origin = _text(call, "origin", "start")
    if origin not in {"start", "end"}:
        raise RequestError("origin must be start or end")
    if call.query.get("follow"):
        follows = read_flag(call.query, "follow")
    return {"Follow": follows, "Offset": _byte_count(call, "offset"), "Origin": origin}


def _check_file_parameters(call: HttpCall, what: str) -> None:
    """Warn of the parameters of other requests for files; refuse those that would narrow this one.

    Go's package writes each request's parameters into its caller's `QueryOptions`. So a program
    that keeps one `QueryOptions` sends the `path` of `Stat` with `Logs` too.
    """
    sends_content = what not in {"ls", "stat"}
    for name, value in call.query.items():
        is_of_files = any(name in taken for taken in _FILE_PARAMETERS.values())
        is_empty = not value or parse_bool(value) is False
        if not is_of_files or is_empty or name in _FILE_PARAMETERS[what]:
            continue
        if sends_content and name in {"offset", "limit"}:
            raise RequestError(f"{what} takes no `{name}`")
        call.warn(no_effect("parameter", name))


async def ask_files(call: HttpCall) -> Reply:
    """Answer `/v1/client/fs/:what/:id`."""
    what, _, id_text = call.id_text.partition("/")
    if what not in _FILE_PARAMETERS:
        raise ProblemError(no_such_path(call.request.path))
    _check_file_parameters(call, what)
    if what == "logs":
        return await _logs(call, await _allocation(call, id_text, READ_LOGS, READ_FS))
    if what == "merged-logs":
        return await _merged_logs(call, id_text)
    allocation, path = await _allocation(call, id_text, READ_FS), _text(call, "path")
    if what == "ls":
        return await _list_files(call, allocation, path or "/")
    if not path:
        raise RequestError("must provide a file name")
    if what == "stat":
        reply = await ask_agent(call, allocation, "FileSystem.Stat", Path=path)
        return call.json(reply.get("Info"))
    part: dict[str, Any] = {"Origin": "start"}
    if what == "stream":
        part = _position(call, follows=True)
    elif what == "readat":
        part |= {
            "Offset": _byte_count(call, "offset"),
            "Limit": _byte_count(call, "limit"),
        }
    return await _stream(
        call,
        allocation,
        "FileSystem.Stream",
        Path=path,
        PlainText=what != "stream",
        **part,
    )


async def _list_files(call: HttpCall, allocation: Allocation, path: str) -> Reply:
    """Answer with a directory's entries; a long list is passed on while it arrives."""
    key, common = await _arguments(call, allocation)
    async with _agents(call, key) as agents:
        body = {**common, "Path": path}
        parts = agents.call_for_list(key, "FileSystem.List", body, "Files")
        first, second = await anext(parts, None), await anext(parts, None)
    if first is None or second is None:
        return call.json(first or [])
    pieces = _joined(call, first + second, parts)
    await anext(pieces)  # start the generator, so that closing it closes `parts`
    return EndlessReply(
        JSON_TYPE, pieces, last_words=lambda: _cut_off(call), release=lambda: None
    )


async def _joined(
    call: HttpCall, first: list[Any], parts: AsyncGenerator[list[Any]]
) -> AsyncGenerator[bytes]:
    """Yield `b""`, and then, piece by piece, one JSON list of the items in `first` and `parts`."""
    try:
        yield b""
        yield msgspec.json.encode(first)[:-1]
        while True:
            async with asyncio.timeout(ANSWER_S_MAX):
                part = await anext(parts, None)
            if part is None:
                break
            yield b"," + msgspec.json.encode(part)[1:-1]
        yield b"]"
    except ConnectionError, NodestateError, TimeoutError:
        _cut_off(call)
    finally:
        await parts.aclose()


def _which_log(call: HttpCall) -> dict[str, Any]:
    task, kind = _text(call, "task"), _text(call, "type")
    if not task:
        raise RequestError("must provide task name")
    if kind not in {"stdout", "stderr"}:
        raise RequestError("must provide log type (stdout/stderr)")
    return {"Task": task, "LogType": kind, **_position(call, follows=False)}


async def _logs(call: HttpCall, allocation: Allocation) -> Reply:
    fields = _which_log(call)
    is_plain = read_flag(call.query, "plain")
    return await _stream(
        call, allocation, "FileSystem.Logs", PlainText=is_plain, **fields
    )


async def _merged_logs(call: HttpCall, id_text: str) -> Reply:
    if not id_text.isascii():  # the answer repeats the ids, and JSON must be UTF-8
        raise RequestError("allocation IDs must be ASCII")
    ids = dict.fromkeys(id_text.split(","))
    if len(ids) > MERGED_LOGS_MAX:
        raise RequestError(f"at most {MERGED_LOGS_MAX} allocations (MERGED_LOGS_MAX)")
    fields = {**_which_log(call), "PlainText": True}
    logs, unknown = {}, {}
    for id_ in ids:
        try:
            allocation = await _allocation(call, id_, READ_LOGS, READ_FS)
        except ProblemError as error:
            if error.problem.status != HTTPStatus.NOT_FOUND:
                raise
            unknown[id_] = error.problem.text
        else:
            key, common = await _arguments(call, allocation)
            logs[id_] = _read_log(call, key, common | fields)
    if not logs:
        raise ProblemError(Problem(404, next(iter(unknown.values()))))
    merged = MergedLogs(call.backend.clock, logs, unknown)
    call.call_when_gone(merged.close)
    return EndlessReply(
        JSON_TYPE,
        _payloads(call, merged, HEARTBEAT),
        last_words=lambda: _cut_off(call),
        release=merged.close,
    )


async def _read_log(call: HttpCall, key: NodeKey, body: dict[str, Any]) -> Log:
    async with _agents(call, key) as agents:
        stream = await agents.open(key, "FileSystem.Logs", body)
    with closing(stream):
        try:
            while (payload := await stream.receive_payload()) is not None:
                yield payload
        except RpcError as error:
            raise ProblemError(Problem(error.status, str(error))) from None


def of_agent(
    summary: str, *parameters: Parameter, body: Any = None, answer: Any = Any
) -> Operation:
    """Return the OpenAPI description of a route that passes on an agent's answer."""
    return Operation(
        summary=summary,
        parameters=(*READING, *parameters),
        body=body,
        is_body_required=False,
        answer=answer,
        errors=(404, 502, 503, 504, *(() if body is None else WITH_BODY)),
        has_text=True,
    )


NODE_ID: Final = Parameter("node_id", "The node's id.", is_required=True)
TASK: Final = Parameter("task", "The task's name.")
TTY: Final = flag("tty", "Give the command a terminal.")
WS_HANDSHAKE: Final = flag("ws_handshake", "The token comes in the first message.")

ROUTES: Final = (
    Route(
        READS,
        "/v1/client/stats",
        "client.stats",
        read_stats,
        NODE_READ,
        of_agent("Ask a node for its use of resources", NODE_ID),
    ),
    Route(
        READS,
        "/v1/client/gc",
        "client.gc",
        collect_garbage,
        NODE_WRITE,
        of_agent("Have a node remove the files of finished allocations", NODE_ID),
        audit=Audit.SECRETS,
    ),
    Route(
        READS,
        "/v1/allocation/:id/checks",
        "allocation.checks",
        read_checks,
        ALLOCATION_READ,
        of_agent("Read the results of an allocation's service checks"),
    ),
    Route(
        READS,
        "/v1/client/allocation/*id",
        "client.allocation_read",
        ask_allocation,
        ALLOCATION_READ,
        of_agent("Ask for `ID/stats` or `ID/checks` of an allocation", TASK),
    ),
    Route(
        WRITES,
        "/v1/client/allocation/*id/restart",
        "client.allocation_restart",
        restart_tasks,
        ANY_TOKEN,
        of_agent("Restart tasks; takes `alloc-lifecycle`", body=RestartSent),
    ),
    Route(
        WRITES,
        "/v1/client/allocation/*id/signal",
        "client.allocation_signal",
        signal_tasks,
        ANY_TOKEN,
        of_agent("Send a signal to tasks; takes `alloc-lifecycle`", body=SignalSent),
    ),
    Route(
        READS,
        "/v1/client/allocation/*id/gc",
        "client.allocation_gc",
        collect_allocation,
        ANY_TOKEN,
        of_agent("Remove the files of a finished allocation; takes `submit-job`"),
        audit=Audit.SECRETS,
    ),
    Route(
        READS,
        "/v1/client/allocation/*id/exec",
        "client.allocation_exec",
        execute,
        ANY_TOKEN,
        of_agent(
            "Run a command in a task, over a WebSocket; takes `alloc-exec`",
            TASK,
            Parameter("command", "The program and its arguments, as a list in JSON."),
            TTY,
            WS_HANDSHAKE,
            answer=NEVER,
        ),
        audit=Audit.SECRETS,
    ),
    Route(
        READS,
        "/v1/job/*id/action",
        "job.action",
        partial(execute, is_action=True),
        ANY_TOKEN,
        of_agent(
            "Run an action of a task, over a WebSocket; takes `alloc-exec`",
            NAMESPACE,
            Parameter("action", "The action's name.", is_required=True),
            Parameter("allocID", "The allocation to run it in.", is_required=True),
            TASK,
            Parameter("group", "The allocation's group."),
            TTY,
            WS_HANDSHAKE,
            answer=NEVER,
        ),
        audit=Audit.SECRETS,
    ),
    Route(
        READS,
        "/v1/client/fs/*id",
        "client.fs",
        ask_files,
        ANY_TOKEN,
        of_agent(
            "Ask for `ls/ID`, `stat/ID`, `cat/ID`, `readat/ID`, `stream/ID` or `logs/ID`"
            " of an allocation, or for `merged-logs/ID,ID`; takes `read-fs`, or for logs"
            " `read-logs`",
            Parameter("path", "The file, from the allocation's directory."),
            TASK,
            Parameter("type", "Which log: `stdout` or `stderr`."),
            Parameter("origin", "Where `offset` counts from: `start` or `end`."),
            Parameter("offset", "The first byte.", integer(minimum=0)),
            Parameter("limit", "How many bytes `readat` reads.", integer(minimum=0)),
            flag("follow", "Keep streaming as the log grows."),
            flag("plain", "Send plain text instead of JSON frames."),
        ),
        missing_id=MISSING_ID,
        audit=Audit.SECRETS,
    ),
)
