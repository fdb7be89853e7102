"""Evaluations: creating them for changes of nodes and jobs, updating and deleting them."""

import hashlib
from typing import Final

import msgspec
from msgspec.structs import replace

from nodestate.fsm.registry import decides, evolves
from nodestate.fsm.state import State
from nodestate.model.allocation import FAILED, RUNNING, UNKNOWN
from nodestate.model.command import (
    DeleteEvaluations,
    EvaluationChange,
    UpdateEvaluations,
)
from nodestate.model.evaluation import EVAL_CANCELED, EVAL_COMPLETE, Evaluation, Trigger
from nodestate.model.event import (
    AllocationUpdated,
    EvaluationChanged,
    EvaluationCreated,
    EvaluationRemoved,
    EvaluationUpdated,
    Event,
)
from nodestate.model.job import Job, JobKey, JobStatus, JobType
from nodestate.model.node import Node, NodeKey
from nodestate.model.outcome import (
    EVALUATION_IS_OLD,
    EVALUATION_NOT_FOUND,
    RefusalCode,
    Refused,
)
from nodestate.model.versions import TRUE_COUNTS_VERSION

BROKER_IS_ENABLED: Final = (
    "eval broker is enabled; eval broker must be paused to delete evals"
)
JOB_IS_STOPPED: Final = "canceled because the job is stopped"
_NO_NODE: Final = NodeKey("")


class AppliedEntry(msgspec.Struct, frozen=True, gc=False):
    """The log entry being applied: its index, its time, and the seed for new evaluations' ids."""

    entry_index: int
    at_ns: int
    seed: bytes


def decide_node_evaluations(
    state: State,
    key: NodeKey,
    node: Node,
    entry: AppliedEntry,
    *,
    node_modify_index: int,
) -> list[EvaluationCreated]:
    """Return a new evaluation for each job that a change of the node affects, sorted by job.

    Those are the jobs with an unfinished allocation on the node, and the system jobs that are
    not stopped and want the node's pool and datacenter. A job is left out if this entry has
    already stored its evaluation for this node. An external node affects no job.
    """
    if node.external:
        return []
    if not state.system_job_keys and not state.allocations_by_node.count(key):
        return []
    wanted: dict[JobKey, tuple[JobType, int]] = {}
    for allocation in state.allocations_on(key):
        if not allocation.is_finished:
            job_key = JobKey((allocation.namespace, allocation.job_id))
            wanted[job_key] = (allocation.job_type, allocation.job_priority)
    for job in state.system_jobs():
        if job.is_wanted_on(node):
            wanted.setdefault(job.key, (job.type, job.priority))
    ids = {job_key: derived_id(entry.seed, key, job_key) for job_key in wanted}
    return [
        EvaluationCreated(
            Evaluation(
                id=ids[job_key],
                namespace=job_key[0],
                job_id=job_key[1],
                type=kind,
                priority=priority,
                node_id=node.id,
                node_modify_index=node_modify_index,
                create_time=entry.at_ns,
                modify_time=entry.at_ns,
                create_index=entry.entry_index,
                modify_index=entry.entry_index,
            )
        )
        for job_key, (kind, priority) in sorted(wanted.items())
        if not _is_made(state, ids[job_key], entry)
    ]


def _is_made(state: State, id_: str, entry: AppliedEntry) -> bool:
    """Say whether the current entry has already created this evaluation.

    That happens when a batch of commands names the same node twice.
    """
    made = state.evaluations.get(id_)
    return made is not None and made.create_index == entry.entry_index


def derived_id(seed: bytes, key: NodeKey, job_key: JobKey) -> str:
    """Derive a UUID from a seed, a node and a job, so that every server computes the same id."""
    source = "\0".join((key, *job_key)).encode()
    digest = bytearray(hashlib.sha256(seed + source).digest()[:16])
    # Set the version and variant bits of a random UUID (RFC 4122, section 4.4).
    digest[6] = digest[6] & 0x0F | 0x40
    digest[8] = digest[8] & 0x3F | 0x80
    text = digest.hex()
    return f"{text[:8]}-{text[8:12]}-{text[12:16]}-{text[16:20]}-{text[20:]}"


