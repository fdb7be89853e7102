"""Defines `View`: how a table is shown as a list, as an event topic and as a search context."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, Self

from nodestate.acl.permissions import Permissions
from nodestate.acl.policies import Capability
from nodestate.fsm.state import State
from nodestate.fsm.tables import Table
from nodestate.server.api.shapes import encode
from nodestate.server.calls.caller import Caller
from nodestate.server.calls.changes import Changed, ChangeLogs
from nodestate.server.calls.options import ALL_NAMESPACES

IsSeen = Callable[[Any], bool]
Sees = Callable[[Caller, str], IsSeen | None]
"""Takes a caller and a namespace, and returns a test of whether the caller may see a row, or `None`
if every row is visible."""


def seen_with(capability: Capability) -> Sees:
    """Return a `Sees` that shows the rows of namespaces in which the caller has `capability`."""

    def sees(call: Caller, namespace: str) -> IsSeen | None:
        if call.identity().permissions.is_management:
            return None
        if namespace != ALL_NAMESPACES and call.may(capability, namespace):
            return None
        return lambda row: call.may(capability, row.namespace)

    return sees


def seen_if(allows: Callable[[Permissions, Any], bool]) -> Sees:
    """Return a `Sees` that shows the rows for which `allows(permissions, row)` is true."""

    def sees(call: Caller, _: str) -> IsSeen | None:
        permissions = call.identity().permissions
        return (
            None if permissions.is_management else lambda row: allows(permissions, row)
        )

    return sees


class Rows(Protocol):
    """A list's rows by key: a table's `dict`, or `DerivedRows`."""

    def __getitem__(self, key: Any, /) -> Any: ...

    def copy(self) -> Self: ...


class DerivedRows:
    """Rows that are computed when they are read, as `row_of(key, *sources)`."""

    __slots__ = ("_row_of", "_sources")

    def __init__(self, row_of: Callable[..., Any], *sources: dict[Any, Any]) -> None:
        self._row_of = row_of
        self._sources = sources

    def __getitem__(self, key: Any) -> Any:
        return self._row_of(key, *self._sources)

    def copy(self) -> Self:
        """Return a copy that later writes to the state do not change."""
        return type(self)(self._row_of, *(one.copy() for one in self._sources))


class Topic(NamedTuple):
    """A table's events as a topic of the event stream.

    `types` maps each streamed event class to Nomad's name for it. An empty name marks a side
    effect, which takes the name of the first event in its log entry. `record_of` returns an event's
    payload: the record after the entry, or before it for a deletion. If it returns `None`, the
    event is not streamed.
    """

    name: str
    types: Mapping[type, str]
    record_of: Callable[[Any], Any]
    encode: Callable[[Any], bytes] = encode
    filter_keys: Callable[[Any], tuple[str, ...]] = lambda _: ()


class Search(NamedTuple):
    """Describes how `/v1/search` searches one table, which Nomad calls a context.

    - `prefix_of` turns the typed text into a key prefix, or `None` if no key can begin that way.
    - `name_of` returns a record's name for a fuzzy search, followed by the record's scope. Without
      `name_of`, a fuzzy search of all contexts matches id prefixes.
    - `is_later` leaves the context out of the list in the error for an unknown context, to match
      Nomad's text.
    """

    context: str
    prefix_of: Callable[[str], str | None] = str
    name_of: Callable[[Any], tuple[str, ...]] | None = None
    is_later: bool = True


@dataclass(frozen=True, eq=False)
class View[R]:
    """Describes how the API lists, streams and searches one table.

    `R` is the type of a row in the list, usually the table's record.

    - `id_of` returns the id by which a row is paged, found and streamed.
    - `encode` returns a row's JSON in the list.
    - `filtered` has the fields that a filter may name, if they are not those of the record.
    - `sees` hides the rows that a caller may not see. `is_personal` says that this depends on the
      token itself, so that callers with equal permissions cannot share a list.
    - `may_read` says who may stream or search a namespace. Without it a stream needs a management
      token, and anybody may search the rows that `sees` shows.
    - `rows` returns the rows, if they are not simply the table's records. `also_reads` names the
      other tables whose changes alter the list. `changed_rows` returns the rows that changed since
      an index, as `ChangeLogs.since` does for records.
    """

    table: Table[Any, Any]
    id_of: Callable[[Any], str]
    encode: Callable[[R], bytes] = encode
    sees: Sees = lambda _call, _namespace: None
    filtered: type[Any] | None = None
    is_personal: bool = False
    may_read: Callable[[Permissions, str], bool] | None = None
    rows: Callable[[State], Rows] | None = None
    also_reads: Callable[[State], tuple[str, ...]] = lambda _: ()
    changed_rows: Callable[[ChangeLogs, int, int | None], Changed | None] | None = None
    is_keyed_by_namespace: bool = False
    topic: Topic | None = None
    search: Search | None = None

    def rows_in(self, state: State) -> Rows:
        return self.rows(state) if self.rows else getattr(state, self.table.name)

    def index(self, state: State) -> int:
        """Return the index of the entry that last changed the list."""
        index = state.indexes[self.table.name]
        for table in self.also_reads(state):
            index = max(index, state.indexes[table])
        return index
