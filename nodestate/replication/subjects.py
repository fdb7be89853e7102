"""The names of the nodes, jobs or other records that a log entry is about."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from enum import Enum, auto
from typing import Any, Final

from nodestate.errors import JournalError
from nodestate.fsm.state import State
from nodestate.model import command as commands
from nodestate.model.clock_steps import format_step
from nodestate.model.node import NodeKey
from nodestate.raft import entries

ID_LETTERS: Final = 8
_TAGS_WITH_NAMES: Final = (b"node.register", b"plan.apply")


class _Kind(Enum):
    """What the text of a `_Subject` is: a name already, or the id of some record."""

    NAME = auto()
    ID = auto()
    """The id of a record that has no name."""
    NODE = auto()
    ALLOCATION = auto()
    EVALUATION = auto()
    DEPLOYMENT = auto()
    SERVICE = auto()
    TOKEN = auto()
    ROLE = auto()


_Subject = tuple[_Kind, str]


class Names:
    """Finds the names of subjects, also for nodes and allocations that the state lacks.

    A record is missing from the state if it was purged, if its entry was lost, or if the state at
    that entry is too old to rebuild. At the first missing record, the costly `search` is called,
    once. It must pass every stored snapshot to `learn_from_state`, and every stored entry to
    `learn_from_entry`.
    """

    def __init__(self, search: Callable[[], None]) -> None:
        self._search = search
        self._has_searched = False
        self._nodes: dict[str, str] = {}
        self._allocations: dict[str, list[_Subject]] = {}

    def learn_node(self, key: NodeKey, name: str) -> None:
        self._nodes[key] = name

    def learn_nodes(self, state: State) -> None:
        self._nodes.update((key, node.name) for key, node in state.nodes.items())

    def learn_from_state(self, state: State) -> None:
        for key, node in state.nodes.items():
            self._nodes.setdefault(key, node.name)
        for one in state.allocations.values():
            self._allocations[one.id] = _placed(one.job_key[1], one.node_key)

    def learn_from_entry(self, encoded: bytes) -> None:
        """Learn the names of an entry's nodes and allocations, even if it was never applied."""
        is_plain = encoded.startswith(entries.COMMAND_MARK)
        if is_plain and not any(tag in encoded for tag in _TAGS_WITH_NAMES):
            return  # saves decoding it
        with suppress(JournalError):  # the entry's own row reports the error
            match entries.decode_body(encoded):
                case entries.Envelope(command=commands.RegisterNodes() as command):
                    self._learn_registrations(command)
                case entries.Envelope(command=commands.ApplyPlan(plan=plan)):
                    for one in plan.placements:
                        self._allocations[one.id] = _placed(
                            plan.job_key[1], one.node_key
                        )
                case _:
                    pass

    def subjects_of(self, body: entries.Body | None, state: State) -> list[str]:
        """Return the names of the records that an entry is about, the main record first.

        A record whose name is unknown is shown by the start of its id.
        """
        if not isinstance(body, entries.Envelope):
            return []
        command = body.command
        if isinstance(command, commands.RegisterNodes):
            self._learn_registrations(command)
            return _registered_names(command, state)
        # Remove duplicates by record, not by name: two nodes may have the same name.
        subjects = dict.fromkeys(
            one
            for subject in _subjects_in(command)
            for one in self._stands_for(subject, state)
        )
        return [self._name(one, state) for one in subjects]

    def _learn_registrations(self, command: commands.RegisterNodes) -> None:
        for one in command.registrations:
            self._nodes.setdefault(one.key, one.node.name)

    def _stands_for(self, subject: _Subject, state: State) -> list[_Subject]:
        """Return the subjects to show for `subject`, such as an allocation's job and node.

        People know a record that has only an id by its job, node or service. If those are unknown,
        or the subject is of another kind, the subject itself is returned.
        """
        kind, text = subject
        if kind is _Kind.ALLOCATION:
            if allocation := state.allocations.get(text):
                return _placed(allocation.job_key[1], allocation.node_key)
            if text not in self._allocations:
                self._search_once()
            return self._allocations.get(text, [subject])
        if kind is _Kind.EVALUATION and text in state.evaluations:
            return _names(state.evaluations[text].job_id)
        if kind is _Kind.DEPLOYMENT and text in state.deployments:
            return _names(state.deployments[text].job_key[1])
        if kind is _Kind.SERVICE and text in state.services:
            service = state.services[text]
            node_key = service.node_id.replace("-", "")
            return [*_names(service.service_name), (_Kind.NODE, node_key)]
        return [subject]

    def _name(self, subject: _Subject, state: State) -> str:
        kind, text = subject
        name = ""
        if kind is _Kind.NAME:
            return text
        if kind is _Kind.NODE:
            if node := state.nodes.get(NodeKey(text)):
                return node.name
            if text not in self._nodes:
                self._search_once()
            name = self._nodes.get(text, "")
        elif kind is _Kind.TOKEN and text in state.acl_tokens:
            name = state.acl_tokens[text].name
        elif kind is _Kind.ROLE and text in state.acl_roles:
            name = state.acl_roles[text].name
        return name or text[:ID_LETTERS]

    def _search_once(self) -> None:
        if not self._has_searched:
            self._has_searched = True
            self._search()


