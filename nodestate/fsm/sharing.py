"""Saves memory by sharing the equal parts of allocations.

Each allocation is decoded on its own, with its own copy of names, resources and scores. Such copies
would take three quarters of the allocations' memory. Here a record's parts are replaced, in place,
by equal objects from caches of recent parts. No value changes, so it does not matter that the
caches differ between servers. A shared part must never be changed afterwards.
"""

from collections import deque
from itertools import repeat
from operator import attrgetter
from typing import Any, Final

import msgspec
from msgspec.structs import force_setattr

from nodestate.model.allocation import Allocation, DesiredTransition, NodeScore

ATOMS_MAX: Final = 1 << 16
"""How many strings and integers ("atoms") are cached: a few for each node of a large fleet."""
NODES_MAX: Final = 1 << 14
"""For how many nodes the last score is cached."""
PARTS_MAX: Final = 1 << 13
PART_BYTES_MAX: Final = 1 << 10
"""A part with a longer encoding is not cached, which bounds the memory that the cache holds."""

_atoms: Final[dict[Any, Any]] = {}
# `_parts` and `_scores` are keyed by a part's encoding. Unlike `==`, the encoding tells 0.0 from
# -0.0 and 1 from 1.0, as a digest does.
_parts: Final[dict[bytes, Any]] = {}
_scores: Final[dict[bytes, NodeScore]] = {}
_last_scores: Final[dict[str, NodeScore]] = {}
_encode: Final = msgspec.msgpack.Encoder().encode

_ATOM_FIELDS: Final = (
    "namespace",
    "job_id",
    "desired_status",
    "client_status",
    "eval_id",
    "node_id",
    "node_name",
    "deployment_id",
    "create_index",
    "modify_index",
    "alloc_modify_index",
    "job_create_index",
    "job_modify_index",
    "create_time",
    "modify_time",
)
_atoms_of: Final = attrgetter(*_ATOM_FIELDS)
_COUNT_FIELDS: Final = (
    "nodes_available",
    "class_filtered",
    "constraint_filtered",
    "class_exhausted",
    "dimension_exhausted",
)
"""The maps of counts in an allocation's metrics. They are worth sharing: in a fleet that fills
up, nearly every placement has met some nodes without room."""
_NO_TRANSITION: Final = DesiredTransition()


def share_loaded(allocation: Allocation) -> None:
    """Replace parts of an allocation from a snapshot, in place, by equal cached objects."""
    own = _atoms_of(allocation)
    shared = map(_atoms.setdefault, own, own, strict=True)
    # This sets each field to its shared value. The empty `deque` runs the loop in C, which
    # matters because a restart runs it for each allocation.
    deque(map(force_setattr, repeat(allocation), _ATOM_FIELDS, shared), maxlen=0)
    if allocation.desired_transition == _NO_TRANSITION:
        force_setattr(allocation, "desired_transition", _NO_TRANSITION)
    # Share only the fields of each score, not whole scores as `_shared_scores` does. A snapshot
    # has allocations in the order of their ids, so a node's equal scores are far apart.
    atom = _atoms.setdefault
    for score in _share_planned(allocation):
        known = _scores.setdefault(_encode((score.norm_score, score.scores)), score)
        force_setattr(score, "scores", known.scores)
        force_setattr(score, "norm_score", known.norm_score)
        force_setattr(score, "node_id", atom(score.node_id, score.node_id))
    if allocation.task_states:
        share_task_states(allocation)


def share_placed(allocation: Allocation) -> None:
    """Share the parts that a new allocation has from its plan.

    The other parts are those of its job and its node, and so are shared already.
    """
    if scores := _share_planned(allocation):
        force_setattr(allocation.metrics, "score_meta_data", _shared_scores(scores))  # type: ignore[arg-type]  # it has the scores


def _share_planned(allocation: Allocation) -> tuple[NodeScore, ...]:
    """Share what an allocation has from its plan, except its node scores; return the scores."""
    if len(_atoms) > ATOMS_MAX:
        _atoms.clear()
    if len(_scores) > PARTS_MAX:
        _scores.clear()
    atom = _atoms.setdefault
    key = allocation.node_key
    group = allocation.task_group
    force_setattr(allocation, "node_key", atom(key, key))
    force_setattr(allocation, "task_group", atom(group, group))
    resources = allocation.allocated_resources
    if not resources.shared.networks:  # ports are each allocation's own
        force_setattr(allocation, "allocated_resources", _part(resources))
    metrics = allocation.metrics
    if metrics is None:
        return ()
    for name in _COUNT_FIELDS:
        if counts := getattr(metrics, name):
            force_setattr(metrics, name, _part(counts))
    in_pool = metrics.nodes_in_pool
    force_setattr(metrics, "nodes_in_pool", atom(in_pool, in_pool))
    return metrics.score_meta_data or ()


def _shared_scores(scores: tuple[NodeScore, ...]) -> tuple[NodeScore, ...]:
    """Return the scores, each replaced by its node's last cached score if the two are equal.

    A node's score stays equal until the node gets more work. A score that differs is cached in
    place of the last one.
    """
    if len(_last_scores) > NODES_MAX:
        _last_scores.clear()
    shared = []
    for score in scores:
        node_id = score.node_id
        known = _scores.setdefault(_encode((score.norm_score, score.scores)), score)
        parts = known.scores
        mean = known.norm_score
        last = _last_scores.get(node_id)
        if last is None or last.scores is not parts or last.norm_score is not mean:
            force_setattr(score, "scores", parts)
            force_setattr(score, "norm_score", mean)
            if last is not None:
                force_setattr(score, "node_id", last.node_id)
            last = _last_scores[node_id] = score
        shared.append(last)
    return tuple(shared)


def share_task_states(allocation: Allocation) -> None:
    """Share the texts in an allocation's task states and task events; times are not shared."""
    for task in (allocation.task_states or {}).values():
        force_setattr(task, "state", _part(task.state))
        for event in task.events or ():
            force_setattr(event, "type", _part(event.type))
            force_setattr(event, "display_message", _part(event.display_message))
            if event.details is not None:
                force_setattr(event, "details", _part(event.details))


def _part[T](own: T) -> T:
    """Return the cached object that equals `own`, or else `own`, which is cached if small."""
    key = _encode(own)
    known: T | None = _parts.get(key)
    if known is not None and type(known) is type(own):
        return known
    if len(key) <= PART_BYTES_MAX:
        if len(_parts) >= PARTS_MAX:
            _parts.clear()
        _parts[key] = own
    return own
