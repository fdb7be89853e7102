"""Serves the endpoints that list, read, write and delete namespaces."""

from bisect import bisect_left
from difflib import get_close_matches
from functools import partial
from typing import Final

from msgspec import UNSET

from nodestate.errors import PermissionDeniedError, RequestError
from nodestate.fsm.namespaces import all_namespaces
from nodestate.fsm.state import State
from nodestate.model.command import DeleteNamespace, UpsertNamespace
from nodestate.model.job import DEFAULT_NAMESPACE
from nodestate.model.namespace import (
    NAMESPACE_PATTERN,
    Namespace,
    NamespaceCapabilities,
)
from nodestate.model.text import LONG_SHOWN_MAX, excerpt, fault_list
from nodestate.model.versions import NAMESPACES_VERSION
from nodestate.server.api import views
from nodestate.server.api.call import (
    HttpCall,
    begin_read,
    list_by_name,
    read,
    text_reply,
    written,
)
from nodestate.server.api.replies import Reply
from nodestate.server.api.route import (
    DELETES,
    NOTHING,
    READS,
    WRITES,
    Route,
    list_of,
    read_of,
    write_of,
)
from nodestate.server.api.shapes import encode
from nodestate.server.calls.permissions import ANY_TOKEN, MANAGEMENT
from nodestate.watches.watch import record_key, table_key
from nodestate.wire.sizes import META_BYTES_MAX
from nodestate.wire.work import CapabilitiesSent, NamespaceSent

NAMESPACE_NOT_FOUND: Final = "Namespace not found"
OTHER_NAMESPACE: Final = "Namespace name does not match request path"
MISSING_NAME: Final = "Missing Namespace Name"
ANYTHING: Final = "anything in the namespace"
DESCRIPTION_BYTES_MAX: Final = 256
NEIGHBOURS_MAX: Final = 50
"""How many names before and after a new namespace's, in sorted order, are searched for the most
similar one."""


async def read_namespace(call: HttpCall) -> Reply:
    """Answer `GET /v1/namespace/:name`."""
    name, table = call.id_text, State.namespaces.name

    def index(state: State) -> int:
        if state.version < NAMESPACES_VERSION:
            return views.NAMESPACES.index(state)
        # The index must not be below that of the entry which raised the state version, and so
        # created the records of namespaces. Until that entry, answers had the index of the jobs.
        raised_index = state.indexes[State.settings.name]
        return max(state.record_index(table, state.namespaces.get(name)), raised_index)

    options = await begin_read(call)
    also = map(table_key, views.NAMESPACES.also_reads(call.backend.view.state()))
    state, headers = await read(call, options, index, record_key(table, name), *also)
    if not call.identity().permissions.allows_any_in_namespace(name):
        raise PermissionDeniedError(ANYTHING)
    namespace = all_namespaces(state).get(name)
    if namespace is None:
        return text_reply(404, NAMESPACE_NOT_FOUND, headers)
    return call.json(namespace, headers=headers)


async def write_namespace(call: HttpCall) -> Reply:
    """Answer `PUT /v1/namespace` and `PUT /v1/namespace/:name`."""
    sent = call.decoded(NamespaceSent)
    await call.prepare_write()
    if call.id_text and sent.name != call.id_text:
        raise RequestError(OTHER_NAMESPACE)
    _validate(sent)
    namespace = Namespace(
        name=sent.name,
        description=sent.description,
        capabilities=_capabilities(sent.capabilities),
        meta=sent.meta,
    )
    command = UpsertNamespace(at_ns=call.backend.clock.now_ns(), namespace=namespace)
    return written((await call.propose(command)).index)


def _capabilities(sent: CapabilitiesSent | None) -> NamespaceCapabilities | None:
    if sent is None:
        return None
    return NamespaceCapabilities(
        enabled_task_drivers=sent.enabled_task_drivers,
        disabled_task_drivers=sent.disabled_task_drivers,
        enabled_network_modes=sent.enabled_network_modes or UNSET,
        disabled_network_modes=sent.disabled_network_modes or UNSET,
    )


