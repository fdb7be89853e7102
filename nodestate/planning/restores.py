"""Foresees what a restore does to work on real agents: a restore takes back facts too.

The restored state no longer knows where a disk has gone since, or which batch work has run. Both
functions compare the `present` state with the `restored` one, and return names for a message.
"""

from nodestate.fsm.state import State
from nodestate.jobspec.features import DISK_HANDOVERS, features_of
from nodestate.model.allocation import Allocation
from nodestate.model.job import DEFAULT_NAMESPACE, Job, JobStatus, job_text
from nodestate.model.node import Node
from nodestate.model.steps import Steps
from nodestate.model.text import NANOSECONDS
from nodestate.planning.disks import Heirs, has_run
from nodestate.planning.launches import next_launch


def disks_left_behind(present: State, restored: State) -> Steps[list[str]]:
    """Name the instances whose latest `migrate` data the restored state would not go on with.

    An instance counts if either state wants its disk: the restore may revive a stopped job.
    """
    names = []
    heirs, restored_heirs = Heirs(present), Heirs(restored)
    # The allocations of a purged job are known until they are collected.
    for key, job in {**restored.jobs, **present.jobs}.items():
        yield
        if not (_migrates(job) or _migrates(restored.job(key))):
            continue
        places = set()
        for one in restored.allocations_of(key):
            if heir := restored_heirs.of(one):
                # A live heir gets the disk, if it has not got it yet.
                places.add((one.instance, (one if heir.is_terminal else heir).node_key))
        wanted = {instance for instance, _ in places}
        # The last to start need not have the disk that counts, as after a reconnect.
        runs = sorted(
            filter(has_run, present.allocations_of(key)),
            key=lambda x: (heirs.of(x) is not None, x.create_index),
        )
        for instance, holder in {one.instance: one for one in runs}.items():
            heir, latest = heirs.of(holder), holder
            if holder.id in restored.allocations or (
                (instance, holder.node_key) in places
                and _is_traced(present, restored, holder)
            ):
                if heir is None or heir.node_key == holder.node_key:
                    continue
                # An heir on another node may have got the disk, or get it during the restore.
                latest = heir
            node = present.node(latest.node_key)
            if latest.id in restored.allocations or not (node and node.has_real_agent):
                continue
            if heir or instance in wanted:
                names.append(f"{_named(job, holder.name)} on {node.name}")
    return sorted(names)


def _migrates(job: Job | None) -> bool:
    return job is not None and any(x.ephemeral_disk.migrate for x in job.task_groups)


def _is_traced(present: State, restored: State, holder: Allocation) -> bool:
    """Say whether the holder's agent can follow the disk from a restored allocation to the holder.

    Nomad's agent cannot. Ours can follow it from successor to successor on its node, and by way of
    other nodes only if it has recorded the handovers ever since the snapshot.
    """
    nodes = [state.node(holder.node_key) for state in (present, restored)]
    if not all(node and node.has_own_agent for node in nodes):
        return False
    has_records = all(x and DISK_HANDOVERS in features_of(x.attributes) for x in nodes)
    previous_id = holder.previous_allocation
    # The bound only guards against a loop in imported links.
    for _ in range(len(present.allocations)):
        if previous_id in restored.allocations:
            return True
        previous = present.allocations.get(previous_id)
        if previous is None:
            # Without a predecessor, the disk is a new one, as of a job that was stopped and run again.
            is_new = not previous_id or _has_begun_anew(present, restored, holder)
            return has_records and not is_new
        if previous.node_key != holder.node_key and not has_records:
            break
        previous_id = previous.previous_allocation
    return False


def _has_begun_anew(present: State, restored: State, holder: Allocation) -> bool:
    """Say whether the job was purged, stopped or scaled to 0 between the snapshot and the holder.

    The job's kept versions tell that even after the new disk's first user has been collected.
    """
    then = restored.job(holder.job_key)
    if then is None or then.create_index != holder.job_create_index:
        return True
    return any(
        job.stop or not ((group := job.group(holder.task_group)) and group.count)
        for job in present.versions_of(holder.job_key)
        if job.create_index == then.create_index
        and then.version < job.version < holder.job_version
    )


def repeated_batch_jobs(present: State, restored: State) -> Steps[list[str]]:
    """Name the batch jobs whose work has run since the snapshot, and would run again."""
    # A cluster that has never met the snapshot's nodes has run none of its work.
    shared = [
        node
        for key, node in present.ordinary_nodes.items()
        if node.has_real_agent and restored.node(key) is not None
    ]
    names = []
    for job in restored.jobs.values():
        yield
        if job.stop or not job.type.runs_to_completion:
            continue
        if job.is_parent:
            has_launched = yield from _has_launched(present, restored, job)
            is_repeated = has_launched and any(map(job.is_for, shared))
        else:
            is_unfinished = job.status is not JobStatus.DEAD
            is_repeated = is_unfinished and _has_gone_on(present, restored, job, shared)
        if is_repeated:
            names.append(_named(job, job.id))
    return sorted(names)


def _has_launched(present: State, restored: State, job: Job) -> Steps[bool]:
    """Say whether a periodic job has had a launch that the restored state would make up for."""
    name = job_text(job.key)
    then, now = restored.launch_cursors.get(name), present.launch_cursors.get(name)
    if then is None or now is None:
        return False
    at, reason = yield from next_launch(job, then.after_s * NANOSECONDS)
    return not reason and at.ns <= now.after_s * NANOSECONDS


def _has_gone_on(present: State, restored: State, job: Job, shared: list[Node]) -> bool:
    """Say whether a job that is unfinished in the snapshot has run in ways that it cannot see.

    An allocation that both states have is no repeat: its agent still knows what has become of it.
    """
    earlier = restored.allocations_of(job.key)
    if not earlier and present.job(job.key) is None:
        # The job was queued, and has been collected since.
        return any(map(job.is_for, shared))
    done = {x.instance for x in earlier if x.is_client_terminal and x.is_successful}
    collected = (
        one for one in earlier if not (one.is_terminal or one.id in present.allocations)
    )
    unknown = (
        one
        for one in present.allocations_of(job.key)
        if has_run(one) and not (one.id in restored.allocations or one.instance in done)
    )
    nodes = (present.node(one.node_key) for one in (*collected, *unknown))
    return any(node is not None and node.has_real_agent for node in nodes)


def _named(job: Job, name: str) -> str:
    return name if job.namespace == DEFAULT_NAMESPACE else f"{job.namespace}/{name}"
