"""Reads a cluster's nodes from the servers, so that simulated agents can adopt them.

To adopt a node is to act as its agent without registering it again. This is how the nodes of a
snapshot get agents in a local cluster that was started from that snapshot.
"""

from collections import defaultdict
from functools import partial
from typing import Final

import msgspec

from nodestate.agents.fleet import in_turns
from nodestate.agents.identities import Adoption, FleetSpec, Identity, adopted_secret
from nodestate.client import Client, Query
from nodestate.model.encoding import encode_json
from nodestate.model.node import ADOPTED, Node
from nodestate.model.service import ServiceInstance
from nodestate.wire.nodes import NodeSent

_CONSISTENT: Final = Query(consistent=True)
_REGISTERED: Final = {
    field.encode_name for field in msgspec.structs.fields(NodeSent)
} - {"StatusDescription", "SchedulingEligibility", "Drain", "DrainStrategy"}
"""The keys of a node's record that its agent sends if it has to register again, after a purge."""


async def adopted_fleet(addresses: str, secret: str) -> FleetSpec:
    """Return the spec of a fleet that runs the nodes which now have the attribute `ADOPTED`.

    The nodes' secrets are derived from `secret`. With ACLs on, `secret` must also be a management
    token.
    """
    async with Client(addresses, token=secret) as client:
        stubs = await client.nodes.list(
            _CONSISTENT, filter=f'"{ADOPTED}" in Attributes'
        )
        nodes = await in_turns(
            stubs, lambda stub: client.nodes.read(stub.id, _CONSISTENT)
        )
    instance_ids: dict[str, dict[str, set[str]]] = defaultdict(dict)
    for one in await _instances(addresses, secret):
        instance_ids[one.node_id].setdefault(one.alloc_id, set()).add(one.id)
    identities = tuple(
        _identity(number, node, secret, instance_ids[node.id])
        for number, node in enumerate(nodes)
    )
    return FleetSpec(node_count=len(identities), nodes=identities)


async def _instances(addresses: str, token: str) -> list[ServiceInstance]:
    async with Client(addresses, token=token, namespace="*") as client:
        listed = await client.services.list(_CONSISTENT)
    instances: list[ServiceInstance] = []
    for each in listed:
        async with Client(addresses, token=token, namespace=each.namespace) as client:
            names = (one.service_name for one in each.services)
            read_all = partial(client.services.read, query=_CONSISTENT, healthy=False)
            for some in await in_turns(names, read_all):
                instances += some
    return instances


def _identity(
    number: int, node: Node, secret: str, instance_ids: dict[str, set[str]]
) -> Identity:
    shown = msgspec.json.decode(encode_json(node))
    registered = {key: shown[key] for key in sorted(_REGISTERED & shown.keys())}
    return Identity(
        number=number,
        node_id=node.id,
        secret_id=adopted_secret(secret, node.id),
        name=node.name,
        node=registered | {key: shown[key] or {} for key in ("Meta", "Drivers")},
        adoption=Adoption(status=node.status, instance_ids=instance_ids),
    )
