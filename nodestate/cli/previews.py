"""A preview as text: where each allocation would go, and which would find no room."""

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final

from nodestate.cli.terminal import columns, counted, short_id
from nodestate.wire.nodes import PreviewShown, ProspectShown

ROWS_MAX: Final = 50
_NO_ROOM: Final = "no_room"
_HIDDEN: Final = "a job that this token may not read"


def preview_text(preview: PreviewShown, names: Mapping[str, str]) -> str:
    """Return a table of the allocations, and a verdict; `names` has the nodes' by id."""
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
    return "\n".join([*lines, "", *verdict])


def _qualified(name: str, one: ProspectShown) -> str:
    return name if one.namespace in ("", "default") else f"{name}@{one.namespace}"


def _fate_text(one: ProspectShown) -> str:
    when = " at the deadline" if one.leaves == "deadline" else ""
    stop = "stay" if one.leaves == "never" else f"stop{when}"
    texts = {
        "moves": f"move to {one.to_node_name or one.to_node_id}{when}",
        _NO_ROOM: f"{stop}, with no room elsewhere",
        "stops": stop,
        "stays": stop,
    }
    return texts.get(one.fate, "(not known)")


def lacks(preview: PreviewShown) -> Iterator[str]:
    """Yield a line for each group that would find no room, and one if the rest is unknown."""
    counts = Counter(
        (_qualified(one.job_id, one), one.task_group, one.reason)
        for one in preview.allocations
        if one.fate == _NO_ROOM
    )
    for (job, group, reason), count in counts.items():
        whose = f'job "{job}", group "{group}": {reason}' if job else _HIDDEN
        yield f"No room for {counted(count, 'allocation')} of {whose}"
    if not preview.complete:
        unknown = sum(one.fate == "unknown" for one in preview.allocations)
        yield (
            "The preview reached its limit of work, and says nothing of "
            f"{counted(unknown, 'allocation')}"
        )
