"""The benchmark `watchers`: what templates that watch services and variables cost the servers.

The cost is measured during a rolling update. Each node has one task and one connection. The task's
templates make the same calls as those of Nomad's agent: `ACL.WhoAmI` and then a stale blocking
query, with the task's token, at most ten times a second.

ACLs are off, and the nodes send no heartbeats. The update makes only the calls that agents would
make, so that scheduling is not part of the figure. Processor time is that of all servers, from the
first write until no template has had an answer for `SETTLE_S`. An answer "brings nothing new" if it
equals the template's previous answer, and came before the query's wait was over.
"""

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Any, Final, NamedTuple

import uvloop

from cluster.bench.agents import TASK, register_nodes
from cluster.bench.cluster import BenchCluster, put
from cluster.bench.load import Connections, Request, in_parallel
from cluster.bench.report import Report
from cluster.bench.rounds import Measured, Round, Rounds, measure_in_rounds
from cluster.bench.steps import Run
from cluster.workload.fleet import node_id, secret_id
from nodestate.agents.identities import FIRST_ADDRESS
from nodestate.errors import RpcError
from nodestate.model.service import id_prefix
from nodestate.model.text import NANOSECONDS
from nodestate.rpc.client import RpcClient
from nodestate.rpc.codec import Message

NODES: Final = 500
QUICK_NODES: Final = 50
TEMPLATES_PER_NODE: Final = 10
MIX: Final = {
    "service": 18,
    "choice": 8,
    "services": 1,
    "variable": 18,
    "missing": 3,
    "variables": 2,
}
"""How many of 50 templates make each kind of query."""
INSTANCES: Final = 4
"""The number of instances of each service. There are half as many services as nodes, and as many
variables as services."""
SERVICES_AT_ONCE: Final = 10
REPLACEMENTS_PER_S: Final = 50
CHANGED_VARIABLES_PART: Final = 5
VARIABLES_PER_FOLDER: Final = 5
QUERY_S_MIN: Final = 0.1
WAIT_NS: Final = 60 * NANOSECONDS
SETTLE_S: Final = 1.0
CATCH_UP_S_MAX: Final = 10.0
CALLS_MAX: Final = 32
MARK: Final = "/v1/var/mark"
REGION: Final = {"Region": "global", "Namespace": "default"}
QUERY_OPTIONS: Final = REGION | {
    "AllowStale": True,
    "Filter": "",
    "Forwarded": False,
    "MaxQueryTime": WAIT_NS,
    "NextToken": "",
    "PerPage": 0,
    "Prefix": "",
    "Reverse": False,
}

Write = Callable[[], Awaitable[None]]


class Task(NamedTuple):
    """The single task of a simulated node, with its token and the node's RPC connection."""

    number: int
    client: RpcClient
    allocation_id: str
    token: str

    async def write(self, method: str, **fields: object) -> None:
        secret = secret_id(self.number)
        await self.client.call(method, {**REGION, "AuthToken": secret, **fields})


class Template:
    """A simulated template: one blocking query that is repeated; `shown` is its last answer."""

    def __init__(self, task: Task, method: str, **fields: str) -> None:
        self.method = method
        self.shown: object = None
        self.index = 0
        self._client = task.client
        self._options = QUERY_OPTIONS | {"AuthToken": task.token}
        self._fields = fields

    async def ask(self, index: int) -> tuple[int, object]:
        who = await self._client.call("ACL.WhoAmI", self._options)
        if not who["Identity"].get("Claims"):
            raise RpcError("a task's token is not known")
        asked = self._options | self._fields | {"MinQueryIndex": index}
        reply = await self._client.call(self.method, asked)
        return reply["Index"], _content(self.method, reply)

    async def follow(self, counts: Counter[str]) -> None:
        while True:
            asked_s = time.monotonic()
            self.index, shown = await self.ask(self.index)
            counts["answers"] += 1
            is_timed_out = time.monotonic() - asked_s >= WAIT_NS / NANOSECONDS
            counts["in_vain"] += shown == self.shown and not is_timed_out
            self.shown = shown
            await asyncio.sleep(asked_s + QUERY_S_MIN - time.monotonic())


def _content(method: str, reply: Message) -> object:
    """Return the content of a reply in a comparable form, since Nomad's lists are unordered."""
    if method == "ServiceRegistration.List":
        listed = (one for part in reply["Services"] or () for one in part["Services"])
        return {one["ServiceName"]: sorted(one["Tags"] or ()) for one in listed}
    if method == "ServiceRegistration.GetService":
        return sorted(one["ID"] for one in reply["Services"] or ())
    if method == "Variables.List":
        return {one["Path"]: one["ModifyIndex"] for one in reply["Data"] or ()}
    return reply["Data"] and reply["Data"]["Items"]


def _path(number: int) -> str:
    return f"apps/{number // VARIABLES_PER_FOLDER}/{number}"