def decide_job_evaluation(
    job: Job,
    trigger: Trigger,
    entry: AppliedEntry,
    *,
    job_modify_index: int = 0,
    priority: int = 0,
) -> EvaluationCreated:
    """Create an evaluation of the job; if `priority` is 0, it gets the job's priority."""
    return make_evaluation(
        job.key,
        (job.type, priority or job.priority),
        trigger,
        entry,
        job_modify_index=job_modify_index,
    )


def decide_cancel_follow_ups(
    state: State, key: JobKey, entry: AppliedEntry
) -> list[Event]:
    """Cancel a stopped job's delayed evaluations that would replace its failed allocations.

    Those allocations lose their `followup_eval_id`, so that they get new follow-up evaluations
    if the job is started again.
    """
    if state.version < TRUE_COUNTS_VERSION:
        return []
    index = entry.entry_index
    canceled = {
        one.id: replace(
            one,
            status=EVAL_CANCELED,
            status_description=JOB_IS_STOPPED,
            modify_index=index,
            modify_time=entry.at_ns,
        )
        for one in state.open_evaluations_of(key)
        if one.is_waiting_follow_up
    }
    if not canceled:
        return []
    events: list[Event] = [EvaluationUpdated(canceled[id_]) for id_ in sorted(canceled)]
    return events + [
        AllocationUpdated(replace(one, followup_eval_id="", modify_index=index))
        for one in state.allocations_of(key)
        if one.followup_eval_id in canceled
    ]


def make_evaluation(
    job_key: JobKey,
    kind: tuple[JobType, int],
    trigger: Trigger,
    entry: AppliedEntry,
    *,
    job_modify_index: int = 0,
) -> EvaluationCreated:
    """Create an evaluation without needing the job's record, which may have been purged.

    `kind` is the job's type and priority. The id depends only on the entry's seed and the job,
    not on the trigger.
    """
    namespace, job_id = job_key
    job_type, priority = kind
    return EvaluationCreated(
        Evaluation(
            id=derived_id(entry.seed, _NO_NODE, job_key),
            namespace=namespace,
            job_id=job_id,
            type=job_type,
            priority=priority,
            triggered_by=trigger,
            job_modify_index=job_modify_index,
            create_time=entry.at_ns,
            modify_time=entry.at_ns,
            create_index=entry.entry_index,
            modify_index=entry.entry_index,
        )
    )


@decides(UpdateEvaluations)
def decide_update_evaluations(
    state: State, command: UpdateEvaluations, index: int
) -> list[Event] | Refused:
    """Create or update evaluations, skipping each change that is stale.

    If the command is atomic, one stale change refuses the whole command. An evaluation that
    completes with everything placed also cancels its job's blocked evaluations.
    """
    updates = _Updates(state, index, command.at_ns)
    for change in command.changes:
        is_taken = updates.take(change)
        if command.is_atomic and not is_taken:
            return Refused(RefusalCode.CONFLICT, EVALUATION_IS_OLD)
    return updates.events


def decide_evaluation_changed(
    state: State, change: EvaluationChange, index: int, at_ns: int
) -> list[Event]:
    """Return the events that create or update one evaluation; none if the change is stale."""
    updates = _Updates(state, index, at_ns)
    updates.take(change)
    return updates.events


