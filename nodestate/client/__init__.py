"""The typed client for the HTTP API: what the command line, the lab and other tools use.

    async with Client(["http://10.0.0.1:4646", "http://10.0.0.2:4646"]) as client:
        for node in await client.nodes.list():
            print(node.name, node.status)

    with SyncClient("http://10.0.0.1:4646") as client:
        print(client.status.leader())

`nodes`, `work` and their siblings build requests, `transport.Transport` chooses the server
and retries, and `connections.Connections` makes one attempt. `messages` has the request
and the reply, `reads` has the watches, and `lookout` moves reads away from a silent server.
`servers` finds the servers behind a name, and `long_waits` makes long waits of short requests.
`sync` wraps each method as a blocking one, which runs on a `loop_thread`.
`transport.judge` has the retry rules:

- a read may be retried on any server;
- so may a write that was never sent, or was refused as temporarily impossible;
- a write with an unknown outcome is retried only with its idempotency key. If that does
  not settle it, `OutcomeUnknownError` is raised.

The client bounds every wait, follows no redirect, and imports nothing of the server.
"""

from nodestate.client.acl import RoleSpec, TokenSpec
from nodestate.client.client import Client
from nodestate.client.connections import DEFAULT_ADDRESS, because
from nodestate.client.following import FollowedNodes
from nodestate.client.locks import Lock, LockBusyError, LockLostError
from nodestate.client.nodes import NodeChangedError
from nodestate.client.reads import NOW, Query, Read, Reading, Watch
from nodestate.client.transport import ONCE, Retries
from nodestate.model.acl import JobACL
from nodestate.wire.agent_proxy import TerminalSize
lazy from nodestate.client.sync import SyncClient, SyncFollowedNodes, SyncLock

__all__ = [
    "DEFAULT_ADDRESS",
    "NOW",
    "ONCE",
    "Client",
    "FollowedNodes",
    "JobACL",
    "Lock",
    "LockBusyError",
    "LockLostError",
    "NodeChangedError",
    "Query",
    "Read",
    "Reading",
    "Retries",
    "RoleSpec",
    "SyncClient",
    "SyncFollowedNodes",
    "SyncLock",
    "TerminalSize",
    "TokenSpec",
    "Watch",
    "because",
]
