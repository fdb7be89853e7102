"""A simulated client that keeps showing an ACL token to the servers, before and after its end."""

import asyncio
from typing import Final
from uuid import UUID

from multidict import CIMultiDict

from cluster.checkers.clock_steps import TokenUse
from cluster.simulation.sender import DirectCall
from cluster.simulation.servers import SimulatedCluster, SimulatedServer
from cluster.workload.agents import MS
from cluster.workload.operations import CreateToken
from nodestate.formats.secret import Secret
from nodestate.model.acl import MANAGEMENT, ACLToken
from nodestate.model.command import TokenWrite, UpsertTokens
from nodestate.model.text import Timestamp
from nodestate.server.calls.permissions import Need
from nodestate.wire.problems import ProblemError

USE_EVERY_S: Final = 1.0
_ANY_TOKEN: Final = Need("any token", lambda *_: True)


def token_command(step: CreateToken, asked_by: str, at_ns: int) -> UpsertTokens:
    token = ACLToken(
        accessor_id=str(UUID(int=step.op)),
        type=MANAGEMENT,
        create_time=Timestamp(at_ns),
        expiration_time=Timestamp(at_ns + step.ttl_ms * MS),
    )
    write = TokenWrite(token, Secret(str(UUID(int=step.op << 64))))
    return UpsertTokens(at_ns=at_ns, asked_by=asked_by, tokens=(write,))


async def use_token(
    cluster: SimulatedCluster, created: UpsertTokens, uses: list[TokenUse]
) -> None:
    """Show the token to each server that has it, until cancelled; add the answers to `uses`."""
    (write,) = created.tokens
    assert write.secret is not None
    while True:
        await asyncio.sleep(USE_EVERY_S)
        for server in cluster.running_servers():
            is_known = write.token.accessor_id in server.replica.state().acl_tokens
            if is_known and not server.process.is_paused:
                is_accepted = _accepts(server, write.secret)
                expires_ns = write.token.expiration_time.ns
                uses.append(TokenUse(cluster.loop.time(), expires_ns, is_accepted))


def _accepts(server: SimulatedServer, secret: Secret) -> bool:
    """Run only the check of a request's token, so that no leader is needed."""
    call = DirectCall(server)
    vars(call.request)["headers"] = CIMultiDict({"X-Nomad-Token": secret.reveal()})
    try:
        call._identify(server.replica.state(), _ANY_TOKEN)  # noqa: SLF001  the lab uses internals
    except ProblemError:
        return False
    return True
