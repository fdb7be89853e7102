"""Validates policies, tokens and roles, computes token expiry, and builds their API answers."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from heapq import nsmallest
from typing import Any, Final, NamedTuple, override

import msgspec
from msgspec.structs import replace

from nodestate.acl.permissions import role_links
from nodestate.acl.policies import Capability, Policy, Rule, parse_policy
from nodestate.errors import RequestError
from nodestate.formats.secret import Secret
from nodestate.fsm.state import State
from nodestate.model.acl import (
    ALL_JOBS,
    CLIENT,
    MANAGEMENT,
    ACLPolicy,
    ACLRole,
    ACLToken,
    JobACL,
    RoleLink,
)
from nodestate.model.decoding import list_at
from nodestate.model.node import Record
from nodestate.model.text import (
    NO_TIME,
    Timestamp,
    excerpt,
    fault_list,
    format_duration,
)

# Validation, before a write is proposed

NAME_CHARACTERS_MAX: Final = 256
DESCRIPTION_CHARACTERS_MAX: Final = 256
KEY_CHARACTERS_MAX: Final = 128
"""Longest name of a policy or role."""
LINKS_MAX: Final = 256
"""The maximum length of a token's or role's list of policies, and of a token's list of roles."""
_KEY_LETTERS: Final = frozenset(
    "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-"
)
DOUBTS_SHOWN_MAX: Final = 10
NO_JOB: Final = (
    "JobACL names no job, so every task of the namespace has the policy: "
    'set JobID to a job, or to "*" for all'
)
ONE_JOB: Final = 'its JobACL is for the one job "*": apply it again to give it to every job of the namespace'
LEADING_SLASH: Final = "variable path {} begins with '/', as no variable's path does"


def check_policy(policy: ACLPolicy, stored: ACLPolicy | None = None) -> list[str]:
    """Raise `RequestError` if the policy is invalid; otherwise return warnings about it.

    `stored` is the policy that it replaces, which an older release or Nomad may have accepted. Its
    `JobACL` without a job may be sent back unchanged.
    """
    problems: list[str] = []
    parsed = Policy()
    if not is_key(policy.name):
        problems.append(invalid_name(policy.name))
    try:
        if _is_unicode(policy.rules):
            parsed = parse_policy(policy.rules, is_new=True)
        else:
            problems.append("failed to parse rules: they are not valid Unicode")
    except RequestError as error:
        problems.append(f"failed to parse rules: {error}")
    problems += _description_problems(policy.description)
    if policy.job_acl is not None:
        problems += _scope_problems(policy.job_acl)
    if policy.lacks_job and (stored is None or stored.job_acl != policy.job_acl):
        problems.append(NO_JOB)
    # If such a rule is meant to narrow another, the policy grants more than it says.
    problems += _paths_with_slash(parsed)[:DOUBTS_SHOWN_MAX]
    _raise("policy", problems)
    return doubts_about(policy, parsed)


def doubts_about(policy: ACLPolicy, parsed: Policy) -> list[str]:
    """Return a warning, in one line of ASCII, for each way in which a policy is misleading."""
    doubts = _paths_with_slash(parsed)
    scope = policy.job_acl
    if scope and scope.job_id == ALL_JOBS and not policy.is_for_all_jobs:
        return [ONE_JOB, *doubts]
    return [NO_JOB, *doubts] if policy.lacks_job else doubts


def _paths_with_slash(parsed: Policy) -> list[str]:
    paths = (path.label for rule in parsed.namespaces for path in rule.variables)
    return [
        LEADING_SLASH.format(excerpt(path, KEY_CHARACTERS_MAX))
        for path in dict.fromkeys(paths)
        if path.startswith("/")
    ]


def _scope_problems(scope: JobACL) -> Iterator[str]:
    if scope.job_id and not scope.namespace:
        yield "namespace must be set to set job ID"
    if scope.group and not scope.job_id:
        yield "job ID must be set to set group"
    if scope.task and not scope.group:
        yield "group must be set to set task"
    names = msgspec.structs.astuple(scope)
    if any(len(name) > NAME_CHARACTERS_MAX or not _is_unicode(name) for name in names):
        yield (
            f"a name in JobACL has more than {NAME_CHARACTERS_MAX} characters "
            "or is not valid Unicode"
        )


def check_token(token: ACLToken, *expiry_problems: str) -> None:
    """Raise `RequestError` if the token is invalid or has `expiry_problems`."""
    problems: list[str] = []
    if len(token.name) > NAME_CHARACTERS_MAX:
        problems.append("token name too long")
    if not _is_unicode(token.name):
        problems.append("token name is not valid Unicode")
    policies, roles = token.policies or (), token.roles or ()
    if token.type == CLIENT:
        if not policies and not roles:
            problems.append("client token missing policies")
    elif token.type == MANAGEMENT:
        if policies or roles:
            linked = "policies or roles" if roles else "policies"
            problems.append(f"management token cannot be associated with {linked}")
    else:
        problems.append("token type must be client or management")
    problems += _link_problems("policies", policies)
    problems += _link_problems("roles", [link.id or link.name for link in roles])
    _raise("token", [*problems, *expiry_problems])


