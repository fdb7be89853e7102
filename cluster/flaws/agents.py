"""Planted bugs in nodestate's agent, and in how the servers move an agent's work."""

import asyncio
import json
import signal
from typing import Any, Final

from msgspec import UNSET
from msgspec.structs import replace

from cluster.checkers.fences import FENCED
from cluster.checkers.hosts import (
    ASSIGNED,
    CAUSED,
    ENDED,
    HEALTHY,
    LIMITED,
    NO_DEFECT,
    ONE_PROCESS,
    ORDERLY,
    UNLISTED,
)
from cluster.checkers.instances import ALONE, DONE, ONCE, ROWS, SEEN, STICKY
from cluster.checkers.jobs import DRAINS
from cluster.checkers.names import UNANSWERED
from cluster.flaws.catalogue import Patches, flaw, instead_of
from cluster.scenarios.generator import AGENTS
from nodestate.agents.host import service
from nodestate.agents.host.allocation import HostAllocation
from nodestate.agents.host.cleaning import Strays
from nodestate.agents.host.drivers.interface import Exit
from nodestate.agents.host.known_servers import FILE, KnownServers
from nodestate.agents.host.lifecycle import health, inputs, steps
from nodestate.agents.host.lifecycle.record import Now
from nodestate.agents.host.lineage import Lineage
from nodestate.agents.host.names.catalog import Catalog
from nodestate.agents.host.recorder import Recorder
from nodestate.agents.host.service import HostAgent
from nodestate.agents.host.shutdown import ShutdownHold
from nodestate.agents.host.task_runner import TaskRunner
from nodestate.fsm import allocations, holds, shutdowns, waits
from nodestate.model.command import ReleaseHold
from nodestate.model.holds import SHUTDOWN
from nodestate.planning import numbers, plan, reconcile, reconciled, standings
from nodestate.server.calls import lookups

SILENCE_S: Final = 60


@flaw(ONE_PROCESS, AGENTS, 0)
@instead_of(inputs, "resumed")
def seeks_only_recorded_runs(real: Any, record: Any) -> Any:
    """A restarted agent does not look for a task's process unless its saved record names one."""
    sought = real(record)
    for name, task in record.tasks.items():
        if not task.run_id:
            sought = inputs.without_run(sought, name)
    return sought


@flaw(ONE_PROCESS, AGENTS, 0)
def takes_a_refusal_for_silence(patch: Patches) -> None:
    """Tasks run on when the servers have removed their node or their allocation."""
    patch.put(HostAllocation, "drop", lambda *_: None)


@flaw(ENDED, AGENTS, 0)
def believes_its_record_before_the_servers(patch: Patches) -> None:
    """A task runs again if the agent's record is stale, though the servers know it has ended."""
    patch.put(inputs, "merged", lambda record, _: record)


@flaw(ENDED, AGENTS, 0)
@instead_of(Recorder, "until_known")
async def drops_an_exit_before_it_is_saved(*_: Any) -> None:
    """The driver removes an ended process's files before the agent has saved the exit code."""


@flaw(DONE, AGENTS, 0)
def completes_what_a_purge_has_cut_short(patch: Patches) -> None:
    """The batch work of a removed node ends as if an operator had stopped it."""
    patch.put(HostAllocation, "drop", HostAllocation.stop)
    completes_what_a_drain_has_cut_short(patch)  # the servers would correct the agent


@flaw(LIMITED, AGENTS, 0)
def runs_over_its_limit(patch: Patches) -> None:
    """Batch work runs on after its max_run_duration."""
    patch.put(steps._Turn, "follow_limit", lambda _: None)


@flaw(UNLISTED, AGENTS, 0)
def signals_a_listed_task(patch: Patches) -> None:
    """The agent signals a task without waiting until it has left the service registry."""
    patch.put(steps, "REGISTRY_S_MAX", 0.0)


@flaw(HEALTHY, AGENTS, 0)
@instead_of(health, "_up_since_s")
def is_content_with_one_running_task(real: Any, record: Any, checks: Any) -> Any:
    """An allocation is healthy while any of its tasks runs."""
    up = (one.started_s for one in record.tasks.values() if one.is_up)
    return min(up, default=real(record, checks))


