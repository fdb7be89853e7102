"""What is older than its namespace is for management tokens.

Policies name namespaces, and a name can be given away. Without this rule the next owner of a
name would read the earlier owner's jobs in the history, and in the events that are kept.
"""

from typing import Any

from nodestate.acl.permissions import Permissions
from nodestate.fsm.state import State
from nodestate.model.job import DEFAULT_NAMESPACE, Job, JobSummary
from nodestate.model.namespace import Namespace
from nodestate.model.settings import StateVersion
from nodestate.model.versions import NAMESPACES_VERSION


class NamespaceAges:
    """Says what today's namespaces are old enough for; one that is gone, for nothing."""

    def __init__(self, state: State) -> None:
        self._namespaces = state.namespaces
        version = state.settings[StateVersion.kind]
        assert isinstance(version, StateVersion)
        self._restore_index = version.restore_index or 0
        self.index = state.indexes[State.namespaces.name]
        """While this stays the same, so do the answers."""

    def hides(self, name: str, index: int, record: Any = None) -> bool:
        """Say whether an index, or a record as it was there, is older than a namespace."""
        if name in {"", DEFAULT_NAMESPACE}:
            return False
        namespace = self._namespaces.get(name)
        if namespace is None:
            return True
        if namespace.create_index <= self._restore_index:
            # Its indexes may be another log's, and the name another owner's before.
            return index < self._restore_index
        # A dead job and its work outlive their namespace until they are collected. The next
        # owner may register the job again, which keeps its `create_index`.
        is_of_job = isinstance(record, Job | JobSummary)
        field = "modify_index" if is_of_job else "create_index"
        own_index: int = getattr(record, field, index)
        return min(index, own_index) < namespace.create_index

    def hides_record(self, index: int, record: Any) -> bool:
        is_own = type(record) is Namespace
        name = record.name if is_own else getattr(record, "namespace", "")
        return self.hides(name, index, record)


def ages_for(state: State, permissions: Permissions) -> NamespaceAges | None:
    """Return what limits a caller; `None` for a management token, and while namespaces have no age."""
    is_free = permissions.is_management or state.version < NAMESPACES_VERSION
    return None if is_free else NamespaceAges(state)
