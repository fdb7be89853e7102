"""Planted bugs in what happens to the allocations and services of nodes that fall silent."""

from typing import Any, override

from cluster.checkers.instances import RESTORED
from cluster.checkers.liveness import (
    CALLED_OFF,
    DEAD_PORTS,
    FINISHED,
    FOLLOWED,
    HARMLESS,
    MENDED,
    MOVES,
    NAMED,
    ONE_STAYS,
    RETIRED,
    SERVES_ON,
    TAKEN_BACK,
    USED,
    WAITED_FOR,
    WITH_ITS_DATA,
)
from cluster.flaws.catalogue import Patches, flaw, instead_of
from cluster.scenarios.generator import SILENCE
from nodestate.agents.agent import NodeAgent
from nodestate.agents.host import cleaning
from nodestate.agents.host.lineage import Lineage
from nodestate.agents.host.names import zone
from nodestate.agents.host.templates import rendering
from nodestate.fsm import liveness, nodes, returns, waits, withholding
from nodestate.fsm.withholding import ReturnedNodes
from nodestate.jobspec.blocks import Template
from nodestate.model.node import NodeStatus
from nodestate.planning import reconcile
from nodestate.planning.doubts import Judgement
from nodestate.planning.placement import NodeSelector
from nodestate.server.leader import contacts


@flaw(TAKEN_BACK, SILENCE, 0)
def takes_nothing_back(patch: Patches) -> None:
    """Lost work is stopped when its node returns, though nothing has replaced it."""
    patch.put(returns, "is_kept_for_node", lambda *_: False)


@flaw(TAKEN_BACK, SILENCE, 0)
def restarts_the_readers_on_a_returned_node(patch: Patches) -> None:
    """On a returned node, a template restarts its task for lost instances that will come back."""
    patch.put(rendering, "is_only_a_loss", lambda *_: False)


@flaw(CALLED_OFF, SILENCE, 0)
def takes_back_what_was_given_up(patch: Patches) -> None:
    """After `node give-up` has ended the wait for silent nodes, they still resume their work."""
    patch.put(liveness, "decide_give_up_work", lambda *_: [])


@flaw(CALLED_OFF, SILENCE, 0)
def takes_back_the_work_of_a_changed_job(patch: Patches) -> None:
    """A returning node resumes an updated job's old tasks, as if only the count had changed."""
    patch.put(returns, "wants_same_tasks", lambda *_: True)


@flaw(MENDED, SILENCE, 0)
def doubts_a_single_death(patch: Patches) -> None:
    """Stateful work waits for a single silent node, as if the network had failed."""
    patch.put(contacts, "judge", lambda *_: Judgement.DOUBTED)


@flaw(RETIRED, SILENCE, 0)
def waits_for_retired_nodes(patch: Patches) -> None:
    """Machines that were drained and switched off are taken as a sign of a network failure."""
    patch.put(contacts, "is_retired", lambda *_: False)
    patch.put(nodes, "is_retired", lambda *_: False)


@flaw(WAITED_FOR, SILENCE, 0)
@instead_of(contacts, "judge")
def overlooks_an_outage_of_all_servers(real: Any, node: Any, *more: Any) -> Any:
    """A machine that boots late after a power cut of all servers is treated as a lone failure."""
    return real(node._replace(is_unheard_since_outage=False), *more)


@flaw(ONE_STAYS, SILENCE, 0)
@instead_of(reconcile, "_stop_reconnect_losers")
def keeps_both_copies_after_a_doubt(
    real: Any, inputs: Any, sets: Any, found: Any, *more: Any
) -> Any:
    """After a suspected network failure, a service's allocation runs on beside its replacement."""
    # The losers must still leave `sets`, or they would be stopped as beyond the count.
    stop_count = len(found.stops)
    yield from real(inputs, sets, found, *more)
    del found.stops[stop_count:]


@flaw(FOLLOWED, SILENCE, 0)
def gives_a_returned_node_the_work_of_others(patch: Patches) -> None:
    """The first node that returns gets the services of the nodes that return a moment later."""
    patch.put(ReturnedNodes, "withheld_from", lambda *_: None)


