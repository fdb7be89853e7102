"""Formats drain previews: where allocations would move, and which would find no room.

It also describes moved allocations that do not serve again yet.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from nodestate.cli.node.node_choice import NodeChoice
from nodestate.cli.terminal import columns, counted, on_one_line, short_id
from nodestate.client import Client
from nodestate.errors import NodestateError, ResponseError
from nodestate.wire.nodes import (
    DrainShown,
    DrainSpec,
    MissingShown,
    PreviewShown,
    ProspectShown,
    VerdictShown,
)

ROWS_MAX: Final = 50
NO_PREVIEW: Final = (
    "Whether other nodes have room is not known: the server gave no preview"
)
_NO_ROOM: Final = "no_room"
HIDDEN_JOB: Final = "a job that this token may not read"


def preview_text(preview: PreviewShown, names: Mapping[str, str]) -> str:
    """Return a table of what would happen to each allocation, followed by a verdict.

    `names` maps node ids to node names.
    """
    prospects = sorted(preview.allocations, key=lambda one: one.fate != _NO_ROOM)
    if not prospects:
        return "No allocation has to move."
    rows = [["Alloc ID", "Name", "Node", "Would"]]
    rows += [
        [
            short_id(one.id, verbose=False) or "-",
            _qualified(one.name, one) or "-",
            names.get(one.node_id) or short_id(one.node_id, verbose=False),
            _fate_text(one),
        ]
        for one in prospects[:ROWS_MAX]
    ]
    lines = [columns(rows)]
    if len(prospects) > ROWS_MAX:
        lines.append(f"and {len(prospects) - ROWS_MAX} more; -json shows all")
    verdict = [*lacks(preview)] or ["There is room for all that has to move."]
    notes = [*gaps(preview), *hidden_data(preview), *held_back(preview)]
    return "\n".join([*lines, "", *notes, *verdict])


def gaps(preview: PreviewShown) -> Iterator[str]:
    """Yield a line for each task group on how its service would be interrupted, with any advice.

    The worst cases come first.
    """
    for one in preview.groups[:ROWS_MAX]:
        gap = {
            "outage": "Outage",
            "fewer": f"Fewer instances for a while ({one.least} of {one.before})",
            "interrupted": "Interrupted unless it has finished",
            "none": "Gap possible" if one.advice else "No gap",
        }.get(one.gap, "Gap not known")
        whose = f'job "{_qualified(one.job_id, one)}", group "{one.task_group}"'
        yield f"{gap}: {whose if one.job_id else HIDDEN_JOB}. {one.advice}".rstrip()
    if len(preview.groups) > ROWS_MAX:
        yield f"and {len(preview.groups) - ROWS_MAX} more, which fare no worse"


def data_left(
    prospects: Iterable[ProspectShown], names: Mapping[str, str]
) -> Iterator[str]:
    """Yield a line for each allocation whose data would stay behind on its node.

    `names` maps node ids to node names.
    """
    leaving = {one.id: one for one in prospects if one.left_behind}
    for one in list(leaving.values())[:ROWS_MAX]:
        node = names.get(one.node_id) or short_id(one.node_id, verbose=False)
        whose = f"{_qualified(one.name, one)} ({short_id(one.id, verbose=False)})"
        yield on_one_line(f"Data left behind: {whose} has {one.left_behind} on {node}.")
    if len(leaving) > ROWS_MAX:
        yield f"and the data of {counted(len(leaving) - ROWS_MAX, 'more allocation')}"


def hidden_data(preview: PreviewShown) -> Iterator[str]:
    """Yield a warning that data may be left behind, if the token may not read one of the jobs."""
    if any(not one.job_id for one in preview.groups):
        yield f"Data may be left behind by {HIDDEN_JOB}."


def held_back(preview: PreviewShown) -> Iterator[str]:
    """Yield a line for each group that would run on, because no node can receive its disks."""
    counts = Counter(
        (_qualified(one.job_id, one), one.task_group)
        for one in preview.allocations
        if one.waits_for == "receiver"
    )
    for (job, group), count in counts.items():
        whose = f'job "{job}", group "{group}"' if job else HIDDEN_JOB
        yield (
            f"Only a deadline moves {counted(count, 'allocation')} of {whose}: "
            "no eligible node can receive the disk, which would be left behind"
        )


def lost_disks(view: DrainShown, node: str) -> Iterator[str]:
    """Yield a line for each `migrate` disk whose data would be lost with the node."""
    for one in view.disks[:ROWS_MAX]:
        whose = f"{_qualified(one.name, one)} ({short_id(one.from_id, verbose=False)})"
        whose = whose if one.name else HIDDEN_JOB
        text = f"The disk of {whose} has not been copied from {node}"
        if one.lacks == "empty":
            text += f": its replacement on {one.node_name} has started empty"
        yield on_one_line(f"{text}.")
    if len(view.disks) > ROWS_MAX:
        yield f"Nor have {counted(len(view.disks) - ROWS_MAX, 'more disk')}."


def _qualified(name: str, one: ProspectShown | MissingShown | VerdictShown) -> str:
    return name if one.namespace in ("", "default") else f"{name}@{one.namespace}"


def _fate_text(one: ProspectShown) -> str:
    when = " at the deadline" if one.leaves == "deadline" else ""
    stop = "stay" if one.leaves == "never" else f"stop{when}"
    lack = "no other node that fits" if one.ruled_out else "no room elsewhere"
    texts = {
        "moves": f"move to {one.to_node_name or one.to_node_id}{when}",
        _NO_ROOM: f"{stop}, with {lack}",
        "stops": stop,
        "stays": stop,
    }
    left = one.left_behind and f", and leave the data of {one.left_behind} behind"
    text = texts.get(one.fate, "(not known)") + left
    return f"{text}; the drain waits for its disk" if one.waits_for == "disk" else text


def lacks(preview: PreviewShown) -> Iterator[str]:
    """Yield a line for each group that would find no room, and one if the preview is incomplete."""
    counts = Counter(
        (_qualified(one.job_id, one), one.task_group, one.reason, one.ruled_out)
        for one in preview.allocations
        if one.fate == _NO_ROOM
    )
    for (job, group, reason, is_ruled_out), count in counts.items():
        whose = f'job "{job}", group "{group}": {reason}' if job else HIDDEN_JOB
        start = "No node fits" if is_ruled_out else "No room for"
        yield f"{start} {counted(count, 'allocation')} of {whose}"
    if not preview.complete:
        unknown = sum(one.fate == "unknown" for one in preview.allocations)
        yield (
            "The preview reached its limit of work, and says nothing of "
            f"{counted(unknown, 'allocation')}"
        )


MISSING_SHOWN_MAX: Final = 3
_LACKS: Final = {
    "scheduler": "waits for the scheduler",
    "room": "finds no node that fits",
    "start": "has not started",
    "health": "is not healthy yet",
    "unhealthy": "is unhealthy",
    "failed": "has failed",
    "given_up": "has failed and will not be rescheduled",
    "receiver": "finds no eligible node that can receive the disk",
}


def missing_text(missing: Sequence[MissingShown], noun: str = "") -> str:
    """Return one line on which moved allocations do not serve yet, and why; failures come first."""
    texts = []
    for one in sorted(missing, key=lambda one: not one.cause)[:MISSING_SHOWN_MAX]:
        text = f"{noun} {_qualified(one.name, one)}".strip()
        text = text or f"an allocation of {HIDDEN_JOB}"
        text += f" ({short_id(one.id, verbose=False)})" if one.id else ""
        text += f" on {on_one_line(one.node_name)}" if one.node_name else ""
        text += f" {_LACKS.get(one.lacks, one.lacks)}"
        texts.append(f"{text}: {one.cause}" if one.cause else text)
    if len(missing) > len(texts):
        texts.append(f"and {len(missing) - len(texts)} more")
    return "; ".join(texts)


PREVIEW_WAIT_S: Final = 5.0
"""How long a drain is delayed at most to get the preview for `warn_of_room`."""


async def warn_of_room(client: Client, choice: NodeChoice, spec: DrainSpec) -> None:
    """Warn of allocations that the drain would find no room for, or would not move.

    Also warn of the data on a silent node, which may be about to return for it.

    If there is no preview, nothing is raised, so that the drain can go ahead.
    """
    lines = [NO_PREVIEW]
    try:
        async with asyncio.timeout(PREVIEW_WAIT_S):
            preview = await client.nodes.preview([one.id for one in choice.nodes], spec)
        names = {one.id: one.name for one in choice.nodes}
        silent_ids = {one.id for one in choice.nodes if one.is_silent}
        unheard = (one for one in preview.allocations if one.node_id in silent_ids)
        lines = [*lacks(preview), *held_back(preview), *data_left(unheard, names)]
    except (NodestateError, TimeoutError) as error:
        # Nomad's servers lack the endpoint.
        if isinstance(error, ResponseError) and error.status in {404, 405}:
            return
    for line in lines:
        choice.session.console.error(f"Warning: {line}")
