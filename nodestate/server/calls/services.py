"""The service registry's reads and agents' writes, over HTTP or RPC.

A read finds its part of a sorted index by bisection, so its cost does not grow with the
instances of other services.
"""

import re
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import Enum, auto
from hashlib import md5
from heapq import nsmallest
from itertools import groupby, islice
from operator import itemgetter
from typing import Any, Final, NamedTuple

from msgspec import UNSET, UnsetType
from msgspec.structs import asdict

from nodestate.acl.tasks import Claims
from nodestate.clock import Clock, in_slices
from nodestate.errors import RequestError
from nodestate.fsm.keys import namespace_services_key, service_key
from nodestate.fsm.state import NODES, SERVICES, State
from nodestate.jobspec.blocks import blocks_of
from nodestate.languages.query.filters import compile_filter, records_per_step
from nodestate.model.command import UpdateServices
from nodestate.model.conditions import UNREACHABLE
from nodestate.model.service import FAILING, ServiceInstance, as_heard, instance_fault
from nodestate.model.steps import filtered
from nodestate.server.calls import agents
from nodestate.server.calls.caller import Caller
from nodestate.server.calls.changes import Concern, Interest
from nodestate.server.calls.options import ALL_NAMESPACES
from nodestate.wire.problems import ProblemError
from nodestate.wire.services import (
    DOUBTED,
    SUSPECTED,
    FailingService,
    MarkedInstance,
    NamespaceServices,
    ServiceStub,
)
from nodestate.wire.sizes import TEXT_CHARACTERS_MAX, check_sizes

INSTANCES_PER_CALL_MAX: Final = 1_000
BAD_CHOICE: Final = (
    "failed to choose services: Parameter for choose must be in form '<number>|<key>'"
)

_CHOICE: Final = re.compile(r"\+?([0-9]{1,18})\|(.+)", re.DOTALL)
_READS_SERVICE: Final = re.compile(r"\bnomadService\b")


# Reads


def table_index(state: State) -> int:
    """Return the whole table's index, which every read of the registry reports, as in Nomad."""
    return state.table_index(SERVICES)


def _end_of(rows: Sequence[tuple[Any, ...]], start: tuple[Any, ...]) -> int:
    """Return the position after the last of the sorted rows that begin with `start`."""
    return bisect_right(rows, start, key=itemgetter(slice(len(start))))


class Unheard(Enum):
    """How a list of healthy instances treats unreachable instances, whose node is silent.

    If the service has no healthy instance, `as_served` may show unreachable instances anyway.
    """

    LEFT_OUT = auto()
    SUSPECTED_STAY = auto()
    """Unreachable instances keep their last check status until their node is down or disconnected;
    see `unheard_for`."""
    MARKED = auto()
    """Unreachable instances are listed as `MarkedInstance`, and the agent decides for each of its
    templates whether to use them."""


class Shown(NamedTuple):
    """Which service instances a reader is shown.

    A task is not shown instances of provider `consul`; `services_in` gives the reason. A withheld
    instance belongs to a drain's replacement that is not healthy yet. Such an instance is shown
    only with `with_withheld`, or to its own allocation. In those two cases `only_healthy` does not
    hide it.
    """

    only_healthy: bool = False
    is_for_task: bool = False
    with_withheld: bool = False
    own_id: str = ""
    """The id of the reader's allocation, which may need its own instance to become healthy."""
    unheard: Unheard = Unheard.LEFT_OUT
    """Any value other than `LEFT_OUT` requires `only_healthy`."""

    def index_in(self, state: State) -> int:
        """Return the index of this reader's answer."""
        if self.unheard is Unheard.LEFT_OUT:
            return table_index(state)
        # The answer changes when a suspected node is disconnected, though no instance does.
        return max(table_index(state), state.table_index(NODES))

    def includes(self, one: ServiceInstance) -> bool:
        if self.is_for_task and one.is_consuls:
            return False
        if one.withheld:
            return self.with_withheld or one.alloc_id == self.own_id
        if self.unheard is Unheard.MARKED and one.health == UNREACHABLE:
            return True
        return one.is_healthy or not self.only_healthy


_ALL: Final = Shown()


def has_withheld(state: State, allocation_id: str) -> bool:
    ids = state.services_by_allocation.group(allocation_id)
    return any(state.services[id_].withheld for id_ in ids)


