"""Checks a real agent's answers to service lookups, as a task on its machine sees them.

What the node has heard is taken from its requests to the servers, and from its processes. The truth
is taken from the servers' state after each entry, without the `health` that the servers derive.
"""

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from cluster.checkers.hosts import GRAIN_S, HostJudge
from cluster.checkers.raft import Violation
from cluster.simulation.machine import SimulatedMachine
from nodestate.agents.host.names.catalog import Catalog
from nodestate.agents.host.names.sparing import FOLLOW_S
from nodestate.client.messages import Reply, Request
from nodestate.fsm.state import State
from nodestate.model.service import CRITICAL, PASSING, WARNING, ServiceInstance

UNANSWERED: Final = (
    "an instance that has failed or left is in no answer once the node has heard of it"
)
TRUE_AT_REST: Final = (
    "at rest, answers equal the registry, and health equals the checks"
)

UNSAVED_S_MAX: Final = 1.0
"""How many seconds of recent updates a killed agent may lose, besides the time that its disk
takes."""
_STATUS_BY_CODE: Final = (PASSING, WARNING, CRITICAL)


class NameJudge:
    """Looks up the services `names` through one machine's agent, and checks the answers."""

    def __init__(
        self, machine: SimulatedMachine, host: HostJudge, names: Sequence[str]
    ) -> None:
        self._machine = machine
        self._host = host
        self._names = names
        self._now_s = machine.loop.time
        machine.on_finding = self._on_finding
        self._state = State()
        self._left_index: dict[str, float] = {}
        """By service instance, the index since which it is gone; infinite while it is there."""
        self._failed_index: dict[str, float] = {}
        """By service instance, the index since which it is gone or not reported as passing."""
        self._heard: dict[str, list[tuple[float, int]]] = defaultdict(list)
        """By service name, the time and the index of each answer from a server."""
        self._bad_since_s: dict[tuple[str, str, str], float] = {}
        """Since when the agent knows that a check fails or a process has ended; infinite after good
        news. The key is the allocation, the service, and `check` or `process`."""
        self._saved_s = 0.0
        """The time up to which the agent must have saved what it learnt, so that the next agent
        knows it."""
        self._sync_s = 0.0
        self._saving_from_s = math.inf

    # What there is to know

    def see(self, index: int, state: State) -> None:
        self._state = state
        for ends in (self._left_index, self._failed_index):
            ends.update({id_: min(end, index) for id_, end in ends.items()})
        live = [
            (one, node)
            for one in state.services.values()
            if not (allocation := state.allocations[one.alloc_id]).is_terminal
            and (node := state.node(allocation.node_key))
        ]
        served = {
            one.service_name
            for one, node in live
            if one.check_status == PASSING
            and not (one.withheld or node.is_silent or node.is_unreachable)
        }
        for one, node in live:
            # An instance on a silent node that the servers still wait for may stay in an answer in
            # three cases: its service has no other instance that serves, it runs on this node, or
            # this node was itself cut off recently, and gives the other nodes time to return.
            is_kept = one.service_name not in served or self._is_own(one)
            is_kept |= self._host.in_contact_for_s() < FOLLOW_S
            if not node.is_silent or (node.doubted_until and is_kept):
                self._left_index[one.id] = math.inf
                if one.check_status == PASSING:
                    self._failed_index[one.id] = math.inf

    def on_reply(self, request: Request, reply: Reply) -> None:
        if request.path.endswith("/service-lookup") and reply.status == 200:
            assert isinstance(request.body, bytes)
            index = msgspec.json.decode(reply.body)["Index"]
            for key in msgspec.json.decode(request.body)["Names"]:
                self._heard[key.partition(".")[2]].append((self._now_s(), index))

    def _on_finding(self, key: tuple[str, str, str], *, is_good: bool) -> None:
        before_s = self._bad_since_s.get(key, math.inf)
        self._bad_since_s[key] = math.inf if is_good else min(before_s, self._now_s())
        if self._bad_since_s[key] != before_s:
            self._host.note(f"the {key[2]} of {key[0][:8]}/{key[1]} is good: {is_good}")

    def on_agent_end(self, *, is_killed: bool) -> None:
        """Note that the agent has ended, and forget what it had no time or no disk to save."""
        self._follow_disk()
        if not is_killed and self._saving_from_s < math.inf:
            self._saved_s = self._now_s()
        self._saving_from_s = math.inf
        for heard in self._heard.values():
            heard[:] = [one for one in heard if one[0] <= self._saved_s]
        for key, since_s in self._bad_since_s.items():
            if since_s > self._saved_s:
                self._bad_since_s[key] = math.inf

    def _follow_disk(self) -> None:
        store, now_s = self._machine.store, self._now_s()
        if store.is_full or store.is_failing:
            self._saving_from_s = math.inf
            return
        self._saving_from_s = min(self._saving_from_s, now_s)
        self._sync_s = max(self._sync_s, store.delay_s_max)
        # Allow three disk delays. An update may just miss a write, which takes two delays, and the
        # next write takes effect after one.
        due_s = now_s - UNSAVED_S_MAX - 3 * self._sync_s - GRAIN_S
        if due_s >= self._saving_from_s:
            self._saved_s = max(self._saved_s, due_s)

    # Answers

    def look(self, catalog: Catalog) -> None:
        self._follow_disk()
        for name in self._names:
            known = catalog.known_instances(name)
            for one in known.value if known else ():
                if not one.is_healthy:
                    self._machine.struck[f"instances withheld as {one.health}"] += 1
                elif news := self._bad_news(one):
                    text = f"{one.alloc_id[:8]}/{name} is answered, and {news}"
                    self._host.blame(UNANSWERED, text)
                else:
                    whose = "own" if self._is_own(one) else "other nodes'"
                    self._machine.struck[f"{whose} instances answered"] += 1

    def _bad_news(self, one: ServiceInstance) -> str:
        key, until_s = (one.alloc_id, one.service_name), self._now_s() - GRAIN_S
        for what in ("check", "process"):
            if (since_s := self._bad_since_s.get((*key, what), math.inf)) < until_s:
                return f"its {what} is bad since {since_s:.3f} s"
        # The node that runs a check knows of a recovery before the servers do.
        is_checked_here = (*key, "check") in self._bad_since_s
        ends = self._left_index if is_checked_here else self._failed_index
        heard = max((index for _, index in self._heard[key[1]]), default=0)
        if (end := ends.get(one.id, 0)) <= heard:
            return f"is out since entry {end}; the node has heard of {heard}"
        return ""

    def _is_own(self, one: ServiceInstance) -> bool:
        return one.node_id == self._machine.node_id

    def unfinished(self, catalog: Catalog) -> Iterator[Violation]:
        """Yield the answers and health statuses that are still wrong after the faults."""
        machine, instances = self._machine, list(self._state.services.values())
        for name in self._names:
            known = catalog.known_instances(name)
            answer = known and {x.id: (x.health, x.tags) for x in known.value}
            true = {
                x.id: (x.health, x.tags) for x in instances if x.service_name == name
            }
            if answer != true:
                text = f"{machine.name}: {name} is {answer}, not {true}"
                yield Violation(TRUE_AT_REST, text)
        for one in filter(self._is_own, instances):
            code = machine.check_codes.get(one.alloc_id, 0) if one.is_consuls else 0
            if one.health != _STATUS_BY_CODE[code]:
                text = f"{one.id} is {one.health}, and its check exits with {code}"
                yield Violation(TRUE_AT_REST, f"{machine.name}: {text}")
