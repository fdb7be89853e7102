"""Cluster settings, and raising the state's version.

A server stops at a command that it does not know, so a new command is kept out of the log
until the version says that every server knows it.
"""

from typing import Final

from msgspec.structs import replace

from nodestate.fsm.admissions import decide_first_admissions, decide_http_admissions
from nodestate.fsm.disconnects import decide_register_again, restore_index
from nodestate.fsm.namespaces import all_namespaces
from nodestate.fsm.registry import decides, evolves
from nodestate.fsm.state import State
from nodestate.fsm.summaries import decide_children_recounted
from nodestate.model.command import AskOfMember, Command, RaiseVersion, UpdateSetting
from nodestate.model.event import (
    Event,
    NamespaceUpserted,
    NodePoolUpserted,
    SettingUpdated,
)
from nodestate.model.namespace import as_stored
from nodestate.model.node import BUILT_IN_POOLS, NodePool
from nodestate.model.outcome import NOT_YET, RefusalCode, Refused
from nodestate.model.settings import StateVersion
from nodestate.model.versions import (
    ADMISSIONS_VERSION,
    EARLY_JOBS_VERSION,
    HTTP_ADMISSIONS_VERSION,
    LATER_FIELDS_VERSION,
    LATEST_VERSION,
    NAMESPACES_VERSION,
    NODE_POOLS_VERSION,
    SERVICE_HEALTH_VERSION,
    SERVICES_VERSION,
    TRUE_COUNTS_VERSION,
)

_NOT_YET: Final = Refused(RefusalCode.CONFLICT, NOT_YET)


def refuse_unknown(state: State, command: Command) -> Refused | None:
    """Refuse a command that needs a higher state version: some server may not know it yet."""
    is_known = (
        state.version >= LATEST_VERSION or state.version >= command.version_needed
    )
    return None if is_known else _NOT_YET


@decides(AskOfMember)
def decide_ask_of_member(state: State, command: AskOfMember, index: int) -> list[Event]:
    """Change nothing: the entry only lets the history record who asked for a membership change."""
    del state, command, index
    return []


@decides(RaiseVersion)
def decide_raise_version(
    state: State, command: RaiseVersion, index: int
) -> list[Event]:
    """Raise the state's version, and write the records that each version on the way needs.

    A version that is not higher than the current one changes nothing.
    """
    before = state.version
    if command.version <= before:
        return []
    known = state.settings.get(StateVersion.kind, StateVersion(create_index=index))
    version = replace(known, number=command.version, modify_index=index)
    if 0 < before < EARLY_JOBS_VERSION <= command.version:
        since = index if before < LATER_FIELDS_VERSION else state.later_fields_index
        version = replace(version, later_fields_index=since)
    events: list[Event] = [SettingUpdated(version)]
    if before < NODE_POOLS_VERSION <= command.version:
        events += _pools_in_use(state, index)
    if before < NAMESPACES_VERSION <= command.version:
        events += [
            NamespaceUpserted(one) for _, one in sorted(all_namespaces(state).items())
        ]
    if before < TRUE_COUNTS_VERSION <= command.version:
        events += decide_children_recounted(state, index)
        events += _namespaces_ahead(state, index)
    if before < SERVICES_VERSION <= command.version:
        allocations = map(state.allocations.__getitem__, state.allocation_ids)
        events += decide_register_again(state, allocations, index)
    elif before < SERVICE_HEALTH_VERSION <= command.version:
        # Until now the state has dropped the health of services that upgraded agents reported.
        # Make those agents register their services again.
        for key in state.node_keys:
            features = (state.nodes[key].attributes or {}).get("nodestate.features", "")
            if "consul_services" in features.split(","):
                events += decide_register_again(state, state.allocations_on(key), index)
    if before < ADMISSIONS_VERSION <= command.version:
        events += decide_first_admissions(state)
    if before < HTTP_ADMISSIONS_VERSION <= command.version:
        events += decide_http_admissions(state)
    return events


def _namespaces_ahead(state: State, index: int) -> list[NamespaceUpserted]:
    """Rewrite the namespaces whose `create_index` is ahead of this log, with a lower index.

    They got that index from jobs that were restored from another cluster's log. A namespace
    must not look younger than the work that was restored with it, or its readers would not be
    told of that work (`acl.namespace_ages`).
    """
    return [
        NamespaceUpserted(as_stored(one, restore_index(state) or index, index))
        for _, one in sorted(all_namespaces(state).items())
        if one.create_index > index
    ]


def _pools_in_use(state: State, index: int) -> list[NodePoolUpserted]:
    """Create a record for each pool that a node is in, except the built-in pools."""
    names = {node.node_pool for node in state.nodes.values()}.difference(BUILT_IN_POOLS)
    return [
        NodePoolUpserted(NodePool(name=name, create_index=index, modify_index=index))
        for name in sorted(names)
    ]


@decides(UpdateSetting)
def decide_update_setting(
    state: State, command: UpdateSetting, index: int
) -> list[Event] | Refused:
    """Write a setting; refuse it only if the command needs a higher state version.

    A failed check-and-set is accepted, and gives no events.
    """
    refused = refuse_unknown(state, command)
    if refused is not None:
        return refused
    setting = command.setting
    known = state.settings.get(setting.kind, type(setting)())
    if command.is_index_enforced and command.enforced_index != known.modify_index:
        return []
    written = replace(setting, create_index=known.create_index, modify_index=index)
    return [SettingUpdated(written)]


@evolves(SettingUpdated)
def evolve_setting_updated(state: State, event: SettingUpdated) -> None:
    state.put(State.settings, event.setting)