def _validate(sent: NamespaceSent) -> None:
    name = excerpt(sent.name, LONG_SHOWN_MAX)
    faults = []
    if NAMESPACE_PATTERN.fullmatch(sent.name) is None:
        rule = f"^{NAMESPACE_PATTERN.pattern}$"
        faults.append(f"invalid name {name}. Must match regex {rule}")
    if len(sent.description.encode()) > DESCRIPTION_BYTES_MAX:
        faults.append(f"description longer than {DESCRIPTION_BYTES_MAX}")
    if sent.node_pool_configuration is not None:
        faults.append(
            "invalid node pool configuration: Node Pools Governance is unlicensed."
        )
    for key, value in ("Meta", sent.meta), ("Capabilities", sent.capabilities):
        if len(encode(value)) > META_BYTES_MAX:
            faults.append(f"{key} of more than {META_BYTES_MAX} bytes")
    if faults:
        raise RequestError(f"Invalid namespace {name}: {fault_list(faults)}")
    if sent.quota:
        quota = excerpt(sent.quota, LONG_SHOWN_MAX)
        raise RequestError(f"namespace {name} using non-existent quota {quota}")


async def delete_namespace(call: HttpCall) -> Reply:
    """Answer `DELETE /v1/namespace/:name`; an unknown name is no error."""
    await call.prepare_write()
    # An invalid name matches no namespace, and may not even be text that the log can encode. So ""
    # is proposed in its place.
    name = call.id_text if NAMESPACE_PATTERN.fullmatch(call.id_text) else ""
    command = DeleteNamespace(
        at_ns=call.backend.clock.now_ns(),
        name=name,
        region=call.backend.config.region,
    )
    return written((await call.propose(command)).index)


def creation_warning(call: HttpCall, name: str, *, is_created: bool) -> str:
    """Return the warning for a job that names a new namespace, which may be a typing error."""
    names = call.backend.view.state().namespace_names
    position = bisect_left(names, name)
    neighbours = names[max(position - NEIGHBOURS_MAX, 0) : position + NEIGHBOURS_MAX]
    may_see = call.identity().permissions.allows_any_in_namespace
    others = set(filter(may_see, (DEFAULT_NAMESPACE, *neighbours))) - {name}
    what = (
        "did not exist, and was created"
        if is_created
        else "does not exist, and would be created"
    )
    nearest = get_close_matches(name, others, n=1, cutoff=0)
    hint = f' The nearest existing one is "{nearest[0]}".' if nearest else ""
    return f'Namespace "{name}" {what}.{hint}'


ROUTES: Final = (
    Route(
        READS,
        "/v1/namespaces",
        "namespaces.list",
        partial(list_by_name, views.NAMESPACES),
        ANY_TOKEN,
        list_of(
            "List the namespaces in which the token may do anything", list[Namespace]
        ),
    ),
    Route(
        WRITES,
        "/v1/namespace",
        "namespace.create",
        write_namespace,
        MANAGEMENT,
        write_of(
            "Create or replace a namespace", NOTHING, body=NamespaceSent, errors=(409,)
        ),
    ),
    Route(
        READS,
        "/v1/namespace/:id",
        "namespace.read",
        read_namespace,
        ANY_TOKEN,
        read_of("Read a namespace", Namespace),
        missing_id=MISSING_NAME,
    ),
    Route(
        WRITES,
        "/v1/namespace/:id",
        "namespace.write",
        write_namespace,
        MANAGEMENT,
        write_of(
            "Create or replace a namespace", NOTHING, body=NamespaceSent, errors=(409,)
        ),
    ),
    Route(
        DELETES,
        "/v1/namespace/:id",
        "namespace.delete",
        delete_namespace,
        MANAGEMENT,
        write_of(
            "Delete a namespace without variables and live jobs", NOTHING, errors=(409,)
        ),
    ),
)
