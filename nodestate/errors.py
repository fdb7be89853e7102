"""The exceptions that are shared among nodestate's packages.

A refusal by the state machine is not an exception but a value, `model.outcome.Refused`.
"""

import errno
import os

from nodestate.system.portable import windows_reason

__all__ = [
    "ConfigError",
    "NodestateError",
    "OutcomeUnknownError",
    "RequestError",
    "ResponseError",
    "TextError",
    "UnreachableError",
]


def system_reason(error: OSError) -> str:
    """Return the plain `strerror` text, without asyncio's additions."""
    if reason := windows_reason(error):
        return reason
    code = error.errno or 0
    return os.strerror(code) if code > 0 else error.strerror or str(error)


def drop_tracebacks(error: BaseException | None) -> None:
    """Drop the tracebacks of a handled error, and of the errors that led to it.

    An object that stores an error is in a reference cycle with the frames of the traceback.
    The links between the errors are cut too, since they can form a ring when memory runs out.
    """
    while error is not None:
        error.__traceback__ = None
        error.__context__, error = None, error.__context__


def listening_reason(error: OSError) -> str:
    """Return why a server cannot listen on an address."""
    if error.errno != errno.EADDRNOTAVAIL:
        return system_reason(error)
    return f"{system_reason(error)}; behind NAT, give this setting the host 0.0.0.0"


class NodestateError(Exception):
    """Any failure that nodestate itself reports."""

    address = ""
    """The server at which a client's request has failed, if known."""


class RequestError(NodestateError):
    """What the caller sent cannot be used; the text names what was wrong."""


class TextError(NodestateError):
    """A file or other input cannot be read; the text says where and why."""


class PermissionDeniedError(NodestateError):
    """The caller lacks a permission; the text names it and may be shown."""


class NoLeaderError(NodestateError):
    """Nothing was sent, because no leader is known; it is safe to try again."""


class TooBusyError(NoLeaderError):
    """Nothing was sent, because too much is under way; it is safe to try again later."""


class BehindError(NoLeaderError):
    """Nothing was sent, because the server's replica is too old for the request; try again."""


class OutcomeUnknownError(NodestateError):
    """A write was sent but not answered; it may have been applied, or may still be.

    To find out, read, or repeat the request with the same `idempotency_key`.
    """

    def __init__(self, text: str, *, idempotency_key: str = "") -> None:
        super().__init__(text)
        self.idempotency_key = idempotency_key


class JournalError(NodestateError):
    """The journal cannot be written, or what was read from it cannot be trusted."""


class CorruptRecordError(JournalError):
    """A journal record that was durable, and perhaps acknowledged, is damaged."""


class UnsyncedNameError(JournalError):
    """A file was replaced, but the sync of its directory failed: a power cut may undo that."""


class SnapshotError(NodestateError):
    """A snapshot cannot be written or cannot be trusted."""


class TrimmedHistoryError(NodestateError):
    """Old history was dropped while it was read; the read can be repeated."""


class HistoryError(NodestateError):
    """The history file cannot be used; only history is lost, and the state is unaffected."""


class DamagedHistoryError(HistoryError):
    """What the history file holds cannot be trusted."""


class DamagedPostingsError(HistoryError):
    """The history file's lookup index is damaged; it can be rebuilt from the recorded changes."""


class DamagedChunkError(HistoryError):
    """A chunk (a stored batch of changes) of the history, from `first_index` on, is unreadable."""

    def __init__(self, first_index: int, reason: str) -> None:
        super().__init__(f"the changes from index {first_index} are damaged: {reason}")
        self.first_index = first_index


class StateDisagreementError(NodestateError):
    """The local replica differs from the majority's; the server must stop."""


class FormationError(NodestateError):
    """The server may not be part of the cluster that it found."""


class FrameError(NodestateError):
    """A peer sent a malformed frame."""


class MessageTooLargeError(FrameError):
    """A message is over a limit, which the text names."""


NOT_OFFERED = "needs Nomad's agent; this node has nodestate's"
BAD_META_KEY = "metadata keys must be valid dotted hcl identifiers"


class RpcError(NodestateError):
    """The other side of an agent's connection answered with an error."""

    def __init__(self, text: str, code: object = None) -> None:
        """Set the HTTP `status` from the error's `code`, or else from Nomad's known error texts."""
        super().__init__(text)
        self.status = 500
        if isinstance(code, int) and code in {400, 403, 404}:
            self.status = code
        elif any(
            one in text
            for one in ("no such file or directory", "Unknown allocation", NOT_OFFERED)
        ):
            self.status = 404
        elif BAD_META_KEY in text:
            self.status = 400
        elif "Permission denied" in text:
            self.status = 403


class NoPathError(NodestateError):
    """No server has a connection to the node's agent; nothing was sent."""


class PeerRefusedError(NodestateError, ConnectionError):
    """The other end failed to authenticate as a server of this cluster."""


class ResponseError(NodestateError):
    """A server answered with an error; `status` and `text` are those of the answer."""

    index = 0
    """The answer's `X-Nomad-Index`, if any. With this index, a blocking read can wait for a record
    that does not exist yet."""

    def __init__(
        self, status: int, text: str, *, outcome: str = "", need: str = ""
    ) -> None:
        """`outcome` and `need` come from `X-Nodestate-Outcome` and `X-Nodestate-Need`."""
        super().__init__(f"Unexpected response code: {status} ({text})")
        self.status = status
        self.text = text
        self.outcome = outcome
        self.need = need


class UnreachableError(NodestateError):
    """No server answered, and the request is safe to repeat."""


class OtherClusterError(UnreachableError):
    """The server that answered belongs to a different cluster than the request named."""


class ConfigError(NodestateError):
    """A setting cannot be used; the text names the setting and the value."""


def is_temporary(error: object) -> bool:
    """Say whether a client may get past an error by waiting: no leader, a restart, overload."""
    if isinstance(error, ResponseError):
        return error.status == 429 or (error.status >= 500 and error.status != 501)
    return isinstance(error, UnreachableError | OutcomeUnknownError)
