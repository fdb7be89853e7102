"""Implements `nodestate test -self`, which makes a tool seem to run on a simulated node.

The proxies answer the tool's requests about its own node as the agent of that node would.
"""

import re
from typing import Final

import msgspec

from nodestate.testing.end_states import Json
from nodestate.testing.proxy import Exchange, RequestFault, plain_answer

SELF_PATH: Final = "/v1/agent/self"
_OF_AGENT: Final = ("/v1/client/metadata", "/v1/client/stats", "/v1/client/gc")
"""The paths that an agent applies to its own node, if the request names no node."""
_ID_IN_QUERY: Final = re.compile(r"[?&]node_id=[^&]")
_ID_IN_BODY: Final = re.compile(rb'(?i)"NodeID"\s*:\s*"[^"]')


def asks_for_own_node(exchange: Exchange) -> bool:
    if exchange.path in _OF_AGENT and exchange.status == "400":
        return not _ID_IN_QUERY.search(exchange.query)
    return exchange.path == SELF_PATH


class OwnNode:
    """The simulated node on which the tool seems to run; imitates the API of that node's agent.

    `node` is the node's entry in the list of nodes, and `server` is a server's answer to
    `/v1/agent/self`.
    """

    def __init__(self, node: Json, server: Json) -> None:
        self.id: str = node["ID"]
        self.name: str = node["Name"]
        config = {
            "NodeName": self.name,
            "Datacenter": node["Datacenter"],
            "Client": {"Enabled": True, "NodeClass": node["NodeClass"]},
        }
        self._agent = server | {
            "config": server["config"] | config,
            "stats": {"client": {"node_id": self.id}} | server["stats"],
        }

    def treatment_of(self, exchange: Exchange) -> RequestFault | None:
        """Return a `RequestFault` that makes the proxy act as the node's agent, if one is needed.

        The proxy then answers `/v1/agent/self` itself, if the server permits the request, or adds
        the node's id to a request that an agent would apply to its own node. `None` means that the
        request passes unchanged.
        """
        if (exchange.method, exchange.path) == ("GET", SELF_PATH):
            body = msgspec.json.encode(self._agent).decode()
            if "pretty" in exchange.query:
                body = msgspec.json.format(body, indent=4) + "\n"
            answer = plain_answer(200, body, {"Content-Type": "application/json"})
            return RequestFault(answer=answer, keeps_denial=True)
        if exchange.path not in _OF_AGENT or _ID_IN_QUERY.search(exchange.query):
            return None

        def with_node_id(head: bytes, body: bytes) -> bytes:
            if _ID_IN_BODY.search(body):
                return head
            old = exchange.path + exchange.query
            new = f"{exchange.path}?node_id={self.id}{exchange.query.replace('?', '&', 1)}"
            return head.replace(old.encode("latin-1"), new.encode("latin-1"), 1)

        exchange.change_head = with_node_id
        return RequestFault()
