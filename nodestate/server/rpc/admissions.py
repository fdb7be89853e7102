"""Records that an agent runs a node ("admits" the node), if its registration did not do so.

Only the tasks of an admitted node get tokens. This module admits the nodes that registered at state
version 5, and those that were registered with an ACL token and later taken over by an agent. The
node's secret does not prove that the caller is an agent: any caller with `node:write` can choose
that secret.
"""

from nodestate.fsm.admissions import TASK_KEY, admission_of
from nodestate.model.acl import secret_digest
from nodestate.model.node import NodeKey
from nodestate.rpc.connection import Connection
from nodestate.server.calls.admissions import admit
from nodestate.server.calls.caller import Backend
from nodestate.tls.contexts import Holder, holder_of


def is_of_agent(backend: Backend, connection: Connection, key: NodeKey) -> bool:
    """Say whether a connection that has shown a node's secret comes from an agent.

    That is so with an agent's certificate, and always without ACLs. A node that was stored with state
    version 5 may have an agent without TLS, or with a certificate that names no role. That agent
    passes if the node already claimed to run Nomad's agent then (`had_revision`).
    """
    config = backend.config
    holder = holder_of(connection.ends.certificate, config.region)
    if holder is Holder.AGENT or not backend.has_acls:
        return True
    is_nameless = holder is Holder.UNNAMED or not config.rpc_tls_cert
    return is_nameless and admission_of(backend.view.state(), key).had_revision


async def admit_caller(
    backend: Backend, connection: Connection, keys: list[NodeKey], secret: str
) -> None:
    """Admit the nodes `keys` if the caller is an agent, so that their tasks can get tokens.

    Call this before sending the agent any token. For a node that is admitted already, it creates
    the key that signs the tokens, if the state has none.
    """
    state = backend.view.state()
    has_key = TASK_KEY in state.task_keys
    wanting = [
        key
        for key in keys
        if (
            not has_key
            if admission_of(state, key).is_agent
            else is_of_agent(backend, connection, key)
        )
    ]
    if wanting:
        await admit(backend, dict.fromkeys(wanting, secret_digest(secret)))
