"""The names of the nodes, jobs or other records that a log entry is about."""

from collections.abc import Iterable
from typing import Final

from nodestate.fsm.state import State
from nodestate.model import command as commands
from nodestate.model.node import NodeKey
from nodestate.raft.entries import Body, Envelope

ID_LETTERS: Final = 8


def subjects_of(body: Body | None, state: State) -> list[str]:
    """Return a name for each subject; for a node that `state` lacks, the start of its id."""
    if not isinstance(body, Envelope):
        return []
    return [
        _node_name(state, one) if isinstance(one, str) else one[1]
        for one in _keys_in(body.command)
    ] or _names_in(body.command)


def _keys_in(command: commands.Command) -> Iterable[NodeKey | tuple[str, str]]:
    """Return keys of nodes, or of jobs and variables, which are a namespace and a name."""
    match command:
        case commands.CompleteDrains():
            return [one.key for one in command.drains]
        case commands.ReportAllocations():
            return [one.key for one in command.reports]
        case commands.MissExternalHeartbeats():
            return command.nodes
        case commands.RegisterJob():
            return [command.job.key]
        case commands.ApplyPlan():
            return [command.plan.job_key]
        case commands.PutVariable() | commands.AcquireLock():
            return [command.variable.key]
        case _:
            key = getattr(command, "key", None)
            return getattr(command, "keys", ()) if key is None else [key]


def _names_in(command: commands.Command) -> list[str]:
    match command:
        case commands.RegisterNodes():
            return [one.node.name for one in command.registrations]
        case commands.UpsertNodePools():
            return [one.name for one in command.pools]
        case commands.UpsertPolicies():
            return [one.name for one in command.policies]
        case commands.UpsertNamespace():
            return [command.namespace.name]
        case commands.UpsertNodeRule():
            return [command.rule.name]
        case commands.RaiseVersion():
            return [str(command.version)]
        case _:
            name = getattr(command, "name", None)
            return list(getattr(command, "names", ())) if name is None else [name]


def _node_name(state: State, key: NodeKey) -> str:
    node = state.nodes.get(key)
    return key[:ID_LETTERS] if node is None else node.name
