"""A simulated run as a history like any other: for its page, and for checkers of both.

The simulation judges more than this, since it looks inside. What only watches here
changes nothing: a run that is recorded is the same run.
"""

from collections import Counter
from typing import Any

import msgspec

from cluster.checkers.raft import OP, Seen
from cluster.history import NEVER, Entry, History, Run, ServerState
from cluster.logs import Found, changes_of, to_entries
from cluster.scenario import Scenario
from cluster.simulation.history import to_ns, to_operation, to_watch
from cluster.simulation.storm import Storm
from nodestate.model.encoding import encode_json
from nodestate.raft.core import Engine
from nodestate.raft.entries import Envelope
from nodestate.storage.journal import Journal


class Recorder:
    """Looks at one storm: give `look` to `storm.play`, and ask for the history after it."""

    def __init__(self, scenario: Scenario, *, replay: str = "") -> None:
        self._scenario = scenario
        self._replay = replay
        self._servers: list[ServerState] = []
        self._roles: dict[str, tuple[bool, int]] = {}
        self._lives: Counter[str] = Counter()

    def look(self, storm: Storm) -> None:
        """Watch a storm that is about to begin."""
        self._storm = storm
        judge, loop = storm.cluster.judge, storm.cluster.loop
        on_tick, forget = judge.on_tick, judge.forget

        def watched_tick(
            server_id: str, engine: Engine, journal: Journal, seen: Seen
        ) -> None:
            on_tick(server_id, engine, journal, seen)
            role = engine.is_leader(), engine.term()
            if self._roles.get(server_id) != role:
                self._roles[server_id] = role
                self._servers.append(
                    ServerState(
                        server=server_id,
                        at_ns=to_ns(loop.time()),
                        role="leader" if role[0] else "follower",
                        term=role[1],
                        life=1 + self._lives[server_id],
                    )
                )

        def watched_forget(server_id: str) -> None:
            self._lives[server_id] += 1
            forget(server_id)

        instance: Any = judge
        instance.on_tick, instance.forget = watched_tick, watched_forget

    def history(self) -> History:
        """Return what happened in the storm, which is over."""
        workload, scenario = self._storm.workload, self._scenario
        times = _distinct_ns(workload.moments)
        calls = [
            to_operation(
                call,
                called_ns=times[call.called_at],
                returned_ns=times[call.returned_at],
            )
            for call in workload.history.calls
        ]
        return History(
            run=Run(
                engine="simulation",
                seed=scenario.seed,
                scenario=scenario.name,
                servers=tuple(sorted(self._storm.cluster.configs)),
                replay=self._replay,
                duration_ns=scenario.duration_ms * 1_000_000,
                healed_ns=scenario.duration_ms * 1_000_000,
            ),
            operations=sorted(calls, key=lambda one: one.returned_ns),
            watches=[to_watch(one) for one in workload.history.watched],
            faults=self._storm.injector.faults(),
            servers=self._servers,
            entries=self._entries(),
        )

    def _entries(self) -> list[Entry]:
        judge = self._storm.cluster.judge
        found = []
        for index, entry in sorted(judge.entries.items()):
            body = judge.body_at(index)
            if not isinstance(body, Envelope):
                found.append(Found(index=index, term=entry.term))
                continue
            caller = body.command.asked_by
            command = msgspec.json.decode(encode_json(body.command))
            found.append(
                Found(
                    index=index,
                    term=entry.term,
                    boot_id=body.origin.boot_id,
                    sequence=body.origin.sequence,
                    floor=body.floor,
                    caller=caller,
                    op=caller if caller.startswith(OP) else "",
                    changes=tuple(changes_of(command)),
                )
            )
        return to_entries(found)


def _distinct_ns(moments: dict[int, float]) -> dict[int, int]:
    """Return the time of each moment, later ones later even at one virtual time."""
    times, last_ns = {NEVER: NEVER}, -1
    for moment, time_s in sorted(moments.items()):
        last_ns = max(last_ns + 1, int(time_s * 1e9))
        times[moment] = last_ns
    return times
