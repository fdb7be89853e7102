"""Serves `PUT /v1/idempotency-key/settle`, which ends the doubt about a write without an answer.

No read can end that doubt: a frozen server may still hold the write, and apply it after the read.
So this request races the write for its idempotency key. Either the write has used the key, and its
outcome is kept, or the key is used up now, and the write gets a 422 whenever it arrives.
"""

from typing import Final

from nodestate.errors import OutcomeUnknownError
from nodestate.model.command import ExpireTokens
from nodestate.model.node import Record
from nodestate.model.outcome import KEY_REUSED, Accepted
from nodestate.server.api.call import HttpCall, index_line
from nodestate.server.api.replies import Reply
from nodestate.server.api.route import WRITES, Route, write_of
from nodestate.server.calls.permissions import ANY_WRITE
from nodestate.wire.problems import ProblemError

FORGOTTEN: Final = "outcome unknown: the idempotency key has just been dropped"


class SettleSent(Record, frozen=True, kw_only=True):
    """The idempotency key of a write that was sent with the same token."""

    key: str = ""


class Settled(Record, frozen=True, kw_only=True):
    """The index of the write's change, or 0 if the write has changed nothing, and never will."""

    index: int


async def settle_write(call: HttpCall) -> Reply:
    key = call.decoded(SettleSent).key
    await call.prepare_write(catches_up=False)
    call.use_key(key)
    # Any command that changes nothing will do. Servers of every state version know this one.
    nothing = ExpireTokens(at_ns=call.backend.clock.now_ns(), accessor_ids=())
    try:
        await call.propose(nothing)
    except ProblemError as error:
        if error.problem.text != KEY_REUSED:
            raise
    kept = call.backend.view.state().idempotency_keys.get((call.asked_by(), key))
    if kept is None:
        raise OutcomeUnknownError(FORGOTTEN)
    index = kept.outcome.index if isinstance(kept.outcome, Accepted) else 0
    return call.json(Settled(index=index), headers=index_line(index))


ROUTES: Final = (
    Route(
        WRITES,
        "/v1/idempotency-key/settle",
        "idempotency_key.settle",
        settle_write,
        ANY_WRITE,
        write_of(
            "Withdraw a write, or learn that it was applied",
            Settled,
            body=SettleSent,
            example={"Key": "5b7a2f0e"},
        ),
    ),
)
