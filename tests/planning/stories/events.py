"""The events that the search for stories can play next in a `World`.

Each public function is one kind of event. It yields the events of that kind that are possible now,
each as a sentence that describes it and a function that plays it in a copy of the world.
"""

from functools import partial
from operator import methodcaller

from msgspec.structs import replace

from nodestate.model.allocation import TaskState
from nodestate.model.command import (
    MarkAllocations,
    PromoteDeployment,
    ReleaseHold,
    SetHold,
)
from nodestate.model.holds import SHUTDOWN, hold_of
from nodestate.model.node import DrainStrategy, NodeStatus
from tests.planning.rolling import home
from tests.planning.stories.world import (
    NODE_NAMES,
    Machine,
    Task,
    is_canary,
    is_known_as_dead,
    label,
    revision_of,
)
from tests.planning.works import SECOND_NS

DRAIN_S = 1800
REBOOT_WAIT_NS = 600 * SECOND_NS
SHUTDOWN_DRAIN = DrainStrategy(deadline=60 * SECOND_NS)
OPERATOR = "oncall"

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


def update_to_fail(world):
    """Let the new version's first task fail before it is healthy, which fails the deployment."""
    if not world.job.stop:
        yield "the task is changed, and fails at once", _update_to_fail


def _update_to_fail(world):
    world.submit(revision=revision_of(world.job) + 1)
    world.fails_next_start = True
    world.rest()
    world.fails_next_start = False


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


# Operators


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
        if node.scheduling_eligibility != "eligible" and not (node.drain or node.holds):
            yield (
                f"{name} is made eligible",
                methodcaller("set_eligibility", number, "eligible"),
            )


def drain(world):
    for number, name in _busy_nodes(world):
        if not world.is_drained_by_operator(number):
            yield f"{name} is drained", methodcaller("drain", number, DRAIN_S)


def force_drain(world):
    for number, name in _busy_nodes(world):
        yield f"{name} is drained by force", methodcaller("drain", number, -1)
        if world.scene.has_system_job:
            yield (
                f"{name} is drained by force except for its system job",
                methodcaller("drain", number, -1, ignore_system_jobs=True),
            )


def cancel_drain(world):
    for number, name in _nodes(world):
        node = world.node(number)
        if node.drain:
            yield (
                f"the drain of {name} is cancelled",
                methodcaller("stop_drain", number, mark_eligible=not node.holds),
            )


def hold(world):
    """Place an operator's hold with a drain. A hold without one is much like `close`."""
    strategy = DrainStrategy(deadline=DRAIN_S * SECOND_NS)
    for number, name in _busy_nodes(world):
        if not hold_of(world.node(number), OPERATOR):
            fields = {"key": world.key(number), "owner": OPERATOR, "drain": strategy}
            yield f"{name} is held and drained", methodcaller("do", SetHold, **fields)


def release(world):
    for number, name in _nodes(world):
        if hold_of(world.node(number), OPERATOR):
            yield (
                f"the hold of {name} is released",
                methodcaller("ask", ReleaseHold, key=world.key(number), owner=OPERATOR),
            )


def purge(world):
    for number, name in _busy_nodes(world):
        if not hold_of(world.node(number), OPERATOR):
            yield f"{name} is purged", partial(_purge, number)


def _purge(number, world):
    world.switch_off(number, Machine.PURGED, Task.KILLED)
    world.purge(number)


# The network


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
    world.go_unheard(number, Machine.SILENT)
    world.lose(number).pass_time(seconds)


def doubt(world):
    for number, name in _busy_nodes(world, Machine.UP):
        yield f"{name} falls silent in a doubt", partial(_cut_off, number)


def _cut_off(number, world):
    world.go_unheard(number, Machine.SILENT)
    world.cut(number)


def give_up(world):
    for number, name in _nodes(world, Machine.SILENT):
        if world.node(number).doubted_until:
            yield f"{name} is given up", methodcaller("end_doubt", number)


