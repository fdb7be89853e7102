"""Serves the service registry: `/v1/services`, `/v1/service/…`, and agents' registrations.

A read of something that does not exist gets `[]`, never a 404: if one request fails, Traefik and
Prometheus keep all their old targets.
"""

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from nodestate.acl.tasks import claims_of
from nodestate.errors import RequestError
from nodestate.fsm.keys import (
    allocation_services_key,
    job_services_key,
    namespace_services_key,
)
from nodestate.fsm.state import SERVICES, State
from nodestate.languages.query.filters import records_per_step
from nodestate.languages.query.paging import parse_per_page
from nodestate.model.command import DeleteService
from nodestate.model.decoding import list_at
from nodestate.model.job import JobKey
from nodestate.model.service import ServiceInstance
from nodestate.server.api import request
from nodestate.server.api.call import (
    HttpCall,
    begin_read,
    contact_lines,
    filter_of,
    index_line,
    list_body,
    next_page_line,
    read_news,
    shared_list,
    written,
)
from nodestate.server.api.lists import encode_parts, short_rows_max
from nodestate.server.api.problems import wrong_method
from nodestate.server.api.records import visible
from nodestate.server.api.replies import JSON_TYPE, Body, Reply
from nodestate.server.api.route import (
    DELETES,
    FILTER,
    LISTING,
    NAMESPACE,
    NAMESPACES,
    NEXT_TOKEN,
    NOTHING,
    OF_READ,
    READING,
    READS,
    WITH_BODY,
    WRITES,
    Operation,
    Parameter,
    Route,
    flag,
    read_of,
    switch,
    write_of,
)
from nodestate.server.api.shapes import encode
from nodestate.server.calls import lookups, services as registry
from nodestate.server.calls.audit import Audit
from nodestate.server.calls.changes import Interest
from nodestate.server.calls.options import ALL_NAMESPACES
from nodestate.server.calls.permissions import (
    ALLOCATION_READ,
    NAMESPACE_READ_JOB,
    NODE_SECRET,
    OWN_AGENT,
    SERVICE_DELETE,
    SERVICE_LIST,
    SERVICE_READ,
)
from nodestate.server.calls.problems import too_large
from nodestate.server.calls.waiting import wait_for_news
from nodestate.wire.problems import ProblemError
from nodestate.wire.services import (
    NAMES_MAX,
    FailingService,
    NamesAsked,
    NamesFound,
    NamespaceServices,
    ServicesSent,
    ServicesUpdated,
)

MISSING_NAME: Final = "missing service name"
INVALID_URI: Final = "invalid URI"


async def list_services(call: HttpCall) -> Reply:
    """Answer `GET /v1/services` with the services that the caller may see."""
    options = await begin_read(call)
    namespace = request.read_namespace(call.query, may_be_all=True)
    # Any change of an instance wakes the reader, not only a change of names and tags: a proxy may
    # block on this list alone, and then read each service again.
    interest = Interest(SERVICES, namespace_services_key(namespace))
    state, headers = await read_news(call, options, registry.table_index, interest)
    permissions = call.identity().permissions
    is_task = claims_of(state, call.token()) is not None
    listed = registry.services_in(
        state, namespace, permissions.allows_services, is_for_task=is_task
    )
    return call.json(listed, headers=headers)


async def list_failing_services(call: HttpCall) -> Reply:
    """Answer `GET /v1/services/failing`."""
    options = await begin_read(call)
    namespace = request.read_namespace(call.query, may_be_all=True)
    interest = Interest(SERVICES, namespace_services_key(namespace))
    state, headers = await read_news(call, options, registry.table_index, interest)
    is_seen = call.identity().permissions.allows_services
    return call.json(registry.failing_in(state, namespace, is_seen), headers=headers)


def _namespaces(call: HttpCall, namespace: str) -> list[str]:
    """Return `namespace`, or for `*` those whose services the caller may read now."""
    is_seen = call.identity().permissions.allows_services
    return registry.namespaces_in(call.backend.view.state(), namespace, is_seen)


async def _instances_from_token(
    call: HttpCall, namespace: str, shown: registry.Shown, count: int
) -> list[ServiceInstance]:
    """Return the service's instances from `next_token` on, by namespace and id.

    If `count` is not 0, instances beyond that many may be left out.
    """
    name, backend = call.id_text, call.backend
    token = call.query.get("next_token", "")
    if namespace == ALL_NAMESPACES:
        first_namespace, _, first_id = token.partition(".")
    else:
        first_namespace, first_id = namespace, token.removeprefix(f"{namespace}.")
    found: list[ServiceInstance] = []
    for each in _namespaces(call, namespace):
        if each < first_namespace:
            continue
        start_id = first_id if each == first_namespace else ""
        state = backend.view.state()
        if filter_text := call.query.get("filter", ""):
            # Filter the whole service, and page afterwards. If nothing matches, the filter falls
            # back on unreachable instances, which an empty last page would otherwise get.
            matching = await registry.instances_matching(
                state, each, name, filter_text, shown, backend.clock
            )
            found += (one for one in matching if one.id >= start_id)
        else:
            found += registry.instances_of(
                state, each, name, start_id, count, shown=shown
            )
    return found