def _registered_names(command: commands.RegisterNodes, state: State) -> list[str]:
    """Return the names that were sent, and then the old names of the nodes that they rename."""
    names = [one.node.name for one in command.registrations]
    for one in command.registrations:
        known = state.nodes.get(one.key)
        if known is not None and known.name != one.node.name:
            names.append(known.name)
    return names


def _names(*names: str) -> list[_Subject]:
    return _all(_Kind.NAME, names)


def _all(kind: _Kind, texts: Iterable[str]) -> list[_Subject]:
    return [(kind, text) for text in texts]


def _nodes(*keys: NodeKey) -> list[_Subject]:
    return _all(_Kind.NODE, keys)


def _allocations(*ids: str) -> list[_Subject]:
    return _all(_Kind.ALLOCATION, ids)


def _placed(job_id: str, node_key: NodeKey) -> list[_Subject]:
    return [(_Kind.NAME, job_id), (_Kind.NODE, node_key)]


def _subjects_in(command: commands.Command) -> list[_Subject]:
    """Return a command's subjects: from its `keys`, `names`, `key` and `name`, then `_FURTHER`."""
    key = getattr(command, "key", None)
    name = getattr(command, "name", None)
    subjects = _nodes(*getattr(command, "keys", ()))
    subjects += _names(*getattr(command, "names", ()))
    if isinstance(key, str):
        subjects.append((_Kind.NODE, key))
    elif key is not None:  # of a job or a variable: a namespace and a name
        subjects += _names(key[1])
    if name is not None:
        subjects += _names(name)
    if further := _FURTHER.get(type(command)):
        subjects += further(command)
    return subjects


def _of_step(command: commands.StepClock) -> list[_Subject]:
    return _names(format_step(command.at_ns - command.before_ns))


def _in_reports(command: commands.ReportAllocations) -> list[_Subject]:
    nodes = _nodes(*(report.key for report in command.reports))
    ids = (one.id for report in command.reports for one in report.allocations)
    return nodes + _allocations(*ids)


def _in_plan(command: commands.ApplyPlan) -> list[_Subject]:
    plan = command.plan
    keys = [one.node_key for one in plan.placements]
    keys += [one.node_key for one in plan.updates]
    keys += [one.node_key for one in plan.stops]
    keys += [one.node_key for one in plan.annotations]
    return _names(plan.job_key[1]) + _nodes(*keys)


def _in_garbage(command: commands.CollectGarbage) -> list[_Subject]:
    return [
        *_nodes(*(one.key for one in command.nodes)),
        *_names(*(one.key[1] for one in command.jobs)),
        *_allocations(*command.allocation_ids),
        *_all(_Kind.EVALUATION, command.evaluation_ids),
        *_all(_Kind.DEPLOYMENT, command.deployment_ids),
    ]


def _in_status(command: commands.ExplainStatus) -> list[_Subject]:
    jobs = _names(command.job_key[1]) if command.job_key else []
    return jobs + (_nodes(command.node_key) if command.node_key else [])


def _in_tokens(command: commands.UpsertTokens) -> list[_Subject]:
    tokens = [one.token for one in command.tokens]
    return _names(*(one.name or one.accessor_id[:ID_LETTERS] for one in tokens))


