"""A request and its reply, apart from the connection that carries them."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import Final
from urllib.parse import quote

import msgspec

from nodestate.client.decoding import decode_answer
from nodestate.errors import ResponseError
from nodestate.wire.events import POSITION_HEADER, position_after
from nodestate.wire.nodes import CLUSTER_HEADER

REQUEST_TIMEOUT_S: Final = 10.0
"""A request's timeout, without any blocking wait; longer than a server's timeout for a write."""
ERROR_TEXT_BYTES_MAX: Final = 4096
OK: Final = frozenset({200})
WARNING_HEADER: Final = "X-Nodestate-Warning"
REASON_HEADER: Final = "X-Nodestate-Reason"


class Repeat(StrEnum):
    """When a request of unknown outcome may be retried: always, only with a key, or never."""

    HARMLESS = "harmless"
    KEYED = "keyed"
    NEVER = "never"


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """A request, not yet bound to a server.

    `answers` are the statuses that count as success, `key` is the idempotency key, and
    `wait_s` is how long the server may block. If `body` is a `Path`, every attempt sends
    the bytes of `before_file` and then the whole file.
    """

    method: str
    path: str
    parameters: Mapping[str, str | Sequence[str]] = msgspec.field(default_factory=dict)
    body: bytes | Path | None = None
    before_file: bytes = b""
    headers: Mapping[str, str] = msgspec.field(default_factory=dict)
    repeat: Repeat = Repeat.NEVER
    key: str = ""
    answers: frozenset[int] = OK
    timeout_s: float = REQUEST_TIMEOUT_S
    wait_s: float = 0.0


class Reply(msgspec.Struct, frozen=True):
    """An undecoded HTTP response."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def outcome(self) -> str:
        """Return a failed write's outcome: `none`, `unknown`, or "" if not given."""
        return self.headers.get("X-Nodestate-Outcome", "")

    @property
    def is_replayed(self) -> bool:
        """Say whether the server repeated its answer to an earlier request with this key."""
        return self.headers.get("Idempotency-Replayed") == "true"

    @property
    def cluster_id(self) -> str:
        return self.headers.get(CLUSTER_HEADER, "")

    @property
    def position(self) -> str:
        """Return the position of a read. Nomad sends none, and its index has to do."""
        sent = self.headers.get(POSITION_HEADER)
        return sent or position_after(self.index(), self.cluster_id)

    def index(self) -> int:
        return int(self.headers.get("X-Nomad-Index", "0"))

    def decoded[T](self, kind: type[T]) -> T:
        """Decode the body as `kind`, or raise `ResponseError`."""
        try:
            return decode_answer(self.body, kind)
        except (msgspec.DecodeError, msgspec.ValidationError) as error:
            raise ResponseError(self.status, f"unexpected body: {error}") from error

    def error(self) -> ResponseError:
        text = self.body[:ERROR_TEXT_BYTES_MAX].decode(errors="replace")
        error = ResponseError(
            self.status,
            text,
            outcome=self.outcome,
            need=self.headers.get("X-Nodestate-Need", ""),
        )
        with suppress(ValueError):
            error.index = self.index()
        return error


def path_of(*parts: str) -> str:
    """Join the parts below `/v1`, percent-encoding each."""
    for part in parts:
        if not isinstance(part, str):
            # Usually a record was passed instead of its id.
            raise TypeError(f"expected an id or a name, found a {type(part).__name__}")
    return "/v1/" + "/".join(quote(part, safe="") for part in parts)


def differ(cluster_id: str, other_id: str) -> bool:
    """Say whether both cluster ids are known and differ. Nomad and proxies give none."""
    return bool(cluster_id and other_id) and cluster_id != other_id