async def read_service(call: HttpCall) -> Reply:
    """Answer `GET /v1/service/:name`; `?choose` is applied after the filter and the paging."""
    name, *more = call.id_text.split("/")
    if len(more) > 1:
        raise RequestError(INVALID_URI)
    if more:
        raise ProblemError(wrong_method(b"DELETE"))
    query, backend = call.query, call.backend
    namespace = request.read_namespace(query, may_be_all=True)
    choice = registry.parse_choice(query.get("choose", ""))
    wanted = filter_of(query.get("filter", ""), ServiceInstance)
    per_page = parse_per_page(query.get("per_page", ""))
    is_chosen = "healthy" in query
    by_default = backend.config.services_healthy_only
    healthy = request.read_flag(query, "healthy") if is_chosen else by_default
    options = await begin_read(call)
    claims = claims_of(backend.view.state(), call.token())
    is_all = is_chosen and not healthy
    shown = registry.Shown(healthy, claims is not None, with_withheld=is_all)
    if healthy and request.read_flag(query, "unheard"):
        shown = shown._replace(unheard=registry.Unheard.MARKED)
    elif healthy and not is_chosen:  # templates never send `healthy`
        unheard = registry.unheard_for(backend.view.state(), claims)
        shown = shown._replace(unheard=unheard)
    if options.index:
        is_whole = wanted is None and not per_page and not query.get("next_token", "")
        interest = registry.interest_in(
            namespace, name, choice if is_whole else None, shown
        )
        await wait_for_news(call, options, interest, shown.index_in)
    if call.scan_gate is not None:
        count = sum(
            registry.instance_count(backend.view.state(), each, name)
            for each in _namespaces(call, namespace)
        )
        if count > short_rows_max(records_per_step(query["filter"])):
            await call.wait_to_scan()
    # Set `own_id` only if it changes the answer, so that all other tasks share one answer.
    if claims and registry.has_withheld(backend.view.state(), claims.allocation_id):
        shown = shown._replace(own_id=claims.allocation_id)

    def index() -> int:
        return call.index_of(shown.index_in(backend.view.state()))

    async def make() -> tuple[bytes, Body]:
        headers = index_line(index())
        count = per_page + 1 if per_page else 0
        found = await _instances_from_token(call, namespace, shown, count)
        if 0 < per_page < len(found):
            following = found[per_page]
            headers += next_page_line(f"{following.namespace}.{following.id}")
            del found[per_page:]
        parts = await encode_parts(
            backend.clock, registry.chosen(found, choice), encode
        )
        return headers, await list_body(call, parts)

    contact = contact_lines(backend, options)
    shared = await shared_list(call, index, (call.asked(), shown), make)
    return Reply(200, JSON_TYPE + shared.headers + contact, shared)


async def list_job_services(call: HttpCall) -> Reply:
    """Answer `GET /v1/job/:id/services`."""
    options = await begin_read(call)
    key = JobKey((request.read_namespace(call.query), call.id_text))
    interest = Interest(SERVICES, job_services_key(key))
    state, headers = await read_news(call, options, registry.table_index, interest)
    return await _reply(call, state, state.services_by_job.group(key), headers)


async def list_allocation_services(call: HttpCall) -> Reply:
    """Answer `GET /v1/allocation/:id/services`; `[]` if the caller may not read the allocation."""
    options, id_ = await begin_read(call), call.id_text.lower()
    known = call.backend.view.state().allocations.get(id_)
    is_hidden = known is not None and visible(call, known) is None
    interest = Interest(SERVICES, allocation_services_key("" if is_hidden else id_))
    state, headers = await read_news(call, options, registry.table_index, interest)
    is_seen = visible(call, state.allocations.get(id_)) is not None
    ids = state.services_by_allocation.group(id_) if is_seen else ()
    return await _reply(call, state, ids, headers)


async def _reply(
    call: HttpCall, state: State, ids: Iterable[str], headers: bytes
) -> Reply:
    instances = [state.services[id_] for id_ in sorted(ids)]
    parts = await encode_parts(call.backend.clock, instances, encode)
    return Reply(200, JSON_TYPE + headers, await list_body(call, parts))


async def delete_service(call: HttpCall) -> Reply:
    """Answer `DELETE /v1/service/:name/:id`."""
    name, _, id_ = call.id_text.partition("/")
    if not id_:
        raise ProblemError(wrong_method(b"GET, HEAD"))
    await call.prepare_write()
    namespace = request.read_namespace(call.query)
    known = call.backend.view.state().services.get(id_)
    if known and known.namespace == namespace and known.service_name != name:
        raise RequestError("the instance with this id belongs to another service")
    command = DeleteService(
        at_ns=call.backend.clock.now_ns(),
        namespace=namespace,
        # The log cannot encode an id that is not valid Unicode, and no instance has such an id.
        id=id_.encode(errors="replace").decode(),
    )
    return written((await call.propose(command)).index)


