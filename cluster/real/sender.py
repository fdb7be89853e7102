"""Sends the requests of the lab's clients to real servers, over HTTP.

Any server with Nomad's API will do. A server error without the header `X-Nodestate-Outcome` counts
as an unknown outcome.
"""

import re
from collections.abc import Mapping
from hashlib import sha256
from typing import Any, Final

import aiohttp
import msgspec

from cluster.history import (
    ABSENT,
    ALL_NODES,
    OWNER,
    Answer,
    VariableVerb,
    Verb,
    list_state,
    node_mark,
    node_state,
)
from cluster.workload.clients import KEYLESS, Reply, Request
from cluster.workload.fleet import make_node, node_id, secret_id
from cluster.workload.followers import Got
from cluster.workload.variables import Answered, answer_of
from nodestate.model.node import ELIGIBLE, INELIGIBLE
from nodestate.model.outcome import NOT_YET

KEY_HEADER: Final = "Idempotency-Key"
OUTCOME_HEADER: Final = "X-Nodestate-Outcome"
WHILE_DRAINING: Final = b"while it is draining"
"""Part of the refusal of a write to a draining node. The text is matched because Nomad's HTTP
status for this refusal has many meanings."""
WHILE_HELD: Final = b"node is held by"
ASK_S: Final = 5.0
DRAIN_NS: Final = 3_600_000_000_000
DIGEST_LENGTH: Final = 16
NODE: Final = re.compile("n([0-9]{1,7})")
"""Matches a scenario's name for a node of `workload.fleet`; any other name is a node id."""
_VARIABLE_REQUESTS: Final = {
    VariableVerb.PUT: ("POST", "/v1/var/{}"),
    VariableVerb.DELETE: ("DELETE", "/v1/var/{}"),
    VariableVerb.READ: ("GET", "/v1/var/{}"),
    VariableVerb.LIST_KEYS: ("GET", "/v1/operator/keyring/keys"),
    VariableVerb.ROTATE: ("POST", "/v1/operator/keyring/rotate"),
    VariableVerb.ROTATE_FULL: ("POST", "/v1/operator/keyring/rotate?full=true"),
    VariableVerb.REMOVE_KEY: ("DELETE", "/v1/operator/keyring/key/{}"),
}


class _Row(msgspec.Struct, gc=False):
    """The fields of a listed node that the checkers compare."""

    node: str = msgspec.field(name="ID")
    status: str = msgspec.field(name="Status")
    eligibility: str = msgspec.field(name="SchedulingEligibility")
    drains: bool = msgspec.field(name="Drain")
    modify_index: int = msgspec.field(name="ModifyIndex")
    holds: list[dict[str, Any]] = msgspec.field(name="Holds", default_factory=list)

    @property
    def mark(self) -> int:
        owners = [one["Owner"] for one in self.holds]
        state = node_state(
            self.status, self.eligibility, drains=self.drains, owners=owners
        )
        return node_mark(self.node, state, self.modify_index)


class HttpSender:
    """The clients' `Sender` for real servers, over HTTP; `urls` maps server names to addresses."""

    def __init__(self, session: aiohttp.ClientSession, urls: Mapping[str, str]) -> None:
        self._session = session
        self._urls = urls

    def node_id(self, node: str) -> str:
        return node_id(_number(node)) if NODE.fullmatch(node) else node

    async def send(self, server: str, request: Request) -> Reply:
        node, verb = self.node_id(request.node), request.verb
        method, body, headers = "GET", None, {}
        if verb is Verb.READ:
            path = (f"/v1/node/{node}" if node else "/v1/nodes") + _query(request)
        else:
            path, body = to_request(verb, node, _number(request.node), request.op)
            # Writes avoid PUT, which aiohttp may resend by itself. It may also resend a DELETE.
            method = "DELETE" if verb is Verb.RELEASE else "POST"
            headers = {} if verb in KEYLESS else {KEY_HEADER: request.op}
        try:
            async with self._session.request(
                method,
                self._urls[server] + path,
                json=body,
                headers=headers,
                timeout=aiohttp.ClientTimeout(total=ASK_S + request.wait_ms / 1000),
            ) as reply:
                content = await reply.read()
        except (aiohttp.ClientError, TimeoutError) as error:
            was_sent = method == "DELETE" or not isinstance(
                error, aiohttp.ClientConnectorError
            )
            return Reply(Answer.UNKNOWN if was_sent else Answer.FAILED)
        index = int(reply.headers.get("X-Nomad-Index", 0))
        answer = to_answer(reply.status, reply.headers.get(OUTCOME_HEADER, ""), content)
        if verb is not Verb.READ:
            return Reply(answer, index)
        return Reply(
            # For a read, "no such node" is a result, not a refusal.
            Answer.DONE if answer is Answer.ABSENT else answer,
            index,
            to_seen(node, answer, content),
            sha256(content).hexdigest()[:DIGEST_LENGTH] if reply.status == 200 else "",
            reply.headers.get("X-Nomad-KnownLeader", "true") == "true",
            int(reply.headers.get("X-Nomad-LastContact", 0)),
        )

    async def get_list(self, server: str, path: str, query: str) -> Got | None:
        """Read a list, or return `None` on a failure; implements `workload.followers.Get`."""
        url, timeout = (
            f"{self._urls[server]}{path}?{query}",
            aiohttp.ClientTimeout(ASK_S),
        )
        try:
            async with self._session.get(url, timeout=timeout) as reply:
                content = await reply.read()
        except aiohttp.ClientError, TimeoutError:
            return None
        return Got(reply.headers, content) if reply.status == 200 else None

    async def send_variable(
        self, server: str, verb: VariableVerb, path: str, body: bytes
    ) -> Answered:
        """Send one request about a variable, or about the root key whose id is `path`."""
        method, route = _VARIABLE_REQUESTS[verb]
        try:
            async with self._session.request(
                method,
                self._urls[server] + route.format(path),
                data=body,
                timeout=aiohttp.ClientTimeout(total=ASK_S),
            ) as reply:
                content = await reply.read()
        except (aiohttp.ClientError, TimeoutError) as error:
            return Answered(Answer.UNKNOWN, body=repr(error).encode())
        answer = answer_of(reply.status, reply.headers.get(OUTCOME_HEADER, ""))
        if method == "DELETE" and answer is Answer.FAILED:
            answer = Answer.UNKNOWN  # aiohttp may have sent an earlier attempt
        return Answered(answer, int(reply.headers.get("X-Nomad-Index", 0)), content)


