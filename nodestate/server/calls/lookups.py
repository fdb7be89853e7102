"""One blocking query per node, for all the services that the node's tasks look up by name.

A name is `NAMESPACE.SERVICE` for a service's instances, or `NAMESPACE` for a list of services.
"""

from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import Final, NamedTuple

from msgspec import Raw, UnsetType
from msgspec.structs import asdict, replace

from nodestate.clock import Pace
from nodestate.fsm.admissions import is_trusted
from nodestate.fsm.keys import service_key, service_names_key
from nodestate.fsm.state import SERVICES, State
from nodestate.model.encoding import encode_json
from nodestate.model.node import Node
from nodestate.model.service import ServiceInstance
from nodestate.server.calls.caller import Backend, Caller
from nodestate.server.calls.changes import FIRST_INDEX, Interest
from nodestate.server.calls.options import ReadOptions
from nodestate.server.calls.services import as_served, mark_of, services_in, table_index
from nodestate.server.calls.waiting import (
    wait_until_fresh,
    wait_until_linearizable,
    wait_until_past,
)
from nodestate.wire.problems import Problem, ProblemError
from nodestate.wire.services import FoundInstance, FoundName

NOT_AN_AGENT: Final = Problem(
    HTTPStatus.FORBIDDEN,
    "the node has not joined as an agent, so it may look up no services",
)


async def changed_names(
    caller: Caller, options: ReadOptions, indexes: Mapping[str, int]
) -> tuple[int, list[str]]:
    """Block until a name may have changed; return the current index and the changed names.

    `indexes` has the index at which the node last read each name. If this server is behind any
    of those indexes, it catches up first, so the node never gets older data than it has.

    The list may be empty: the wait also ends at its timeout and when the caller's permissions
    change, and without names there is no wait. With ACLs enabled, raises a 403 if the node has
    not joined as an agent. Other errors are those of `wait_until_fresh` and `wait_until`.
    """
    backend = caller.backend
    key = caller.node_key()
    view = backend.view
    recent = backend.recent_changes

    def own_index() -> int:
        return max(view.applied_index(), table_index(view.state()), FIRST_INDEX)

    await wait_until_fresh(caller, options)
    newest = own_index()
    is_behind = not all(0 < index <= newest for index in indexes.values())
    if is_behind and not caller.is_current:
        await wait_until_linearizable(caller, deadline_s=caller.remaining_s())
        caller.permit_again()
        newest = own_index()
    if backend.has_acls and not is_trusted(view.state(), key):
        raise ProblemError(NOT_AN_AGENT)
    # An index that is ahead even after catching up is from another cluster: treat it as 0.
    asked = [
        (name, _interest_in(name), index if index <= newest else 0)
        for name, index in indexes.items()
    ]

    def changed() -> list[str]:
        return [
            name
            for name, interest, index in asked
            if recent.has_news(interest, None, index)
        ]

    if asked:
        first_key, *other_keys = (interest.key for _, interest, _ in asked)
        # The names have no common index, so make one up for the wait. It passes `base_index`
        # as soon as a name has changed, or the caller's permissions have.
        base_index = caller.index_of(0)
        await wait_until_past(
            caller,
            replace(options, index=base_index),
            first_key,
            lambda _: base_index + len(changed()),
            *other_keys,
        )
    return own_index(), changed()


def _interest_in(lookup_name: str) -> Interest:
    namespace, _, name = lookup_name.partition(".")
    key = service_key(namespace, name) if name else service_names_key(namespace)
    return Interest(SERVICES, key)


class _Read(NamedTuple):
    """The records from which a `FoundInstance` is made."""

    instance: ServiceInstance
    node: Node
    unheard: str | UnsetType


async def encoded_names(backend: Backend, names: Sequence[str]) -> dict[str, Raw]:
    """Return each name's `FoundName` as JSON.

    A service's name matches in any letter case, and an unknown name gets an empty `FoundName`.
    Unhealthy and withheld instances are included; those whose node is gone are not.

    All records are read before the first pause, so the result shows one state even though the
    encoding yields to the event loop.
    """
    state = backend.view.state()
    pace = Pace(backend.clock)
    encoded: dict[str, Raw] = {}
    instances_by_name: dict[str, list[_Read]] = {}
    for key in names:
        namespace, _, name = key.partition(".")
        if name:
            instances_by_name[key] = _read_service(state, namespace, name)
        else:
            listed = services_in(state, namespace, namespace.__eq__)
            found = FoundName(services=listed[0].services if listed else ())
            encoded[key] = Raw(encode_json(found))
    for key, read in instances_by_name.items():
        instances = tuple(map(_found, read))
        encoded[key] = Raw(encode_json(FoundName(instances=instances)))
        await pace.pause_if_due()
    return encoded


def _read_service(state: State, namespace: str, name: str) -> list[_Read]:
    ids = sorted(state.services_by_lower_name.group((namespace, name.lower())))
    service = [state.services[id_] for id_ in ids]
    read = []
    # Send the health that `as_served` gives, so that a look-up agrees with the list of a service.
    for stored, served in zip(service, as_served(service, service), strict=True):
        if node := state.node(state.allocations[stored.alloc_id].node_key):
            read.append(_Read(served, node, mark_of(state, stored)))
    return read


def _found(read: _Read) -> FoundInstance:
    instance, node, unheard = read
    return FoundInstance(
        **asdict(instance),
        unheard=unheard,
        node_name=node.name,
        node_address=(node.attributes or {}).get("unique.network.ip-address", ""),
    )
