"""What reads and watches were shown, byte for byte: one index has one body.

The model of a node knows its state and nothing else. Whatever more a server shows must be
the same each time that it is of the same index, whichever server is asked.
"""

from collections.abc import Sequence
from typing import Final

from cluster.history import Operation, Watch
from cluster.verdicts import Verdict, Wrong, judge

ONE_BODY: Final = "the same index shows the same"
_UNIT: Final = "comparisons"


def check_bodies(shown: Sequence[Operation | Watch]) -> Verdict:
    """Judge answers whose bodies are known by their digest."""
    first: dict[tuple[str, int], Operation | Watch] = {}
    found: list[Wrong] = []
    for one in sorted(shown, key=lambda one: one.returned_ns):
        other = first.setdefault((one.node, one.index), one)
        if one.digest != other.digest:
            found.append(_wrong(one, other))
    return judge(ONE_BODY, found, len(shown) - len(first), _UNIT)


def _wrong(one: Operation | Watch, other: Operation | Watch) -> Wrong:
    return Wrong(
        what=f"{_name(one)} was shown {one.node or 'the list'} of {one.index} on"
        f" {one.server} unlike {_name(other)} on {other.server}",
        op=_name(one),
        contradicts=(_name(other),),
        at_ns=one.returned_ns,
    )


def _name(one: Operation | Watch) -> str:
    return one.op if isinstance(one, Operation) else one.client