class _Updates:
    """Collects the events of one entry's evaluation changes; each sees the earlier ones."""

    def __init__(self, state: State, index: int, at_ns: int) -> None:
        self._state = state
        self._index = index
        self._at_ns = at_ns
        self._written: dict[str, Evaluation] = {}
        self.events: list[Event] = []

    def take(self, change: EvaluationChange) -> bool:
        """Add the events of a change; return false, and add none, if the change is stale.

        A change is stale if its evaluation has ended, or was changed or removed since it was
        read. A change that completes an evaluation with everything placed also cancels the job's
        blocked evaluations.
        """
        evaluation = change.evaluation
        stored = self._written.get(evaluation.id) or self._state.evaluations.get(
            evaluation.id
        )
        if stored is None:
            if change.modify_index:
                return False
            self._write(
                created_evaluation(evaluation, self._index, self._at_ns), is_new=True
            )
        else:
            if stored.is_terminal or stored.modify_index != change.modify_index:
                return False
            self._write(self._next(stored, evaluation), is_new=False)
        if evaluation.status == EVAL_COMPLETE and not evaluation.failed_tg_allocs:
            self._cancel_blocked(evaluation)
        return True

    def _next(self, stored: Evaluation, evaluation: Evaluation) -> Evaluation:
        """Return `evaluation` with the times and indexes that it gets when it replaces `stored`."""
        return replace(
            evaluation,
            create_time=stored.create_time,
            modify_time=max(self._at_ns, stored.create_time + 1),
            create_index=stored.create_index,
            modify_index=self._index,
        )

    def _write(self, evaluation: Evaluation, *, is_new: bool) -> None:
        self._written[evaluation.id] = evaluation
        self.events.append(
            EvaluationCreated(evaluation) if is_new else EvaluationUpdated(evaluation)
        )

    def _cancel_blocked(self, successful: Evaluation) -> None:
        """Cancel the job's blocked evaluations, since `successful` has placed everything."""
        for evaluation in self._of_job(successful.job_key):
            if evaluation.is_blocked:
                canceled = replace(
                    evaluation,
                    status=EVAL_CANCELED,
                    status_description=f'evaluation "{successful.id}" successful',
                )
                self._write(self._next(evaluation, canceled), is_new=False)

    def _of_job(self, key: JobKey) -> list[Evaluation]:
        """Return the job's blocked evaluations and those that this entry wrote, sorted by id."""
        blocked = {
            evaluation.id: evaluation
            for evaluation in self._state.open_evaluations_of(key)
            if evaluation.is_blocked
        }
        for evaluation in self._written.values():
            if evaluation.job_key == key:
                blocked[evaluation.id] = evaluation
        return [blocked[id_] for id_ in sorted(blocked)]


def created_evaluation(evaluation: Evaluation, index: int, at_ns: int) -> Evaluation:
    """Return a new evaluation with the times and indexes of the entry that stores it.

    If the evaluation has a `create_time` already, that time is kept and also becomes its
    `modify_time`; `at_ns` is then not used.
    """
    create_time = evaluation.create_time or at_ns
    return replace(
        evaluation,
        create_time=create_time,
        modify_time=create_time,
        create_index=index,
        modify_index=index,
    )


@decides(DeleteEvaluations)
def decide_delete_evaluations(
    state: State, command: DeleteEvaluations, _: int
) -> list[Event] | Refused:
    if not state.scheduler.pause_eval_broker:
        return Refused(RefusalCode.CONFLICT, BROKER_IS_ENABLED)
    events: list[Event] = []
    for id_ in dict.fromkeys(command.ids):
        evaluation = state.evaluations.get(id_)
        if evaluation is None:
            return Refused(RefusalCode.NOT_FOUND, EVALUATION_NOT_FOUND)
        if not is_safe_to_delete(state, evaluation):
            return Refused(RefusalCode.CONFLICT, f"eval {id_} is not safe to delete")
        events.append(EvaluationRemoved(evaluation))
    return events


def is_safe_to_delete(state: State, evaluation: Evaluation) -> bool:
    """Say whether an operator may delete the evaluation.

    That is so if its job is stopped, dead or gone. It is also so if none of the evaluation's
    allocations is running, is unknown, or has failed without being replaced.
    """
    job = state.job(evaluation.job_key)
    if job is None or job.stop or job.status is JobStatus.DEAD:
        return True
    return not any(
        one.client_status in {RUNNING, UNKNOWN}
        or (one.client_status == FAILED and not one.next_allocation)
        for one in state.allocations_from(evaluation.id)
    )


@evolves(EvaluationCreated, EvaluationUpdated)
def evolve_evaluation_written(state: State, event: EvaluationChanged) -> None:
    state.put(State.evaluations, event.evaluation)


@evolves(EvaluationRemoved)
def evolve_evaluation_removed(state: State, event: EvaluationRemoved) -> None:
    state.remove(State.evaluations, event.evaluation.id)
