"""The events that the search for stories can play next in a `World`.

Each public function is one kind of event. It yields the events of that kind that are possible now,
each as a sentence that describes it and a function that plays it in a copy of the world.
"""

from functools import partial
from operator import methodcaller

from nodestate.model.command import (
    MarkAllocations,
    PromoteDeployment,
    ReleaseHold,
    SetHold,
)
from nodestate.model.holds import SHUTDOWN
from nodestate.model.node import NodeStatus
from tests.planning.rolling import home
from tests.planning.stories.world import (
    NODE_NAMES,
    Machine,
    Task,
    is_canary,
    label,
    revision_of,
)
from tests.planning.works import SECOND_NS

REBOOT_WAIT_NS = 600 * SECOND_NS

# The job


def scale(world):
    for count, text in _other_counts(world):
        yield text, methodcaller("submit", count=count)


def update(world):
    if not world.job.stop:
        yield (
            "the task is changed",
            methodcaller("submit", revision=revision_of(world.job) + 1),
        )


def scale_and_update(world):
    revision = revision_of(world.job) + 1
    for count, text in _other_counts(world):
        yield (
            f"{text} with another task",
            methodcaller("submit", count=count, revision=revision),
        )


def _other_counts(world):
    for count in world.scene.counts:
        if count != world.count and not world.job.stop:
            way = "up" if count > world.count else "down"
            yield count, f"the job is scaled {way} to {count}"


def update_in_place(world):
    if not world.job.stop:
        yield (
            "the priority is changed",
            methodcaller("submit", priority=world.job.priority + 1),
        )


def promote(world):
    if world.state.deployments and any(map(is_canary, world.live())):
        yield (
            "the canary is promoted",
            methodcaller("ask", PromoteDeployment, is_all=True),
        )


def stop_and_run(world):
    if world.job.stop:
        yield "the job is run again", methodcaller("submit")
    else:
        yield "the job is stopped", methodcaller("deregister")


def purge_and_run(_):
    yield "the job is purged and run again", _purge_and_run


def _purge_and_run(world):
    count = world.count
    revision = revision_of(world.job)
    world.deregister(is_purge=True).submit(count=count, revision=revision, priority=50)
    world.referee.instances.clear()


# Nodes


def close(world):
    for number, name in _nodes(world, Machine.UP):
        if world.node(number).scheduling_eligibility == "eligible":
            yield (
                f"{name} is made ineligible",
                methodcaller("set_eligibility", number, "ineligible"),
            )


def reopen(world):
    for number, name in _nodes(world, Machine.UP):
        node = world.node(number)
        if node.scheduling_eligibility != "eligible" and not node.drain:
            yield (
                f"{name} is made eligible",
                methodcaller("set_eligibility", number, "eligible"),
            )


def drain(world):
    for number, name in _busy_nodes(world):
        if not world.node(number).drain:
            yield f"{name} is drained", methodcaller("drain", number, 1800)


def force_drain(world):
    for number, name in _busy_nodes(world):
        yield f"{name} is drained by force", methodcaller("drain", number, -1)


def silence(world):
    for number, name in _busy_nodes(world, Machine.UP):
        yield f"{name} falls silent", partial(_fall_silent, number, 0)


def long_silence(world):
    """Do in one event what `silence` and `minute` do in two, so that a search gets further."""
    for number, name in _busy_nodes(world, Machine.UP):
        yield (
            f"{name} falls silent, and a minute passes",
            partial(_fall_silent, number, 60),
        )


def _fall_silent(number, seconds, world):
    world.machines[number] = Machine.SILENT
    world.silent_since_ns[number] = world.now_ns
    world.lose(number).pass_time(seconds)


def back(world):
    for number, name in _nodes(world, Machine.SILENT):
        yield f"{name} returns", partial(_return, number)


def _return(number, world):
    world.machines[number] = Machine.UP
    world.set_status(number, NodeStatus.READY).hear(number)


def purge(world):
    for number, name in _busy_nodes(world):
        yield f"{name} is purged", partial(_purge, number)


def _purge(number, world):
    _switch_off(world, number, Machine.PURGED, Task.KILLED)
    world.purge(number)


def reboot(world):
    for number, name in _busy_nodes(world, Machine.UP):
        yield f"{name} shuts down", partial(_shut_down, number)
    for number, name in _nodes(world, Machine.SHUT_DOWN):
        yield f"{name} boots", partial(_boot, number)


def _shut_down(number, world):
    world.do(SetHold, key=world.key(number), owner=SHUTDOWN, wait_ns=REBOOT_WAIT_NS)
    _switch_off(world, number, Machine.SHUT_DOWN, Task.AWAITS_BOOT)
    world.set_status(number, NodeStatus.DOWN)


def _boot(number, world):
    world.machines[number] = Machine.UP
    world.set_status(number, NodeStatus.INITIALIZING)
    world.ask(ReleaseHold, key=world.key(number), owner=SHUTDOWN)
    world.set_status(number, NodeStatus.READY)


def _switch_off(world, number, machine, task):
    world.machines[number] = machine
    world.tasks |= {one.id: task for one in world.running() if home(one) == number}


def _nodes(world, wanted=None):
    for number, machine in enumerate(world.machines):
        if machine is not Machine.PURGED and wanted in {None, machine}:
            yield number, NODE_NAMES[number]


def _busy_nodes(world, wanted=None):
    """Return the nodes that have work: losing an empty node is much like making it ineligible."""
    busy = set(map(home, world.live() + world.running()))
    return [(number, name) for number, name in _nodes(world, wanted) if number in busy]


# Tasks


def end(world):
    for one in world.running():
        yield f"{label(one)} finishes", partial(_end_task, one.id, Task.FINISHED)


def fail(world):
    for one in world.running():
        yield f"{label(one)} fails", partial(_end_task, one.id, Task.FAILED)


def _end_task(id_, task, world):
    world.tasks[id_] = task
    world.tell(world.state.allocations[id_])


def alloc_stop(world):
    for one in world.running():
        if not one.is_terminal:
            yield (
                f"{label(one)} gets an alloc stop",
                methodcaller("do", MarkAllocations, ids=(one.id,)),
            )


# Time


def minute(_):
    """Yield the event in which a minute passes.

    That outlasts a reschedule delay, and the time for which the scheduler avoids a returned node.
    """
    yield "a minute passes", methodcaller("pass_time", 60)


def hour(_):
    """Pass an hour: longer than every deadline, `max_client_disconnect`, and a reboot's wait."""
    yield "an hour passes", methodcaller("pass_time", 3600)


TAKING_TIME = (long_silence, minute, hour)
"""The kinds of events that take time, and so cannot happen between a plan and its commit."""
