"""The indexes of reads of variables, and the changes that end their blocking queries."""

from nodestate.acl.policies import VARIABLE_LIST
from nodestate.fsm.state import VARIABLES, State
from nodestate.model.variable import VariableKey, variable_text
from nodestate.server.calls.caller import Caller
from nodestate.server.calls.changes import Interest
from nodestate.server.calls.options import ALL_NAMESPACES
from nodestate.watches.watch import prefix_key, record_key


def table_index(state: State) -> int:
    return state.table_index(VARIABLES)


def index_of(key: VariableKey, state: State) -> int:
    """Return a variable's index, or the table's index if the variable does not exist."""
    return state.record_index(VARIABLES, state.variables.get(key))


def interest_in(key: VariableKey) -> Interest:
    return Interest(VARIABLES, record_key(VARIABLES, variable_text(key)))


def interest_in_list(call: Caller, namespace: str, prefix: str) -> Interest:
    """Return the changes that may alter a list: those of visible variables under `prefix`."""
    is_of_all = namespace == ALL_NAMESPACES

    def is_listed(key: VariableKey) -> bool:
        key_namespace, path = key
        is_in_namespace = is_of_all or key_namespace == namespace
        if not is_in_namespace or not path.startswith(prefix):
            return False
        permissions = call.identity().permissions
        task = permissions.task
        # A closed path is named like one of the task's own paths, but belongs to another job. It
        # becomes readable when that job is gone, without a change of the caller's ACL indexes. So
        # changes at such a path count too.
        is_closed = task is not None and path in task.closed_paths
        return is_closed or permissions.allows_variable(*key, VARIABLE_LIST)

    beginning = "" if is_of_all else variable_text(VariableKey((namespace, prefix)))
    return Interest(VARIABLES, prefix_key(VARIABLES, beginning), lambda _: is_listed)
