"""Tells a running task that its templates have changed, as their `change_mode` says."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from signal import Signals
from typing import Final, NamedTuple

from nodestate.agents.environment import interpolate
from nodestate.agents.host.drivers.commands import run_to_end
from nodestate.agents.host.drivers.interface import Run
from nodestate.agents.host.supervisor import Launch
from nodestate.errors import RpcError
from nodestate.jobspec.blocks import ChangeScript, Template
from nodestate.model.job import Task

SCRIPT_S_MAX: Final = 3600.0

_RESTARTED: Final = "Template with change_mode restart re-rendered"


class TaskControl(NamedTuple):
    """The callbacks through which a task's templates observe, restart and fail the task."""

    plan: Callable[[Task], Launch]
    run: Callable[[], Run | None]
    """Returns the task's run, unless there is none or it is about to end."""
    note: Callable[[str, str], None]
    """Adds a task event; takes the event's type and its text."""
    restart: Callable[[str], None]
    fail: Callable[[str], None]
    until: Callable[[Callable[[], bool]], Awaitable[None]]
    wake: Callable[[], None]
    """Makes a waiting `until` test its condition again."""
    has_started: bool
    """Whether the task has run in this allocation before."""


async def tell_task(
    control: TaskControl, run: Run, launch: Launch, changed: Sequence[Template]
) -> None:
    """Restart the task; or if no template asks for that, send signals and run scripts."""
    if any(one.change_mode == "restart" for one in changed):
        control.restart(_RESTARTED)
        return
    signals = {one.change_signal for one in changed if one.change_mode == "signal"}
    for name in sorted(signals):
        control.note("Signaling", "Template re-rendered")
        run.send_signal(Signals[name])
    for one in changed:
        if one.change_mode == "script" and one.change_script is not None:
            await _run_script(control, run, launch, one.change_script)


async def _run_script(
    control: TaskControl, run: Run, launch: Launch, script: ChangeScript
) -> None:
    command, args = script.command, f"[{' '.join(script.args or ())}]"
    named = f"script {command} with arguments {args} on change"
    environment = launch["environment"]
    # An argument may be the text of `sh -c`, where a rendered value would become code.
    of_agent = {
        name: text
        for name, text in environment.items()
        if name.startswith("NOMAD_")
        and not name.startswith(("NOMAD_META_", "NOMAD_TOKEN"))
    }
    program = interpolate(command, environment) or command
    words = [program, *(interpolate(one, of_agent) for one in script.args or ())]
    try:
        async with asyncio.timeout(min(script.timeout / 1e9, SCRIPT_S_MAX)):
            async with run.executing(words, launch, has_tty=False) as started:
                await run_to_end(started)
                code = await started.exit_code()
    except TimeoutError:
        text = f"Template failed to run {named}: it ran over its timeout"
    except RpcError as error:
        # The error quotes the program, whose variables may hold a secret.
        reason = error if program == command else "it cannot be started"
        text = f"Template failed to run {named}: {reason}"
    else:
        if code == 0:
            text = f"Template successfully ran script {command} with arguments: {args}."
            control.note("Task hook message", f"{text} Exit code: 0")
            return
        text = f"Template ran {named} but it exited with code: {code}"
    control.note("Task hook failed", text)
    # A container that is told to stop takes its script with it.
    if script.fail_on_error and control.run() is run:
        control.fail("Template script failed, task is being killed")
