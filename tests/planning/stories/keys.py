"""Computes a key for a `World` at rest, so that the search explores equivalent worlds only once.

In the key, ids become positions, and times become seconds from now. A log index becomes the job
version that was current at that index. If the key omits a field, the search may miss a story, but
raises no false alarm.
"""

from bisect import bisect

from tests.planning.clusters import JOB
from tests.planning.stories.world import (
    DISK_SILENCE_NS,
    is_canary,
    is_known_as_dead,
    revision_of,
)
from tests.planning.works import SECOND_NS


def key_of(world):
    state = world.state
    allocations = world.all_allocations()
    jobs = state.versions_of(JOB)[::-1]
    deployments = sorted(state.deployments.values(), key=lambda one: one.create_index)
    places = {one.id: place for place, one in enumerate(allocations + deployments)}
    job_indexes = [one.job_modify_index for one in jobs]
    instances = world.referee.instances
    return (
        tuple(
            (
                x.version,
                x.stop,
                x.stable,
                x.priority,
                x.task_groups[0].count,
                revision_of(x),
            )
            for x in jobs
        ),
        tuple(_of_node(world, number, places) for number in range(len(world.machines))),
        tuple(_of_allocation(world, one, places, job_indexes) for one in allocations),
        tuple(_of_deployment(world, one) for one in deployments),
        frozenset(
            (x.job_id, x.status, _seconds(world, x.wait_until.ns))
            for x in state.evaluations.values()
            if not x.is_terminal
        ),
        frozenset(
            (number, places[id_]) for number in instances for id_ in instances[number]
        ),
        world.referee.scaled_away,
        frozenset(map(places.get, world.referee.sent_away)),
        frozenset((places[id_], _seconds(world, x)) for id_, x in world.copies.items()),
    )


def _seconds(world, time_ns):
    """Return a time as seconds from now; all times over a minute ago count as the same.

    Older times do not matter: each delay that counts from a past time is shorter than a minute,
    unless an evaluation waits for the delay to end.
    """
    return max(-60, round((time_ns - world.now_ns) / SECOND_NS))


def _of_node(world, number, places):
    node = world.node(number)
    if node is None:
        return None
    silence = world.state.silences.get(world.key(number))
    kept = silence.job_versions if silence else {}
    scene = world.scene
    return (
        world.machines[number],
        min(world.unheard_ns(number), DISK_SILENCE_NS) // SECOND_NS
        if scene.stops_when_cut_off or scene.migrates
        else 0,
        node.status,
        node.scheduling_eligibility,
        node.drain_strategy and _seconds(world, node.drain_strategy.force_deadline.ns),
        tuple(
            (one.owner, _seconds(world, one.until.ns), one.wait, bool(one.drain))
            for one in node.holds or ()
        ),
        node.doubted_until and _seconds(world, node.doubted_until.ns),
        _seconds(world, silence.returned_ns if silence else 0),
        frozenset((places[id_], version) for id_, version in kept.items()),
        bool(kept) and silence.last_drain == node.last_drain,
    )


def _of_allocation(world, one, places, job_indexes):
    return (
        (one.name, one.node_name, one.job_version, world.tasks.get(one.id)),
        one.job_create_index == world.job.create_index,
        (one.desired_status, one.desired_description, one.desired_transition),
        (one.client_status, one.is_healthy, is_canary(one), is_known_as_dead(one)),
        (bool(one.waits_for), bool(one.followup_eval_id), bool(one.alloc_states)),
        tuple(
            map(
                places.get,
                (one.previous_allocation, one.next_allocation, one.deployment_id),
            )
        ),
        bisect(job_indexes, one.alloc_modify_index),
    )


def _of_deployment(world, one):
    group = one.task_groups["g"]
    progress = (
        group.desired_total,
        group.healthy_allocs,
        _seconds(world, group.require_progress_by.ns),
    )
    return one.job_version, one.status, group.promoted, one.is_active and progress
