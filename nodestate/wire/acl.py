"""Request bodies for ACL tokens, policies and roles, and a token's permissions."""

from typing import Any, ClassVar, override

import msgspec

from nodestate.model.node import Record
from nodestate.model.text import NO_TIME, Timestamp


class BootstrapSent(Record, frozen=True, kw_only=True):
    """An ACL bootstrap, optionally with the secret for the first token."""

    bootstrap_secret: str = ""


class JobACLSent(Record, frozen=True, kw_only=True):
    """The tasks that get a policy: those of a namespace, a job, a group, or one task."""

    namespace: str = ""
    job_id: str = ""
    group: str = ""
    task: str = ""


class PolicySent(Record, frozen=True, kw_only=True):
    """An ACL policy to create or update."""

    decisive_key: ClassVar[str] = "Rules"

    name: str = ""
    description: str = ""
    rules: str = ""
    job_acl: JobACLSent | None = msgspec.field(name="JobACL", default=None)


class RoleLinkSent(Record, frozen=True, kw_only=True):
    """A role, named by `ID` or `Name`."""

    id: str = ""
    name: str = ""


class TokenSent(Record, frozen=True, kw_only=True):
    """An ACL token to create, or to update if `AccessorID` is given."""

    accessor_id: str = ""
    secret_id: str = ""
    name: str = ""
    type: str = ""
    policies: tuple[str, ...] | None = None
    is_global: bool = msgspec.field(name="Global", default=False)
    roles: tuple[RoleLinkSent, ...] | None = None
    expiration_time: Timestamp = NO_TIME
    expiration_ttl: Any = None


class OneTimeTokenShown(Record, frozen=True, kw_only=True):
    """A new one-time token, with its secret."""

    one_time_secret_id: str = ""
    accessor_id: str = ""
    expires_at: Timestamp = NO_TIME
    create_index: int = 0
    modify_index: int = 0

    @override
    def __repr__(self) -> str:
        return f"OneTimeTokenShown(accessor_id={self.accessor_id!r})"


class OneTimeTokenAnswer(Record, frozen=True, kw_only=True):
    """The answer to the creation of a one-time token."""

    index: int
    one_time_token: OneTimeTokenShown


class ExchangeSent(Record, frozen=True, kw_only=True):
    """The secret of a one-time token."""

    one_time_secret_id: str = ""


class PolicyLinkSent(Record, frozen=True, kw_only=True):
    """A policy, named by `Name`."""

    name: str = ""


class RoleSent(Record, frozen=True, kw_only=True):
    """An ACL role to create, or to update if `ID` is given."""

    id: str = ""
    name: str = ""
    description: str = ""
    policies: tuple[PolicyLinkSent, ...] | None = None


class PermissionsShown(Record, frozen=True, kw_only=True):
    """The permissions of the caller's token.

    `node`, `agent` and `operator` are `write`, `read` or empty. The maps list the
    capabilities in each existing namespace and node pool where the token has any.
    `variables` lists the capabilities that the token has for at least one variable path.
    """

    acls_enabled: bool = msgspec.field(name="ACLsEnabled", default=False)
    accessor_id: str = ""
    name: str = ""
    management: bool = False
    node: str = ""
    agent: str = ""
    operator: str = ""
    namespaces: dict[str, tuple[str, ...]] = msgspec.field(default_factory=dict)
    node_pools: dict[str, tuple[str, ...]] = msgspec.field(default_factory=dict)
    variables: tuple[str, ...] = ()
