"""The `acl` commands, which manage policies, roles and tokens."""

import argparse
from collections.abc import Collection
from http import HTTPStatus
from typing import Annotated, Final

from msgspec.structs import astuple

from nodestate.cli.flags import Flag, duration, free_text, repeated, switch
from nodestate.cli.session import CommandError, Session, command, error_prefix
from nodestate.cli.terminal import NONE, columns, go_time, pairs, yes_no
from nodestate.client import Client, Query
from nodestate.client.acl import RoleSpec, Token, TokenSpec
from nodestate.errors import ResponseError
from nodestate.model.acl import CLIENT, ACLRole, JobACL, PolicyLink, RoleLink
from nodestate.model.job import DEFAULT_NAMESPACE

# Output, in Nomad's format.

_MANAGEMENT: Final = "management"


def show_token(session: Session, token: Token) -> None:
    """Print a token, including its secret."""
    console = session.console
    if session.wrote_json(token):
        return
    end_ns = token.expiration_time.ns
    rows = [
        ("Accessor ID", token.accessor_id),
        ("Secret ID", token.secret_id),
        ("Name", token.name),
        ("Type", token.type),
        ("Global", yes_no(token.is_global)),
        ("Create Time", go_time(token.create_time.ns)),
        ("Expiry Time", go_time(end_ns) if end_ns else NONE),
        ("Create Index", str(token.create_index)),
        ("Modify Index", str(token.modify_index)),
    ]
    if token.type == _MANAGEMENT:
        console.output(pairs([*rows, ("Policies", "n/a"), ("Roles", "n/a")]))
        return
    policies = " ".join(token.policies or ())
    console.output(pairs([*rows, ("Policies", f"[{policies}]")]))
    links = [["ID", "Name"], *([link.id, link.name] for link in token.roles or ())]
    console.output(f"\nRoles\n{columns(links) if token.roles else NONE}")


def printable(text: str) -> str:
    """Replace control characters, so that a policy cannot send terminal escapes."""
    return "".join(
        letter if letter.isprintable() or letter in "\n\t" else "\ufffd"
        for letter in text
    )


def show_role(session: Session, role: ACLRole) -> None:
    if session.wrote_json(role):
        return
    rows = [
        ("ID", role.id),
        ("Name", role.name),
        ("Description", role.description),
        ("Policies", _policies_of(role)),
        ("Create Index", str(role.create_index)),
        ("Modify Index", str(role.modify_index)),
    ]
    session.console.output(pairs(rows))


def _policies_of(role: ACLRole) -> str:
    return ",".join(link.name for link in role.policies)


# `acl bootstrap` and `acl token`: create, info, self, list, update, delete.


_AccessorId = Annotated[str, "<accessor id>"]


def _token_flags(*, default_type: str) -> list[Flag]:
    return [
        Flag("name", "<name>", "a descriptive name", default="", may_be_empty=True),
        Flag("type", "<client|management>", "the token's type", default=default_type),
        repeated("policy", "name of a policy; may be given many times"),
        repeated("role-id", "id of a role; may be given many times"),
        repeated("role-name", "name of a role; may be given many times"),
    ]


@command(
    "acl bootstrap",
    does="write",
    template=True,
    error_prefix="Error bootstrapping",
    takes="at most one argument: <path>",
)
async def _bootstrap(session: Session, client: Client, path: str | None = None) -> None:
    """Create the first management token.

    The secret is generated, or read from a file (- for standard input).
    """
    with error_prefix("Error reading bootstrap token"):
        secret = "" if path is None else session.read_text(path).strip()
    token = await client.acl.bootstrap(secret)
    try:
        show_token(session, token)
    except CommandError:  # the template failed, and the secret cannot be read again
        session.args.template = None
        show_token(session, token)
        raise


@command(
    "acl token create",
    "-name ops -policy node-admin -ttl 8h",
    does="write",
    template=True,
    flags=[
        *_token_flags(default_type=CLIENT),
        switch("global", "mark it as global"),
        duration("ttl", "its lifetime, such as 8h", default=""),
    ],
    error_prefix="Error creating token",
)
async def _create_token(session: Session, client: Client) -> None:
    """Create a token."""
    args = session.args
    await _require_policies(client, args.policy)
    spec = TokenSpec(
        name=args.name,
        type=args.type,
        policies=args.policy,
        roles=_roles(args),
        is_global=getattr(args, "global"),
        expiration_ttl=args.ttl,
    )
    token = await client.acl.create_token(spec, idempotency_key=session.ids.new_id())
    show_token(session, token)


async def _require_policies(client: Client, names: Collection[str]) -> None:
    """Refuse a policy that does not exist: a misspelt one would not deny what it is meant to.

    The servers take such a token, as Nomad's do, since tools may write the policy afterwards.
    """
    for name in sorted(names):
        try:
            await client.acl.policy(name)
        except ResponseError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            raise CommandError(
                f'There is no policy "{name}"',
                hint="'nodestate acl policy apply' creates one",
            ) from None