def _number(node: str) -> int:
    found = NODE.fullmatch(node)
    return int(found[1]) if found else 0


def _query(read: Request) -> str:
    if not read.after_index:
        return "?stale" if read.is_stale else ""
    stale = "&stale" if read.is_stale else ""
    return f"?index={read.after_index}&wait={read.wait_ms}ms{stale}"


def to_answer(status: int, outcome: str, text: bytes = b"") -> Answer:
    """Classify a response by its HTTP status, its `X-Nodestate-Outcome` and its error text."""
    if status != 200 and (WHILE_DRAINING in text or WHILE_HELD in text):
        return Answer.DRAINING
    if text == NOT_YET.encode():
        return Answer.FAILED
    match status:
        case 200:
            return Answer.DONE
        case 404:
            return Answer.ABSENT
        case _ if status < 500 and status != 429:
            return Answer.REFUSED
        case _:
            return Answer.FAILED if outcome == "none" else Answer.UNKNOWN


def to_request(
    verb: Verb, node: str, number: int, word: str
) -> tuple[str, dict[str, Any]]:
    """Return the path and the body of a write to a node.

    `number` is the node's number in `workload.fleet`; `word` is a node event's message.
    """
    path = f"/v1/node/{node}"
    secret = {"SecretID": secret_id(number)}
    match verb:
        case Verb.REGISTER:
            return "/v1/nodes", {"Node": make_node(number)}
        case Verb.READY | Verb.DOWN:
            return f"{path}/heartbeat", {**secret, "Status": verb.value}
        case Verb.EVENT:
            event = {"Message": word, "Subsystem": "Lab"}
            return f"{path}/events", {**secret, "NodeEvents": [event]}
        case Verb.OPEN:
            return f"{path}/eligibility", {"Eligibility": ELIGIBLE}
        case Verb.CLOSE:
            return f"{path}/eligibility", {"Eligibility": INELIGIBLE}
        case Verb.DRAIN:
            return f"{path}/drain", {"DrainSpec": {"Deadline": DRAIN_NS}}
        case Verb.UNDRAIN | Verb.CANCEL_DRAIN:
            marks = {"MarkEligible": verb is Verb.UNDRAIN}
            return f"{path}/drain", {"DrainSpec": None, **marks}
        case Verb.PURGE:
            return f"{path}/purge", {}
        case Verb.HOLD:
            return f"{path}/hold/{OWNER}", {"Reason": word}
        case Verb.RELEASE:
            return f"{path}/hold/{OWNER}", {}
        case _:
            raise ValueError(f"no client asks for {verb!r}")


def to_seen(node: str, answer: Answer, body: bytes) -> str:
    """Return the state of the node or list in a response, as a short string for the history."""
    if answer is Answer.ABSENT:
        return ABSENT
    if answer is not Answer.DONE:
        return ""
    if node == ALL_NODES:
        rows = msgspec.json.decode(body, type=list[_Row])
        return list_state(sum(row.mark for row in rows))
    shown = msgspec.json.decode(body)
    return node_state(
        shown["Status"],
        shown["SchedulingEligibility"],
        drains=shown["DrainStrategy"] is not None,
        owners=[one["Owner"] for one in shown.get("Holds", ())],
    )
