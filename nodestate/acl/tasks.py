"""Signs and verifies the token of a task, which Nomad calls its workload identity.

A token names an allocation and a task, and is signed with a key in the replicated state. So nothing
is stored per token, and every server can verify it. Tokens are sent only to nodes that have joined
as agents (`fsm.admissions`).

State version 5 signed with only the digest of the node's SecretID. An allocation from that time
keeps such tokens, but they are valid only once its node has proved that an agent runs it.

A task that was taken over from Nomad keeps the JWT that Nomad signed: its templates hold that
token, and Nomad accepts no other if the cluster goes back to Nomad. The JWT is valid if it is
exactly the text that was imported with the allocation, so Nomad's key is not needed.
"""

import hmac
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec

from nodestate.acl.job_paths import owner_of, paths_of_others, paths_of_task
from nodestate.formats.secret import Secret
from nodestate.fsm.admissions import TASK_KEY, admission_of, is_trusted
from nodestate.fsm.state import State
from nodestate.model.acl import ACLPolicy
from nodestate.model.allocation import Allocation
from nodestate.model.versions import ADMISSIONS_VERSION

_OLD_FORM: Final = "task1"
"""The first part of a token of state version 5. A token has four parts: its form, the allocation's
id, the task and the signature."""
_JWT_START: Final = "eyJ"
"""The base64 of `{"`, with which the header of a JWT begins."""


class _JwtPayload(msgspec.Struct):
    nomad_allocation_id: str
    nomad_task: str


_JWT_PAYLOAD: Final = msgspec.json.Decoder(_JwtPayload)


class Claims(NamedTuple):
    """Identifies the task that a verified token stands for.

    For a periodic or dispatched child job, `job_id` is the id of the job that was submitted.
    `closed_paths` are paths of variables that would be the task's own, but belong to another job.
    """

    namespace: str
    job_id: str
    group: str
    task: str
    allocation_id: str
    closed_paths: frozenset[str] = frozenset()

    def fits(self, policy: ACLPolicy) -> bool:
        """Say whether a policy's `JobACL` applies the policy to this task."""
        scope = policy.job_acl
        return (
            scope is not None
            and scope.namespace == self.namespace
            and (policy.is_for_all_jobs is True or scope.job_id in {"", self.job_id})
            and scope.group in {"", self.group}
            and scope.task in {"", self.task}
        )

    def variable_paths(self) -> tuple[str, ...]:
        """Return the variable paths in its namespace that the task may read without a policy."""
        paths = paths_of_task(self.job_id, self.group, self.task)
        return tuple(one for one in paths if one not in self.closed_paths)


@dataclass(frozen=True, slots=True)
class Signer:
    """Makes the tokens of one allocation's tasks.

    `imported` has the tokens that Nomad signed, by task. Those are returned as they are.
    """

    allocation_id: str
    form: str
    key: bytes = field(repr=False)
    imported: Mapping[str, Secret]

    def token(self, task: str) -> str:
        if task in self.imported:
            return self.imported[task].reveal()
        signed = f"{self.form}.{self.allocation_id}.{_base64(task.encode())}"
        return f"{signed}.{_base64(hmac.digest(self.key, signed.encode(), 'sha256'))}"


def is_task_token(secret: str) -> bool:
    """Say whether the text has the form of a task's token, valid or not."""
    return secret.startswith((f"{TASK_KEY}.", f"{_OLD_FORM}.", _JWT_START))


def signer_of(state: State, allocation: Allocation) -> Signer | None:
    """Return the `Signer` of an allocation's tokens, or `None` if its node may get no tokens."""
    return (
        _signer(state, allocation) if is_trusted(state, allocation.node_key) else None
    )


def claims_of(state: State, secret: str) -> Claims | None:
    """Verify a task's token, and return which task it stands for.

    Returns `None` if the token is invalid, or if its allocation has ended or is gone. A token stays
    valid after its allocation is told to stop: otherwise a poststop task would wait for its
    template for ever.
    """
    named = _signed_task(state, secret)
    if named is None:
        return None
    allocation, task = named
    # A JWT needs no trusted node, because no node can compute a token that Nomad signed.
    if not (is_trusted(state, allocation.node_key) or secret.startswith(_JWT_START)):
        return None
    job = state.job_of(allocation)
    group = job.group(allocation.task_group) if job else None
    if job is None or group is None or all(one.name != task for one in group.tasks):
        return None
    names = owner_of(state, job), group.name, task
    closed = paths_of_others(state, job, paths_of_task(*names))
    return Claims(job.namespace, *names, allocation.id, closed)


def _signer(state: State, allocation: Allocation) -> Signer | None:
    id_, node_key = allocation.id, allocation.node_key
    node_digest = state.node_secrets.get(node_key)
    if not node_digest:
        return None
    imported = state.nomad_task_tokens.get(id_, {})
    is_old = admission_of(state, node_key).has_old_tokens(id_)
    # A server without a leader may read from an old state, which has no key and no admissions.
    if is_old or state.version < ADMISSIONS_VERSION:
        return Signer(id_, _OLD_FORM, node_digest, imported)
    # The key includes the digest of the node's secret, so that a purged node's tokens do not become
    # valid again when its id is registered again.
    key = state.task_keys.get(TASK_KEY)
    return Signer(id_, TASK_KEY, key + node_digest, imported) if key else None


def _signed_task(state: State, secret: str) -> tuple[Allocation, str] | None:
    """Return the allocation and the task that a token is signed for.

    Returns `None` if the signature is wrong, or if the allocation has ended or is gone.
    """
    named = _named_task(secret) if secret.isascii() else None
    allocation = state.allocations.get(named[0]) if named else None
    if named is None or allocation is None or allocation.is_client_terminal:
        return None
    id_, task = named
    if secret.startswith(_JWT_START):
        imported = state.nomad_task_tokens.get(id_, {}).get(task)
        known = imported.reveal() if imported else ""
    else:
        signer = _signer(state, allocation)
        known = signer.token(task) if signer else ""
    is_signed = hmac.compare_digest(secret.encode(), known.encode())
    return (allocation, task) if is_signed else None


def _named_task(secret: str) -> tuple[str, str] | None:
    """Return the allocation id and the task name in a token, without verifying the token."""
    try:
        if secret.startswith(_JWT_START):
            _, payload, _ = secret.split(".")
            named = _JWT_PAYLOAD.decode(urlsafe_b64decode(payload + "=="))
            return named.nomad_allocation_id, named.nomad_task
        _, allocation_id, task, _ = secret.split(".")
        return allocation_id, urlsafe_b64decode(task + "==").decode()
    except ValueError, RecursionError, msgspec.MsgspecError:
        return None


def _base64(content: bytes) -> str:
    return urlsafe_b64encode(content).rstrip(b"=").decode()