@flaw(ASSIGNED, AGENTS, 0)
@instead_of(Recorder, "now")
def waits_by_the_wall_clock(real: Any, recorder: Recorder) -> Now:
    """Delays and timeouts of tasks are measured on the wall clock."""
    wall_ns = real(recorder).wall_ns
    return Now(wall_ns / 1e9, wall_ns)


@flaw(ASSIGNED, AGENTS, 0)
def learns_no_servers(patch: Patches) -> None:
    """The agent asks only the servers that it was given."""
    patch.put(KnownServers, "hear", lambda *_: None)


@flaw(CAUSED, AGENTS, 0)
@instead_of(Strays, "__init__")
def takes_kept_tasks_for_strays(
    real: Any, strays: Strays, machine: Any, _: Any
) -> None:
    """A new agent stops every process that it finds."""
    real(strays, machine, lambda _: False)


@flaw(ORDERLY, AGENTS, 0)
@instead_of(HostAgent, "run")
def takes_a_shutdown_for_a_restart(real: Any, agent: Any, told_to_stop: Any) -> Any:
    """With `-keep-tasks`, the agent leaves its tasks running when the machine shuts down."""
    agent._machine = agent._machine._replace(is_going_down=lambda: False)
    return real(agent, told_to_stop)


@flaw(ORDERLY, AGENTS, 0)
@instead_of(ShutdownHold, "keep_released")
async def stays_closed_after_the_boot(*_: Any) -> None:
    """After a reboot, the agent does not release the hold that the shutdown placed on its node."""


@flaw(DRAINS, AGENTS, 0)
@instead_of(holds, "_decide_holds")
def opens_a_drained_node_after_a_reboot(
    real: Any, command: Any, key: Any, node: Any, kept: Any, *more: Any
) -> Any:
    """The release of a shutdown's hold also opens a node that an operator has drained."""
    if isinstance(command, ReleaseHold) and command.owner == SHUTDOWN:
        kept = []
    return real(command, key, node, kept, *more)


@flaw(NO_DEFECT, AGENTS, 0)
@instead_of(KnownServers, "load")
def trusts_its_list_of_servers(real: Any, known: Any) -> Any:
    """The agent crashes if its saved list of servers is damaged."""
    json.loads(known._machine.store.read(FILE) or b"{}")
    return real(known)


@flaw(UNANSWERED, AGENTS, 0)
@instead_of(Catalog, "note_own")
def waits_for_servers_to_tell_of_its_own_checks(
    real: Any, known: Catalog, allocation_id: str, *_: Any
) -> None:
    """A node's lookups return its own failed service instance until the servers report it."""
    real(known, allocation_id, {}, ("",))  # the node knows of none of its instances


@flaw(UNANSWERED, AGENTS, 0)
@instead_of(lookups, "wait_until_linearizable")
async def looks_names_up_while_it_lags(*_: Any, **__: Any) -> None:
    """A lagging server answers a name lookup, though the node has newer data from elsewhere."""


@flaw(UNANSWERED, AGENTS, 0)
@instead_of(Catalog, "flush")
async def saves_no_names_at_its_end(*_: Any) -> None:
    """An agent that is told to stop does not save the latest results of its service lookups."""


# Instances, through all their allocations


@flaw(ALONE, AGENTS, 0)
@instead_of(waits, "_wait_for")
def starts_beside_its_predecessor(*_: Any) -> None:
    """An allocation that was told to stop counts as stopped."""


@flaw(ALONE, AGENTS, 0)
def trusts_a_silent_node_to_have_stopped(patch: Patches) -> None:
    """When a node goes down, a waiting replacement starts before stop_on_client_after is over."""
    patch.put(waits, "stopped_by_agent_at_ns", lambda *_: 0)


@flaw(FENCED, AGENTS, 0)
@instead_of(steps._Turn, "_waited")
def puts_off_a_fence_at_a_restart(real: Any, turn: Any, *args: Any, **more: Any) -> Any:
    """A restarted agent waits for the service registry again, past stop_on_client_after."""
    with Patches() as patch:
        patch.put(turn, "record", replace(turn.record, ttl_end_s=None))
        return real(turn, *args, **more)


@flaw(DONE, AGENTS, 0)
def completes_what_a_drain_has_cut_short(patch: Patches) -> None:
    """The servers believe that batch work is complete if its tasks were killed."""
    patch.put(allocations, "failed_if_cut_short", lambda _state, _stored, sent: sent)