def back(world):
    for number, name in _nodes(world, Machine.SILENT):
        yield f"{name} returns", partial(_return, number)


def _return(number, world):
    world.machines[number] = Machine.UP
    if any(world.tasks.get(one.id) is Task.AWAITS_BOOT for one in world.on(number)):
        _start_agent(number, world)  # only a new agent starts a killed task again
    else:
        world.set_status(number, NodeStatus.READY)
    world.hear(number)


def back_with_report(world):
    """Return and report in one event, so that both can come between a plan and its commit."""
    for number, name in _nodes(world, Machine.SILENT):
        yield f"{name} returns and reports", partial(_report, number, None)
        if number in map(home, world.running()):
            for task in (Task.FINISHED, Task.FAILED):
                text = f"{name} returns and reports a task as {task.name.lower()}"
                yield text, partial(_report, number, task)
        for one in world.on(number):
            is_done = world.tasks.get(one.id) is Task.FINISHED and is_known_as_dead(one)
            if is_done and one.client_status == "lost":
                text = f"{name} returns and reports a failed poststop task"
                yield text, partial(_report_poststop_failure, one)


def _report_poststop_failure(one, world):
    states = one.task_states | {"poststop": TaskState(state="dead", failed=True)}
    world.report(one, client_status="failed", task_states=states)
    _report(home(one), None, world)


def _report(number, task, world):
    running = [one for one in world.running() if home(one) == number]
    if task is not None:
        world.tasks[running[0].id] = task
    _return(number, world)
    for one in world.on(number):
        world.tell(one)


# Shutdowns


def shut_down(world):
    for number, name in _busy_nodes(world, Machine.UP):
        yield f"{name} shuts down", partial(_shut_down, number)


def _shut_down(number, world):
    _announce(number, None, REBOOT_WAIT_NS, world)
    world.go_down(number)


def shut_down_draining(world):
    """Begin a shutdown with `-drain-on-shutdown`. The node goes down once nothing more moves."""
    for number, name in _busy_nodes(world, Machine.UP):
        yield (
            f"{name} drains itself and shuts down",
            partial(_announce, number, SHUTDOWN_DRAIN, REBOOT_WAIT_NS),
        )


def shut_down_for_good(world):
    for number, name in _busy_nodes(world, Machine.UP):
        yield (
            f"{name} drains itself and shuts down for good",
            partial(_announce, number, SHUTDOWN_DRAIN, 0),
        )


def _announce(number, strategy, wait_ns, world):
    world.machines[number] = Machine.STOPPING if wait_ns else Machine.LEAVING
    key = world.key(number)
    world.do(SetHold, key=key, owner=SHUTDOWN, drain=strategy, wait_ns=wait_ns)


def boot(world):
    for number, name in _nodes(world, Machine.SHUT_DOWN):
        yield f"{name} boots", partial(_boot, number)


def _boot(number, world):
    """Boot, and start the tasks that the servers want: an agent waits for no scheduler."""
    world.machines[number] = Machine.UP
    world.set_status(number, NodeStatus.INITIALIZING)
    world.ask(ReleaseHold, key=world.key(number), owner=SHUTDOWN)
    world.set_status(number, NodeStatus.READY).obey()


def reboot(world):
    """Shut down and boot in one event, so that the scheduler can be late for both."""
    for number, name in _busy_nodes(world, Machine.UP):
        yield f"{name} reboots", partial(_reboot, number)


def _reboot(number, world):
    _shut_down(number, world)
    _boot(number, world)


def crash(world):
    for number, name in _busy_nodes(world, Machine.UP):
        yield f"{name} crashes and is back at once", partial(_crash, number)


def _crash(number, world):
    """Lose the tasks without a hold or a missed heartbeat."""
    world.switch_off(number, Machine.UP, Task.AWAITS_BOOT)
    _start_agent(number, world)


def _start_agent(number, world):
    """Register as a new agent does, and start the tasks that the servers want."""
    world.add(replace(world.node(number), status=NodeStatus.INITIALIZING))
    world.set_status(number, NodeStatus.READY).obey()


