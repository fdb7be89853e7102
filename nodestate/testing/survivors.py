"""Judges how a tool has treated the remaining nodes, after the fault `purge` has removed one.

A correct tool may skip the purged node, or take another in its place. So each survivor must have
been treated like some node in the runs without faults, and no two survivors like the same node.
"""

import re
from collections import Counter
from collections.abc import Collection

from nodestate.testing.end_states import CALL, EndState, Expectation, finder

Treatment = frozenset[str]
"""What a run has done to a node, as a set of phrases such as "change of Meta".

The phrases name changed fields without their values, and stubs without their arguments: a text such
as "2 of 3" rightly changes with the number of nodes.
"""

_NAMESAKE = re.compile(r" \(\d+\)$")


def mistreated(state: EndState, expected: Expectation, purged: str) -> dict[str, str]:
    """Return a sentence for each remaining node that the tool has treated wrongly, by node name.

    `purged` is the name of the node that the fault has purged.
    """
    before = expected.before
    first = expected.states[0]
    names = {name for kind, name in before | first if kind == "node"}
    calls = {kind for kind, _ in first if kind.startswith(CALL)}
    usual, *others = (_treatments(x, before, names, calls) for x in expected.states)
    allowed = Counter(usual.values())
    if any(Counter(one.values()) != allowed for one in others):
        return {}  # even the runs without faults disagree
    survivors = {name for name in names if _NAMESAKE.sub("", name) != purged}
    found = _treatments(expected.counted_part(state), before, survivors, calls)
    surplus = Counter(found.values()) - allowed
    return {
        name: _sentence(name, treatment, usual[name])
        for name, treatment in sorted(found.items())
        if treatment in surplus and treatment != usual[name]
    }


def _treatments(
    state: EndState, before: EndState, names: Collection[str], calls: Collection[str]
) -> dict[str, Treatment]:
    done: dict[str, set[str]] = {name: set() for name in names}
    for name in names:
        was = before.get(("node", name), {})
        now = state.get(("node", name))
        if now is None:
            done[name].add("purge")
            continue
        # A node that has joined during the run was eligible at first.
        was = {"SchedulingEligibility": "eligible"} | was
        changed = (path for path in was | now if was.get(path) != now.get(path))
        fields = (re.split(r"[.\[]", path)[0] for path in changed)
        done[name].update(f"change of {field}" for field in fields)
    for kind, arguments in state:
        if kind in calls:
            for name in finder(arguments, names).findall(arguments):
                done[name].add(kind)
    return {name: frozenset(words) for name, words in done.items()}


def _sentence(name: str, found: Treatment, usual: Treatment) -> str:
    parts = [f"an unusual {one}" for one in sorted(found - usual)]
    parts += [f"no {one}" for one in sorted(usual - found)]
    return f"node {name} gets {' and '.join(parts)}"
