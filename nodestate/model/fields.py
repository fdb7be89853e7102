"""Finding and replacing fields of records by their declared type, at any depth."""

from collections.abc import Callable, Iterator
from functools import cache
from typing import Any, NamedTuple, cast, get_args, get_origin

import msgspec
from msgspec.structs import FieldInfo, fields, replace

fields_of = cache(fields)


def types_in(annotation: Any) -> Iterator[Any]:
    """Yield an annotation and its parts: members of unions, items, marks of `Annotated`."""
    yield annotation
    for part in get_args(annotation):
        yield from types_in(part)


def records_in(
    annotation: Any, follows: Callable[[FieldInfo], bool] = lambda _: True
) -> set[type[msgspec.Struct]]:
    """Return the record classes in an annotation, and in the fields that `follows` picks."""
    found: set[type[msgspec.Struct]] = set()
    rest = [annotation]
    while rest:
        for kind in types_in(rest.pop()):
            is_record = isinstance(kind, type) and issubclass(kind, msgspec.Struct)
            if is_record and kind not in found:
                found.add(kind)
                rest += [field.type for field in fields_of(kind) if follows(field)]
    return found


class _Paths(NamedTuple):
    """A record class's chosen fields, and the fields that may lead to nested chosen fields."""

    chosen: list[FieldInfo]
    leading_on: list[str]


class Rewriter:
    """Replaces the values of the fields that `is_chosen` picks by what `rewrite` returns.

    Only fields whose type can lead to a chosen field are visited, so a value without any
    costs one lookup. `finish` is given each record that was rewritten.
    """

    def __init__(
        self,
        is_chosen: Callable[[FieldInfo], bool],
        rewrite: Callable[[FieldInfo, Any], Any],
        finish: Callable[[msgspec.Struct], Any] = lambda record: record,
    ) -> None:
        self._finish = finish
        self._is_chosen = is_chosen
        self._rewrite = rewrite
        self._paths_of = cache(self._find_paths)

    def __call__[T](self, value: T) -> T:
        """Return a record, or a collection of records, with the chosen fields rewritten."""
        return cast("T", self._visit(value))

    def _visit(self, value: Any) -> Any:
        if isinstance(value, msgspec.Struct):
            chosen, leading_on = self._paths_of(type(value))
            changed = {name: self._visit(getattr(value, name)) for name in leading_on}
            for field in chosen:
                changed[field.name] = self._rewrite(field, getattr(value, field.name))
            return self._finish(replace(value, **changed)) if changed else value
        if type(value) in (list, tuple):
            return type(value)(map(self._visit, value))
        if isinstance(value, dict):
            return {key: self._visit(each) for key, each in value.items()}
        return value

    def _find_paths(self, kind: type[msgspec.Struct]) -> _Paths:
        paths = _Paths([], [])
        for field in fields_of(kind):
            inner = (one for each in records_in(field.type) for one in fields_of(each))
            if self._is_chosen(field):
                paths.chosen.append(field)
            elif any(map(self._is_chosen, inner)):
                paths.leading_on.append(field.name)
        return paths


@cache
def _collection_in(annotation: Any) -> Any:
    origins: Iterator[Any] = map(get_origin, types_in(annotation))
    return next((one for one in origins if one in (tuple, dict)), None)


def _is_unset_if_empty(field: FieldInfo) -> bool:
    # A drain's `missing` is unset if it is not known, and that is not the same as empty.
    is_unset = field.default is msgspec.UNSET and field.name != "missing"
    return is_unset and _collection_in(field.type) is not None


with_empties: Rewriter = Rewriter(
    _is_unset_if_empty,
    lambda field, value: with_empties(value) if value else _collection_in(field.type)(),
)
"""Gives records the empty lists and maps that servers leave out, so that users can loop."""
without_empties: Rewriter = Rewriter(
    _is_unset_if_empty, lambda _, value: without_empties(value) or msgspec.UNSET
)
"""Undoes `with_empties`, for records that are printed or kept as the server sent them."""
