"""A position in the event stream, as one text that a tool can store: `INDEX@CLUSTER`.

A bare index is not enough. Once the log of a new cluster has grown past it, the index would pass
for one of that cluster.
"""

import re
from typing import Final, NamedTuple

from nodestate.model.text import excerpt

POSITION_HEADER: Final = "X-Nodestate-Position"
OLDEST: Final = "0"
"""Stands for the position before the oldest event that is kept, in any cluster."""
UNNAMED: Final = "unnamed"
"""Stands for a cluster that tells no id, as Nomad does. No cluster of nodestate has this id."""
_POSITION: Final = re.compile(r"([0-9]{1,19})@([0-9A-Za-z-]{1,64})")


class Position(NamedTuple):
    """Where a stream goes on: at `next_index` of one cluster, or with 0 at the oldest event."""

    next_index: int
    cluster_id: str

    def is_foreign_to(self, cluster_id: str) -> bool:
        return self.cluster_id not in {"", cluster_id}


def position_after(index: int, cluster_id: str) -> str:
    """Return the position of a reader that has seen all events up to `index`."""
    return f"{index}@{cluster_id or UNNAMED}"


def parse_position(text: str) -> Position:
    """Raise `ValueError` unless `text` is a position, or `OLDEST`."""
    if text == OLDEST:
        return Position(0, "")
    found = _POSITION.fullmatch(text)
    if found is None:
        raise ValueError(
            f"`after` is {excerpt(text)}: expected {OLDEST}, or a position such as 41@f7476465-…"
        )
    return Position(int(found[1]) + 1, found[2])
