"""Verdicts on jobs and drains by the log of a run, whichever servers wrote it.

What every entry asks for is applied once more by the state machine itself, and the judge of
the simulation looks at each entry on the way.
"""

from collections import defaultdict
from typing import Final

import msgspec

from cluster.checkers.jobs import (
    DRAINS,
    FINALITY,
    ONCE,
    PACING,
    PLACEMENT,
    RECORDS,
    WorkJudge,
    left_behind,
)
from cluster.checkers.reference import Reference
from cluster.checkers.rollouts import ROLLOUTS
from cluster.checkers.settled import REST, unfinished
from cluster.history import NO_COMMAND, Entry, History, find_gap
from cluster.verdicts import Verdict, Wrong, inconclusive, judge
from nodestate.fsm.state import State
from nodestate.model.command import Command, RegisterJob
from nodestate.model.encoding import from_json_value
from nodestate.model.node import NodeKey
from nodestate.model.outcome import Origin
from nodestate.raft.entries import Envelope
from nodestate.replication.inspection import REDACTED

UNITS: Final = {
    DRAINS: ("drains completed", "drains"),
    PACING: ("event allocation.marked", "moves"),
    ROLLOUTS: ("event allocation.placed", "placements"),
    PLACEMENT: ("event allocation.placed", "placements"),
    ONCE: ("event allocation.placed", "placements"),
    FINALITY: ("event allocation.reported", "reports"),
    RECORDS: ("event allocation.placed", "placements"),
}
"""For each promise what is counted, and what that is called."""
_SECRET: Final = msgspec.json.encode(REDACTED)
_ANY_SECRET: Final = b'"AAAA"'
"""Stands for each secret, as text and as bytes: nobody in the lab has a wrong one."""
_decoder: Final = msgspec.json.Decoder(Command, dec_hook=from_json_value)


def check_work(history: History) -> list[Verdict]:
    """Judge what became of jobs and drains; nothing where there were no jobs."""
    bodies = {
        entry.index: _envelope(entry)
        for entry in history.entries
        if entry.command != NO_COMMAND
    }
    if not any(isinstance(body.command, RegisterJob) for body in bodies.values()):
        return []
    gap = find_gap(history.entries)
    if gap:
        return [inconclusive(promise, gap) for promise in (*UNITS, REST)]
    observer = WorkJudge()
    state = Reference(bodies, observer).state
    found: dict[str, list[Wrong]] = defaultdict(list)
    for violation in observer.violations:
        found[violation.promise].append(Wrong(what=violation.text))
    if history.run.healed_ns:
        for text in left_behind(state, observer.drained, lambda _: True):
            found[DRAINS].append(Wrong(what=text))
    verdicts = [
        judge(promise, found[promise], observer.counts[counted], unit)
        for promise, (counted, unit) in UNITS.items()
    ]
    return [*verdicts, _check_rest(history, state)]


def _envelope(entry: Entry) -> Envelope:
    """Return an entry's body, as one that nobody has asked for before."""
    text = bytes(entry.command).replace(_SECRET, _ANY_SECRET)
    return Envelope(Origin("", "", entry.index), _decoder.decode(text))


def _check_rest(history: History, state: State) -> Verdict:
    """Demand that in the end nothing was left to do on the nodes that jobs may be on."""
    if not history.run.healed_ns:
        return inconclusive(REST, "it was never healed")
    datacenters = {name for job in state.jobs.values() for name in job.datacenters}
    nodes: list[NodeKey] = [
        key for key, node in state.nodes.items() if node.datacenter in datacenters
    ]
    found = [Wrong(what=text) for text in unfinished(state, lambda _: True, nodes)]
    return judge(REST, found, len(state.allocations), "allocations")
