"""ACL records: policies, tokens, roles and the bootstrap. Hashes are the same as Nomad's.

A token's SecretID is stored beside the token, so that no list, event or log line can leak
it. It is kept at all because Nomad's clients read it back. It travels as a `Secret`, which
MessagePack (log, snapshots) reveals, and JSON and `repr` do not.
"""

import re
from collections.abc import Iterable
from hashlib import blake2b, sha256
from typing import Annotated, Final

import msgspec

from nodestate.model.node import Record
from nodestate.model.secrets import SecretBytes
from nodestate.model.text import NO_TIME, Timestamp
from nodestate.model.versions import Since

CLIENT: Final = "client"
MANAGEMENT: Final = "management"

TASK_PREFIX: Final = "task:"
"""The prefix of the accessor of a task's token; the allocation's id follows it."""

ALL_JOBS: Final = "*"
"""The job id that stands for all jobs in a `JobACL`; a policy with `""` is for all jobs too."""

ANONYMOUS_POLICY: Final = "anonymous"
"""The policy for requests without a token."""
BOOTSTRAP_NAME: Final = "Bootstrap Token"

HASH_BYTES: Final = 32
_UUID: Final = re.compile(
    "[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}"
)


class JobACL(Record, frozen=True, kw_only=True):
    """The tasks that a policy applies to; the job `*`, or an empty group or task, means all."""

    namespace: str = ""
    job_id: str = ""
    group: str = ""
    task: str = ""


class ACLPolicy(Record, frozen=True, kw_only=True):
    """A named set of ACL rules. `rules` is the text as it was written, in HCL 1 or JSON."""

    name: str = ""
    description: str = ""
    rules: str = ""
    hash: bytes = b""
    create_index: int = 0
    modify_index: int = 0
    job_acl: Annotated[JobACL | None, Since(5)] = msgspec.field(
        name="JobACL", default=None
    )
    is_for_all_jobs: Annotated[bool | msgspec.UnsetType, Since(6, is_optional=True)] = (
        msgspec.UNSET
    )
    """True if the job `*` in `JobACL` means all jobs.

    In Nomad and in 0.2.0, `*` is the name of one job. It stays so in a policy without this flag.
    """

    @property
    def lacks_job(self) -> bool:
        """Say whether `job_acl` names only a namespace, and so covers all tasks in it."""
        scope = self.job_acl or JobACL()
        return bool(scope.namespace) and not (scope.job_id or scope.group or scope.task)


class RoleLink(Record, frozen=True, kw_only=True):
    """A token's link to a role; `name` is what the role was called when the token was written."""

    id: str = ""
    name: str = ""


class PolicyLink(Record, frozen=True, kw_only=True):
    """A policy that a role has."""

    name: str = ""


class ACLToken(Record, frozen=True, kw_only=True):
    """A token without its secret; `accessor_id` is a lower-case UUID.

    `policies` and `roles` are `None` if empty. `expiration_ttl` is the requested duration
    in Go's format; only `expiration_time` is enforced.
    """

    accessor_id: str = ""
    name: str = ""
    type: str = ""
    policies: tuple[str, ...] | None = None
    is_global: bool = msgspec.field(name="Global", default=False)
    hash: bytes = b""
    create_time: Timestamp = NO_TIME
    create_index: int = 0
    modify_index: int = 0
    roles: tuple[RoleLink, ...] | None = None
    expiration_time: Timestamp = NO_TIME
    expiration_ttl: str = ""

    @property
    def is_management(self) -> bool:
        return self.type == MANAGEMENT

    def is_expired(self, at_ns: int) -> bool:
        return 0 < self.expiration_time.ns <= at_ns


class OneTimeToken(Record, frozen=True, kw_only=True):
    """A one-time token: a secret that can be exchanged once for an ACL token.

    Only the digest of the one-time secret is stored. `sealed_secret` is the ACL token's secret,
    encrypted so that only the one-time secret opens it.
    """

    secret_sha256: SecretBytes
    sealed_secret: SecretBytes = b""
    accessor_id: str = ""
    expires_at: Timestamp = NO_TIME
    create_index: int = 0

    def is_expired(self, at_ns: int) -> bool:
        return self.expires_at.ns <= at_ns


class ACLRole(Record, frozen=True, kw_only=True):
    """A named set of policies, which tokens link to."""

    id: str = ""
    name: str = ""
    description: str = ""
    policies: tuple[PolicyLink, ...] = ()
    hash: bytes = b""
    create_index: int = 0
    modify_index: int = 0


class ACLBootstrap(Record, frozen=True, kw_only=True):
    """Records that ACLs were bootstrapped. A reset has to name its `modify_index`."""

    accessor_id: str = ""
    create_index: int = 0
    modify_index: int = 0


ANONYMOUS_TOKEN: Final = ACLToken(
    accessor_id="anonymous",
    name="Anonymous Token",
    type=CLIENT,
    policies=(ANONYMOUS_POLICY,),
)
"""Stands for requests without a token; never stored or listed."""
ACLS_DISABLED_TOKEN: Final = ACLToken(
    accessor_id="acls-disabled", name="ACLs disabled token", type=CLIENT
)
"""Stands for all requests while ACLs are off."""


def policy_hash(policy: ACLPolicy) -> bytes:
    scope = msgspec.structs.astuple(policy.job_acl) if policy.job_acl else ()
    return _hash((policy.name, policy.description, policy.rules, *scope))


def token_hash(token: ACLToken) -> bytes:
    return _hash(
        (
            token.name,
            token.type,
            *(token.policies or ()),
            "global" if token.is_global else "local",
            *(link.id for link in token.roles or ()),
        )
    )


def role_hash(role: ACLRole) -> bytes:
    return _hash((role.name, role.description, *(link.name for link in role.policies)))


def _hash(texts: Iterable[str]) -> bytes:
    return blake2b("".join(texts).encode(), digest_size=HASH_BYTES).digest()


def canonical_uuid(text: str) -> str | None:
    """Return the UUID in lower case, `None` if the text is not a UUID."""
    lowered = text.lower()
    return lowered if _UUID.fullmatch(lowered) else None


def secret_digest(secret: str) -> bytes:
    """Return the lookup key of a token: a digest, so that timing reveals no secret."""
    return sha256(secret.encode("utf-8", "surrogateescape")).digest()