def _templates(tasks: Sequence[Task], count: int) -> Iterator[Template]:
    """Yield the templates of all tasks, spread evenly over `count` services and variables."""
    kinds = itertools.cycle(Counter(MIX).elements())
    numbers = {kind: itertools.cycle(range(count)) for kind in MIX}
    for place in range(TEMPLATES_PER_NODE * len(tasks)):
        kind, task = next(kinds), tasks[(place + place // len(tasks)) % len(tasks)]
        number = next(numbers[kind])
        if kind in {"service", "choice"}:
            choose = f"1|{task.allocation_id}" if kind == "choice" else ""
            method, name = "ServiceRegistration.GetService", f"service-{number}"
            yield Template(task, method, ServiceName=name, Choose=choose)
        elif kind == "services":
            yield Template(task, "ServiceRegistration.List")
        elif kind == "variables":
            folder = _path(number).removesuffix(str(number))
            yield Template(task, "Variables.List", Prefix=folder)
        else:
            ending = "-later" if kind == "missing" else ""
            yield Template(task, "Variables.Read", Path=_path(number) + ending)


class _Work:
    """The services and variables of a fleet, and the update that changes them."""

    def __init__(self, run: Run, tasks: Sequence[Task]) -> None:
        self.count = len(tasks) // 2
        self.run = run
        self._tasks = tasks

    def _instance(self, service: int, slot: int, version: int) -> tuple[Task, Message]:
        task = self._tasks[(service * INSTANCES + slot + version) % len(self._tasks)]
        name = f"service-{service}"
        return task, {
            "Address": str(FIRST_ADDRESS),
            "AllocID": task.allocation_id,
            "Datacenter": "dc1",
            "ID": f"{id_prefix(task.allocation_id)}{name}-{slot}-v{version}",
            "JobID": "readers",
            "Namespace": "default",
            "NodeID": node_id(task.number),
            "Port": 20_000 + slot,
            "ServiceName": name,
            "Tags": ["http"],
        }

    async def _register(self, service: int, slot: int, version: int) -> None:
        task, instance = self._instance(service, slot, version)
        await task.write("ServiceRegistration.Upsert", Services=[instance])

    async def _replace(self, service: int, slot: int) -> None:
        task, instance = self._instance(service, slot, 0)
        await task.write("ServiceRegistration.DeleteByID", ID=instance["ID"])
        await self._register(service, slot, 1)

    async def _write(self, path: str, version: int) -> None:
        await self.run.leader.send(put(f"/v1/var/{path}", Items={"v": str(version)}))

    async def create(self) -> None:
        places = itertools.product(range(self.count), range(INSTANCES))
        await in_parallel((self._register(*one, 0) for one in places), CALLS_MAX)
        writes = (self._write(_path(one), 0) for one in range(self.count))
        await in_parallel(writes, CALLS_MAX)

    async def until_replicated(self) -> None:
        """Wait until every server has all writes so far: templates read with `stale`."""
        mark = str(time.monotonic_ns())
        await self.run.leader.send(put(MARK, Items={"mark": mark}))

        async def has_mark(server: Connections) -> bool:
            return mark.encode() in await server.send(Request("GET", f"{MARK}?stale"))

        for files in self.run.cluster.servers:
            with closing(Connections(files.http)) as server:
                await self.run.until(partial(has_mark, server))

    def _steps(self) -> Iterator[list[Write]]:
        """Yield the update's steps; each replaces one instance, and some also write a variable."""
        for first in range(0, self.count, SERVICES_AT_ONCE):
            services = range(first, min(first + SERVICES_AT_ONCE, self.count))
            for slot, number in itertools.product(range(INSTANCES), services):
                step: list[Write] = [partial(self._replace, number, slot)]
                if slot < 2 and number % CHANGED_VARIABLES_PART == 0:
                    path = _path(number) + ("-later" if slot else "")
                    step.append(partial(self._write, path, 1))
                yield step

    async def update(self) -> None:
        """Replace every instance at a fixed rate, and change some variables on the way."""
        began_s = time.monotonic()

        async def play(number: int, step: Sequence[Write]) -> None:
            due_s = began_s + number / REPLACEMENTS_PER_S
            await asyncio.sleep(due_s - time.monotonic())
            for write in step:
                await write()

        steps = itertools.starmap(play, enumerate(self._steps()))
        await in_parallel(steps, SERVICES_AT_ONCE)


def measure_watchers(report: Report, rounds: Rounds) -> None:
    def play(cluster: BenchCluster) -> Round:
        cluster.open_rpc()
        cluster.start()
        nodes = QUICK_NODES if rounds.is_quick else NODES
        return uvloop.run(_play(cluster, nodes, rounds.limit_s))

    measure_in_rounds(report, rounds, play)


async def _play(cluster: BenchCluster, nodes: int, limit_s: float) -> Round:
    run, counts = Run(cluster, nodes), Counter[str]()
    with ExitStack() as stack:
        stack.callback(run.leader.close)
        async with asyncio.timeout(limit_s):
            work = _Work(run, tasks := await _start_tasks(run, stack))
            await work.create()
            await work.until_replicated()
            templates = list(_templates(tasks, work.count))
        async with asyncio.TaskGroup() as group:
            following = [group.create_task(one.follow(counts)) for one in templates]
            async with asyncio.timeout(limit_s):
                await _until_quiet(counts, at_least=len(templates))
            figures = await _measure_update(work, templates, counts, limit_s)
            for one in following:
                one.cancel()
    return figures


async def _start_tasks(run: Run, stack: ExitStack) -> list[Task]:
    """Place a task on each node, and wait until the node's server knows the task's token."""
    addresses = list(run.cluster.rpc.values())
    await register_nodes(addresses[0], range(run.nodes))
    # Nomad signs tokens with the key of its variables, which its first leader has to make.
    await run.until(partial(_succeeds, run.leader.send, put(MARK, Items={"mark": ""})))
    await run.place({"readers": run.nodes}, kind="system")
    placed = await run.get("/v1/job/readers/allocations")
    allocation_ids = {one["NodeID"]: one["ID"] for one in placed}
    tasks: dict[int, Task] = {}

    async def start(number: int) -> None:
        client = await RpcClient.connect(addresses[number % len(addresses)])
        stack.enter_context(closing(client))
        id_ = allocation_ids[node_id(number)]
        asked = {**REGION, "AllocIDs": [id_], "AuthToken": secret_id(number)}
        (allocation,) = (await client.call("Alloc.GetAllocs", asked))["Allocs"]
        task = Task(number, client, id_, allocation["SignedIdentities"][TASK])
        first = Template(task, "Variables.Read", Path="mark")
        await run.until(partial(_succeeds, first.ask, 0))
        tasks[number] = task

    await in_parallel(map(start, range(run.nodes)), CALLS_MAX)
    return [tasks[number] for number in range(run.nodes)]


async def _succeeds(call: Callable[[Any], Awaitable[object]], argument: Any) -> bool:
    with suppress(OSError, RpcError):
        await call(argument)
        return True
    return False


async def _true_answers(templates: Sequence[Template]) -> dict[Template, object]:
    """Return the current answer to each template's query, read without blocking."""
    answers: dict[Template, object] = {}

    async def ask(template: Template) -> None:
        _, answers[template] = await template.ask(0)

    await in_parallel(map(ask, templates), CALLS_MAX)
    return answers


async def _measure_update(
    work: _Work, templates: Sequence[Template], counts: Counter[str], limit_s: float
) -> Round:
    cluster, bound = work.run.cluster, ""
    counts.clear()
    began_s, before_s = time.monotonic(), cluster.cpu_s()
    try:
        async with asyncio.timeout(limit_s):
            await work.update()
            seconds = time.monotonic() - began_s
            await _until_quiet(counts)
    except TimeoutError:
        bound, seconds = "over", limit_s
    cpu_s = cluster.cpu_s() - before_s
    if not bound:
        await _check(work, templates)
    figures = {
        "cpu": ("processor time of the servers", cpu_s, "s"),
        "update": ("the update took", seconds, "s"),
        "answers": ("answers", counts["answers"], ""),
        "in_vain": ("answers that brought nothing new", counts["in_vain"], ""),
    }
    title = f"{len(templates):,} templates"
    return {
        f"watchers_{name}": Measured(f"{title}: {text}", value, unit, bound)
        for name, (text, value, unit) in figures.items()
    }


async def _until_quiet(counts: Counter[str], *, at_least: int = 0) -> None:
    answer_count = -1
    while answer_count < max(counts["answers"], at_least):
        answer_count = counts["answers"]
        await asyncio.sleep(SETTLE_S)


async def _check(work: _Work, templates: Sequence[Template]) -> None:
    """Raise unless every instance was replaced, and every template shows the final state."""
    await work.until_replicated()
    answers = await _true_answers(templates)
    instances: set[str] = set()
    for template, answer in answers.items():
        if template.method == "ServiceRegistration.GetService":
            assert isinstance(answer, list)
            instances.update(answer)
    if len(instances) != work.count * INSTANCES or any(
        not one.endswith("-v1") for one in instances
    ):
        raise ValueError("not every instance was replaced")

    async def is_shown() -> bool:
        return all(one.shown == answer for one, answer in answers.items())

    # Give up well before a blocking query times out, since it would then show what it had missed.
    with suppress(TimeoutError):
        async with asyncio.timeout(CATCH_UP_S_MAX):
            await work.run.until(is_shown)
            return
    raise ValueError("a template has missed a change")
