"""Finds the operations of a scenario that cannot be played as they are written.

The lab skips such operations, and names them in the verdict. If they were played, the checkers
would blame the servers for the scenario's mistakes.
"""

from collections.abc import Iterator
from typing import Final

from cluster.scenario import Scenario
from cluster.simulation.machine import Behaviour
from cluster.workload import operations as ops
from nodestate.model.job import JobType

WRITE_VERBS: Final = (
    *("register", "ready", "down", "initializing", "miss", "event", "purge"),
    *("open", "close", "drain", "undrain", "cancel drain", "hold", "release"),
)


def mistakes_in(scenario: Scenario) -> Iterator[tuple[ops.Operation, str]]:
    """Yield each operation that cannot be played, with a description of its mistake."""
    # The checkers of real agents cannot follow work on a node that `enlist` has added, and
    # `run_job` puts work on such nodes.
    has_run_job = any(isinstance(one, ops.RunJob) for one in scenario.operations)
    needs_machines = scenario.has_aims or (scenario.has_hosts and has_run_job)
    has_acls = scenario.has_hosts and scenario.settings.get("acl_enabled")
    machines: set[str] = set()
    numbers: set[int] = set()
    for one in sorted(scenario.operations, key=lambda one: one.at_ms):
        if mistake := _mistake_of(one):
            yield one, mistake
        elif isinstance(one, ops.Enlist) and needs_machines:
            yield (
                one,
                "with aims, or run_job beside machines or run_tasks, use add_machine",
            )
        elif isinstance(one, ops.CreateToken) and not has_acls:
            yield one, "a token needs real agents, and acl_enabled in the settings"
        elif isinstance(one, ops.AddMachine):
            if one.node in machines:
                yield one, "that machine was added before"
            machines.add(one.node)
        elif isinstance(one, ops.Write | ops.OrderStep | ops.Aim):
            # The number is the request's idempotency key.
            if one.op in numbers:
                yield one, f"an earlier request has op = {one.op} too"
            numbers.add(one.op)


def _mistake_of(one: ops.Operation) -> str:
    if isinstance(one, ops.Write) and one.verb not in WRITE_VERBS:
        return f"a write has no verb {one.verb!r}"
    if isinstance(one, ops.RunJob | ops.RunTasks) and one.kind not in list(JobType):
        return f"there is no kind {one.kind!r}, only {', '.join(JobType)}"
    if isinstance(one, ops.RunTasks):
        if not one.tasks:
            return "a job needs a task"
        for task in one.tasks:
            if not _is_command(task.command):
                return f"{task.command!r} is no command with numbers, as 'task run_s=5'"
    return ""


def _is_command(text: str) -> bool:
    try:
        for attempt in range(text.count(",") + 1):
            Behaviour.of(text.split(), attempt)
    except ValueError:
        return False
    return bool(text.strip())