def _roles(args: argparse.Namespace) -> list[RoleLink]:
    return [
        *(RoleLink(id=id_) for id_ in args.role_id),
        *(RoleLink(name=name) for name in args.role_name),
    ]


@command(
    "acl token info",
    "3f1c7a52-09be-4c61-a1d3-5b8e2f6d9c04",
    does="read",
    json=True,
    error_prefix="Error fetching token",
)
async def _show_token(
    session: Session, client: Client, accessor_id: _AccessorId
) -> None:
    """Show a token, including its secret."""
    show_token(session, await client.acl.token(accessor_id))


@command(
    "acl token self",
    does="read",
    asks="server",
    json=True,
    error_prefix="Error fetching self token",
)
async def _self(session: Session, client: Client) -> None:
    """Show the token that you use."""
    show_token(session, await client.acl.own_token())


@command(
    "acl token list",
    does="read",
    template=True,
    error_prefix="Error listing tokens",
    lists="acl",
)
async def _list_tokens(session: Session, client: Client) -> None:
    """List the tokens, without their secrets."""
    read = await client.acl.tokens().answer()
    if session.wrote_json(read) or not read.value:
        return
    now_ns = session.clock.now_ns()
    rows = [["Name", "Type", "Global", "Accessor ID", "Expired"]]
    rows += [
        [
            token.name,
            token.type,
            yes_no(token.is_global),
            token.accessor_id,
            yes_no(token.is_expired(now_ns)),
        ]
        for token in read.value
    ]
    session.console.output(columns(rows))


@command(
    "acl token update",
    "-policy reader 3f1c7a52-09be-4c61-a1d3-5b8e2f6d9c04",
    does="write",
    json=True,
    flags=_token_flags(default_type=""),
    error_prefix="Error updating token",
)
async def _update_token(
    session: Session, client: Client, accessor_id: _AccessorId
) -> None:
    """Update the given fields of a token."""
    args = session.args
    with error_prefix("Error fetching token"):
        known = await client.acl.token(accessor_id)
    await _require_policies(client, {*args.policy} - {*(known.policies or ())})
    spec = TokenSpec(
        accessor_id=known.accessor_id,
        name=args.name or known.name,
        type=args.type or known.type,
        policies=args.policy or known.policies or (),
        roles=_roles(args) or known.roles or (),
        is_global=known.is_global,
    )
    show_token(session, await client.acl.update_token(spec))


@command(
    "acl token delete",
    "3f1c7a52-09be-4c61-a1d3-5b8e2f6d9c04",
    does="destroy",
    error_prefix="Error deleting token",
)
async def _delete_token(
    session: Session, client: Client, accessor_id: _AccessorId
) -> None:
    """Delete a token; it is refused at once."""
    await client.acl.delete_token(accessor_id)
    session.console.output(f"Token {accessor_id} successfully deleted")


# `acl policy`: apply, list, info, delete.


@command(
    "acl policy apply",
    "-description 'May read nodes' reader reader.hcl",
    does="write",
    flags=[
        free_text("description", "what the policy is for", default=""),
        Flag(
            "job",
            "<id>",
            "give the policy to this job's tasks; * for all of the namespace",
            default="",
        ),
        Flag("group", "<name>", "only to this group of the job", default=""),
        Flag("task", "<name>", "only to this task of the group", default=""),
    ],
    error_prefix="Error writing ACL policy",
    takes="two arguments: <name> and <path>",
)
async def _apply(session: Session, client: Client, name: str, path: str) -> None:
    """Create or replace a policy from a file.

    The file is HCL or JSON; - reads standard input.
    """
    with error_prefix("Failed to read file"):
        rules = session.read_text(path)
    args, job_acl = session.args, None
    if args.job or args.group or args.task:
        job_acl = JobACL(
            namespace=session.setting("namespace", "NAMESPACE") or DEFAULT_NAMESPACE,
            job_id=args.job,
            group=args.group,
            task=args.task,
        )
    await client.acl.put_policy(
        name, rules, description=args.description, job_acl=job_acl
    )
    session.console.output(f'Successfully wrote "{name}" ACL policy!')


@command(
    "acl policy list",
    does="read",
    template=True,
    error_prefix="Error listing ACL policies",
    lists="acl policy",
)
async def _list_policies(session: Session, client: Client) -> None:
    """List the policies that your token may see."""
    read = await client.acl.policies().answer()
    if session.wrote_json(read):
        return
    rows = [["Name", "Description"]]
    rows += [[policy.name, policy.description] for policy in read.value]
    session.console.output(columns(rows) if read.value else "No policies found")


