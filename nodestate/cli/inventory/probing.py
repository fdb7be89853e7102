"""`node probe`: checks the external nodes, and reports which are up and which are down.

Machines wait in a queue until a worker task probes them, and the results wait for the next report
to the servers. So neither a silent machine nor a silent server holds up the probes of other
machines.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from contextlib import closing
from itertools import islice
from typing import Final, NamedTuple, NoReturn

import msgspec

from nodestate.cli.flags import Flag, duration, repeated, switch
from nodestate.cli.inventory.dialing import LOOKUPS_MAX, Dialer, ProbeResult, family_of
from nodestate.cli.inventory.pinging import reason_against_pings
from nodestate.cli.inventory.second_tries import SecondTries
from nodestate.cli.node.node_lists import node_entries
from nodestate.cli.session import (
    EXIT_FAILED,
    EXIT_OK,
    CommandError,
    Session,
    command,
    duration_flag,
)
from nodestate.cli.terminal import counted
from nodestate.cli.watching import RETRY_S, until_one_ends
from nodestate.client import Client, Query
from nodestate.client.following import FollowedNodes
from nodestate.errors import NodestateError, is_temporary
from nodestate.inventory.machines import some_of
from nodestate.inventory.targets import (
    PING,
    PORT_KEY,
    PORTS_RULE,
    ProbePort,
    ProbeTarget,
    parse_ports,
    probe_target,
)
from nodestate.local.ending import ignoring_closed_output
from nodestate.model.node import Node, NodeStatus
from nodestate.model.text import NANOSECONDS, quoted
from nodestate.wire.nodes import ExternalHeard

FAILURES_MAX: Final = 10_000
REPORT_NODES_MAX: Final = 1000
REPORTS_APART_S: Final = 0.25
REPORT_S_MAX: Final = 5.0
"""With `-every`, a report that is not answered within this time is sent again. By then, `follow()`
has moved on from a frozen server to another one."""
PROBES_PER_TTL_MIN: Final = 2
CUT_OFF_S_MIN: Final = 4.0
"""The age of its list of nodes at which `node probe` counts as cut off from the servers.

