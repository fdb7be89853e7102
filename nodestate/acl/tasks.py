"""The token of a task, which Nomad calls its workload identity.

A token names an allocation and a task, and is signed with the digest of the SecretID of the
allocation's node. So nothing is stored for it, every server can verify it, and only the agent
that is sent the token anyway could forge it.

A task that was taken over from Nomad keeps the JWT that Nomad signed: its templates hold that
token, and Nomad accepts no other if the cluster goes back. The JWT is valid if it is the very
text that was imported with the allocation, so Nomad's key is not needed.
"""

import hmac
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import Final, NamedTuple

import msgspec

from nodestate.fsm.state import State
from nodestate.model.acl import JobACL
from nodestate.model.allocation import Allocation
from nodestate.model.job import Job

_FORMAT: Final = "task1"
"""The first of a token's four parts; then the allocation's id, the task and the signature."""
_JWT_START: Final = "eyJ"
"""The base64 of `{"`, with which the header of a JWT begins."""


class _JwtPayload(msgspec.Struct):
    nomad_allocation_id: str
    nomad_task: str


_JWT_PAYLOAD: Final = msgspec.json.Decoder(_JwtPayload)


class Claims(NamedTuple):
    """The task that a token stands for. `job_id` is the parent's for a child job."""

    namespace: str
    job_id: str
    group: str
    task: str
    allocation_id: str

    def fits(self, scope: JobACL) -> bool:
        """Say whether a policy with this `JobACL` applies to the task."""
        return (
            scope.namespace == self.namespace
            and scope.job_id in {"", self.job_id}
            and scope.group in {"", self.group}
            and scope.task in {"", self.task}
        )

    def variable_paths(self) -> tuple[str, ...]:
        """Return the paths in its namespace that the task may read without a policy."""
        parts = ("nomad/jobs", self.job_id, self.group, self.task)
        return tuple("/".join(parts[:count]) for count in range(1, len(parts) + 1))


def is_task_token(secret: str) -> bool:
    """Say whether the text has the form of a task's token, valid or not."""
    return secret.startswith((f"{_FORMAT}.", _JWT_START))


def task_tokens(node_digest: bytes, allocation: Allocation, job: Job) -> dict[str, str]:
    """Return the token of each task of an allocation, for its own agent only."""
    group = job.group(allocation.task_group)
    tasks = group.tasks if group else ()
    return {one.name: _token(node_digest, allocation.id, one.name) for one in tasks}


def claims_of(state: State, secret: str) -> Claims | None:
    """Verify a token; `None` if it is none, or its allocation is terminal or gone."""
    named = _signed_task(state, secret)
    if named is None:
        return None
    allocation, task = named
    job = state.job_of(allocation)
    group = job.group(allocation.task_group) if job else None
    if job is None or group is None or allocation.is_terminal:
        return None
    if all(one.name != task for one in group.tasks):
        return None
    return Claims(*(job.parent_key or job.key), group.name, task, allocation.id)


def is_of_unended_task(state: State, secret: str) -> bool:
    """Say whether a token's allocation still runs, even if it has been told to stop."""
    named = _signed_task(state, secret)
    return named is not None and not named[0].is_client_terminal


def _signed_task(state: State, secret: str) -> tuple[Allocation, str] | None:
    """Return the allocation and task that a token is signed for."""
    if not secret.isascii():
        return None
    if secret.startswith(_JWT_START):
        return _imported_task(state, secret)
    try:
        _, allocation_id, encoded_task, _ = secret.split(".")
        task = urlsafe_b64decode(encoded_task + "==").decode()
    except ValueError:
        return None
    allocation = state.allocations.get(allocation_id)
    node_digest = state.node_secrets.get(allocation.node_key) if allocation else None
    if allocation is None or not node_digest:
        return None
    is_signed = hmac.compare_digest(secret, _token(node_digest, allocation_id, task))
    return (allocation, task) if is_signed else None


def _imported_task(state: State, secret: str) -> tuple[Allocation, str] | None:
    try:
        _, payload, _ = secret.split(".")
        named = _JWT_PAYLOAD.decode(urlsafe_b64decode(payload + "=="))
    except (ValueError, RecursionError, msgspec.MsgspecError):
        return None
    allocation_id, task = named.nomad_allocation_id, named.nomad_task
    known = state.nomad_task_tokens.get(allocation_id, {}).get(task)
    if known is None or not hmac.compare_digest(
        secret.encode(), known.reveal().encode()
    ):
        return None
    return state.allocations[allocation_id], task


def _token(node_digest: bytes, allocation_id: str, task: str) -> str:
    signed = f"{_FORMAT}.{allocation_id}.{_base64(task.encode())}"
    return f"{signed}.{_base64(hmac.digest(node_digest, signed.encode(), 'sha256'))}"


def _base64(content: bytes) -> str:
    return urlsafe_b64encode(content).rstrip(b"=").decode()
