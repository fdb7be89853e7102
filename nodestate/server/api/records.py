"""Shared code for the endpoints of allocations, evaluations and deployments.

A request names such a record by its id alone, so only the record itself tells its namespace. A
record that the caller may not read is answered as if it did not exist.
"""

from collections.abc import Callable
from typing import Any, Final

from msgspec.structs import replace

from nodestate.acl.policies import READ_JOB, Capability
from nodestate.errors import PermissionDeniedError, RequestError
from nodestate.fsm.keys import job_allocations_key, job_evaluations_key
from nodestate.fsm.state import State
from nodestate.fsm.tables import Table
from nodestate.languages.query.paging import parse_record_token
from nodestate.model.allocation import Allocation
from nodestate.model.deployment import Deployment
from nodestate.model.evaluation import Evaluation
from nodestate.model.node_id import record_id_prefix
from nodestate.server.api import request
from nodestate.server.api.call import HttpCall, read, select_page
from nodestate.server.api.lists import Creation, Selection
from nodestate.server.api.route import flag
from nodestate.server.calls.authorization import authorize_if
from nodestate.server.calls.options import Query, ReadOptions
from nodestate.watches.watch import record_key
from nodestate.wire.problems import Problem, ProblemError


async def permit_change(
    call: HttpCall,
    find: Callable[[State], Allocation | Deployment | None],
    capability: Capability,
    not_found: str,
) -> None:
    """Refuse a write unless the caller has the capability in the record's namespace.

    Call `prepare_write` first: a record that this replica lacks may already be in the log.
    """
    backend = call.backend

    def check(asking: HttpCall) -> None:
        if asking.identity().permissions.is_management:
            return
        record = find(backend.view.state())
        if record is not None and asking.may(capability, record.namespace):
            return
        if record is not None and asking.may(READ_JOB, record.namespace):
            raise PermissionDeniedError(capability)
        raise ProblemError(Problem(404, not_found))

    await authorize_if(call, check)


NO_SHUTDOWN_DELAY: Final = flag(
    "no_shutdown_delay", "Skip the `shutdown_delay` of the groups and tasks."
)


def visible[R: (Allocation, Evaluation, Deployment)](
    call: HttpCall, record: R | None
) -> R | None:
    """Return the record if the caller may read jobs in its namespace, or else `None`."""
    is_seen = record is not None and call.may(READ_JOB, record.namespace)
    return record if is_seen else None


async def read_record[R: (Allocation, Evaluation, Deployment)](
    call: HttpCall, options: ReadOptions, table: Table[str, R], id_: str, *others: str
) -> tuple[State, R | None, bytes]:
    """Return the state, the record if the caller may read it, and the headers.

    `others` names further tables whose records of the same job also affect the answer.
    """

    def stored(state: State) -> R | None:
        records: dict[str, R] = getattr(state, table.name)
        return records.get(id_)

    def index(state: State) -> int:
        own = state.record_index(table.name, visible(call, stored(state)))
        return max([own, *map(state.table_index, others)])

    known = stored(call.backend.view.state())
    is_hidden = known is not None and visible(call, known) is None
    keys = [record_key(table.name, "" if is_hidden else id_)]  # nothing touches ""
    if others and known is not None and not is_hidden:
        keys += [job_allocations_key(known.job_key), job_evaluations_key(known.job_key)]
    state, headers = await read(call, options, index, *keys)
    return state, visible(call, stored(state)), headers


def by_creation(
    query: Query, noun: str, is_wanted: Callable[[Any], bool] | None
) -> Selection:
    """Return the `Selection` that the query asks for: oldest first, or by id with a `prefix`."""
    namespace = request.read_namespace(query, may_be_all=True)
    prefix = record_id_prefix(query.get("prefix", ""), noun)
    token = _parse_token(query.get("next_token", ""))
    if prefix and isinstance(token, tuple):
        _, token = token
    selection = select_page(
        query, namespace=namespace, prefix=prefix, token=token, is_wanted=is_wanted
    )
    # A token that is only an id continues a list that is sorted by id.
    is_by_creation = not prefix and (not token or isinstance(token, tuple))
    return replace(selection, is_by_creation=is_by_creation)


def _parse_token(text: str) -> str | Creation:
    """Parse a page token: create index and id, or only an id in lists sorted by id."""
    created, dot, id_ = parse_record_token(text).partition(".")
    if not dot:
        return created
    if not (created.isascii() and created.isdigit()):
        raise RequestError("`next_token` is not one that was sent from here")
    return int(created), id_
