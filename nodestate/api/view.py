"""`View`: how one table is shown, as a list, as an event topic and as a search context."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Generic, NamedTuple, Protocol, Self, TypeVar

from nodestate.acl.permissions import Permissions
from nodestate.acl.policies import Capability
from nodestate.api.shapes import encode
from nodestate.calls.caller import Caller
from nodestate.calls.changes import Changed, ChangeLogs
from nodestate.calls.options import ALL_NAMESPACES
from nodestate.fsm.state import State
from nodestate.fsm.tables import Table

R = TypeVar("R")

IsSeen = Callable[[Any], bool]
Sees = Callable[[Caller, str], IsSeen | None]
"""Gives the check of a row for a caller and a namespace; `None` if every row is visible."""


def seen_with(capability: Capability) -> Sees:
    """Show the rows of the namespaces in which the caller has a capability."""

    def sees(call: Caller, namespace: str) -> IsSeen | None:
        if call.identity().permissions.is_management:
            return None
        if namespace != ALL_NAMESPACES and call.may(capability, namespace):
            return None
        return lambda row: call.may(capability, row.namespace)

    return sees


def seen_if(allows: Callable[[Permissions, Any], bool]) -> Sees:
    """Show the rows that the caller's permissions allow."""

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
        """Return a copy that later entries do not change."""
        return type(self)(self._row_of, *(one.copy() for one in self._sources))


class Topic(NamedTuple):
    """A table's events as a topic of the event stream.

    `types` has Nomad's name for each streamed event class. An empty name is that of a side
    effect, which takes the name of its entry's first event. `record_of` gives the payload:
    the record after the entry, or before it for a deletion; `None` is no event.
    """

    name: str
    types: Mapping[type, str]
    record_of: Callable[[Any], Any]
    encode: Callable[[Any], bytes] = encode
    filter_keys: Callable[[Any], tuple[str, ...]] = lambda _: ()


class Search(NamedTuple):
    """A table as a context of `/v1/search`.

    `prefix_of` turns what was typed into a prefix of keys, or `None` if no key can begin so.
    `name_of` gives a fuzzy search a record's name, followed by its scope; without it a fuzzy
    search of all contexts matches id prefixes. The error for an unknown context leaves out
    one that `is_later`, as Nomad's does.
    """

    context: str
    prefix_of: Callable[[str], str | None] = str
    name_of: Callable[[Any], tuple[str, ...]] | None = None
    is_later: bool = True


@dataclass(frozen=True, eq=False)
class View(Generic[R]):
    """How a table is shown; `R` is a row of its list, usually the table's record.

    - `id_of` gives the id by which a row is paged, found and streamed.
    - `encode` gives a row's entry in the list.
    - `sees` hides the rows that a caller may not see. With `is_personal` that depends on the
      token itself, so callers with equal permissions share no list.
    - `may_read` says who may stream or search a namespace. Without it a stream needs a
      management token, and anybody may search the rows that `sees` shows.
    - `rows` is for rows that are more than the table's records, and `also_reads` names the
      other tables whose change is a change of the list. `changed_rows` is to such rows what
      `ChangeLogs.since` is to records.
    """

    table: Table[Any, Any]
    id_of: Callable[[Any], str]
    encode: Callable[[R], bytes] = encode
    sees: Sees = lambda _call, _namespace: None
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
