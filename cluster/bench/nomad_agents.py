"""A script that adapts `nodestate simulate-agents` to Nomad's servers; it is run by its path.

Nomad refuses a service instance that names no node or job, so this script fills in both. The
simulated agents leave them out, because nodestate's servers take them from the allocation.

It also skips the check for real nodes: the cluster is the bench's own, and Nomad's list of nodes
does not show which are simulated.
"""

from collections.abc import Sequence
from typing import override

from msgspec.structs import replace

from nodestate.__main__ import main
from nodestate.agents import rpc
from nodestate.agents.identities import Identity
from nodestate.cli.node import simulate_agents
from nodestate.model.service import ServiceInstance


class _NomadLink(rpc.RpcLink):
    @override
    async def update_services(
        self,
        node: Identity,
        instances: Sequence[ServiceInstance],
        ended_ids: Sequence[str],
        replaced_ids: Sequence[str],
    ) -> None:
        whole = [
            replace(one, node_id=node.node_id, job_id=one.service_name)
            for one in instances
        ]
        await super().update_services(node, whole, ended_ids, replaced_ids)


async def _accept(*_: object) -> None:
    pass


if __name__ == "__main__":
    vars(simulate_agents).update(RpcLink=_NomadLink, refuse_real_nodes=_accept)
    raise SystemExit(main())
