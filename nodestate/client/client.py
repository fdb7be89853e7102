"""The client: all parts of the API behind one set of connections."""

import os
import ssl
from collections.abc import Callable, Mapping, Sequence
from types import TracebackType
from typing import Any, Self
from urllib.parse import quote

from nodestate.client.acl import Acl
from nodestate.client.connections import (
    CONNECTIONS_MAX,
    DEFAULT_ADDRESS,
    Connections,
    base_address,
    log_warning,
)
from nodestate.client.environment import client_options, default_address_and_token
from nodestate.client.events import Events
from nodestate.client.history import History
from nodestate.client.join_tokens import JoinTokens
from nodestate.client.messages import REASON_HEADER
from nodestate.client.node_rules import NodeRules
from nodestate.client.nodes import Agents, Nodes
from nodestate.client.operator import Namespaces, NodePools, Operator, Search, Status
from nodestate.client.reads import NOW, Query, nonempty_strings
from nodestate.client.servers import servers_at
from nodestate.client.services import Services
from nodestate.client.tasks import Tasks
from nodestate.client.transport import OnAttempt, Retries, Transport
from nodestate.client.variables import Variables
from nodestate.client.work import (
    Allocations,
    Deployments,
    Evaluations,
    Jobs,
    ScalingPolicies,
)
from nodestate.clock import SystemClock, SystemIdSource
from nodestate.errors import ConfigError
from nodestate.wire.nodes import CLUSTER_HEADER, INDEX_CLUSTER_HEADER


class Client:
    """Talks to a cluster; use it as an asynchronous context."""

    def __init__(  # noqa: PLR0913  all but the addresses are options
        self,
        addresses: str | Sequence[str] | None = None,
        *,
        token: str = "",
        region: str = "",
        namespace: str = "",
        retries: Retries | None = None,
        accept_gzip: bool = False,
        connections_max: int = CONNECTIONS_MAX,
        tls: ssl.SSLContext | None = None,
        tls_server_name: str = "",
        on_warning: Callable[[str], None] = log_warning,
        reason: str = "",
        on_attempt: OnAttempt | None = None,
        stale: bool = False,
        past: Query = NOW,
        cluster_id: str = "",
    ) -> None:
        """Take `http://host:port` addresses, as a sequence or comma-separated.

        The first address is used until it fails; an invalid one raises `ConfigError`. HTTPS
        servers are verified with `tls`, by default against the system's CAs.
        `tls_server_name` overrides the expected host name. Each IP address of a name counts as
        a server of its own. The default is `DEFAULT_ADDRESS`, but under `nodestate test` the
        test's cluster, with its token.

        `on_warning` is called once for each distinct warning, such as that a parameter had
        no effect. `on_attempt` is called after each attempt, with the server's address and
        the error or `None`; not for streams and WebSockets.

        With `stale`, reads ask for an answer even without a leader, unless their query is
        `consistent`. With `past`, reads show the state at that query's `at` or `at_index`. The
        history records `reason` with every write. With `cluster_id`, an address counts as
        unreachable unless a server of that cluster answers there.
        """
        if addresses is None:
            addresses, default_token = default_address_and_token()
            token = token or default_token
        headers = {"Accept-Encoding": "gzip" if accept_gzip else "identity"}
        headers[INDEX_CLUSTER_HEADER] = "*"  # asks servers to name their cluster
        if not token.isprintable():
            # Typically a token read from a file with its trailing newline.
            raise ConfigError("token: has a line end or another control character")
        if token:
            headers["X-Nomad-Token"] = token
        if cluster_id:
            headers[CLUSTER_HEADER] = cluster_id
        if reason:
            headers[REASON_HEADER] = quote(reason, errors="replace")
        self._connections = Connections(
            headers=headers,
            everywhere=nonempty_strings(
                region=region, namespace=namespace, stale=stale
            ),
            limit=connections_max,
            tls=tls,
            tls_server_name=tls_server_name,
            on_warning=on_warning,
        )
        self.addresses = split_addresses(addresses)
        calls = Transport(
            self._connections,
            self.addresses,
            retries or Retries(),
            clock=SystemClock(),
            ids=SystemIdSource(),
            past=past,
            on_attempt=on_attempt,
            look_up=servers_at,
        )
        self._calls = calls
        self.acl = Acl(calls)
        self.agents = Agents(calls)
        self.allocations = Allocations(calls)
        self.deployments = Deployments(calls)
        self.evaluations = Evaluations(calls)
        self.events = Events(calls)
        self.history = History(calls)
        self.jobs = Jobs(calls)
        self.join_tokens = JoinTokens(calls)
        self.namespaces = Namespaces(calls)
        self.node_pools = NodePools(calls)
        self.node_rules = NodeRules(calls)
        self.nodes = Nodes(calls)
        self.operator = Operator(calls)
        self.scaling_policies = ScalingPolicies(calls)
        self.search = Search(calls)
        self.services = Services(calls)
        self.status = Status(calls)
        self.tasks = Tasks(calls)
        self.variables = Variables(calls)

    @classmethod
    def from_environment(
        cls, environment: Mapping[str, str] | None = None, **options: Any
    ) -> Self:
        """Return a client with the address, token and TLS that the command line would use.

        That reads `NODESTATE_ADDR`, or else `NOMAD_ADDR`, and so on, by default in `os.environ`.
        `options` are arguments of the constructor, and win over the variables.
        """
        variables = os.environ if environment is None else environment
        return cls(**client_options(variables, options))

    async def __aenter__(self) -> Self:
        self._connections.open()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            await self._calls.close()
        finally:  # the caller may be cancelled meanwhile
            await self._connections.close()

    @property
    def namespace(self) -> str:
        """The namespace of all further requests; "" is the servers' default."""
        return self._connections.everywhere.get("namespace", "")

    @namespace.setter
    def namespace(self, name: str) -> None:
        self._connections.everywhere["namespace"] = name

    def stay_with(self, cluster_id: str) -> None:
        """Name this cluster in all further requests, so that other clusters refuse them.

        The request that opens a WebSocket is an exception: it does not name the cluster.
        """
        self._connections.joined_id = cluster_id

    def allow_connections(self, count: int) -> None:
        """Raise the connection limit to `count`. Call before opening the client."""
        self._connections.limit = max(self._connections.limit, count)


def transport_of(client: Client) -> Transport:
    """Return a client's transport, for the agent, which chooses its servers by itself."""
    return client._calls  # noqa: SLF001  not for the client's users


def split_addresses(addresses: str | Sequence[str]) -> tuple[str, ...]:
    """Return the addresses, of a sequence or comma-separated, as `base_address` normalises them.

    Raises `ConfigError` if there is none, or if one is invalid.
    """
    texts = addresses.split(",") if isinstance(addresses, str) else addresses
    if not texts:
        raise ConfigError("addresses: there must be at least one")
    try:
        return tuple(base_address(text.strip()) for text in texts)
    except ConfigError:
        if not any("@" in text for text in texts):
            raise
    # Quote no part: a comma or a slash in a password makes it look like a port.
    raise ConfigError(
        f"address: must be like {DEFAULT_ADDRESS}, without a user or password"
    )
