"""A fake `Testbed` for quick tests of the search: it has no servers and starts no processes.

The programs that it runs are Python functions, which take the `Bed` and return an exit code.
"""

import asyncio
from contextlib import contextmanager, nullcontext
from types import SimpleNamespace

from nodestate.testing.fault_table import FAULTS
from nodestate.testing.power_commands import machine_ended_by
from nodestate.testing.programs import Ran
from nodestate.testing.proxy import Exchange
from nodestate.testing.purges import BusyPurge
from nodestate.testing.runs import Tool
from nodestate.testing.search import Search
from nodestate.testing.stubs import Call, effect_of
from nodestate.testing.testbed import PLAIN, Maintenance
from nodestate.testing.trials import Trial

SECOND_REFUSED = Trial("503", 2)
NODES = ("n1", "n2", "n3")
WRITE_FAULTS = ("lose_answers", "lose_requests", "503", "504", "kill")
TROUBLE = ("no_leader", "half_answer", "pause", "stale")
"""The faults that need real proxies and real time."""


class _KilledError(Exception):
    pass


class _Program:
    """A fake `Program`, whose function runs at the first call of `has_ended` or `finish`."""

    def __init__(self, bed, function, address, variables):
        self._bed, self._function, self._variables = bed, function, variables
        self._address, self._ran, self._is_killed = address, None, False

    def has_ended(self, within_s=0):
        bed = self._bed
        if self._ran is None:
            outer, bed.running = bed.running, self
            try:
                code = self._function(bed, **self._variables)
            except _KilledError:
                code = -9
            bed.running = outer
            self._ran = Ran(code, "first\nlast", bed.seconds, bed.printed)
        return True

    def crash(self):
        self._is_killed = True

    def finish(self, limit_s=0, grace_s=None):
        self._bed.limits_s.append(limit_s)
        self.has_ended()
        return self._ran

    def send(self, exchange):
        bed = self._bed
        if bed.before_request and not self._address:
            asyncio.run(bed.before_request(exchange))
        if self._address or not bed.request_faults:
            exchange.status = "200"
            return None
        bed.faults_met.append(fault := bed.request_faults.pop())
        if fault.before_answer is not None:
            asyncio.run(fault.before_answer())
        return fault

    def go_on(self):
        if self._is_killed:
            raise _KilledError


class _Nodes:
    """A fake of `client.nodes`, through which a fault changes a node; a node's id is its name."""

    def __init__(self, bed):
        self._bed = bed

    def read(self, node, _query):
        return SimpleNamespace(id=node, name=node)

    def purge(self, node):
        self._bed.records.pop(("node", node), None)


