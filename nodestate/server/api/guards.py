"""Applies the rate limits before a request's handler runs, and writes the audit line after."""

import re
from hashlib import sha256
from http import HTTPStatus
from typing import Final

from aiohttp import web
from multidict import istr

from nodestate.model.command import AGENT_PREFIX, ANONYMOUS
from nodestate.server.api.call import (
    HttpBackend,
    HttpCall,
)
from nodestate.server.api.connections import Connection
from nodestate.server.api.rates import RequestRates
from nodestate.server.api.replies import Reply
from nodestate.server.api.request import IDEMPOTENCY_KEY
from nodestate.server.api.route import Route
from nodestate.server.calls.audit import Audit, Entry, key_digest
from nodestate.server.calls.caller import caller_of, client_of
from nodestate.server.calls.permissions import NODE_SECRET
from nodestate.wire.problems import ProblemError

NO_ROUTE: Final = "none"
HIDDEN: Final = "hidden"
"""Written to the audit log in place of an id that is, or may be, a secret."""
X_REQUEST_ID: Final = istr("X-Request-Id")

_INDEX: Final = re.compile(rb"X-Nomad-Index: ([0-9]+)\r\n")


class Guards:
    """One server's rate limits and audit log."""

    def __init__(self, backend: HttpBackend) -> None:
        config = backend.config
        self._rates = RequestRates(config, backend.clock)
        self.audit = backend.audit
        is_enforced = self.audit is not None and self.audit.is_enforced
        self.has_limits = self._rates.are_limited or is_enforced
        """Whether `admit` has anything to check."""

    def admit(self, call: HttpCall, route: Route) -> None:
        """Refuse a request over a rate limit, or a write while the enforced audit log fails."""
        problem = self._rates.judge_connection(call.connection())
        if problem is None and route.name != "agent.health":  # each watcher probes it
            problem = self._rates.judge_client(client_of(call))
        if problem is None and route.takes_audit_line and self.audit is not None:
            problem = self.audit.problem()
        if problem is not None:
            raise ProblemError(problem)

    async def record(
        self,
        request: web.BaseRequest,
        reply: Reply,
        *,
        route: Route | None,
        call: HttpCall | None,
    ) -> None:
        """Add an audit line; if the audit log is enforced, a write waits until it is on disk."""
        audit = self.audit
        if audit is None:
            return
        name = NO_ROUTE if route is None else route.name
        kind = Audit.ROUTINE if route is None else route.audit
        if not audit.takes(kind, reply.status, is_write=bool(route and route.is_write)):
            return
        headers = request.headers
        index = _INDEX.search(reply.headers)
        audit.take(
            Entry(
                who=ANONYMOUS if call is None else _who(call, route, reply),
                source=source_of(request),
                method=request.method,
                route=name,
                id="" if call is None else _shown_id(call, name, reply),
                namespace="" if call is None else call.query.get("namespace", ""),
                status=reply.status,
                index=0 if index is None else int(index[1]),
                idempotency_key=key_digest(headers.get(IDEMPOTENCY_KEY, "")),
                request_id=headers.get(X_REQUEST_ID, ""),
            )
        )
        if audit.is_enforced and route is not None and route.awaits_audit_line:
            await audit.wait_until_written()

    async def close(self) -> None:
        """Flush and close the audit log."""
        if self.audit is not None:
            await self.audit.close()


def _who(call: HttpCall, route: Route | None, reply: Reply) -> str:
    """Return the caller as identified before the write, which may have deleted the token."""
    asked_by = call.asked_by()
    if asked_by != ANONYMOUS:
        return asked_by
    is_agents = route is not None and route.need is NODE_SECRET
    if is_agents and call.id_text and reply.status == HTTPStatus.OK:
        # The SecretID was in the body, and was found to be the node's.
        return f"{AGENT_PREFIX}{call.id_text}"
    return caller_of(call)


def _shown_id(call: HttpCall, route: str, reply: Reply) -> str:
    """Return the id in the path, unless somebody put a secret there by mistake."""
    text = call.id_text
    key = text.lower()
    state = call.backend.view.state()
    digest = sha256(key.encode("utf-8", "replace")).digest()
    if state.acl_token_of(key) is not None or state.nodes_with_secret(digest):
        return HIDDEN
    # An unknown accessor may be the secret of a deleted token, or of another cluster's.
    is_wrong = reply.status >= HTTPStatus.BAD_REQUEST
    if route.startswith("acl.token_") and is_wrong and key not in state.acl_tokens:
        return HIDDEN
    return text


def source_of(request: web.BaseRequest) -> str:
    """Return the client's IP address."""
    protocol = request.protocol
    return protocol.ends.remote_host if isinstance(protocol, Connection) else ""