def _nodes(world, wanted=None):
    for number, machine in enumerate(world.machines):
        if machine is not Machine.PURGED and wanted in {None, machine}:
            yield number, NODE_NAMES[number]


def _busy_nodes(world, wanted=None):
    """Return the nodes that have work: losing an empty node is much like making it ineligible."""
    busy = set(map(home, world.live() + world.running() + world.lending()))
    return [(number, name) for number, name in _nodes(world, wanted) if number in busy]


# Tasks


def end(world):
    for one in _chosen(world, world.running()):
        yield f"{label(one)} finishes", partial(_end_task, one.id, Task.FINISHED)


def fail(world):
    for one in _chosen(world, world.running()):
        yield f"{label(one)} fails", partial(_end_task, one.id, Task.FAILED)


def _end_task(id_, task, world):
    world.tasks[id_] = task
    world.tell(world.state.allocations[id_])


def end_unheard(world):
    """Report a batch task's end, and fall silent before the report of the allocation's end."""
    heard = [x for x in world.running() if world.machines[home(x)] is Machine.UP]
    for one in _chosen(world, heard) if world.scene.is_batch else ():
        # A killed task starts again under a new agent, if the node takes the work back.
        for task, end in ((Task.FINISHED, "finishes"), (Task.AWAITS_BOOT, "is killed")):
            text = f"the task of {label(one)} {end} and its node falls silent"
            yield text, partial(_end_unheard, one.id, task)


def _end_unheard(id_, task, world):
    one = world.state.allocations[id_]
    world.tasks[id_] = task
    world.report_task_end(one)
    _fall_silent(home(one), 0, world)


def fail_copy(world):
    for one in _chosen(world, world.copying()):
        yield f"the copy for {label(one)} fails", methodcaller("fail_copy", one.id)


def alloc_stop(world):
    """Stop work that runs, copies its disk, or waits for a boot."""
    begun = [x for x in world.live() if x.id in world.tasks or x.id in world.copies]
    for one in _chosen(world, begun):
        yield f"{label(one)} gets an alloc stop", partial(_alloc_stop, one.id)


def _alloc_stop(id_, world):
    world.referee.sent_away |= {id_}
    world.do(MarkAllocations, ids=(id_,))


def _chosen(world, allocations):
    """Return the allocations; without scaling, only the first of those on a node that are alike."""
    if world.scene.has_job_events:
        return allocations
    alike = {(home(x), x.client_status, x.is_migrating): x for x in allocations[::-1]}
    return list(alike.values())[::-1]


# Time


def timer(world):
    """Pass the time until the leader has something to do, so that an event can race with that."""
    if due_ns := world.next_timer_ns():
        yield "the next timer runs out", methodcaller("pass_until", due_ns)


def minute(_):
    """Yield the event in which a minute passes.

    That outlasts a reschedule delay, and the time for which the scheduler avoids a returned node.
    """
    yield "a minute passes", methodcaller("pass_time", 60)


def hour(_):
    """Pass an hour: longer than every deadline, `max_client_disconnect`, and a reboot's wait."""
    yield "an hour passes", methodcaller("pass_time", 3600)


JOB_EVENTS = (
    scale,
    update,
    scale_and_update,
    update_in_place,
    promote,
    stop_and_run,
    purge_and_run,
)
TROUBLES = (
    close,
    drain,
    force_drain,
    hold,
    purge,
    silence,
    doubt,
    shut_down,
    shut_down_draining,
    shut_down_for_good,
    reboot,
    crash,
)
ENDINGS = (reopen, cancel_drain, release, give_up, back, back_with_report, boot)
"""The kinds of events that are possible only after one of the `TROUBLES`."""
NODE_EVENTS = (*TROUBLES, *ENDINGS)
TASK_EVENTS = (end, fail, end_unheard, fail_copy, alloc_stop)
TAKING_TIME = (update_to_fail, long_silence, minute, hour)
"""The kinds of events during which the leader comes to rest, and which are in no race."""
