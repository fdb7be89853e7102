"""Variables. They arrive encrypted, so every replica stores the same bytes and needs no key."""

from bisect import bisect_left, bisect_right
from typing import Final

from msgspec.structs import replace

from nodestate.fsm.rules import decides, evolves
from nodestate.fsm.state import State
from nodestate.model.command import DeleteVariable, PutVariable
from nodestate.model.event import (
    Event,
    RootKeyAdded,
    VariableDeleted,
    VariableUpserted,
)
from nodestate.model.outcome import CAS_CONFLICT, RefusalCode, Refused
from nodestate.model.variable import RootKey, Variable, VariableKey

_CONFLICT: Final = Refused(RefusalCode.CONFLICT, CAS_CONFLICT)


def keys_under(state: State, namespace: str, prefix: str) -> list[VariableKey]:
    """Return the sorted keys of a namespace's variables whose path has the prefix."""
    keys, begin = state.variable_keys, (namespace, prefix)
    end = bisect_right(keys, begin, key=lambda key: (key[0], key[1][: len(prefix)]))
    return keys[bisect_left(keys, begin) : end]


def newest_root_key(state: State) -> RootKey | None:
    """Return the key that was taken into use last, `None` before the first variable."""
    keys = state.root_keys.values()
    # A restore may give several the same index.
    return max(
        keys,
        key=lambda one: (one.create_index, one.create_time, one.key_id),
        default=None,
    )


@decides(PutVariable)
def decide_put_variable(
    state: State, command: PutVariable, index: int
) -> list[Event] | Refused:
    """Create or replace a variable, and record its key if that is new."""
    sent, at_ns = command.variable, command.at_ns
    if sent.namespace not in state.namespaces:
        text = f'namespace "{sent.namespace}" does not exist'
        return Refused(RefusalCode.NOT_FOUND, text)
    known = state.variables.get(sent.key)
    if _has_changed(known, command.cas_index):
        return _CONFLICT
    variable = replace(
        sent,
        create_index=index if known is None else known.create_index,
        create_time=at_ns if known is None else known.create_time,
        modify_index=index,
        modify_time=at_ns,
    )
    if sent.key_id in state.root_keys:
        return [VariableUpserted(variable)]
    key = RootKey(
        key_id=sent.key_id, create_time=at_ns, create_index=index, modify_index=index
    )
    return [VariableUpserted(variable), RootKeyAdded(key)]


@decides(DeleteVariable)
def decide_delete_variable(
    state: State, command: DeleteVariable, _: int
) -> list[Event] | Refused:
    known = state.variables.get(command.key)
    if _has_changed(known, command.cas_index):
        return _CONFLICT
    return [] if known is None else [VariableDeleted(known)]


def _has_changed(known: Variable | None, cas_index: int | None) -> bool:
    return cas_index not in {None, 0 if known is None else known.modify_index}


@evolves(VariableUpserted)
def evolve_variable_upserted(state: State, event: VariableUpserted) -> None:
    state.put(State.variables, event.variable)


@evolves(VariableDeleted)
def evolve_variable_deleted(state: State, event: VariableDeleted) -> None:
    state.remove(State.variables, event.variable.key)


@evolves(RootKeyAdded)
def evolve_root_key_added(state: State, event: RootKeyAdded) -> None:
    state.put(State.root_keys, event.root_key)
