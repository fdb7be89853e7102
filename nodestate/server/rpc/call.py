"""Wraps an agent's RPC in a `Caller`, the form in which `nodestate.server.calls` takes requests."""

from collections.abc import Callable
from http import HTTPStatus
from typing import Final, override

from nodestate.acl.permissions import nodes_with_secret
from nodestate.acl.tasks import claims_of
from nodestate.errors import PermissionDeniedError
from nodestate.model.node import NodeKey
from nodestate.rpc.codec import Message
from nodestate.rpc.connection import Connection, Stream
from nodestate.server.calls.authorization import authorize, make_fresh
from nodestate.server.calls.caller import LEADER_POLL_S, Backend, Caller
from nodestate.server.calls.options import NO_QUERY
from nodestate.server.calls.permissions import ANY_TOKEN, Need
from nodestate.server.calls.sockets import counted_address
from nodestate.server.calls.waiting import is_fresh
from nodestate.server.rpc.reports import ReportBatcher
from nodestate.server.rpc.router import Router
from nodestate.tls.contexts import Holder, holder_of

PROOF_S_MAX: Final = 60.0


class RpcCall(Caller):
    """One RPC from an agent: its decoded body, and the checks of who is calling.

    `is_proven` is set once the call's secret has matched a node's secret.
    """

    is_over_http = False

    __slots__ = (
        "_is_write",
        "_stream",
        "_token",
        "body",
        "is_proven",
        "outlasts_leader",
        "reports",
        "router",
        "status",
        "was_cut",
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
        was_cut: bool,
    ) -> None:
        self.body = body
        self.router = router
        self.reports = reports
        self.is_proven = False
        self.outlasts_leader = False
        """Whether a blocking read keeps waiting when this server is cut off from the leader."""
        self.was_cut = was_cut
        """The body was over `CALL_BYTES_MAX`, and parts of it were dropped."""
        self.status = HTTPStatus.OK
        """What the audit log records for a call that is answered without an error."""
        self._token = self.text("SecretID") or self.text("AuthToken")
        self._stream = stream
        self._is_write = is_write
        super().__init__(
            backend, self.text("NodeID"), NO_QUERY, backend.clock.monotonic_s()
        )

    def text(self, key: str) -> str:
        value = self.body.get(key)
        return value if isinstance(value, str) else ""

    @property
    def connection(self) -> Connection:
        return self._stream.connection

    async def authenticate(self, likely_id: object = None) -> list[NodeKey]:
        """Return the keys of the nodes whose secret the call has, or raise `PermissionDeniedError`.

        If the call has a `NodeID`, only that node counts. The secret is required with and without
        ACLs: agents always send it. Machines that were cloned from one image may share a secret,
        and some calls have no `NodeID`. Then `likely_id`, a node id from elsewhere in the call's
        body, says which of those nodes is calling.
        """
        keys = self._own_nodes()
        if not keys:
            # The node may have registered at another server a moment ago.
            await make_fresh(self)
            keys = self._own_nodes()
        if not keys:
            # The error must not say "node secret ID does not match": on that text, agents retry in
            # a tight loop.
            raise PermissionDeniedError("the node's secret")
        nodes = self.backend.view.state().nodes
        keys = [key for key in keys if nodes[key].id == likely_id] or keys
        self.id_text = nodes[keys[0]].id
        self.is_proven = True
        if len(keys) == 1:
            self.note_proven(self.token())
        return keys

    async def awaited_index(self) -> int:
        """Return the index of an entry after which the agent still awaited this call.

        Raises `ConnectionResetError` if the agent has given the call up.
        """
        index = self.backend.view.applied_index()
        await self._stream.confirm_open()
        return index

    async def authenticate_reader(self) -> None:
        """Authenticate a reader of services or variables; the endpoint checks the permissions.

        Without ACLs everything may be read, but only with a task's token: the RPC port is open to
        other machines even where the HTTP port is not.
        """
        if self.backend.has_acls:
            await authorize(self, ANY_TOKEN)
        elif claims_of(self.backend.view.state(), self.token()) is None:
            # The allocation may have been placed a moment ago.
            await make_fresh(self)
            if claims_of(self.backend.view.state(), self.token()) is None:
                raise PermissionDeniedError("a task's token")

    async def authorize_user(self, need: Need) -> None:
        """Authorize a user's request that the agent forwards from its own HTTP port.

        With ACLs, the user's token must meet `need`, as on a server's HTTP port. Without ACLs, the
        connection must have shown a node's secret. An agent that has just changed its server shows
        the secret only with its next heartbeat, so this waits for up to `PROOF_S_MAX`.
        """
        backend, connection = self.backend, self.connection
        if backend.has_acls:
            await authorize(self, need)
            return
        until_s = backend.clock.monotonic_s() + PROOF_S_MAX
        while not nodes_with_secret(backend.view.state(), connection.proven_secret):
            if self.is_gone() or backend.clock.monotonic_s() >= until_s:
                raise PermissionDeniedError("the node's secret")
            await backend.clock.sleep(LEADER_POLL_S)
            self.restart_clock()

    async def is_from_user(self) -> bool:
        """Say whether the call is a user's, which means that its token is not a node's secret."""
        if not nodes_with_secret(self.backend.view.state(), self.token()):
            await make_fresh(self)
        return not nodes_with_secret(self.backend.view.state(), self.token())

    def _own_nodes(self) -> list[NodeKey]:
        keys = nodes_with_secret(self.backend.view.state(), self.token())
        return [key for key in keys if not self.id_text or self._path_names(key)]

    def note_proven(self, secret: str) -> None:
        """Register this connection as the route for calls to the node's agent."""
        self.is_proven = True
        if not self.connection.proven_secret:
            # Someone who connects with a person's certificate and a node's secret must not be sent
            # the ACL tokens of the users who call that node.
            self.connection.takes_tokens = (
                not self.backend.config.rpc_tls_cert
                or self._holder() is not Holder.OTHER
            )
        self.router.remember(self.connection, self.node_key(), secret)

    @override
    def token(self) -> str:
        return self._token

    @override
    def is_reading(self) -> bool:
        return not self._is_write

    @override
    def has_agent_certificate(self) -> bool:
        return self._holder() is Holder.AGENT

    def _holder(self) -> Holder:
        return holder_of(self.connection.ends.certificate, self.backend.config.region)

    @override
    def joins_as_agent(self) -> bool:
        """Say whether the caller has an agent's certificate, or management rights.

        A caller with those rights may read every variable anyway, as everybody may without ACLs.
        """
        return self.has_agent_certificate() or self.identity().permissions.is_management

    @override
    def address(self) -> str:
        return counted_address(self.connection.ends.remote_host)

    @override
    def is_gone(self) -> bool:
        """Say whether a blocking call should be abandoned.

        That is so if its stream has ended. Unless `outlasts_leader` is set, it is also so if this
        server is cut off from the leader, so that the agent tries another server.
        """
        return self._stream.has_ended or not (
            self.outlasts_leader or is_fresh(self.backend)
        )

    @override
    async def is_withdrawn(self) -> bool:
        # An agent keeps a stream open for as long as it awaits the answer.
        await self._let_fin_be_read()
        return self._stream.has_ended

    @override
    def call_when_gone(self, callback: Callable[[], None] | None) -> None:
        self._stream.on_end = callback