_FURTHER: Final[dict[type, Callable[[Any], list[_Subject]]]] = {
    commands.StepClock: _of_step,
    # Nodes
    commands.AdmitAgents: lambda c: _nodes(*c.secrets_sha256),
    commands.SuspectNodes: lambda c: _nodes(*c.heard),
    commands.MissExternalHeartbeats: lambda c: _nodes(*c.nodes),
    commands.CompleteDrains: lambda c: _nodes(*(one.key for one in c.drains)),
    commands.CreateJoinToken: lambda c: [(_Kind.ID, c.token.id)],
    commands.DeleteJoinToken: lambda c: [(_Kind.ID, c.id)],
    commands.UpsertNodeRule: lambda c: _names(c.rule.name),
    commands.TakeRuleStep: lambda c: _names(c.rule),
    commands.UpsertNodePools: lambda c: _names(*(one.name for one in c.pools)),
    # Jobs and their work
    commands.RegisterJob: lambda c: _names(c.job.key[1]),
    commands.LaunchJobs: lambda c: _names(*(one.seen.job_id for one in c.launches)),
    commands.DispatchJob: lambda c: _names(c.child_id),
    commands.PauseDeployment: lambda c: [(_Kind.DEPLOYMENT, c.id)],
    commands.FailDeployment: lambda c: [(_Kind.DEPLOYMENT, c.id)],
    commands.PromoteDeployment: lambda c: [(_Kind.DEPLOYMENT, c.id)],
    commands.SetAllocationHealth: lambda c: [
        (_Kind.DEPLOYMENT, c.id),
        *_allocations(*c.healthy_ids, *c.unhealthy_ids),
    ],
    commands.AdvanceDeployments: lambda c: _all(_Kind.DEPLOYMENT, c.ids),
    commands.ReportAllocations: _in_reports,
    commands.MarkAllocations: lambda c: _allocations(*c.ids),
    commands.StartAllocation: lambda c: _allocations(c.id),
    commands.UpdateServices: lambda c: [
        *_names(*(one.service_name for one in c.instances)),
        *_all(_Kind.SERVICE, c.removed_ids),
    ],
    commands.DeleteService: lambda c: [(_Kind.SERVICE, c.id)],
    commands.ApplyPlan: _in_plan,
    commands.UpdateEvaluations: lambda c: _names(
        *(one.evaluation.job_id for one in c.changes)
    ),
    commands.DeleteEvaluations: lambda c: _all(_Kind.EVALUATION, c.ids),
    commands.CollectGarbage: _in_garbage,
    commands.ExplainStatus: _in_status,
    # ACLs
    commands.UpsertPolicies: lambda c: _names(*(one.name for one in c.policies)),
    commands.UpsertTokens: _in_tokens,
    commands.DeleteTokens: lambda c: _all(_Kind.TOKEN, c.accessor_ids),
    commands.ExpireTokens: lambda c: _all(_Kind.TOKEN, c.accessor_ids),
    commands.BootstrapACL: lambda c: [(_Kind.TOKEN, c.accessor_id)],
    commands.BootstrapByDigest: lambda c: [(_Kind.TOKEN, c.accessor_id)],
    commands.CreateOneTimeToken: lambda c: [(_Kind.TOKEN, c.token.accessor_id)],
    commands.UpsertRoles: lambda c: _names(*(one.role.name for one in c.roles)),
    commands.DeleteRoles: lambda c: _all(_Kind.ROLE, c.ids),
    # Namespaces, variables and root keys
    commands.UpsertNamespace: lambda c: _names(c.namespace.name),
    commands.PutVariable: lambda c: _names(c.variable.key[1]),
    commands.AcquireLock: lambda c: _names(c.variable.key[1]),
    commands.ExpireLocks: lambda c: _names(*(key[1] for key, _ in c.renewals)),
    commands.RekeyVariables: lambda c: _names(*(one.key[1] for one in c.variables)),
    commands.RotateRootKey: lambda c: [(_Kind.ID, c.key_id)],
    commands.RemoveRootKey: lambda c: [(_Kind.ID, c.key_id)],
    commands.MarkOpenKeys: lambda c: [(_Kind.ID, one) for one in c.key_ids],
    # The cluster
    commands.RaiseVersion: lambda c: _names(str(c.version)),
    commands.AskOfMember: lambda c: _names(c.server_id),
    commands.UpdateSetting: lambda c: _names(c.setting.kind),
}
"""By type of command, a function that returns the subjects in the command's fields other than
`key`, `keys`, `name` and `names`."""