def check_role(role: ACLRole) -> None:
    """Raise `RequestError` if the role is invalid."""
    problems: list[str] = []
    if not is_key(role.name):
        problems.append(invalid_name(role.name))
    problems += _description_problems(role.description)
    if not role.policies:
        problems.append("at least one policy should be specified")
    problems += _link_problems("policies", [link.name for link in role.policies])
    _raise("role", problems)


def check_link_count(noun: str, key: str, body: object) -> None:
    """Raise `RequestError` if the JSON of a token or role has too many links under `key`."""
    links = list_at(body, key)
    if len(links) > LINKS_MAX:
        _raise(noun, _link_problems(key, links))


def is_key(name: str) -> bool:
    """Say whether this is a valid name for a policy or role."""
    return 0 < len(name) <= KEY_CHARACTERS_MAX and _KEY_LETTERS.issuperset(name)


def invalid_name(name: str) -> str:
    shown = name[:KEY_CHARACTERS_MAX].encode("utf-8", "backslashreplace").decode()
    return f"invalid name '{shown}'"


def _raise(noun: str, problems: Sequence[str]) -> None:
    if problems:
        raise RequestError(f"{noun} 0 invalid: {fault_list(problems)}")


def _description_problems(description: str) -> list[str]:
    if len(description) > DESCRIPTION_CHARACTERS_MAX:
        return [f"description longer than {DESCRIPTION_CHARACTERS_MAX}"]
    return [] if _is_unicode(description) else ["description is not valid Unicode"]


def _link_problems(noun: str, names: Sequence[str]) -> list[str]:
    """Return the problems with a list of linked policies or roles.

    Only their number and the form of their names are checked: a link may name a policy or role that
    does not exist yet.
    """
    if len(names) > LINKS_MAX:
        return [f"{len(names)} {noun}, at most {LINKS_MAX} are allowed"]
    if any(len(name) > KEY_CHARACTERS_MAX or not _is_unicode(name) for name in names):
        return [
            f"a name among the {noun} has more than {KEY_CHARACTERS_MAX} characters "
            "or is not valid Unicode"
        ]
    return []


def _is_unicode(text: str) -> bool:
    return text.isascii() or not any("\ud800" <= one <= "\udfff" for one in text)


# Token expiry

MINUTE_NS: Final = 60 * 1_000_000_000
EXPIRY_NS_MIN: Final = MINUTE_NS
EXPIRY_NS_MAX: Final = 24 * 60 * MINUTE_NS
"""Nomad's default bounds for a token's lifetime."""
EXPIRED_PER_ENTRY_MAX: Final = 500
"""The maximum number of expired tokens that one log entry removes."""


class Expiry(NamedTuple):
    """A new token's expiration time and TTL, or why they are invalid."""

    time: Timestamp = NO_TIME
    ttl: str = ""
    problems: tuple[str, ...] = ()


def plan_expiry(
    ttl_ns: int,
    time: Timestamp,
    now_ns: int,
    *,
    least_ns: int = EXPIRY_NS_MIN,
    most_ns: int = EXPIRY_NS_MAX,
) -> Expiry:
    """Compute a new token's expiry; a TTL takes precedence over `time`."""
    if ttl_ns < 0:
        shown = f"-{format_duration(-ttl_ns)}"
        return Expiry(
            problems=(f"token expiration TTL '{shown}' should not be negative",)
        )
    if ttl_ns == 0 and time.ns == 0:
        return Expiry()
    ends_ns = now_ns + ttl_ns if ttl_ns else time.ns
    distance_ns = ends_ns - now_ns
    if distance_ns < least_ns:
        return Expiry(problems=(_out_of_bounds("less", least_ns, distance_ns),))
    if distance_ns > most_ns:
        return Expiry(problems=(_out_of_bounds("more", most_ns, distance_ns),))
    return Expiry(Timestamp(ends_ns), format_duration(ttl_ns) if ttl_ns else "")


def _out_of_bounds(word: str, bound_ns: int, distance_ns: int) -> str:
    sign = "-" if distance_ns < 0 else ""
    return (
        f"expiration time cannot be {word} than {format_duration(bound_ns)} in the future "
        f"(was {sign}{format_duration(abs(distance_ns))})"
    )


def expired_accessors(
    state: State, now_ns: int, limit: int = EXPIRED_PER_ENTRY_MAX
) -> tuple[str, ...]:
    """Return the lowest accessor ids of expired tokens and one-time tokens, up to `limit`."""
    expired = {id_ for id_, one in state.acl_tokens.items() if one.is_expired(now_ns)}
    expired |= {
        id_ for id_, one in state.one_time_tokens.items() if one.is_expired(now_ns)
    }
    return tuple(nsmallest(limit, expired))


# The API's answers. Lists have no secrets and no rules. Only `TokenAnswer` has a secret, which its
# repr hides.