def _check_instance_count(body: object) -> None:
    lists = (list_at(body, key) for key in ("Services", "Deregister", "Replace"))
    limit = registry.INSTANCES_PER_CALL_MAX
    if sum(map(len, lists)) > limit:
        raise too_large("the number of instances", "instances per call", limit)


async def update_node_services(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/:id/services`."""
    seen_index = call.backend.view.applied_index()
    sent = call.decoded(ServicesSent, _check_instance_count)
    await call.prepare_write(catches_up=False)
    instances = sent.services or []
    for instance in instances:
        registry.check_instance(instance)
    index = await registry.update(
        call,
        sent.secret_id,
        instances,
        sent.deregister or (),
        sent.replace or (),
        seen_index=seen_index,
        session=sent.session,
    )
    return call.json(ServicesUpdated(index=index), headers=index_line(index))


async def look_up_services(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/:id/service-lookup`: a blocking read of the named services.

    The read is a PUT because the names would not fit into a URL.
    """
    names = call.decoded(NamesAsked).names or {}
    if len(names) > NAMES_MAX:
        raise too_large("the number of names", "NAMES_MAX", NAMES_MAX)
    config = call.backend.config
    request.check_region(call.query, config)
    # Each name has its own index, in the body.
    waiting = request.parse_read_options({"wait": call.query.get("wait", "")}, config)
    options = replace(request.read_mode(call.query, config), wait_s=waiting.wait_s)
    index, changed = await lookups.changed_names(call, options, names)

    async def make() -> tuple[bytes, Body]:
        found = await lookups.encoded_names(call.backend, changed)
        count = len(call.backend.view.state().ordinary_nodes)
        return b"", Body(encode({"Index": index, "Names": found, "NodeCount": count}))

    asked = (NamesFound, *changed)  # a change wakes many nodes with the same answer
    shared = await call.backend.lists.shared.at(lambda: index, asked, make)
    return Reply(200, JSON_TYPE, shared)


_INSTANCES: Final = list[ServiceInstance]
_DELETE_SERVICE: Final = write_of(
    "Delete an instance, named as `SERVICE/ID`", NOTHING, NAMESPACE
)
_READ_SERVICE: Final = read_of(
    "List the instances of the service with this name",
    _INSTANCES,
    NAMESPACES,
    FILTER,
    switch(
        "healthy",
        "Only healthy instances, or all; else as `services_healthy_only` says.",
    ),
    flag(
        "unheard",
        "For agents: add the unreachable instances to the healthy ones, each with `Unheard`.",
    ),
    *(one for one in LISTING if one.name in {"per_page", "next_token"}),
    Parameter(
        "choose",
        "A number, a vertical bar and a key: that many instances, the same for the same key.",
    ),
)

ROUTES: Final = (
    Route(
        READS,
        "/v1/services",
        "services.list",
        list_services,
        SERVICE_LIST,
        read_of("List services, with their tags", list[NamespaceServices], NAMESPACES),
    ),
    Route(
        READS,
        "/v1/services/failing",
        "services.failing",
        list_failing_services,
        SERVICE_READ,
        read_of("Count failing instances, by job", list[FailingService], NAMESPACES),
    ),
    Route(
        READS,
        "/v1/service/*id",
        "service.read",
        read_service,
        SERVICE_READ,
        replace(_READ_SERVICE, answer_headers=(*OF_READ, NEXT_TOKEN)),
        missing_id=MISSING_NAME,
    ),
    Route(
        DELETES,
        "/v1/service/*id",
        "service.delete",
        delete_service,
        SERVICE_DELETE,
        # A service without an id cannot be deleted.
        replace(_DELETE_SERVICE, errors=(*_DELETE_SERVICE.errors, 405)),
    ),
    Route(
        READS,
        "/v1/job/*id/services",
        "job.services",
        list_job_services,
        NAMESPACE_READ_JOB,
        read_of("List a job's service instances", _INSTANCES, NAMESPACE),
    ),
    Route(
        READS,
        "/v1/allocation/:id/services",
        "allocation.services",
        list_allocation_services,
        ALLOCATION_READ,
        read_of("List an allocation's service instances", _INSTANCES),
    ),
    Route(
        WRITES,
        "/v1/node/:id/services",
        "node.services",
        update_node_services,
        NODE_SECRET,
        write_of(
            "Register and deregister service instances of the node's allocations",
            ServicesUpdated,
            body=ServicesSent,
        ),
        audit=Audit.HARMLESS,  # the agent sends no report until this has succeeded
    ),
    Route(
        WRITES,
        "/v1/node/:id/service-lookup",
        "node.service_lookup",
        look_up_services,
        OWN_AGENT,
        Operation(
            summary="Wait for changes of the services that a node's tasks ask for",
            parameters=tuple(
                one for one in READING if one.name not in {"index", "pretty"}
            ),
            body=NamesAsked,
            answer=NamesFound,
            errors=(*WITH_BODY, 503),
        ),
        audit=Audit.ROUTINE,
    ),
)
