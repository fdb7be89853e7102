"""ACL policies, tokens and roles."""

from collections.abc import Sequence
from datetime import timedelta
from typing import Unpack, override

import msgspec

from nodestate.client.messages import Repeat, path_of
from nodestate.client.reads import NOW, ListOptions, Query, Reading, nonempty_strings
from nodestate.client.times import duration_text
from nodestate.client.transport import Part
from nodestate.model.acl import (
    ACLPolicy,
    ACLRole,
    ACLToken,
    JobACL,
    PolicyLink,
    RoleLink,
)
from nodestate.model.text import nomad_name
from nodestate.wire.acl import OneTimeTokenAnswer, OneTimeTokenShown, PermissionsShown


class Token(ACLToken, frozen=True, kw_only=True):
    """A token as servers return it. Lists omit the secret."""

    secret_id: str = ""

    @override
    def __repr__(self) -> str:
        return f"Token(accessor_id={self.accessor_id!r})"


class _Exchanged(msgspec.Struct, frozen=True, rename=nomad_name):
    token: Token


class TokenSpec(msgspec.Struct, frozen=True, kw_only=True, rename=nomad_name):
    """A token to create or update; `expiration_ttl` is a duration such as `8h`."""

    name: str = ""
    type: str = ""
    policies: Sequence[str] = ()
    roles: Sequence[RoleLink] = ()
    is_global: bool = msgspec.field(name="Global", default=False)
    expiration_ttl: str | timedelta = msgspec.field(name="ExpirationTTL", default="")
    accessor_id: str = ""


def _sent(spec: TokenSpec) -> TokenSpec:
    """Return the spec as servers read it, with `expiration_ttl` as text."""
    ttl = duration_text(spec.expiration_ttl)
    return msgspec.structs.replace(spec, expiration_ttl=ttl)


class RoleSpec(msgspec.Struct, frozen=True, kw_only=True, rename=nomad_name):
    """A role to create or update."""

    name: str = ""
    description: str = ""
    policies: Sequence[PolicyLink] = ()
    id: str = ""


Policies = list[ACLPolicy]
Tokens = list[Token]
Roles = list[ACLRole]