class TokenStub(Record, frozen=True, kw_only=True):
    """A token in a list."""

    accessor_id: str
    name: str
    type: str
    policies: tuple[str, ...] | None
    roles: tuple[RoleLink, ...] | None
    is_global: bool = msgspec.field(name="Global")
    hash: bytes
    create_time: Timestamp
    expiration_time: Timestamp
    create_index: int
    modify_index: int


class TokenAnswer(TokenStub, frozen=True, kw_only=True):
    """A token with its secret."""

    secret_id: str
    expiration_ttl: str

    @override
    def __repr__(self) -> str:
        return f"TokenAnswer(accessor_id={self.accessor_id!r})"


class PolicyStub(Record, frozen=True, kw_only=True):
    """A policy in a list."""

    name: str
    description: str
    hash: bytes
    create_index: int
    modify_index: int


class ShownRule(Record, frozen=True, kw_only=True):
    """A labelled block of a policy; `capabilities` includes those that `policy` grants."""

    name: str
    policy: str
    capabilities: tuple[Capability, ...] | None


class ShownPath(Record, frozen=True, kw_only=True):
    """The capabilities for the variables below a path."""

    path_spec: str
    capabilities: tuple[Capability, ...] | None


class ShownVariables(Record, frozen=True, kw_only=True):
    """The block of a namespace that is about variables."""

    paths: tuple[ShownPath, ...]


class ShownNamespace(ShownRule, frozen=True, kw_only=True):
    """The block of a namespace."""

    variables: ShownVariables | None


class ShownLevel(Record, frozen=True, kw_only=True):
    """A policy's block without a label, such as `node` or `agent`."""

    policy: str


class ShownRules(Record, frozen=True, kw_only=True):
    """A policy's parsed rules."""

    namespaces: tuple[ShownNamespace, ...] | None
    node_pools: tuple[ShownRule, ...] | None
    host_volumes: tuple[ShownRule, ...] | None
    agent: ShownLevel | None
    node: ShownLevel | None
    operator: ShownLevel | None
    quota: ShownLevel | None
    plugin: ShownLevel | None
    raw: str


class PolicyAnswer(ACLPolicy, frozen=True, kw_only=True):
    """A policy with its rules; `RulesJSON` is null if they no longer parse."""

    rules_json: ShownRules | None = msgspec.field(name="RulesJSON")


def with_current_roles(token: ACLToken, roles: Mapping[str, ACLRole]) -> ACLToken:
    """Return a token as the API shows it: without deleted roles, and with current role names."""
    return replace(token, roles=role_links(roles, token))


def token_stub(token: ACLToken) -> TokenStub:
    """Return a token's entry for a list. Pass the token through `with_current_roles` first."""
    return TokenStub(**_shown_token(token))


def token_answer(state: State, token: ACLToken) -> TokenAnswer:
    """Return a token with its secret, which is empty if no server has it."""
    secret = state.acl_secrets.get(token.accessor_id, Secret(""))
    return TokenAnswer(
        **_shown_token(with_current_roles(token, state.acl_roles)),
        secret_id=secret.reveal(),
        expiration_ttl=token.expiration_ttl,
    )


def _shown_token(token: ACLToken) -> dict[str, Any]:
    fields = {name: getattr(token, name) for name in TokenStub.__struct_fields__}
    return fields | {"roles": token.roles or None}


def policy_stub(policy: ACLPolicy) -> PolicyStub:
    return PolicyStub(
        name=policy.name,
        description=policy.description,
        hash=policy.hash,
        create_index=policy.create_index,
        modify_index=policy.modify_index,
    )


def policy_answer(policy: ACLPolicy) -> PolicyAnswer:
    """Return a policy with its rules, both as text and parsed."""
    try:
        shown = _shown_rules(parse_policy(policy.rules), policy.rules)
    except RequestError:
        shown = None
    fields = {name: getattr(policy, name) for name in ACLPolicy.__struct_fields__}
    return PolicyAnswer(**fields, rules_json=shown)


def _shown_rules(policy: Policy, raw: str) -> ShownRules:
    return ShownRules(
        namespaces=tuple(map(_namespace, policy.namespaces)) or None,
        node_pools=_shown(policy.node_pools),
        host_volumes=_shown(policy.host_volumes),
        agent=_level(policy.agent),
        node=_level(policy.node),
        operator=_level(policy.operator),
        quota=_level(policy.quota),
        plugin=_level(policy.plugin),
        raw=raw,
    )


def _namespace(rule: Rule) -> ShownNamespace:
    paths = tuple(
        ShownPath(path_spec=path.label, capabilities=path.capabilities or None)
        for path in rule.variables
    )
    return ShownNamespace(
        name=rule.label,
        policy=rule.policy,
        capabilities=rule.capabilities or None,
        variables=ShownVariables(paths=paths) if paths else None,
    )


def _shown(rules: Iterable[Rule]) -> tuple[ShownRule, ...] | None:
    shown = tuple(
        ShownRule(
            name=rule.label,
            policy=rule.policy,
            capabilities=rule.capabilities or None,
        )
        for rule in rules
    )
    return shown or None


def _level(policy: str | None) -> ShownLevel | None:
    return None if policy is None else ShownLevel(policy=policy)
