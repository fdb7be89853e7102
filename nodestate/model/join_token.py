"""A join token: the permission for some new nodes to register as agents."""

from typing import Final

from nodestate.model.node import Record
from nodestate.model.secrets import SecretBytes
from nodestate.model.text import NO_TIME, Timestamp

JOIN_TOKENS_MAX: Final = 1000
ID_BYTES: Final = 8


class JoinToken(Record, frozen=True, kw_only=True):
    """A token with which up to `uses` new nodes may join; `used` counts those that have.

    An empty `node_pool` allows any pool.
    """

    secret_sha256: SecretBytes
    id: str
    node_pool: str = ""
    uses: int = 1
    used: int = 0
    expiration_time: Timestamp = NO_TIME
    create_index: int = 0
    modify_index: int = 0

    def is_expired(self, now_ns: int) -> bool:
        return now_ns >= self.expiration_time.ns

    @property
    def is_used_up(self) -> bool:
        return self.used >= self.uses


def join_token_id(secret_sha256: bytes) -> str:
    """Return a token's public id: the start of its secret's digest, so the secret finds it too."""
    return secret_sha256[:ID_BYTES].hex()
