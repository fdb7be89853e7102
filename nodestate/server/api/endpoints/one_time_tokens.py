"""Serves one-time tokens: secrets that can be exchanged once for the ACL token that made them.

Both writes ignore an idempotency key. No server keeps the one-time secret, so a repeated creation
has to make a new secret. And a replayed exchange would be a second use.
"""

from hashlib import shake_256
from typing import Final

from msgspec.structs import replace

from nodestate.acl.rules import TokenAnswer, token_answer
from nodestate.errors import PermissionDeniedError, RequestError
from nodestate.model.acl import OneTimeToken, secret_digest
from nodestate.model.command import CreateOneTimeToken, UseOneTimeToken
from nodestate.model.node import Record
from nodestate.model.text import NANOSECONDS, Timestamp
from nodestate.server.api.call import HttpCall, check_enabled, index_line
from nodestate.server.api.replies import Reply
from nodestate.server.api.route import WRITES, Route, write_of
from nodestate.server.calls.permissions import ANY_TOKEN, OPEN
from nodestate.wire.acl import ExchangeSent, OneTimeTokenAnswer, OneTimeTokenShown

ONE_TIME_TTL_S: Final = 600
NEEDED: Final = "a valid one-time token"


class ExchangeAnswer(Record, frozen=True, kw_only=True):
    """The token that a one-time token stood for."""

    index: int
    token: TokenAnswer


def _masked(content: bytes, one_time_secret: str) -> bytes:
    """Encrypt or decrypt an ACL token's secret, with a pad derived from the one-time secret.

    This is a one-time pad, since no one-time secret is used twice. The servers have only the digest
    of the token that the setting `acl_bootstrap_sha256` defines, and must not keep its secret. The
    encrypted copy lets them hand out that secret in an exchange all the same.
    """
    pad = shake_256(b"one-time token " + one_time_secret.encode()).digest(len(content))
    return bytes(a ^ b for a, b in zip(content, pad, strict=True))


async def create_one_time_token(call: HttpCall) -> Reply:
    """Answer `PUT /v1/acl/token/onetime`; the caller's earlier one-time token becomes void."""
    check_enabled(call)
    backend = call.backend
    accessor_id = call.identity().token.accessor_id
    if accessor_id not in backend.view.state().acl_tokens:  # anonymous, or a task
        raise PermissionDeniedError("an ACL token")
    await call.prepare_write()
    secret, now_ns = backend.ids.new_id(), backend.clock.now_ns()
    token = OneTimeToken(
        accessor_id=accessor_id,
        secret_sha256=secret_digest(secret),
        sealed_secret=_masked(call.token().lower().encode(), secret),
        expires_at=Timestamp(now_ns + ONE_TIME_TTL_S * NANOSECONDS),
    )
    command = CreateOneTimeToken(at_ns=now_ns, token=token)
    index = (await call.propose_without_key(command)).index
    shown = OneTimeTokenShown(
        one_time_secret_id=secret,
        accessor_id=accessor_id,
        expires_at=token.expires_at,
        create_index=index,
        modify_index=index,
    )
    answer = OneTimeTokenAnswer(index=index, one_time_token=shown)
    return call.json(answer, headers=index_line(index))


async def exchange_one_time_token(call: HttpCall) -> Reply:
    """Answer `PUT /v1/acl/token/onetime/exchange`.

    Anybody may ask, so a wrong secret is refused without a log entry.
    """
    check_enabled(call)
    secret = call.decoded(ExchangeSent).one_time_secret_id.lower()
    if not secret:
        raise RequestError("missing OneTimeSecretID")
    await call.prepare_write()
    backend = call.backend
    digest, now_ns = secret_digest(secret), backend.clock.now_ns()
    found = backend.view.state().one_time_token_of(digest, now_ns)
    if found is None:
        raise PermissionDeniedError(NEEDED)
    command = UseOneTimeToken(
        at_ns=now_ns, asked_by=found.accessor_id, secret_sha256=digest
    )
    index = (await call.propose_without_key(command)).index
    state = backend.view.state()
    own_secret = _masked(found.sealed_secret, secret).decode()
    token = state.acl_token_of(own_secret)
    if token is None:  # a later log entry has deleted the ACL token
        raise PermissionDeniedError(NEEDED)
    shown = replace(token_answer(state, token), secret_id=own_secret)
    answer = ExchangeAnswer(index=index, token=shown)
    return call.json(answer, headers=index_line(index))


ROUTES: Final = (
    Route(
        WRITES,
        "/v1/acl/token/onetime",
        "acl.one_time_create",
        create_one_time_token,
        ANY_TOKEN,
        write_of("Make a one-time token for the caller's token", OneTimeTokenAnswer),
    ),
    Route(
        WRITES,
        "/v1/acl/token/onetime/exchange",
        "acl.one_time_exchange",
        exchange_one_time_token,
        OPEN,
        write_of("Exchange a one-time token", ExchangeAnswer, body=ExchangeSent),
    ),
)
