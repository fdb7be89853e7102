"""Tokens, policies and roles as they are sent to a server; what a token may do."""

from typing import Any, ClassVar

import msgspec

from nodestate.model.node import Record
from nodestate.model.text import NO_TIME, Timestamp
from nodestate.wire import Handwritten


class BootstrapSent(Handwritten, frozen=True, kw_only=True):
    """What a bootstrap may say: the secret that the token is to have."""

    bootstrap_secret: str = ""


class PolicySent(Handwritten, frozen=True, kw_only=True):
    """A policy as it is sent. `job_acl` ties it to a job in later versions of Nomad."""

    decisive_key: ClassVar[str] = "Rules"

    name: str = ""
    description: str = ""
    rules: str = ""
    job_acl: dict[str, str] | None = msgspec.field(name="JobACL", default=None)


class RoleLinkSent(Handwritten, frozen=True, kw_only=True):
    """A role, by either."""

    id: str = ""
    name: str = ""


class TokenSent(Handwritten, frozen=True, kw_only=True):
    """A token as it is sent, with an accessor if it is to be changed."""

    accessor_id: str = ""
    secret_id: str = ""
    name: str = ""
    type: str = ""
    policies: tuple[str, ...] | None = None
    is_global: bool = msgspec.field(name="Global", default=False)
    roles: tuple[RoleLinkSent, ...] | None = None
    expiration_time: Timestamp = NO_TIME
    expiration_ttl: Any = None


class PolicyLinkSent(Handwritten, frozen=True, kw_only=True):
    """A policy, by its name."""

    name: str = ""


class RoleSent(Handwritten, frozen=True, kw_only=True):
    """A role as it is sent, with an id if it is to be changed."""

    id: str = ""
    name: str = ""
    description: str = ""
    policies: tuple[PolicyLinkSent, ...] | None = None


class PermissionsShown(Record, frozen=True, kw_only=True):
    """What the caller may do. `node`, `agent` and `operator` are `write`, `read` or empty.

    The maps have the capabilities for each name that exists, if there are any.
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
