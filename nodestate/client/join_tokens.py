"""Join tokens, with which new agents register their nodes."""

from datetime import timedelta
from secrets import token_hex
from typing import Final

from nodestate.client.messages import path_of
from nodestate.client.reads import NOW, Query, Reading
from nodestate.client.times import duration_text
from nodestate.client.transport import Part
from nodestate.formats.secret import Secret
from nodestate.model.acl import secret_digest
from nodestate.wire.join_tokens import (
    AuthorityShown,
    JoinText,
    JoinTokenSent,
    JoinTokenShown,
)

Tokens = list[JoinTokenShown]

SECRET_BYTES: Final = 16


class JoinTokens(Part):
    """The tokens with which new agents join."""

    def list(self, query: Query = NOW) -> Reading[Tokens]:
        """List join tokens, without their secrets."""
        return self._calls.read(path_of("node", "join-tokens"), Tokens, query)

    async def create(
        self, *, ttl: str | timedelta = "1h", uses: int = 1, node_pool: str = ""
    ) -> tuple[JoinText, JoinTokenShown]:
        """Create a join token; return its secret text for `-join`, and its record.

        Call `reveal()` on the text to get a string. The secret is made in the client, and only
        its digest is sent to the servers.
        """
        fingerprint = (await self.authority()).fingerprint()
        secret = token_hex(SECRET_BYTES)
        sent = JoinTokenSent(
            secret_sha256=secret_digest(secret).hex(),
            ttl=duration_text(ttl),
            uses=uses,
            node_pool=node_pool,
        )
        path = path_of("node", "join-tokens")
        shown = await self._calls.write(path, sent, JoinTokenShown)
        return JoinText(fingerprint, Secret(secret)), shown

    async def delete(self, token_id: str, *, idempotency_key: str = "") -> None:
        """Delete a join token; the nodes that have joined with it stay."""
        path = path_of("node", "join-token", token_id)
        await self._calls.change(path, method="DELETE", key=idempotency_key)

    async def authority(self) -> AuthorityShown:
        """Read the CA of the server's HTTPS certificate."""
        return (await self._calls.ask(path_of("status", "ca"))).decoded(AuthorityShown)