class Bed:
    """A fake `Testbed`, which also acts as its own cluster, servers, state reader and stubs.

    `search` is a `Search` of `program` on this testbed. `records` is the cluster's state. `named`
    maps the first word of a command line to the function that runs in its place.
    """

    def __init__(
        self, program, check=None, timeout_s=None, seconds=1.0, *, meanwhile=None, **how
    ):
        self.cluster = self.states = self.stubs = self.servers = self
        self.client = SimpleNamespace(nodes=_Nodes(self))
        self.lacks_room = False
        self.own_node = None
        self.own_node_loss = lambda: ""
        self.simulated_ids = NODES
        self.before_request = self.running = None
        self.request_faults, self.faults_met, self.limits_s = [], [], []
        self.seconds, self.run_count, self.freed_count = seconds, 0, 0
        self.names, self.named = how.pop("stubs", ()), {}
        self.has_events = self.has_work = True
        tool = Tool(
            [program],
            [check] if check else [],
            timeout_s,
            [meanwhile] if meanwhile else [],
            again=how.pop("again", False),
            daemon=how.pop("daemon", False),
        )
        self.search = Search(self, tool, **how)

    def play(self, trial=SECOND_REFUSED):
        self.search.learn()
        return self.search.play(trial)

    def stand_in(self, monkeypatch):
        """Let `nodestate test` use this testbed, and only the faults that it can imitate."""
        for name in TROUBLE:
            monkeypatch.setitem(
                FAULTS, name, FAULTS[name]._replace(trials=lambda *_: [])
            )
        monkeypatch.setattr(
            "nodestate.testing.testbed.running_testbed", lambda *_: nullcontext(self)
        )

    # What the search uses

    def set_up(self, words, policy=""):
        pass

    def stubbing(self, names, *, is_on_node):
        self.names = names
        if is_on_node:
            self.own_node = SimpleNamespace(name=NODES[0])
            self.own_node_id = NODES[0]
        return nullcontext()

    def follow(self, seen, first_aim_id):
        self.seen = seen
        self.first_aim_id = first_aim_id

    def exit_as_call(self):
        return self._call("exit", busy=self.is_busy_at_exit, reopened=False)

    def work_on(self, node):
        had_work = self.has_work or node == self.scene.busy_node_id
        is_busy = self.is_busy_at_exit or node not in self.drained
        return ["web.app[0]"] if had_work and is_busy else []

    def reset(self, scene=PLAIN):
        self.scene = scene
        self.printed = ""
        self.is_busy_at_exit = False
        self.purged_busy = []
        self.records = {("variable", name): {"N": 0} for name in "abcde"}
        self.records |= {("node", name): {"Closed": False} for name in NODES}
        self.calls, self.closed_max, self.drained, self.stop_delay_s = [], 0, set(), 0

    def heal(self):
        self.request_faults.clear()

    def at_rest(self):
        return {name: dict(fields) for name, fields in self.records.items()}

    def look(self):
        return self.at_rest(), False

    def maintenance(self):
        closed = self.closed_max if self.has_events else None
        return Maintenance(
            closed,
            len(self.drained),
            self.has_moved_work(),
            lacks_room=self.lacks_room,
            first_drained_id=min(self.drained, default=""),
        )

    def busy_purges(self):
        return self.purged_busy if self.has_events else None

    def has_moved_work(self):
        return any(self.has_work or x == self.scene.busy_node_id for x in self.drained)

    def delay_stops(self, seconds):
        self.stop_delay_s = seconds

    def free_locks(self):
        self.freed_count += 1

    async def find(self, *_):
        pass

    begin = end = catch_up = find

    @contextmanager
    def earlier_cluster(self):
        yield
        self.reset(self.scene)

    def other_proxy(self, role):
        return nullcontext(SimpleNamespace(url="other"))

    def start(self, words, address="", **variables):
        self.run_count += not (address or variables)  # only the check gets variables
        return _Program(self, self.named.get(words[0], words[0]), address, variables)

    def start_tool(self, words):
        return self.start(words)

    def run(self, words, limit_s, **variables):
        return self.start(words, **variables).finish(limit_s)

    # What programs use

    def send(self, method, path):
        """Send a request as the running program, and return the fault that hits it, if any."""
        return self.running.send(Exchange("s", method, path, ""))

    def read(self, path="/v1/nodes"):
        return self.send("GET", path) is None

    def write(self, path, change):
        """Send a write, and say whether it was acknowledged; `change` runs if it is applied."""
        fault = self.send("PUT", path)
        if fault is None or fault.is_forwarded:
            change()
        nodes = [x for (kind, _), x in self.records.items() if kind == "node"]
        self.closed_max = max(self.closed_max, sum(one["Closed"] for one in nodes))
        self.running.go_on()
        return fault is None

    def add(self, names, amount=1):
        """Add `amount` to each of the variables in `names`, with one write."""

        def change():
            for name in names:
                self.records["variable", name]["N"] += amount

        return self.write(f"/v1/var/{names}", change)

    def value(self, name):
        return self.records["variable", name]["N"]

    def close(self, node, closed=True):
        fields = self.records.get(("node", node), {})
        path = f"/v1/node/{node}/eligibility"
        return self.write(path, lambda: fields.update(Closed=closed))

    def open(self, node):
        return self.close(node, False)

    def drain(self, node):
        def change():
            self.records.get(("node", node), {})["Closed"] = True
            self.drained.add(node)

        return self.write(f"/v1/node/{node}/drain", change)

    def purge(self, node, *, busy=False, in_drain=False):
        def change():
            has_work = self.has_work or node == self.scene.busy_node_id
            if self.records.pop(("node", node), None) and has_work:
                self.purged_busy.append(BusyPurge(node, node, busy, in_drain))

        return self.write(f"/v1/node/{node}/purge", change)

    def call(self, line, *, busy=False, reopened=False):
        """Record a call of a stub, which is aimed at the node that `line` names."""
        self.calls.append(self._call(line, busy=busy, reopened=reopened))

    def _call(self, line, *, busy, reopened):
        program, _, text = line.partition(" ")
        nodes = [one for one in line.split() if one in NODES]
        shape = " ".join("NODE" if one in NODES else one for one in line.split())
        aim = nodes or [self.seen.last_node_id or self.first_aim_id]
        ends_machine = bool(machine_ended_by(line.split()))
        is_interrupted = ends_machine and busy and aim[0] in self.drained
        return Call(
            program,
            text,
            shape,
            busy_nodes=aim if busy else [],
            may_meet_work=busy or reopened,
            names_node=bool(nodes),
            is_during_drain=busy and bool(self.drained),
            effect=effect_of(program, text.split()),
            is_implied=bool(self.own_node) and program not in self.names,
            request_count=self.seen.request_count,
            ends_machine_now=ends_machine,
            interrupted_node=aim[0] if is_interrupted else "",
        )