class Acl(Part):
    """The policies, tokens and roles of a cluster."""

    async def bootstrap(self, secret: str = "") -> Token:
        """Create the first management token, optionally with a given secret.

        The request is retried only if `secret` is given. Without a secret it has no idempotency
        key, because anyone who knew that key could repeat the request and get the token.
        """
        body = {"BootstrapSecret": secret} if secret else {}
        repeat = Repeat.KEYED if secret else Repeat.NEVER
        path = path_of("acl", "bootstrap")
        return (await self._calls.change(path, body, repeat=repeat)).decoded(Token)

    # Policies

    def policies(self, query: Query = NOW, *, prefix: str = "") -> Reading[Policies]:
        """List the policies visible to this token, without their rules."""
        path = path_of("acl", "policies")
        return self._calls.read(path, Policies, query, nonempty_strings(prefix=prefix))

    def policy(self, name: str, query: Query = NOW) -> Reading[ACLPolicy]:
        """Read one policy."""
        return self._calls.read(path_of("acl", "policy", name), ACLPolicy, query)

    async def put_policy(
        self,
        name: str,
        rules: str,
        *,
        description: str = "",
        job_acl: JobACL | None = None,
        idempotency_key: str = "",
    ) -> None:
        """Create or replace a policy; `job_acl` attaches the policy to a job's tasks."""
        body: dict[str, object] = {
            "Name": name,
            "Description": description,
            "Rules": rules,
        }
        if job_acl is not None:
            body["JobACL"] = job_acl
        path = path_of("acl", "policy", name)
        await self._calls.change(path, body, key=idempotency_key)

    async def delete_policy(self, name: str, *, idempotency_key: str = "") -> None:
        """Delete a policy, if it exists."""
        await self._delete("policy", name, idempotency_key)

    # Tokens

    def tokens(
        self, query: Query = NOW, **options: Unpack[ListOptions]
    ) -> Reading[Tokens]:
        """List tokens, without their secrets."""
        path = path_of("acl", "tokens")
        return self._calls.read(path, Tokens, query, nonempty_strings(**options))

    def token(self, accessor_id: str, query: Query = NOW) -> Reading[Token]:
        """Read one token, with its secret."""
        return self._calls.read(path_of("acl", "token", accessor_id), Token, query)

    def own_token(self) -> Reading[Token]:
        """Read the token that this client sends with its requests."""
        return self._calls.read(path_of("acl", "token", "self"), Token)

    def permissions(self) -> Reading[PermissionsShown]:
        """Read what this client's token is allowed to do."""
        return self._calls.read(path_of("acl", "permissions"), PermissionsShown)

    async def create_token(
        self, spec: TokenSpec, *, idempotency_key: str = ""
    ) -> Token:
        """Create a token."""
        path = path_of("acl", "token")
        return await self._calls.write(path, _sent(spec), Token, idempotency_key)

    async def update_token(
        self, spec: TokenSpec, *, idempotency_key: str = ""
    ) -> Token:
        """Update the token named by `spec.accessor_id`.

        The name, type, policies and roles are all replaced by those of `spec`. Changing
        `is_global` or `expiration_ttl` raises `ResponseError`.
        """
        path = path_of("acl", "token", spec.accessor_id)
        return await self._calls.write(path, _sent(spec), Token, idempotency_key)

    async def delete_token(
        self, accessor_id: str, *, idempotency_key: str = ""
    ) -> None:
        """Remove a token.

        An unknown `accessor_id` raises `ResponseError`.
        """
        await self._delete("token", accessor_id, idempotency_key)

    async def create_one_time_token(self) -> OneTimeTokenShown:
        """Create a secret to exchange for this client's token, once and within ten minutes."""
        path = path_of("acl", "token", "onetime")
        reply = await self._calls.change(path, repeat=Repeat.HARMLESS)
        return reply.decoded(OneTimeTokenAnswer).one_time_token

    async def exchange_one_time_token(self, secret: str) -> Token:
        """Exchange a one-time secret for the token it stands for; the client needs no token."""
        path = path_of("acl", "token", "onetime", "exchange")
        body = {"OneTimeSecretID": secret}
        reply = await self._calls.change(path, body, repeat=Repeat.NEVER)
        return reply.decoded(_Exchanged).token

    # Roles

    def roles(self, query: Query = NOW, *, prefix: str = "") -> Reading[Roles]:
        """List the roles visible to this token."""
        path = path_of("acl", "roles")
        return self._calls.read(path, Roles, query, nonempty_strings(prefix=prefix))

    def role(self, role_id: str, query: Query = NOW) -> Reading[ACLRole]:
        """Read one role, by its id."""
        return self._calls.read(path_of("acl", "role", role_id), ACLRole, query)

    def role_named(self, name: str, query: Query = NOW) -> Reading[ACLRole]:
        """Read one role, by its name."""
        return self._calls.read(path_of("acl", "role", "name", name), ACLRole, query)

    async def create_role(
        self, spec: RoleSpec, *, idempotency_key: str = ""
    ) -> ACLRole:
        """Create a role."""
        path = path_of("acl", "role")
        return await self._calls.write(path, spec, ACLRole, idempotency_key)

    async def update_role(
        self, spec: RoleSpec, *, idempotency_key: str = ""
    ) -> ACLRole:
        """Update the role named by `spec.id`.

        The name, description and policies are all replaced by those of `spec`.
        """
        path = path_of("acl", "role", spec.id)
        return await self._calls.write(path, spec, ACLRole, idempotency_key)

    async def delete_role(self, role_id: str, *, idempotency_key: str = "") -> None:
        """Delete a role; tokens keep a dangling link to it.

        An unknown `role_id` raises `ResponseError`.
        """
        await self._delete("role", role_id, idempotency_key)

    async def _delete(self, noun: str, name: str, key: str) -> None:
        await self._calls.change(path_of("acl", noun, name), method="DELETE", key=key)
