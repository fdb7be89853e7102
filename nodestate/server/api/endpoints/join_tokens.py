"""Serves join tokens, with which new nodes register, and the CA that their agents check.

A new agent checks the CA against its join token. Only a management token may create a join token,
because a node that joins may get the tokens of tasks, and so their variables.
"""

import re
from typing import Final

import msgspec

from nodestate.errors import RequestError
from nodestate.fsm.join_tokens import NOT_FOUND
from nodestate.fsm.state import State
from nodestate.model.command import CreateJoinToken, DeleteJoinToken
from nodestate.model.join_token import ID_BYTES, JoinToken, join_token_id
from nodestate.model.node import ALL_POOLS, is_pool_name
from nodestate.model.text import NANOSECONDS, Timestamp, parse_duration_ns
from nodestate.server.api.call import (
    HttpCall,
    begin_read,
    check_enabled,
    index_line,
    read,
    written,
)
from nodestate.server.api.replies import Reply
from nodestate.server.api.route import (
    DELETES,
    NOTHING,
    PRETTY,
    READS,
    WRITES,
    Operation,
    Route,
    read_of,
    write_of,
)
from nodestate.server.calls.permissions import MANAGEMENT, OPEN
from nodestate.server.calls.problems import refused
from nodestate.watches.watch import table_key
from nodestate.wire.join_tokens import AuthorityShown, JoinTokenSent, JoinTokenShown

TTL_HOURS_MAX: Final = 365 * 24
USES_MAX: Final = 1_000_000
BAD_TTL: Final = f"TTL must be a duration from 1s to {TTL_HOURS_MAX}h, such as 30m"

_TABLE: Final = State.join_tokens.name


async def list_join_tokens(call: HttpCall) -> Reply:
    """Answer `GET /v1/node/join-tokens`, oldest first."""
    options = await begin_read(call)
    state, headers = await read(
        call, options, lambda now: now.table_index(_TABLE), table_key(_TABLE)
    )
    tokens = sorted(state.join_tokens.values(), key=lambda one: one.create_index)
    return call.json([_shown(one) for one in tokens], headers=headers)


async def create_join_token(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/join-tokens`.

    The request is refused while ACLs are off: anybody could then create a token that is still valid
    after ACLs are turned on.
    """
    check_enabled(call)
    sent = call.decoded(JoinTokenSent)
    await call.prepare_write()
    now_ns = call.backend.clock.now_ns()
    token = _checked(sent, now_ns)
    accepted = await call.propose(CreateJoinToken(at_ns=now_ns, token=token))
    stored = call.backend.view.state().join_tokens.get(token.id)
    if stored is None:  # the request is a retry, and its token is gone by now
        raise refused(NOT_FOUND)
    return call.json(_shown(stored), headers=index_line(accepted.index))


def _checked(sent: JoinTokenSent, now_ns: int) -> JoinToken:
    if not re.fullmatch(r"[0-9a-f]{64}", sent.secret_sha256):
        raise RequestError("SecretSHA256 must have 64 hex digits, in lower case")
    try:
        ttl_ns = parse_duration_ns(sent.ttl)
    except ValueError:
        raise RequestError(BAD_TTL) from None
    if not NANOSECONDS <= ttl_ns <= TTL_HOURS_MAX * 3600 * NANOSECONDS:
        raise RequestError(BAD_TTL)
    if not 1 <= sent.uses <= USES_MAX:
        raise RequestError(f"Uses must be from 1 to {USES_MAX}")
    pool = sent.node_pool
    if pool == ALL_POOLS or (pool and not is_pool_name(pool)):
        raise RequestError(
            "NodePool must be 1 to 128 letters, digits, '-' and '_', and not \"all\""
        )
    digest = bytes.fromhex(sent.secret_sha256)
    return JoinToken(
        id=join_token_id(digest),
        secret_sha256=digest,
        node_pool=pool,
        uses=sent.uses,
        expiration_time=Timestamp(now_ns + ttl_ns),
    )


def _shown(token: JoinToken) -> JoinTokenShown:
    fields = msgspec.structs.asdict(token)
    del fields["secret_sha256"]
    return JoinTokenShown(**fields)


async def delete_join_token(call: HttpCall) -> Reply:
    """Answer `DELETE /v1/node/join-token/:id`; the nodes that joined with the token stay."""
    await call.prepare_write()
    if len(call.id_text) != 2 * ID_BYTES:  # a whole token must not enter the log
        raise refused(NOT_FOUND)
    command = DeleteJoinToken(at_ns=call.backend.clock.now_ns(), id=call.id_text)
    return written((await call.propose(command)).index)


async def read_authority(call: HttpCall) -> Reply:
    """Answer `GET /v1/status/ca`, also without a leader."""
    return call.json(AuthorityShown(certificate=call.backend.http_authority()))


ROUTES: Final = (
    Route(
        READS,
        "/v1/node/join-tokens",
        "join_tokens.list",
        list_join_tokens,
        MANAGEMENT,
        read_of("List the join tokens", list[JoinTokenShown]),
    ),
    Route(
        WRITES,
        "/v1/node/join-tokens",
        "join_tokens.create",
        create_join_token,
        MANAGEMENT,
        write_of("Create a join token", JoinTokenShown, body=JoinTokenSent),
    ),
    Route(
        DELETES,
        "/v1/node/join-token/:id",
        "join_token.delete",
        delete_join_token,
        MANAGEMENT,
        write_of("Delete a join token", NOTHING),
    ),
    Route(
        READS,
        "/v1/status/ca",
        "status.ca",
        read_authority,
        OPEN,
        Operation(
            summary="Read the CA of the server's HTTPS certificate",
            parameters=(PRETTY,),
            answer=AuthorityShown,
        ),
    ),
)