@flaw(DONE, AGENTS, 0)
def drops_work_that_had_to_wait_for_room(patch: Patches) -> None:
    """Batch work that a drain has stopped runs again only if it finds room at once."""
    patch.put(standings, "_is_last_run", lambda *_: True)


@flaw(DONE, AGENTS, 0)
@instead_of(reconcile, "reconnect_losers")
def lets_no_copy_win_a_reconnect(_real: Any, _group: Any, counted: Any, *_: Any) -> Any:
    """A reconnecting allocation is stopped along with its replacements, even if it has none."""
    yield
    names = {x.name for x in counted if x.alloc_states and not x.is_unknown}
    return [one for one in counted if one.name in names]


@flaw(DONE, AGENTS, 0)
@instead_of(reconcile, "reconnect_losers")
def lets_a_dead_copy_win_a_reconnect(
    _real: Any, _group: Any, counted: Any, *_: Any
) -> Any:
    """A reconnecting allocation loses to its predecessor, which was stopped long before."""
    yield
    return [
        one
        for one in counted
        if one.alloc_states and one.previous_allocation and not one.is_unknown
    ]


@flaw(ONCE, AGENTS, 0)
def repeats_work_that_finished_as_it_was_moved(patch: Patches) -> None:
    """A waiting replacement starts although its predecessor has done the work."""
    for module in (waits, numbers, standings):
        patch.put(module, "is_work_over", lambda *_: False)


@flaw(STICKY, AGENTS, 0)
@instead_of(reconciled.Reconciled, "link_late_replacements")
def forgets_whom_a_late_replacement_follows(*_: Any) -> Any:
    """A replacement that had to wait for room does not name the allocation that it replaces."""
    yield


@flaw(STICKY, AGENTS, 0)
@instead_of(plan, "Placement")
def names_no_predecessor(real: Any, **fields: Any) -> Any:
    """A replacement does not say which allocation it replaces."""
    return replace(real(**fields), previous_allocation="")


@flaw(STICKY, AGENTS, 0)
def takes_over_no_disk(patch: Patches) -> None:
    """The agent leaves a sticky disk with the allocation that is replaced."""
    patch.put(Lineage, "disk_sources", lambda *_: [])


@flaw(ROWS, AGENTS, 0)
def copies_no_disk(patch: Patches) -> None:
    """The agent starts a replacement without its `migrate` disk, and says nothing."""

    async def copy_nothing(*_: object) -> None:
        pass

    patch.put(HostAgent, "_copy_disk", copy_nothing)


@flaw(STICKY, AGENTS, 0)
def moves_state_at_a_shutdown(patch: Patches) -> None:
    """A shutdown moves work with a sticky disk to a node that has room."""
    patch.put(shutdowns, "why_stateful", lambda _: "")


@flaw(STICKY, AGENTS, 0)
@instead_of(holds, "with_holds")
def awaits_no_reboot_of_a_held_node(real: Any, node: Any, placed: Any) -> Any:
    """Another owner's hold, even without a drain, stops work from awaiting its node's reboot."""
    if any(one.owner != SHUTDOWN for one in placed):
        placed = [replace(one, wait=UNSET) for one in placed]
    return real(node, placed)


@flaw(SEEN, AGENTS, 0)
@instead_of(TaskRunner, "_follow")
def gives_up_the_tasks_of_a_silent_driver(
    real: Any, runner: Any, run: Any, **more: Any
) -> Any:
    """After a minute without an answer of its driver, a task counts as killed."""
    wait, driver = run.wait, runner._site.machine.drivers["raw_exec"]

    async def wait_or_give_up() -> Any:
        waiting, silent_s = asyncio.create_task(wait()), 0
        while silent_s < SILENCE_S and not waiting.done():
            await asyncio.wait([waiting], timeout=1)
            silent_s = silent_s + 1 if driver.fingerprint().fault else 0
        return Exit(-signal.SIGKILL) if waiting.cancel() else waiting.result()

    run.wait = wait_or_give_up
    return real(runner, run, **more)


@flaw(SEEN, AGENTS, 0)
def sends_no_heartbeat_before_its_drivers_answer(patch: Patches) -> None:
    """A node whose agent starts while a driver hangs goes down, and its work is lost."""
    patch.put(service, "DRIVERS_S_MAX", None)