def unheard_for(state: State, claims: Claims | None) -> Unheard:
    """Choose whether a task's reads keep the instances on suspected nodes, or leave them out.

    This is for Nomad's agents, which cannot tell a suspected node from a failed one. They restart a
    task whenever the list of instances in its template changes. So the list keeps suspected
    instances if the task has a template that may read services and restarts the task.

    The exception is a task that is given its own token. Such a task may query the registry itself,
    as a proxy does, and must learn of a suspicion at once. Its own reads cannot be told from those
    of its templates, so both leave suspected instances out.
    """
    allocation = state.allocations.get(claims.allocation_id) if claims else None
    job = state.job_of(allocation) if allocation else None
    group = job.group(claims.group) if job and claims else None
    if claims is None or job is None or group is None:
        return Unheard.LEFT_OUT
    task = next(one for one in group.tasks if one.name == claims.task)
    if task.identity and (task.identity.env or task.identity.file):
        return Unheard.LEFT_OUT
    for template in blocks_of(job).of(group, task).templates:
        # The servers do not have the text of a template that comes from a file.
        may_read = template.source_path or _READS_SERVICE.search(template.embedded_tmpl)
        if may_read and template.restarts_task:
            return Unheard.SUSPECTED_STAY
    return Unheard.LEFT_OUT


def mark_of(state: State, one: ServiceInstance) -> str | UnsetType:
    """Return the mark of a stored instance that is unreachable; `UNSET` for any other instance.

    The mark is `DOUBTED` if the instance's node is down, disconnected or gone, else `SUSPECTED`.
    """
    if one.health != UNREACHABLE:
        return UNSET
    node = state.node(state.allocations[one.alloc_id].node_key)
    return DOUBTED if node is None or node.is_silent else SUSPECTED


def as_served(
    instances: Iterable[ServiceInstance], service: Iterable[ServiceInstance]
) -> Iterator[ServiceInstance]:
    """Yield the instances with the health that readers are shown.

    If no instance of the service is healthy, an unreachable instance is shown with its last
    check status instead. `service` has all instances of the service that this reader may see,
    and is iterated only if an instance is unreachable.
    """
    none_is_healthy = None  # computed at the first unreachable instance
    for one in instances:
        is_unreachable = one.health == UNREACHABLE
        if is_unreachable and none_is_healthy is None:
            none_is_healthy = not any(other.is_healthy for other in service)
        if is_unreachable and none_is_healthy:
            yield as_heard(one)
        else:
            yield one


def namespaces_in(
    state: State, namespace: str, is_seen: Callable[[str], bool]
) -> list[str]:
    """Return `namespace`, or for `*` the sorted namespaces that have instances and are seen."""
    if namespace != ALL_NAMESPACES:
        return [namespace]
    rows, position, found = state.services_by_name, 0, []
    while position < len(rows):
        found.append(rows[position][0])
        position = _end_of(rows, (found[-1],))
    return list(filter(is_seen, found))


def instance_count(state: State, namespace: str, name: str) -> int:
    rows = state.services_by_name
    return _end_of(rows, (namespace, name)) - bisect_left(rows, (namespace, name, ""))


def _stored(
    state: State, namespace: str, name: str, first_id: str = ""
) -> Iterator[ServiceInstance]:
    """Yield the instances of a service from `first_id` on, sorted by id."""
    rows = state.services_by_name
    start = bisect_left(rows, (namespace, name, first_id))
    for at in range(start, _end_of(rows, (namespace, name))):
        instance_id = rows[at][-1]
        yield state.services[instance_id]


def instances_of(
    state: State,
    namespace: str,
    name: str,
    first_id: str = "",
    count: int = 0,
    *,
    shown: Shown = _ALL,
) -> list[ServiceInstance]:
    """Return the instances of a service that `shown` includes, sorted by id.

    The list begins at `first_id` and has at most `count` instances; 0 means no limit. Except with
    `Unheard.MARKED`, the instances have the health that `as_served` gives them, and `shown` filters
    by that health. By default, withheld instances are left out.
    """

    def starting_at(id_: str) -> Iterator[ServiceInstance]:
        for one in _stored(state, namespace, name, id_):
            if shown.unheard is Unheard.LEFT_OUT or one.health != UNREACHABLE:
                yield one
            elif shown.unheard is Unheard.MARKED:
                yield MarkedInstance(**asdict(one), unheard=mark_of(state, one))
            elif mark_of(state, one) == SUSPECTED:
                yield as_heard(one)
            else:
                yield one

    found = starting_at(first_id)
    if shown.unheard is not Unheard.MARKED:
        found = as_served(found, filter(shown.includes, starting_at("")))
    return list(islice(filter(shown.includes, found), count or None))