@command(
    "acl policy info",
    "reader",
    does="read",
    json=True,
    error_prefix="Error fetching info on ACL policy",
)
async def _show_policy(session: Session, client: Client, name: str) -> None:
    """Show a policy and its rules."""
    read = await client.acl.policy(name).answer()
    if session.wrote_json(read):
        return
    console, policy = session.console, read.value
    rows = [
        ("Name", policy.name),
        ("Description", policy.description),
        ("CreateIndex", str(policy.create_index)),
        ("ModifyIndex", str(policy.modify_index)),
    ]
    console.output(pairs(rows))
    if (scope := policy.job_acl) is not None:
        console.heading("Associated Workload")
        names = ("Namespace", "JobID", "Group", "Task")
        console.output(pairs([*zip(names, astuple(scope), strict=True)]))
    console.heading("Rules")
    console.output(f"\n{printable(policy.rules)}")


@command(
    "acl policy delete",
    "reader",
    does="destroy",
    error_prefix="Error deleting ACL policy",
)
async def _delete_policy(session: Session, client: Client, name: str) -> None:
    """Delete a policy; tokens lose its rights at once."""
    # Deleting a missing policy is no error to the servers, but reading it is.
    await client.acl.policy(name, Query(consistent=True))
    await client.acl.delete_policy(name)
    session.console.output(f"Successfully deleted {name} policy!")


# `acl role`: create, list, info, update, delete.

_RoleId = Annotated[str, "<role id>"]

NO_NAME: Final = "ACL role name must be specified using the -name flag"
NO_POLICY: Final = "At least one policy name must be specified using the -policy flag"
NO_FLAG: Final = "Please provide at least one flag to update the ACL role"


_ROLE_FLAGS: Final = [
    Flag("name", "<name>", "the name that tokens link to", default=""),
    free_text("description", "what the role is for", default=""),
    repeated("policy", "name of a policy; may be given many times"),
]


@command(
    "acl role create",
    "-name ops -policy node-admin -policy reader",
    does="write",
    template=True,
    flags=_ROLE_FLAGS,
    error_prefix="Error creating ACL role",
)
async def _create_role(session: Session, client: Client) -> None:
    """Create a role: a named set of policies that tokens link to."""
    args = session.args
    if not args.name:
        raise session.refuse(NO_NAME)
    if not args.policy:
        raise session.refuse(NO_POLICY)
    spec = RoleSpec(
        name=args.name, description=args.description, policies=_links(args.policy)
    )
    role = await client.acl.create_role(spec, idempotency_key=session.ids.new_id())
    show_role(session, role)


def _links(names: list[str]) -> list[PolicyLink]:
    return [PolicyLink(name=name) for name in dict.fromkeys(names)]


@command(
    "acl role list",
    does="read",
    template=True,
    error_prefix="Error listing ACL roles",
    lists="acl role",
)
async def _list_roles(session: Session, client: Client) -> None:
    """List the roles that your token may see."""
    read = await client.acl.roles().answer()
    if session.wrote_json(read):
        return
    rows = [["ID", "Name", "Description", "Policies"]]
    rows += [
        [one.id, one.name, one.description, _policies_of(one)] for one in read.value
    ]
    session.console.output(columns(rows) if read.value else "No ACL roles found")


@command(
    "acl role info",
    "-by-name ops",
    does="read",
    template=True,
    flags=[switch("by-name", "look the role up by name")],
    error_prefix="Error reading ACL role",
)
async def _show_role(session: Session, client: Client, role_id: _RoleId) -> None:
    """Show a role."""
    if session.args.by_name:
        role = await client.acl.role_named(role_id)
    else:
        role = await client.acl.role(role_id)
    show_role(session, role)


@command(
    "acl role update",
    "-policy reader 3f1c7a52-09be-4c61-a1d3-5b8e2f6d9c04",
    does="write",
    template=True,
    flags=[
        *_ROLE_FLAGS,
        switch("no-merge", "replace the role instead of adding policies to it"),
    ],
    error_prefix="Error updating ACL role",
)
async def _update_role(session: Session, client: Client, role_id: _RoleId) -> None:
    """Update a role; the given policies are added to the role."""
    args = session.args
    if not (args.name or args.description or args.policy):
        raise session.refuse(NO_FLAG)
    if args.no_merge and not args.name:
        raise session.refuse(NO_NAME)
    if args.no_merge and not args.policy:
        raise session.refuse(NO_POLICY)
    spec = RoleSpec(
        id=role_id,
        name=args.name,
        description=args.description,
        policies=_links(args.policy),
    )
    if not args.no_merge:
        with error_prefix("Error reading ACL role"):
            known = await client.acl.role(role_id)
        spec = RoleSpec(
            id=known.id,
            name=args.name or known.name,
            description=args.description or known.description,
            policies=_links([*(one.name for one in known.policies), *args.policy]),
        )
    show_role(session, await client.acl.update_role(spec))


@command(
    "acl role delete",
    "3f1c7a52-09be-4c61-a1d3-5b8e2f6d9c04",
    does="destroy",
    error_prefix="Error deleting ACL role",
)
async def _delete_role(session: Session, client: Client, role_id: _RoleId) -> None:
    """Delete a role; tokens lose its rights at once."""
    await client.acl.delete_role(role_id)
    session.console.output(f"ACL role {role_id} successfully deleted")