The value is above the list's usual age, 2 s, and below the 5 s that it takes to probe a silent
machine.
"""

_FIELDS: Final = ("Name", "External", "Address", "Status", "TTL", f"Meta.{PORT_KEY}")


@command(
    "node probe",
    "-port 22,443 -every 30s",
    does="write",
    writes_log=True,
    flags=[
        repeated(
            "port", "TCP ports, of which one must accept; a node's Meta.probe_port wins"
        ),
        switch("ping", "a machine that answers a ping is up, whatever its ports do"),
        duration("every", "keep probing at this pace; else make one pass"),
        Flag(
            "failures",
            "<count>",
            "with -every, report down after this many failed passes in a row",
            default=1,
            kind=int,
        ),
        Flag("filter", "<expression>", "only the external nodes that match"),
        switch("plan", "only print what would be reported"),
    ],
    error_prefix="Error probing",
)
async def _probe(session: Session, client: Client) -> int:
    """Check machines without an agent; mark each ready or down.

    Opens a TCP connection to each external node, or pings it. -port or -ping
    is required. Afterwards, 'node status' shows which machines are down.
    """
    ports = parse_ports(",".join(session.args.port))
    if not ports and (session.args.port or not session.args.ping):
        raise session.refuse(f"-port is required, with {PORTS_RULE}; or -ping alone")
    every_s = duration_flag(session, "every") / NANOSECONDS
    if not 1 <= session.args.failures <= FAILURES_MAX:
        raise session.refuse(f"-failures takes a number from 1 to {FAILURES_MAX}")
    if session.args.failures > 1 and not every_s:
        raise session.refuse("-failures counts passes, so it needs -every")
    if (session.args.ping or PING in ports) and (reason := reason_against_pings()):
        raise CommandError(f"Error probing: {reason}")
    wanted = session.args.filter or "External == true"
    with closing(Dialer()) as dialer:
        if every_s:
            async with client.nodes.follow(filter=wanted) as followed:
                await _Prober(session, client, dialer, followed, ports, every_s).run()
            return EXIT_OK
        query = Query(consistent=True)
        entries = node_entries(client, _FIELDS, wanted, query)
        nodes = {one["ID"]: msgspec.convert(one, Node) async for one in entries}
        prober = _Prober(session, client, dialer, nodes, ports, 0.0)
        await prober.run()
    return EXIT_FAILED if prober.has_trouble else EXIT_OK


def _target_of(node: Node | None) -> ProbeTarget | None:
    if node is None or not node.external:
        return None
    return probe_target(node.address or None, (node.meta or {}).get(PORT_KEY))


class _Finding(NamedTuple):
    node: Node
    verdict: ProbeResult


class _Prober:
    """Probes external nodes, and reports to the servers which are up and which are down.

    If `every_s` is 0, it makes one pass over `nodes`. Otherwise it begins a pass every `every_s`
    seconds, until an error ends it.
    """

    def __init__(
        self,
        session: Session,
        client: Client,
        dialer: Dialer,
        nodes: Mapping[str, Node],
        ports: list[ProbePort],
        every_s: float,
    ) -> None:
        self._session = session
        self._clock = session.clock
        self._client = client
        self._dialer = dialer
        self._nodes = nodes
        self._ports = ports
        self._every_s = every_s
        self._failures_min: int = session.args.failures
        self._failures: Counter[str] = Counter()
        """How many passes each node has failed since its last success."""
        # Host names have their own queue, or a dead name server would hold up all machines.
        self._by_ip: asyncio.Queue[Node] = asyncio.Queue()
        self._by_name: asyncio.Queue[Node] = asyncio.Queue()
        self._second_tries = SecondTries(self._clock)
        self._queued_s: dict[str, float] = {}
        """The time at which each node was queued, for the nodes whose probe has no result yet."""
        self._doubted: dict[str, Node] = {}
        """The nodes that failed their probe while no server answered. They are probed again when a
        server answers."""
        self._unreported: dict[str, _Finding] = {}
        self._statuses: dict[str, NodeStatus | None] = {}
        """The status that was last reported for each node, or else its status when first seen."""
        self._troubles: dict[str, str] = {}
        self._untold_troubles: defaultdict[str, list[str]] = defaultdict(list)

    @property
    def has_trouble(self) -> bool:
        return bool(self._troubles)

    async def run(self) -> None:
        self._begin_pass()
        if not self._queued_s:
            self._session.console.error(
                "Warning: nothing to probe: a node must be external, have an address, "
                f"and not have Meta.{PORT_KEY} set to none"
            )
        workers = [self._work(self._by_ip) for _ in range(self._dialer.socket_count)]
        workers += [self._work(self._by_name) for _ in range(LOOKUPS_MAX)]
        workers.append(self._second_tries.run())
        if self._every_s:
            await until_one_ends(self._keep_probing(), self._keep_reporting(), *workers)
        else:
            await until_one_ends(self._report_one_pass(), *workers)

    # Probes

    async def _keep_probing(self) -> NoReturn:
        while True:
            await self._clock.sleep(self._every_s)
            self._begin_pass()
            if self._by_ip.qsize() or self._by_name.qsize():
                self._second_tries.give_way()

    def _begin_pass(self) -> None:
        nodes = {node.id: node for node in self._nodes.values() if _target_of(node)}
        for gone_id in self._statuses.keys() - nodes.keys():
            del self._statuses[gone_id]
            self._troubles.pop(gone_id, None)
        for gone_id in self._failures.keys() - nodes.keys():
            del self._failures[gone_id]
        for node in nodes.values():
            self._statuses.setdefault(node.id, node.status)
            self._enqueue(node)

    def _enqueue(self, node: Node) -> None:
        self._doubted.pop(node.id, None)
        if node.id not in self._queued_s:
            self._queued_s[node.id] = self._clock.monotonic_s()
            queue = self._by_ip if family_of(node.host) else self._by_name
            queue.put_nowait(node)

    def _is_cut_off(self) -> bool:
        nodes = self._nodes
        return isinstance(nodes, FollowedNodes) and nodes.age_s >= CUT_OFF_S_MIN

    async def _work(self, queue: asyncio.Queue[Node]) -> NoReturn:
        """Take nodes from the queue, and probe each for the first time.

        A node that fails gets its second try in a task of its own, so that the wait for that try
        holds up no other node.
        """
        async with asyncio.TaskGroup() as group:
            while True:
                node = await queue.get()
                address, own_ports = _target_of(node) or ("", "")
                ports = parse_ports(own_ports) if own_ports else self._ports
                if own_ports and not ports:
                    rule = f"Meta.{PORT_KEY} must be none, or {PORTS_RULE}, or {PING}"
                    self._note(node, ProbeResult(None, rule))
                    continue
                if self._session.args.ping and PING not in ports:
                    ports = [PING, *ports]
                was_cut_off = self._is_cut_off()
                verdict = await self._dialer.probe(address, ports)
                if verdict.status is NodeStatus.DOWN:
                    group.create_task(
                        self._try_again(node, address, ports, was_cut_off=was_cut_off)
                    )
                else:
                    self._note(node, verdict)

    async def _try_again(
        self, node: Node, address: str, ports: list[ProbePort], *, was_cut_off: bool
    ) -> None:
        await self._second_tries.wait_for_turn(node, len(ports))
        was_cut_off = was_cut_off or self._is_cut_off()
        verdict = await self._dialer.probe_again(address, ports)
        # A prober that has lost its own network finds every machine silent. If that counted, it
        # would report all machines as down as soon as the network returns.
        if verdict.status is NodeStatus.DOWN and (was_cut_off or self._is_cut_off()):
            verdict = ProbeResult(
                None, "no server answers, so the prober may be cut off"
            )
            self._doubted[node.id] = node
        self._note(node, verdict)

    def _note(self, node: Node, verdict: ProbeResult) -> None:
        took_s = self._clock.monotonic_s() - self._queued_s.pop(node.id)
        if verdict.status is None:
            self._unreported.pop(node.id, None)
            self._note_trouble(
                node, f"not probed, so nothing is reported: {verdict.cause}"
            )
            return
        if verdict.status is NodeStatus.READY:
            del self._failures[node.id]
        else:
            self._failures[node.id] += 1
        if 0 < self._failures[node.id] < self._failures_min:
            self._unreported.pop(node.id, None)
        else:
            self._unreported[node.id] = _Finding(node, verdict)
        self._check_ttl(node, verdict.status, took_s)

    def _check_ttl(self, node: Node, status: NodeStatus, took_s: float) -> None:
        pass_s = max(self._every_s, took_s)
        # Probing a machine that is down takes longer, but such a machine needs no heartbeat.
        pace_s = pass_s if status is NodeStatus.READY else self._every_s
        forgiven_count = self._failures_min - 1
        ttl_s_min = PROBES_PER_TTL_MIN * pace_s + forgiven_count * pass_s
        if node.ttl and node.ttl / NANOSECONDS < ttl_s_min:
            flags = "-every or -failures" if forgiven_count else "-every"
            self._note_trouble(
                node,
                f"the TTL is shorter than {PROBES_PER_TTL_MIN + forgiven_count} passes, so a "
                f"living machine may be marked down: raise the TTL, or lower {flags}",
            )
        else:
            self._troubles.pop(node.id, None)

    def _note_trouble(self, node: Node, text: str) -> None:
        if self._troubles.get(node.id) != text:
            self._troubles[node.id] = text
            self._untold_troubles[text].append(quoted(node.name))

    # Reports

    async def _report_one_pass(self) -> None:
        while self._queued_s or self._unreported or self._untold_troubles:
            await self._clock.sleep(REPORTS_APART_S)
            await self._report(None)
        if self._session.args.plan or self._session.console.is_terminal:
            statuses = [*self._statuses.values()]
            down_count = statuses.count(NodeStatus.DOWN)
            self._session.console.error(
                f"{down_count} of {counted(len(statuses), 'machine')} down"
            )

    async def _keep_reporting(self) -> NoReturn:
        is_failing = False
        was_unheard = False
        while True:
            await self._clock.sleep(RETRY_S if is_failing else REPORTS_APART_S)
            if not self._is_cut_off():
                for node in [*self._doubted.values()]:
                    self._enqueue(node)
            try:
                await self._report(REPORT_S_MAX)
            except (NodestateError, TimeoutError) as error:
                if not isinstance(error, TimeoutError) and not is_temporary(error):
                    raise
                if not is_failing:
                    self._warn(
                        f"cannot report: {str(error) or 'no answer'}; trying again"
                    )
                is_failing = True
            else:
                is_failing = False
            if is_failing or self._is_cut_off():
                was_unheard = True
            elif was_unheard:
                was_unheard = False
                self._print(self._session.console.error, "The servers answer again")

    async def _report(self, limit_s: float | None) -> None:
        """Send the unreported results to the servers; after an error, the unsent ones are kept."""
        for text, names in self._untold_troubles.items():
            self._warn(f"{some_of(sorted(names))}: {text}")
        self._untold_troubles.clear()
        for _ in range(0, len(self._unreported), REPORT_NODES_MAX):
            batch = [*islice(self._unreported.values(), REPORT_NODES_MAX)]
            async with asyncio.timeout(limit_s):
                await self._send([*filter(self._is_current, batch)])
            for finding in batch:
                newer = self._unreported.pop(finding.node.id, finding)
                if newer is not finding:
                    # A newer result arrived meanwhile. Queue it behind those that have waited.
                    self._unreported[finding.node.id] = newer

    def _is_current(self, finding: _Finding) -> bool:
        """Say whether the node still has the address and the ports that were probed."""
        return _target_of(self._nodes.get(finding.node.id)) == _target_of(finding.node)

    async def _send(self, findings: list[_Finding]) -> None:
        session = self._session
        client = self._client
        heard = ExternalHeard()
        if findings and not session.args.plan:
            ready = [
                node.id for node, one in findings if one.status is NodeStatus.READY
            ]
            down = [node.id for node, one in findings if one.status is NodeStatus.DOWN]
            session.console.begin_changes()
            heard = await client.nodes.heartbeat_external(ready, down)
        changed = set(heard.changed)
        purged = set(heard.unknown)
        verb = "would be" if session.args.plan else "is"
        for node, (status, cause, *_) in findings:
            # `changed` alone is not enough: if the server's answer was lost, the repeated report
            # changes nothing.
            is_news = node.id in changed or self._statuses.get(node.id) is not status
            self._statuses[node.id] = status
            if is_news and node.id not in purged:
                machine = f"{quoted(node.name)} at {node.host}"
                self._print(
                    session.console.output, f"{machine} {verb} {status}: {cause}"
                )

    def _warn(self, text: str) -> None:
        self._print(self._session.console.error, f"Warning: {text}")

    def _print(self, write: Callable[[str], None], text: str) -> None:
        line = f"{self._session.now()} {text}"
        if self._every_s:
            ignoring_closed_output(write)(line)
        else:
            write(line)