async def instances_matching(
    state: State,
    namespace: str,
    name: str,
    filter_text: str,
    shown: Shown,
    clock: Clock,
) -> list[ServiceInstance]:
    """Return the instances from `instances_of` that match a filter.

    If none matches, the unreachable instances are tried with their last check status, as
    `service.selected` does. A filter may be slow, so it is applied in slices. The state is read
    before the first pause.
    """
    matches = compile_filter(filter_text, ServiceInstance).matches
    step_records = records_per_step(filter_text)
    listed = instances_of(state, namespace, name, shown=shown)
    stored = _stored(state, namespace, name)
    unreachable = (as_heard(one) for one in stored if one.health == UNREACHABLE)
    in_reserve = list(filter(shown.includes, unreachable))
    if found := await in_slices(filtered(matches, listed, step_records), clock):
        return found
    return await in_slices(filtered(matches, in_reserve, step_records), clock)


def services_in(
    state: State,
    namespace: str,
    is_seen: Callable[[str], bool],
    *,
    is_for_task: bool = False,
) -> list[NamespaceServices]:
    """Return the services of one namespace, or of all for `*`, sorted and with sorted tags.

    Namespaces for which `is_seen` is false are left out. As in Nomad, a task is not shown
    services of provider `consul`. Otherwise the task's template would change, and restart the
    task, when an upgraded agent begins to register such services.
    """
    rows = state.services_by_tags
    start = () if namespace == ALL_NAMESPACES else (namespace,)
    position = bisect_left(rows, start)
    end = _end_of(rows, start)
    tags: dict[tuple[str, str], set[str]] = {}
    while position < end:
        row = rows[position]
        row_namespace, service_name, row_tags, is_consuls, _ = row
        if not (is_for_task and is_consuls):
            tags.setdefault((row_namespace, service_name), set()).update(row_tags)
        # Skip the rows that differ only in their id: most instances have the same tags.
        position = _end_of(rows, row[:-1])
    return [
        NamespaceServices(
            namespace=listed_namespace,
            services=tuple(
                ServiceStub(
                    service_name=name, tags=tuple(sorted(tags[listed_namespace, name]))
                )
                for _, name in keys
            ),
        )
        for listed_namespace, keys in groupby(tags, itemgetter(0))
        if is_seen(listed_namespace)
    ]


def failing_in(
    state: State, namespace: str, is_seen: Callable[[str], bool]
) -> list[FailingService]:
    """Return the number of failing instances for each job and service that has any.

    An instance fails if its health is warning, critical, disconnected or unreachable.
    `namespace` may be `*`; namespaces for which `is_seen` is false are left out.
    """
    counts: Counter[tuple[str, str, str]] = Counter()
    for group, count in state.services_by_health.counts().items():
        job_namespace, job_id, name, health = group
        is_asked_for = namespace in (job_namespace, ALL_NAMESPACES)
        if health in FAILING and is_asked_for and is_seen(job_namespace):
            counts[job_namespace, job_id, name] += count
    return [
        FailingService(
            namespace=job_namespace, job_id=job_id, service_name=name, count=count
        )
        for (job_namespace, job_id, name), count in sorted(counts.items())
    ]


class Choice(NamedTuple):
    """The `choose` parameter: pick `number` instances for `key` by rendezvous hashing.

    The hash is Nomad's, so the same instances are picked as in Nomad.
    """

    number: int
    key: str

    def rank(self, one: ServiceInstance) -> bytes:
        texts = (one.alloc_id, one.id, one.namespace, one.address, one.service_name)
        text = "".join((*texts, *one.tags, self.key)).encode(errors="surrogateescape")
        return md5(one.port.to_bytes(8) + text, usedforsecurity=False).digest()


