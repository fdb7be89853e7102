"""Join tokens: their requests and answers, and the text that an agent is given."""

import re
from base64 import b64decode
from hashlib import sha256
from typing import Final

import msgspec

from nodestate.errors import ConfigError
from nodestate.formats.secret import Secret
from nodestate.model.node import Record
from nodestate.model.text import NO_TIME, Timestamp

_PREFIX: Final = "nsjoin1"
_TEXT: Final = re.compile(rf"{_PREFIX}\.([0-9a-f]{{64}}|none)\.([0-9a-f]{{32}})")
_PEM: Final = re.compile(
    r"-----BEGIN CERTIFICATE-----\n([A-Za-z0-9+/=\n]+)-----END CERTIFICATE-----\n"
)


class JoinTokenSent(Record, frozen=True, kw_only=True):
    """A join token to create. The caller makes the secret, and sends its digest in hex."""

    secret_sha256: str = msgspec.field(name="SecretSHA256", default="")
    ttl: str = msgspec.field(name="TTL", default="1h")
    uses: int = 1
    node_pool: str = ""


class JoinTokenShown(Record, frozen=True, kw_only=True):
    """A join token without its secret; `Used` of `Uses` nodes have joined with it."""

    id: str = ""
    node_pool: str = ""
    uses: int = 0
    used: int = 0
    expiration_time: Timestamp = NO_TIME
    create_index: int = 0
    modify_index: int = 0


class AuthorityShown(Record, frozen=True, kw_only=True):
    """The root CA of the server's HTTPS certificate in PEM; empty if the server knows none."""

    certificate: str = ""

    def fingerprint(self) -> str:
        """Return the certificate's SHA-256 in hex; "" unless the text is exactly one certificate.

        Otherwise a second certificate after the right one would be trusted along with it.
        """
        found = _PEM.fullmatch(self.certificate)
        if found is None:
            return ""
        try:
            content = b64decode(found[1].replace("\n", ""), validate=True)
        except ValueError:
            return ""
        return sha256(content).hexdigest()


class JoinText(msgspec.Struct, frozen=True):
    """What an agent needs to join: the CA's fingerprint, which may be "", and the secret."""

    fingerprint: str
    secret: Secret

    def reveal(self) -> str:
        """Return the token as `node agent -join` takes it."""
        return f"{_PREFIX}.{self.fingerprint or 'none'}.{self.secret.reveal()}"


def is_join_text(text: str) -> bool:
    return _TEXT.fullmatch(text.strip()) is not None


def parse_join_text(text: str) -> JoinText:
    """Parse a join token, or raise a `ConfigError` that quotes nothing of the secret text."""
    found = _TEXT.fullmatch(text.strip())
    if found is None:
        raise ConfigError(
            f"the join token is not of the form {_PREFIX}.FINGERPRINT.SECRET: "
            "copy all that 'nodestate node join-token create -quiet' prints"
        )
    return JoinText("" if found[1] == "none" else found[1], Secret(found[2]))