@flaw(FOLLOWED, SILENCE, 0)
@instead_of(ReturnedNodes, "withheld_from")
def hurries_the_work_of_an_updated_job(real: Any, nodes: Any, old: Any) -> Any:
    """After a job's update, the first node that returns gets the work of nodes still silent."""
    is_updated = old and nodes._state.job(old.job_key).version != old.job_version
    return None if is_updated else real(nodes, old)


@flaw(FOLLOWED, SILENCE, 0)
@instead_of(ReturnedNodes, "withheld_from")
def hurries_work_with_a_disconnect_block(real: Any, nodes: Any, old: Any) -> Any:
    """Work with a `disconnect` block moves at once from silent nodes to a returned node."""
    has_block = old and nodes._state.job_of(old).group(old.task_group).has_disconnect
    return None if has_block else real(nodes, old)


@flaw(WITH_ITS_DATA, SILENCE, 0)
@instead_of(NodeSelector, "may_stay_on")
def passes_over_an_initializing_node(real: Any, selector: Any, key: Any) -> Any:
    """Sticky work goes elsewhere while the node with its data is about to be ready."""
    nodes = selector._context.state.nodes
    return real(selector, key) and nodes[key].status is NodeStatus.READY


@flaw(RESTORED, SILENCE, 0)
def deletes_a_forgotten_disk(patch: Patches) -> None:
    """The agent removes a sticky disk whose allocation the restored servers do not know."""

    class WithoutDisks(Lineage):
        @override
        def is_sticky(self, id_: str) -> bool:
            return False

    patch.put(cleaning, "Lineage", WithoutDisks)


@flaw(RESTORED, SILENCE, 0)
def leaves_the_disk_with_a_forgotten_successor(patch: Patches) -> None:
    """After a restore has undone an update, the service starts with an empty disk."""
    patch.put(Lineage, "disk_sources", Lineage.predecessors)


@flaw(SERVES_ON, SILENCE, 0)
def takes_back_more_than_a_service_lacks(patch: Patches) -> None:
    """After a scale-down, a lost instance displaces a healthy one with a higher number."""
    patch.put(returns, "_is_surplus", lambda *_: False)


@flaw(DEAD_PORTS, SILENCE, 0)
def takes_back_dead_ports(patch: Patches) -> None:
    """A machine that boots with a new address resumes lost work whose ports are on the old one."""
    patch.put(returns, "has_port_elsewhere", lambda *_: False)


@flaw(FINISHED, SILENCE, 0)
def repeats_finished_work_with_dead_ports(patch: Patches) -> None:
    """A returning node is ready before it reports finished work, and no replacement waits."""
    real = vars(NodeAgent)["_send_unreported"]

    async def mutant(agent: Any) -> None:
        if agent.is_ready:
            await real(agent)

    patch.put(NodeAgent, "_send_unreported", mutant)
    patch.put(waits, "_may_be_done", lambda *_: False)


@flaw(MOVES, SILENCE, 0)
def spares_a_returned_node_for_too_long(patch: Patches) -> None:
    """A returned node gets no work of silent nodes for ten minutes, instead of 30 seconds."""
    patch.put(withholding, "FOLLOW_NS", 20 * withholding.FOLLOW_NS)


@flaw(USED, SILENCE, 0)
def places_nothing_on_a_returned_node(patch: Patches) -> None:
    """A node that has just returned gets no work at all, not even that of new jobs."""
    patch.put(ReturnedNodes, "withheld_from", lambda nodes, _: nodes.has_just_returned)


@flaw(HARMLESS, SILENCE, 0)
def restarts_the_readers_of_a_suspect(patch: Patches) -> None:
    """A template that restarts its task drops an unreachable node's instances at once, like DNS."""
    patch.put(Template, "restarts_task", False)


@flaw(NAMED, SILENCE, 0)
def spares_suspects_only_by_service(patch: Patches) -> None:
    """A lookup of an unreachable primary gets no answer if its service has a healthy replica."""
    patch.put(
        zone, "selected", lambda instances, is_wanted: filter(is_wanted, instances)
    )
