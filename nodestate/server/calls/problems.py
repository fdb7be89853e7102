"""Maps errors to an HTTP status and a text.

The text is Nomad's wherever Nomad has the same error. The outcome says whether a failed
write may still be applied.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from nodestate.errors import (
    BehindError,
    NodestateError,
    NoLeaderError,
    OutcomeUnknownError,
    PermissionDeniedError,
    RequestError,
    TooBusyError,
)
from nodestate.interfaces import Recovery
from nodestate.model.outcome import PERMISSION_DENIED, RefusalCode, Refused
from nodestate.wire.problems import (
    NO_LEADER,
    OUTCOME_IS_UNKNOWN,
    OUTCOME_UNKNOWN,
    Problem,
    ProblemError,
)

MISSING_NODE_ID: Final = "missing node ID"
INTERNAL_ERROR: Final = "internal error"
RETRY_AFTER_S: Final = 1


REFUSAL_STATUS: Final = {
    RefusalCode.INVALID: 400,
    RefusalCode.FORBIDDEN: 403,
    RefusalCode.NOT_FOUND: 404,
    RefusalCode.CONFLICT: 409,
    RefusalCode.KEY_REUSED: 422,
    # Callers do not see this code: the proposer retries under a new request id.
    RefusalCode.STALE_REQUEST: 409,
    # Nor this code: `Caller.propose` checks the permission again and retries.
    RefusalCode.OUTDATED_PERMIT: 409,
}


_RETRY: Final = b"Retry-After: %d\r\n" % RETRY_AFTER_S
NOT_CURRENT: Final = Problem(
    503,
    f"{NO_LEADER}: this server lags behind or was removed, and shows no secrets, "
    "not even if they may be stale",
    _RETRY,
)
NOT_CAUGHT_UP: Final = (
    "this server has a leader, but did not catch up with it in time: try again, or ask "
    "another server"
)
NOT_RECOVERED: Final = {
    stage: Problem(503, f"{NO_LEADER}: {reason}", _RETRY)
    for stage, reason in {
        Recovery.BEHIND_MARK: "this server has restarted, and is not yet back at the "
        "index that it had served",
        Recovery.POWER_LOST: "this server's machine went down without a shutdown, so it "
        "may lack what it had served until it has caught up with a leader",
        Recovery.NO_MARK: "this server has not caught up with a leader yet, and has no "
        "record of what it had served: its data directory is new, emptied or upgraded",
    }.items()
}
"""Errors by stage of recovery. Each begins with `NO_LEADER`, so that agents try another server."""
# After a defect, it is unknown whether the write was applied.
INTERNAL: Final = Problem(500, INTERNAL_ERROR, outcome=OUTCOME_IS_UNKNOWN)


def problem_of(error: NodestateError) -> Problem:
    """Return the answer for an error; an unexpected error is an internal error."""
    match error:
        case ProblemError():
            return error.problem
        case RequestError():
            return Problem(400, str(error))
        case PermissionDeniedError():
            need = b"X-Nodestate-Need: %b\r\n" % str(error).encode("ascii")
            return Problem(403, PERMISSION_DENIED, need)
        case TooBusyError() | BehindError():
            return Problem(503, str(error), _RETRY)
        case NoLeaderError():
            return Problem(503, NO_LEADER, _RETRY)
        case OutcomeUnknownError():
            return Problem(504, OUTCOME_UNKNOWN, outcome=OUTCOME_IS_UNKNOWN)
        case _:
            return INTERNAL


@contextmanager
def writing_batch(*, is_partly_written: bool) -> Iterator[None]:
    """Turn any `NodestateError` into `OutcomeUnknownError` if `is_partly_written`.

    Once a request has written one of its batches, no later error may say that nothing was changed.
    """
    try:
        yield
    except NodestateError as error:
        if is_partly_written:
            raise OutcomeUnknownError(OUTCOME_UNKNOWN) from error
        raise


def refused(refusal: Refused) -> ProblemError:
    """Return the error for what the state machine refused."""
    return ProblemError(Problem(REFUSAL_STATUS[refusal.code], refusal.reason))


def too_many(what: str, setting: str, limit: int) -> ProblemError:
    """Return the error for a limit on concurrent requests."""
    text = f"too many {what}: at most {limit} at once ({setting})"
    return ProblemError(Problem(429, text, _RETRY))


def too_large(what: str, setting: str, limit: int) -> ProblemError:
    """Return the error for a body, or a part of one, that is over its limit."""
    text = f"{what} is over its limit of {limit} ({setting})"
    return ProblemError(Problem(413, text, closes=True))