def parse_choice(text: str) -> Choice | None:
    """Parse `NUMBER|KEY`; return `None` for `""`, and raise `RequestError` for other text."""
    if not text:
        return None
    found = _CHOICE.fullmatch(text)
    if found is None:
        raise RequestError(BAD_CHOICE)
    return Choice(int(found[1]), found[2])


def chosen(
    instances: list[ServiceInstance], choice: Choice | None
) -> list[ServiceInstance]:
    """Return the instances that `choice` picks, the best first.

    If any instance is a `MarkedInstance`, the list goes on until it has `choice.number` healthy
    instances. So the agent can take the first `choice.number` instances, whether it keeps the
    marked instances or skips them.
    """
    if choice is None:
        return instances
    if not any(isinstance(one, MarkedInstance) for one in instances):
        return nsmallest(choice.number, instances, key=choice.rank)
    best: list[ServiceInstance] = []
    lacking_count = choice.number
    for one in sorted(instances, key=choice.rank):
        if lacking_count == 0:
            break
        best.append(one)
        if one.is_healthy:
            lacking_count -= 1
    return best


def interest_in(
    namespace: str, name: str, choice: Choice | None, shown: Shown = _ALL
) -> Interest:
    """Return the changes that may alter a read of one service.

    With `choice`, only changes of instances that could be chosen count. Pass `choice` only if
    the read chooses among all instances, without a filter or paging.
    """
    if namespace == ALL_NAMESPACES:
        return Interest(
            SERVICES,
            namespace_services_key(namespace),
            lambda _: lambda changed: changed.service_name == name,
        )
    key = service_key(namespace, name)
    if choice is None:
        return Interest(SERVICES, key)

    def concern_in(state: State) -> Concern:
        best = chosen(instances_of(state, namespace, name, shown=shown), choice)
        # How an unreachable instance is shown depends on all other instances (`as_served`).
        healths = (state.services[one.id].health for one in best)
        if len(best) < choice.number or UNREACHABLE in healths:
            return lambda _: True
        worst_rank = choice.rank(best[-1]) if best else b""
        return lambda changed: choice.rank(changed) <= worst_rank

    return Interest(SERVICES, key, concern_in)


# Agents' writes


def check_instance(instance: ServiceInstance) -> None:
    """Raise `RequestError` if an agent's instance is too large or has an `instance_fault`."""
    check_sizes(instance, "Services", names=("service_name", "address", "alloc_id"))
    if fault := instance_fault(instance):
        raise RequestError(fault)


async def update(
    caller: Caller,
    secret: str,
    instances: Sequence[ServiceInstance],
    removed_ids: Sequence[str],
    replaced_ids: Sequence[str] = (),
    *,
    seen_index: int = 0,
    session: int = 0,
    awaited_index: int = 0,
) -> int:
    """Register instances on the caller's node and remove `removed_ids`; return the log index.

    The instances must have passed `check_instance`. Each allocation in `replaced_ids` loses
    every instance that is not in `instances`. A wrong `secret` raises `ProblemError`; other errors
    are those of `Caller.propose`.

    `seen_index` is this server's applied index, read before the request's first wait. It lets the
    state machine notice that a newer report may have overtaken this one: during a wait, the agent
    may give up, and send a newer report through another server. `session` does the same for a
    report that was delayed on its way here. For Nomad's agent, which must not be asked to repeat a
    report, pass `awaited_index` instead (`fsm.service_reports`).
    """
    backend = caller.backend
    command = UpdateServices(
        key=caller.node_key(),
        secret_sha256=agents.claimed_secret_digest(caller, secret),
        instances=tuple(instances),
        removed_ids=tuple(
            one for one in removed_ids if len(one) <= TEXT_CHARACTERS_MAX
        ),
        replaced_ids=tuple(
            one for one in replaced_ids if len(one) <= TEXT_CHARACTERS_MAX
        ),
        seen_index=seen_index,
        awaited_index=awaited_index,
        server_id=f"{backend.config.name} {session}" if seen_index else "",
        at_ns=backend.clock.now_ns(),
    )
    try:
        await agents.refuse_wrong_secret(caller, command.key, command.secret_sha256)
        return (await caller.propose(command)).index
    except ProblemError as error:
        raise await agents.masked_error(caller, error) from None
