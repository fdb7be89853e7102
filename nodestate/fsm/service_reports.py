"""Corrects the service registry when an agent's reports enter the log in the wrong order.

An agent that gets no answer from a server sends its next report through another server. The first
report may enter the log after the second, and would stay for good, since agents report only
changes. Reports have no sequence numbers, so a late report looks like a new report that came
through another server, or through a lagging server. Every report is therefore applied, and after
one that may be late the agent is made to register its services again.

Nomad's agent is never asked to do that. It registers its tasks' services concurrently, so its
reports overlap. It may also never judge an allocation's health if it has to fetch the allocation
again. But it awaits each call before its next one about the same instance, so a call that it still
awaits is the newest. Its call is therefore refused if another report has entered the log since the
agent was last known to wait, and the server proposes the call again only if the agent still waits.
"""

from typing import Final

from nodestate.fsm.disconnects import decide_register_again
from nodestate.fsm.registry import Decision, evolves
from nodestate.fsm.state import State
from nodestate.model.allocation import Allocation
from nodestate.model.command import UpdateServices
from nodestate.model.event import Event, ServiceChanged, ServiceReportNoted
from nodestate.model.outcome import SERVICE_CALL_IS_OLD, RefusalCode, Refused
from nodestate.model.service import ServiceReport, allocation_id_in
from nodestate.model.versions import AWAITED_CALLS_VERSION, LATE_DECISIONS_VERSION

OVERTAKEN: Final = Refused(RefusalCode.CONFLICT, SERVICE_CALL_IS_OLD)


def with_report_noted(
    state: State, command: UpdateServices, changes: list[Event], index: int
) -> list[Event] | Decision | Refused:
    """Return a report's `changes` of instances, plus the events that guard against late reports.

    The report is noted for each live allocation on the node that it concerns. The agent is asked to
    register an allocation's services again only if the report may be late and has changed one of
    the allocation's instances. So a repeated report that changes nothing ends the exchange, however
    much the agent's reports overlap. A call of Nomad's agent is refused instead.
    """
    is_awaited = command.awaited_index and state.version >= AWAITED_CALLS_VERSION
    is_repeatable = command.seen_index and state.version >= LATE_DECISIONS_VERSION
    if not (is_awaited or is_repeatable):
        return changes
    changed_ids = {
        x.instance.alloc_id for x in changes if isinstance(x, ServiceChanged)
    }
    named = map(state.allocations.get, sorted(changed_ids | _named_ids(command)))
    live = [x for x in named if x and x.node_key == command.key and not x.is_terminal]
    report = ServiceReport(modify_index=index, server_id=command.server_id)
    noted = [ServiceReportNoted(one.id, report) for one in live]
    if not changes:
        return Decision(noted, is_silent=True)
    late = [x for x in live if x.id in changed_ids and _may_be_late(state, command, x)]
    if late and is_awaited:
        return OVERTAKEN
    return Decision([*changes, *noted, *decide_register_again(state, late, index)])


def _named_ids(command: UpdateServices) -> set[str]:
    """Return the ids of the allocations that the report speaks of."""
    ids = {one.alloc_id for one in command.instances}
    # An instance to remove may not be stored yet, so only its id names its allocation.
    return ids.union(command.replaced_ids, map(allocation_id_in, command.removed_ids))


def _may_be_late(state: State, command: UpdateServices, one: Allocation) -> bool:
    """Say whether the report in `command` may be older than the allocation's last noted report."""
    last = state.service_reports.get(one.id)
    if last is None:
        return False
    if not command.seen_index:
        return command.awaited_index < last.modify_index
    # `seen_index` is taken when the report reaches its server, so it shows only a delay after that.
    # A report that was delayed on its way to the server has a fresh index, and looks new. But the
    # agent has then given up on it, and sent the next one through another server or session. So a
    # report may also be late if its `server_id`, which names both, differs from the last report's.
    return command.seen_index < last.modify_index or command.server_id != last.server_id


@evolves(ServiceReportNoted)
def evolve_report_noted(state: State, event: ServiceReportNoted) -> None:
    state.put_at(State.service_reports, event.allocation_id, event.report)
