"""An agent's RPC as a `Caller`, the form in which `nodestate.calls` takes requests."""

from collections.abc import Callable

from typing_extensions import override

from nodestate.acl.permissions import nodes_with_secret
from nodestate.calls.authorization import make_fresh
from nodestate.calls.caller import Backend, Caller
from nodestate.calls.options import NO_QUERY
from nodestate.calls.sockets import counted_address
from nodestate.calls.waiting import is_fresh
from nodestate.errors import PermissionDeniedError
from nodestate.model.node import NodeKey
from nodestate.rpc.codec import Message
from nodestate.rpc.connection import Stream
from nodestate.rpc.reports import ReportBatcher
from nodestate.rpc.router import Router


class RpcCall(Caller):
    """One call; `is_proven` is set once its secret has matched a node's."""

    __slots__ = (
        "_is_write",
        "_stream",
        "_token",
        "body",
        "is_proven",
        "reports",
        "router",
    )

    def __init__(
        self,
        backend: Backend,
        router: Router,
        reports: ReportBatcher,
        stream: Stream,
        body: Message,
        *,
        is_write: bool,
    ) -> None:
        self.body = body
        self.router = router
        self.reports = reports
        self.is_proven = False
        self._token = self.text("SecretID") or self.text("AuthToken")
        self._stream = stream
        self._is_write = is_write
        super().__init__(
            backend, self.text("NodeID"), NO_QUERY, backend.clock.monotonic_s()
        )

    def text(self, key: str) -> str:
        value = self.body.get(key)
        return value if isinstance(value, str) else ""

    def host(self, end: str) -> str:
        """Return the IP address of the connection's `peername` or `sockname`."""
        name = self._stream.connection.transport.get_extra_info(end)
        return str(name[0]) if name else ""

    async def authenticate(self) -> NodeKey:
        """Return the node that the call's secret belongs to; it must match `NodeID`, if given.

        The secret is required with and without ACLs: agents always send it.
        """
        key = self._own_node()
        if key is None:
            # The node may have registered at another server a moment ago.
            await make_fresh(self)
            key = self._own_node()
        if key is None:
            # Not "node secret ID does not match": on that text agents retry in a tight loop.
            raise PermissionDeniedError("the node's secret")
        self.id_text = self.services.view.state().nodes[key].id
        self.note_proven(self.token())
        return key

    def _own_node(self) -> NodeKey | None:
        keys = nodes_with_secret(self.services.view.state(), self.token())
        return next((key for key in keys if not self.id_text or self._names(key)), None)

    def note_proven(self, secret: str) -> None:
        """Register this connection as the route for calls to the node's agent."""
        self.is_proven = True
        self.router.remember(self._stream.connection, self.node_key(), secret)

    @override
    def token(self) -> str:
        return self._token

    @override
    def is_reading(self) -> bool:
        return not self._is_write

    @override
    def has_certificate(self) -> bool:
        # With TLS, no connection is accepted without a certificate.
        return bool(self.services.config.rpc_tls_cert)

    @override
    def address(self) -> str:
        return counted_address(self.host("peername"))

    @override
    def is_gone(self) -> bool:
        """Also end a wait when this server is cut off, so that the agent tries another."""
        return self._stream.has_ended or not is_fresh(self.services)

    @override
    def call_when_gone(self, callback: Callable[[], None] | None) -> None:
        self._stream.on_end = callback
