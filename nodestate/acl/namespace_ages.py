"""Hides records and events that are older than their namespace from all but management tokens.

Policies refer to namespaces by name, and a deleted namespace's name can be given to somebody else.
Without this rule, the next owner of a name could read the earlier owner's jobs in the history, and
in the events that are kept.
"""

from typing import Any

from nodestate.acl.permissions import Permissions
from nodestate.fsm.state import State
from nodestate.model.job import DEFAULT_NAMESPACE, Job, JobSummary
from nodestate.model.namespace import Namespace
from nodestate.model.settings import StateVersion
from nodestate.model.versions import NAMESPACES_VERSION


class NamespaceAges:
    """Decides whether a record or an event is older than its namespace, and so must be hidden.

    Everything in a namespace that no longer exists is hidden.
    """

    def __init__(self, state: State) -> None:
        self._namespaces = state.namespaces
        version = state.settings[StateVersion.kind]
        assert isinstance(version, StateVersion)
        self._restore_index = version.restore_index or 0
        self.index = state.indexes[State.namespaces.name]
        """The index of the table of namespaces. While it stays the same, so do the answers of
        `hides`."""

    def hides(self, name: str, index: int, record: Any = None) -> bool:
        """Say whether something at log index `index` is older than the namespace `name`.

        If `record` is given, as it was at that index, its own age counts too. Nothing in the
        default namespace is hidden.
        """
        if name in {"", DEFAULT_NAMESPACE}:
            return False
        namespace = self._namespaces.get(name)
        if namespace is None:
            return True
        if namespace.create_index <= self._restore_index:
            # The namespace dates from a restore or before. Its indexes may be those of another log,
            # and before the restore its name may have had another owner.
            return index < self._restore_index
        # A dead job and its work outlive their namespace until they are garbage collected. The next
        # owner may register the job again, which keeps its `create_index`. So a job's age is that
        # of its last change.
        is_of_job = isinstance(record, Job | JobSummary)
        field = "modify_index" if is_of_job else "create_index"
        own_index: int = getattr(record, field, index)
        return min(index, own_index) < namespace.create_index

    def hides_record(self, index: int, record: Any) -> bool:
        is_own = type(record) is Namespace
        name = record.name if is_own else getattr(record, "namespace", "")
        return self.hides(name, index, record)


def ages_for(state: State, permissions: Permissions) -> NamespaceAges | None:
    """Return the `NamespaceAges` that limit what a caller may see, or `None` if nothing is hidden.

    Nothing is hidden from a management token, nor before the state version that stores namespaces:
    a server without a leader may still read from such a state.
    """
    is_free = permissions.is_management or state.version < NAMESPACES_VERSION
    return None if is_free else NamespaceAges(state)
